"""The state of every deployed service at a glance, for `kv deploy status`, `kv doctor` and the agent's API."""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from kvfleet.deploy.deployments import deployment_to_json
from kvfleet.deploy.release_store import ReleaseStore
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    HostStatus,
    Release,
    Rollout,
    Service,
    TaskStatus,
    desired_replicas,
    find_release,
    find_statuses,
    release_key,
    scaling_policy,
    serving_target,
    with_serving_replicas,
)
from kvfleet.deploy.scaling import aggregate_metrics
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.rows import hosts_table, instances_table
from kvstore.client import AsyncClient


class Problem(NamedTuple):
    """A problem and its remedy. It concerns the service `service`, or a host if `service` is ""."""

    service: str
    detail: str
    remedy: str


class Instance(NamedTuple):
    """An instance as its host reports it."""

    task_id: str
    host: str
    status: TaskStatus


@dataclass(frozen=True, slots=True)
class ServiceOverview:
    """The state of one service.

    `good`: the number of the last release that was deployed completely, 0 for none.
    `serving`: the version label of that release.
    `latest`: the newest deployment.
    `instances`: the instances on live hosts.
    `scaling`: the replica range and load of an autoscaled service, such as "(2-10) cpu 0.91 of 0.8".
    `canary_progress`: the traffic share and time left of a canary or blue-green trial, such as "10 % for 180 s more".
    """

    replicas: int
    good: int
    serving: str
    latest: Deployment
    instances: list[Instance]
    scaling: str = ""
    canary_progress: str = ""

    @property
    def ready(self) -> int:
        """The number of instances that are ready, of any release."""
        return sum(instance.status.ready for instance in self.instances)

    @property
    def restarts(self) -> int:
        """How often the processes of its current instances have exited on their own."""
        return sum(instance.status.restarts for instance in self.instances)


class Overview(NamedTuple):
    """An overview of all services whose first deployment has begun, and of all current problems."""

    services: dict[str, ServiceOverview]
    problems: list[Problem]

    def to_json(self) -> dict[str, Any]:
        """The services by name, each with its newest deployment and its problems."""
        return {
            name: {
                "replicas": service.replicas,
                "scaling": service.scaling,
                "watch": service.canary_progress,
                "good": service.good,
                "serving": service.serving,
                "ready": service.ready,
                "restarts": service.restarts,
                "problems": [problem.detail for problem in self.problems if problem.service == name],
                **deployment_to_json(service.latest),
            }
            for name, service in self.services.items()
        }


async def overview(client: AsyncClient) -> Overview:
    """Read the state of all deployed services from the store. The client's errors are passed on."""
    alive = {entry.key async for entry in hosts_table(client).scan()}
    statuses = {host: status for host, status in (await find_statuses(client)).items() if host in alive}
    store = ReleaseStore(client)
    rows = await store.all_services()
    instances = _instances_by_service(statuses)

    services: dict[str, ServiceOverview] = {}
    problems = await _proxy_problems(client, statuses, alive)
    for name, (service, rollout) in rows.items():
        if not rollout.deployments:
            continue

        good = await find_release(client, release_key(name, rollout.good)) if rollout.good else None
        services[name] = ServiceOverview(
            replicas=_replicas_to_show(service, rollout),
            good=rollout.good,
            serving="" if good is None else good.version,
            latest=rollout.latest,
            instances=instances.get(name, []),
            scaling=await _describe_scaling(client, name, service, rollout, statuses),
            canary_progress="" if rollout.traffic is None else rollout.traffic.describe_watch(wall_ms()),
        )
        problems += _service_problems(name, service, services[name])
        if good is not None:
            problems += _secret_access_problems(name, good, statuses)

    for host, status in sorted(statuses.items()):
        for duty, reason in status.problems.items():
            remedy = f"see the agent's log; if a permission is missing, 'kv agent admit {host}' or 'kv role grant'"
            problems.append(Problem("", f"{host!r} has a problem with {duty}: {reason}", remedy))

    # These services have instances, but the store does not know them.
    for name in sorted(instances.keys() - rows.keys()):
        if not await store.is_being_removed(name):
            problems.append(_restored_store_problem(name, instances[name], good=0))
    return Overview(services, problems)


def _replicas_to_show(service: Service, rollout: Rollout) -> int:
    """The number of instances to display as desired. If the newest deployment has failed, this is the number that
    applied before that deployment.
    """
    if rollout.latest.status is DeploymentStatus.FAILED:
        _, replicas = serving_target(service, rollout)
        return replicas
    return desired_replicas(service, rollout)


async def _describe_scaling(
    client: AsyncClient, name: str, service: Service, rollout: Rollout, statuses: Mapping[str, HostStatus]
) -> str:
    """The range of an autoscaled service, and the metric that is highest for its threshold; "" for other services."""
    if not with_serving_replicas(service, rollout).max_replicas:
        return ""
    release = await find_release(client, release_key(name, rollout.good or service.release))
    if release is None:
        return ""
    policy = scaling_policy(service, rollout, release.spec)
    if policy is None:
        return ""

    loads = [status.load[name] for status in statuses.values() if name in status.load]
    metrics = aggregate_metrics(policy, release.spec.memory_mib, loads)
    highest = max(metrics.values(), key=lambda metric: metric.ratio, default="")

    dry_run = ", dry run" if policy.dry_run else ""
    would = f", would be {rollout.scaled.would}" if rollout.scaled is not None and rollout.scaled.would else ""
    return f"({policy.min_replicas}-{policy.max_replicas}{dry_run}{would}) {highest}".strip()


def _instances_by_service(statuses: Mapping[str, HostStatus]) -> dict[str, list[Instance]]:
    """The deployed instances. One that fails the check of an HAProxy is not ready, whatever its own host reports."""
    down = {task_id for status in statuses.values() if status.proxy is not None for task_id in status.proxy.down}
    instances: dict[str, list[Instance]] = {}
    for host, status in sorted(statuses.items()):
        for task_id, task in sorted(status.tasks.items()):
            checked = msgspec.structs.replace(task, ready=task.ready and task_id not in down)
            instances.setdefault(task.service_name, []).append(Instance(task_id, host, checked))
    return instances


async def _proxy_problems(
    client: AsyncClient, statuses: Mapping[str, HostStatus], alive: Container[str]
) -> list[Problem]:
    """A problem for each instance, deployed or not, that is healthy on its host but fails the check of an HAProxy."""
    failures = {
        instance_id: f"fails the check of HAProxy on {host}: {reason}"
        for host, status in sorted(statuses.items())
        if status.proxy is not None
        for instance_id, reason in status.proxy.down.items()
    }
    if not failures:
        return []

    # HAProxy reports only ids, and an instance that is not deployed may have the same id on several hosts.
    places: dict[tuple[str, str], list[str]] = {}
    async for entry in instances_table(client).scan():
        for instance in entry.row.instances:
            if entry.key in alive and instance.healthy and instance.id in failures:
                place = f"{entry.key} ({instance.host}, port {instance.port})"
                places.setdefault((instance.service_name, instance.id), []).append(place)

    remedy = "check that host's firewall, and 'address' in its agent's configuration file"
    return [
        Problem(service, f"{instance_id} on {' or '.join(hosts)} {failures[instance_id]}", remedy)
        for (service, instance_id), hosts in places.items()
    ]


def _secret_access_problems(name: str, release: Release, statuses: Mapping[str, HostStatus]) -> Iterator[Problem]:
    """Yield a problem for each host that cannot run `release` only because it cannot read the release's secrets."""
    for host, status in sorted(statuses.items()):
        reason = status.lacks_secrets(host, name, release)
        if reason and reason == status.refuses(host, name, release):  # `refuses` checks the secrets last
            remedy = f"'kv restart {name}' deploys it to new hosts; 'hosts' in its table keeps it from others"
            yield Problem(name, f"{name!r} does not run on {host!r}, which {reason}", remedy)


def _service_problems(name: str, service: Service, state: ServiceOverview) -> Iterator[Problem]:
    if ahead := [instance for instance in state.instances if instance.status.release > service.release]:
        yield _restored_store_problem(name, ahead, state.good)
        return

    remedy = f"see 'kv logs {name}'; 'kv deploy rollback {name}' goes back to earlier code"
    crashed = [instance for instance in state.instances if instance.status.crashes and instance.status.restarts]
    # A single crash is no problem if the instance is ready again.
    crashing = [instance for instance in crashed if instance.status.crashes > 1 or not instance.status.ready]
    if crashing:
        task_id, host, status = max(crashing, key=lambda instance: instance.status.restarts)
        detail = f"{name!r} crashes: {task_id} on {host} {status.last_exit} (restarts: {status.restarts})"
        yield Problem(name, detail, remedy)

    settled = state.latest.status in (DeploymentStatus.SUCCESS, DeploymentStatus.FAILED)
    if settled and state.good and state.ready < state.replicas and not crashing:
        reasons = [
            f": {instance.task_id} on {instance.host}: {instance.status.problem}"
            for instance in state.instances
            if instance.status.problem
        ]
        first_reason = reasons[0] if reasons else ""
        detail = f"{name!r} has {state.ready} of {state.replicas} instances ready{first_reason}"
        yield Problem(name, detail, f"see 'kv service show {name}' and 'kv logs {name}'")

    if state.latest.status is DeploymentStatus.SUCCESS:
        for host, reason in state.latest.skipped.items():
            detail = f"{name!r} does not run on {host!r}, which could not prepare it: {reason}"
            yield Problem(name, detail, "repair the host; the next deployment tries it again")


def _restored_store_problem(name: str, ahead: list[Instance], good: int) -> Problem:
    release = max(instance.status.release for instance in ahead)
    hosts = sorted({instance.host for instance in ahead})
    detail = (
        f"{name!r} runs release {release} on {', '.join(hosts)}, which the store does not have: "
        "it was probably restored from an older backup. Until the next deployment no instance is moved or replaced"
    )
    alternative = f", or go back to what the store has with 'kv deploy rollback {name} --to {good}'" if good else ""
    return Problem(name, detail, f"repeat the last 'kv deploy' and any later 'kv config set'{alternative}")
