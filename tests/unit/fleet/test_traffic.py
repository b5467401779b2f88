"""Canary and blue-green deployments: traffic weights, the verdict on a new release, and the rollout phases."""

import pytest
from msgspec.structs import replace

from kvfleet.deploy.releases import (
    DeploymentStatus,
    DeploymentStrategy,
    HostRun,
    HostStatus,
    ServiceSpec,
    StrategyType,
    validate_spec,
)
from kvfleet.deploy.reports import ProxyStatus, TrialReport
from kvfleet.deploy.routes import Route
from kvfleet.deploy.traffic import CanaryAnalyzer, Phase, RequestTally, Traffic, rejection_reason, weights
from kvfleet.proxy.backends import with_traffic_weights
from kvfleet.proxy.haproxy_config import Server
from kvfleet.registry.rows import ServiceInstance
from kvstore.errors import BadRequest
from tests.support.fleet.rollouts import SimulatedFleet

CANARY = StrategyType.CANARY
BLUE_GREEN = StrategyType.BLUE_GREEN


@pytest.mark.parametrize("share", [0.01, 0.1, 0.5, 0.99])
@pytest.mark.parametrize(("old", "new"), [(1, 1), (4, 1), (180, 20)])
def test_weights_give_a_release_its_share(share: float, old: int, new: int) -> None:
    result = weights(Traffic(2, share), [(1, 1)] * old + [(2, 1)] * new)
    assert max(result) == 256
    assert sum(result[old:]) / sum(result) == pytest.approx(share, abs=0.025)


def test_an_idle_release_gets_requests_only_if_no_other_can() -> None:
    assert weights(Traffic(3, share=0.0, excluded=(2,)), [(1, 5), (2, 1), (3, 1)]) == [5, 0, 0]
    assert weights(Traffic(3, share=1.0, excluded=(2,)), [(1, 5), (2, 1), (3, 1)]) == [0, 0, 1]
    assert weights(Traffic(3, share=1.0, excluded=(2,)), [(1, 5), (2, 1)]) == [5, 0]
    assert weights(Traffic(3, share=1.0, excluded=(2,)), [(2, 1)]) == [1]
    assert weights(Traffic(0), [(1, 5), (0, 0)]) == [5, 0]


def test_no_cookie_keeps_a_client_on_a_rejected_release() -> None:
    members = {
        Server("a", number, weight=1, state="ready"): ServiceInstance(
            "a", "shop", "a", number, 0, metadata={"release": str(number)}
        )
        for number in (1, 2)
    }
    for traffic, state in ((Traffic(2, excluded=(2,)), "maint"), (Traffic(2, share=0.0), "ready")):
        servers = with_traffic_weights(members, traffic, Route((("", ""),), sticky=True))
        assert [server.state for server in servers] == ["ready", state]


@pytest.mark.parametrize(
    ("new", "old", "rejected"),
    [((4, 4), (0, 0), False), ((25, 5), (0, 0), True), ((1000, 10), (9000, 0), False), ((100, 20), (900, 90), False)],
    ids=["too few failures", "a fifth fails", "one percent fails", "the old one fails too"],
)
def test_verdict_compares_the_new_release_with_the_old(
    new: tuple[int, int], old: tuple[int, int], rejected: bool
) -> None:
    assert bool(rejection_reason(RequestTally(*new), RequestTally(*old))) is rejected


def test_rejected_canary_loses_its_traffic_without_the_store_and_stays_rejected() -> None:
    analyzer = CanaryAnalyzer()
    analyzer.update_traffic({"shop": Traffic(2, share=0.1, phase=Phase.WATCHING)}, now_s=0.0)
    assert not analyzer.observe(
        [("shop", 1, RequestTally(90, failures=0)), ("shop", 2, RequestTally(10, failures=2))], now_s=1.0
    )
    assert analyzer.trials() == {"shop": TrialReport(2)}

    assert analyzer.observe([("shop", 2, RequestTally(15, failures=3))], now_s=2.0)
    assert analyzer.traffic("shop").is_idle(2)

    analyzer.update_traffic({"shop": Traffic(2)}, now_s=3.0)
    assert analyzer.trials()["shop"].verdict == "5 of 25 requests failed, against 0 of 90 of the old release"


def test_blue_green_release_is_compared_with_the_error_rate_before_the_switch() -> None:
    analyzer = CanaryAnalyzer()
    analyzer.update_traffic({"shop": Traffic(0)}, now_s=0.0)
    analyzer.observe([("shop", 1, RequestTally(100, failures=10))], now_s=1.0)

    analyzer.update_traffic({"shop": Traffic(2, share=0.0, phase=Phase.STARTING, watch_ms=60_000)}, now_s=30.0)
    assert not analyzer.observe([("shop", 2, RequestTally(100, failures=10))], now_s=40.0)
    assert analyzer.observe([("shop", 2, RequestTally(100, failures=60))], now_s=41.0)


def test_canary_or_blue_green_deployment_needs_a_route() -> None:
    with pytest.raises(BadRequest, match="'canary' needs a 'route'"):
        validate_spec("shop", ServiceSpec(command="true", strategy=DeploymentStrategy(CANARY)))


class FleetWithNewRelease(SimulatedFleet):
    """A fleet with four instances of release 1, in which the observation period of release 2 has just begun."""

    def __init__(self, strategy: StrategyType) -> None:
        chosen = DeploymentStrategy(strategy, min_ready_s=0.0, deadline_s=100.0, watch_s=200.0)
        super().__init__(["a", "b"], ServiceSpec(command="true", route="/", replicas=4, strategy=chosen))
        self.deploy()
        self.run()

        self.ready_min = 4
        self.deploy()
        self.run_until_watching()

    def run_until_watching(self) -> None:
        for _ in range(100):
            self.run(seconds=1)
            if self.rollout.traffic.phase is Phase.WATCHING:
                return
        raise AssertionError(self.rollout)

    def releases_running(self) -> list[int]:
        return sorted(task.release for run in self.runs.values() for task in run.tasks.values())

    def add_proxy(self, **trials: TrialReport) -> None:
        healthy_ids = tuple(f"shop-{release}-{number}" for release in range(1, 4) for number in range(1, 9))
        self.names.append("lb")
        self.runs["lb"] = HostRun()
        self.statuses["lb"] = HostStatus(proxy=ProxyStatus(healthy_ids, {}, trials))


@pytest.mark.parametrize(("strategy", "share", "new"), [(CANARY, 0.1, 1), (BLUE_GREEN, 1.0, 4)])
def test_old_release_keeps_all_instances_during_observation_past_the_deadline(
    strategy: StrategyType, share: float, new: int
) -> None:
    fleet = FleetWithNewRelease(strategy)
    fleet.run(seconds=190)
    assert fleet.releases_running() == [1] * 4 + [2] * new
    assert fleet.rollout.traffic.describe_watch(1000 * fleet.now_s) == f"{100 * share:g} % for 10 s more"

    assert fleet.run() is DeploymentStatus.SUCCESS
    assert (fleet.releases_running(), "no requests" in fleet.rollout.latest.reason) == ([2] * 4, True)


@pytest.mark.parametrize("strategy", [CANARY, BLUE_GREEN])
def test_rejection_rolls_back_without_starting_instances(strategy: StrategyType) -> None:
    fleet = FleetWithNewRelease(strategy)
    started = len(fleet.started)

    fleet.add_proxy(shop=TrialReport(2, "5 of 25"))
    assert fleet.run() is DeploymentStatus.FAILED
    assert (fleet.rollout.latest.reason, len(fleet.started)) == ("rejected by HAProxy on lb: 5 of 25", started)
    assert (fleet.releases_running(), fleet.rollout.traffic.is_idle(2)) == ([1] * 4, True)


def test_promotion_ends_the_observation_period() -> None:
    fleet = FleetWithNewRelease(CANARY)
    fleet.add_proxy(shop=TrialReport(2))
    fleet.service = replace(fleet.service, promoted=2)
    assert (fleet.run(seconds=90), fleet.rollout.latest.reason) == (DeploymentStatus.SUCCESS, "")


def test_observation_pauses_until_the_deadline_while_a_proxy_is_silent() -> None:
    fleet = FleetWithNewRelease(CANARY)
    fleet.add_proxy()

    fleet.silent_since["lb"] = fleet.now_s
    fleet.run(seconds=60)
    del fleet.silent_since["lb"]
    fleet.run(seconds=1)
    assert fleet.rollout.traffic.watch_left_ms(1000 * fleet.now_s) == 190_000

    fleet.silent_since["lb"] = fleet.now_s
    assert fleet.run() is DeploymentStatus.FAILED
    assert "lb runs HAProxy and is silent" in fleet.rollout.latest.reason


@pytest.mark.parametrize("strategy", [CANARY, BLUE_GREEN])
def test_third_release_replaces_the_canary(strategy: StrategyType) -> None:
    fleet = FleetWithNewRelease(strategy)
    fleet.deploy()
    fleet.run(seconds=1)
    assert (fleet.rollout.traffic.is_idle(2), fleet.rollout.traffic.is_idle(1)) == (True, False)

    fleet.run_until_watching()
    assert {*fleet.releases_running()} == {1, 3}
