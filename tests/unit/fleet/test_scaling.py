"""The rule that sets the number of instances, and the figures that hosts report for it."""

import os
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvfleet.controller.autoscaler import Autoscaler, scaling_events
from kvfleet.controller.rollout import HostState
from kvfleet.deploy.deployed_services import DeployedService
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    HostRun,
    HostStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    desired_replicas,
    service_row_for,
    validate_spec,
)
from kvfleet.deploy.reports import Load, ProxyStatus
from kvfleet.deploy.scaling import (
    DemandHistory,
    Observation,
    Scaled,
    ScalingPolicy,
    aggregate_metrics,
    decide,
    scaled_up,
)
from kvfleet.host.load import LoadMeter, Usage, read_usage
from kvfleet.process.supervisor import Status
from kvfleet.proxy.haproxy import Stats
from kvfleet.proxy.request_counts import RequestCounts
from kvstore.errors import BadRequest

POLICY = ScalingPolicy(2, 10, response_time_threshold_ms=1000)
START_S = 1_000


def scaling_steps(
    replicas: int, load: Callable[[int], Load], seconds: int = 900, policy: ScalingPolicy = POLICY
) -> list[tuple[int, int]]:
    """Simulate the autoscaler, and return (second, new instance count) for each change.

    `load` gives the hosts' report for a number of instances.
    """
    scaled = Scaled(replicas)
    history = DemandHistory()
    changes = []

    for second in range(seconds):
        report = load(scaled.replicas)
        figures = aggregate_metrics(policy, 100, [report])
        observation = Observation(figures, report.instances, scaled.replicas, report.requests_per_s)
        before = scaled
        scaled = decide(policy, scaled, observation, history, 1000 * (START_S + second))
        if (scaled.replicas, scaled.would) != (before.replicas, before.would):
            changes.append((second, scaled.would or scaled.replicas))
    return changes


def test_scales_up_to_the_maximum() -> None:
    assert scaling_steps(2, lambda n: Load(n, cpus=1.0)) == [(0, 3), (30, 5), (60, 8), (90, 10)]
    assert scaled_up(replace(POLICY, max_replicas=20, scale_up_factor=1.1), 10) == 11


def test_scales_down_after_five_minutes_regardless_of_memory() -> None:
    assert scaling_steps(10, lambda n: Load(n, cpus=0.0, memory_mib=79.0)) == [
        (300, 7),
        (330, 5),
        (360, 4),
        (390, 3),
        (420, 2),
    ]


def test_steady_load_converges_on_a_stable_instance_count() -> None:
    assert scaling_steps(2, lambda n: Load(n, min(1.0, 3.5 / n))) == [(0, 3), (30, 5)]


def test_unreported_instances_count_as_idle_to_scale_up_and_busy_to_scale_down() -> None:
    assert scaling_steps(4, lambda _: Load(2, cpus=1.0)) == []
    assert scaling_steps(10, lambda _: Load(2, cpus=0.0)) == []


@pytest.mark.parametrize(
    "metrics", [{"response_ms": 3000.0, "requests_per_s": 50.0}, {"memory_mib": 90.0}], ids=["response time", "memory"]
)
def test_scaling_step_that_did_not_help_is_not_repeated(metrics: dict[str, float]) -> None:
    assert [step for step in scaling_steps(2, lambda n: Load(n, cpus=0.1, **metrics)) if step[1] > 2] == [(0, 3)]


def test_scaling_step_that_raised_throughput_is_repeated() -> None:
    steps = scaling_steps(2, lambda n: Load(n, cpus=0.1, memory_mib=0.0, response_ms=3000.0, requests_per_s=10.0 * n))
    assert [replicas for _, replicas in steps] == [3, 5, 8, 10]


def test_dry_run_reports_each_decision_once() -> None:
    assert scaling_steps(2, lambda n: Load(n, cpus=1.0), policy=replace(POLICY, dry_run=True)) == [(0, 3)]

    service = Service(release=1, replicas=2, held=0, min_replicas=2, max_replicas=10)
    (event,) = scaling_events(
        "shop", service, Rollout(), Rollout(scaled=Scaled(replicas=2, at_ms=1, reason="cpu 1 of 0.8", would=3))
    )
    assert (event.fields["type"], event.fields["from"], event.fields["to"]) == ("deployment.would_scale", "2", "3")


def test_gap_in_observations_restarts_the_scale_down_delay() -> None:
    history = DemandHistory()
    assert [history.peak(1.0, second) for second in range(0, 310, 10)][-2:] == [float("inf"), 1.0]
    assert history.peak(1.0, 400.0) == float("inf")


@pytest.mark.parametrize("blocker", ["", "frozen", "deployment", "silent proxy", "no response time"])
def test_some_conditions_block_scaling_down(blocker: str) -> None:
    status = DeploymentStatus.IN_PROGRESS if blocker == "deployment" else DeploymentStatus.SUCCESS
    rollout = Rollout(1, (Deployment(release=1, version="", status=status, created_at_ms=0, updated_at_ms=0),))
    autoscaler = Autoscaler()
    load = Load(4, cpus=0.0, response_ms=None if blocker == "no response time" else 0.0)
    hosts = {
        "web": HostState(HostRun(), HostStatus(load={"shop": load})),
        "lb": HostState(HostRun(), HostStatus(proxy=ProxyStatus()), alive=blocker != "silent proxy"),
    }
    service = Service(release=1, replicas=4, held=0, min_replicas=2, max_replicas=10)
    spec = ServiceSpec(scaling=POLICY)

    for second in range(START_S, START_S + 310, 5):
        rollout = autoscaler.step("shop", service, rollout, spec, hosts, 1000 * second, frozen=blocker == "frozen")

    assert desired_replicas(service, rollout) == (4 if blocker else 3)


def test_deployment_keeps_the_replica_count_and_a_new_range_applies_at_once() -> None:
    spec = ServiceSpec(replicas=3, scaling=POLICY)
    rollout = Rollout(scaled=Scaled(replicas=8))

    assert desired_replicas(service_row_for(1, spec, running=0), Rollout()) == 3
    assert desired_replicas(service_row_for(2, spec, running=5), Rollout()) == 5
    assert desired_replicas(service_row_for(2, spec, running=8), rollout) == 8
    assert desired_replicas(Service(release=2, replicas=3, held=0, min_replicas=2, max_replicas=4), rollout) == 4
    assert desired_replicas(service_row_for(2, ServiceSpec(replicas=3), running=8), rollout) == 3


@pytest.mark.parametrize(
    "invalid",
    [{"min_replicas": 0}, {"max_replicas": 1}, {"cpus": float("nan")}, {"cpu_threshold": 80}, {"scale_up_factor": 1}],
    ids=["minimum of 0", "maximum below minimum", "cpus not a number", "threshold in percent", "factor of 1"],
)
def test_a_policy_that_cannot_work_is_refused(invalid: dict[str, float]) -> None:
    with pytest.raises(BadRequest, match="scaling: "):
        validate_spec("shop", ServiceSpec(command="true", route="/", scaling=replace(POLICY, **invalid)))


def test_host_reports_after_30_s_and_then_only_changes() -> None:
    instance = Mock(healthy=True, service_name="shop", metadata={})
    cpu_s = 0.0
    runner = Mock(tasks=lambda: {"shop-1-1": (Status("running", pid=7), instance)})
    service = DeployedService(
        Service(release=1, replicas=2, held=0, min_replicas=2, max_replicas=10),
        Rollout(1),
        {1: Release(ServiceSpec(), created_at_ms=0)},
    )
    meter = LoadMeter(runner, Mock(services={"shop": service}), requests=None, usage=lambda *_: Usage(cpu_s, 0.0))

    reports = {}
    for second in range(0, 3_700, 5):
        # An hour of low load with a little noise, and then a high load.
        cpu_s += 5 * (0.9 if second > 3_600 else 0.1 + second % 7 / 200)
        meter.measure(second)
        reports.setdefault(meter.report(HostStatus()).load.get("shop"), second)

    assert [*reports.values()][:3] == [0, 30, 3_605]
    assert [*reports][-1] == Load(1, cpus=0.9)


def test_usage_is_read_from_the_kernel() -> None:
    assert min(read_usage(os.getpid(), with_memory=True)) > 0


def test_request_counts_accumulate_across_haproxy_reloads() -> None:
    counts = RequestCounts()
    for worker, good, failed in (("1", 5, 1), ("1", 7, 1), ("2", 10, 2)):
        tallies = counts.observe(
            worker, [Stats("shop", each, None, (0, good, 0, 0, failed)) for each in ("s1", "BACKEND")], {}
        )

    assert (counts.responses["shop", "2xx"], counts.total("shop"), tallies) == (17, 20, {("shop", "s1"): (12, 2)})
