"""Rows of services as agents write them, for the web page."""

import time
from typing import Any

import msgspec

from kvfleet.deploy import releases
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    HostStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    TaskStatus,
)
from kvfleet.deploy.reports import Load
from kvfleet.deploy.scaling import ScalingPolicy
from kvfleet.events.schedules import Run, RunState, Schedule
from kvfleet.registry import rows
from kvfleet.registry.rows import HealthState, HealthStatus, Host, HostInstances, Roles, ServiceInstance
from kvstore.client import Client


def write_sample_rows(kv: Client) -> None:
    """The rows of a healthy, a crashing and an unhealthy service, and of a schedule whose last run failed."""
    now_ms = int(time.time() * 1000)
    healthy = HealthStatus(HealthState.HEALTHY, now_ms)
    unhealthy = HealthStatus(HealthState.UNHEALTHY, now_ms, "refused")
    instances = [
        ServiceInstance("api-1", "api", "::1", port=1, created_at_ms=0, health_status=healthy),
        ServiceInstance("db-1", "db", "::1", port=2, created_at_ms=0, health_status=unhealthy),
    ]
    tasks = {
        "api-1": TaskStatus("api", release=7, ready=True, restarts=1),
        "mail-1": TaskStatus("mail", release=1, crashes=3, restarts=3, last_exit="exit status 1"),
    }

    table: dict[str, Any] = {
        f"{rows.HOSTS_PREFIX}web-1": Host(
            address="::1", agent="a", version="1", started_at_ms=0, roles=Roles(events=True)
        ),
        f"{rows.INSTANCES_PREFIX}web-1": HostInstances(tuple(instances)),
        f"{releases.STATUSES}web-1": HostStatus(
            tasks=tasks, load={"api": Load(instances=1, cpus=1.82, memory_mib=100.0)}
        ),
        f"{releases.RELEASES}api/7": Release(
            ServiceSpec(memory_mib=200, scaling=ScalingPolicy(min_replicas=1, max_replicas=1, cpus=2)), created_at_ms=0
        ),
        "fleet/schedule/backup": Schedule(cron="0 3 * * *", stream="ticks"),
        "fleet/scheduled/backup": Run(now_ms, RunState.FAILED, host="web-1", reason="disk full"),
    }
    for name, release in (("api", 7), ("mail", 1)):
        deployment = Deployment(release, f"{name}==1.4", DeploymentStatus.SUCCESS, now_ms, now_ms, deployed_by="ci")
        table[releases.SERVICES + name] = (
            Service(release, replicas=5, held=0, min_replicas=1, max_replicas=1)
            if name == "api"
            else Service(release, replicas=1)
        )
        table[releases.ROLLOUTS + name] = Rollout(release, (deployment,))

    for key, row in table.items():
        kv.put(key, msgspec.json.encode(row), level="all")
