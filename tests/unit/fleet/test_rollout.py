"""Rollouts on simulated hosts: ready instances never fall below the minimum, however a release behaves."""

import msgspec
import pytest

from kvfleet import limits
from kvfleet.controller.rollout import HostState, releases_needed, step
from kvfleet.deploy.releases import (
    Deployment,
    DeploymentStatus,
    DeploymentStrategy,
    HostRun,
    HostStatus,
    JobStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    Stage,
    StrategyType,
    TaskStatus,
)
from kvfleet.deploy.reports import ProxyStatus
from tests.support.fleet.rollouts import FAILED, SUCCESS, SimulatedFleet
from tests.support.long_cases import long_except


def advance_one_second(fleet: SimulatedFleet) -> None:
    """Lets the controller take one step, and then every host."""
    fleet.now_s += 1
    fleet.step_controller()
    for name in fleet.names:
        fleet.step_host(name)


@pytest.mark.parametrize("seed", long_except(range(6), [0]))
@pytest.mark.parametrize("surge", [(1, 0), (0, 1), (3, 1)], ids=["surge", "unavailable", "both"])
def test_ten_consecutive_updates_keep_enough_instances_ready(seed: int, surge: tuple[int, int]) -> None:
    strategy = DeploymentStrategy(max_surge=surge[0], max_unavailable=surge[1])
    fleet = SimulatedFleet(["a", "b", "c"], ServiceSpec(command="x", replicas=4, strategy=strategy), seed)
    fleet.deploy()
    assert fleet.run() is SUCCESS

    fleet.ready_min = 4 - surge[1]
    for _ in range(10):
        fleet.deploy()
        assert fleet.run() is SUCCESS
        assert {each.release for run in fleet.runs.values() for each in run.tasks.values()} == {fleet.service.release}
        assert sorted(len(run.tasks) for run in fleet.runs.values())[0] >= 1  # spread
    assert len(set(fleet.started)) == len(fleet.started)


@pytest.mark.parametrize(
    ("behaviour", "reason", "log"),
    [
        ("crashes", "exit 3", ("boom",)),
        ("never ready", "not ready within 300 s: shop-2-", ()),
        ("not installable", "a cannot prepare it: no such version", ("ERROR: none",)),
    ],
    ids=["crashes", "never ready", "not installable"],
)
@pytest.mark.parametrize("seed", range(4))
def test_bad_release_is_removed_without_losing_capacity(
    behaviour: str, reason: str, log: tuple[str, ...], seed: int
) -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=3), seed)
    fleet.deploy()
    fleet.run()
    before = {task_id for run in fleet.runs.values() for task_id in run.tasks}

    fleet.ready_min = 3
    fleet.deploy(behaviour)
    assert fleet.run() is FAILED

    deployment = fleet.rollout.deployments[-1]
    assert reason in deployment.reason
    assert deployment.log == log
    assert {task_id for run in fleet.runs.values() for task_id in run.tasks} == before

    fleet.deploy()
    assert fleet.run() is SUCCESS


def test_deadline_failure_reports_that_the_old_release_is_incomplete_too() -> None:
    """The old release may fail as well, for example if a dependency of both releases is down."""
    fleet = SimulatedFleet(["a"], ServiceSpec(command="x", replicas=2))
    fleet.deploy()
    fleet.run()

    fleet.deploy("crashes")
    while fleet.rollout.deployments[-1].status is not DeploymentStatus.ROLLBACK:
        fleet.run(seconds=1)

    fleet.behaviour[1] = "never ready"
    tasks = {
        task_id: TaskStatus("shop", release=1) for task_id in fleet.statuses["a"].tasks if task_id.startswith("shop-1-")
    }
    fleet.statuses["a"] = msgspec.structs.replace(fleet.statuses["a"], tasks=tasks)
    began_s = fleet.now_s
    while fleet.rollout.deployments[-1].status is DeploymentStatus.ROLLBACK and fleet.now_s < began_s + 400:
        fleet.run(seconds=1)

    assert 290 <= fleet.now_s - began_s <= 301
    assert fleet.rollout.deployments[-1].status is FAILED
    assert fleet.rollout.deployments[-1].reason.endswith("exit 3; the rollback to release 1 has not completed either")

    fleet.behaviour[1] = ""
    fleet.run()
    assert fleet.ready() == 2


def test_a_first_release_that_fails_leaves_nothing() -> None:
    fleet = SimulatedFleet(["a"], ServiceSpec(command="x", replicas=2))
    fleet.deploy("crashes")
    assert fleet.run() is FAILED
    assert fleet.runs["a"].tasks == {}


def test_release_that_fails_halfway_restores_the_old_instances() -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=6), seed=3)
    fleet.deploy()
    fleet.run()

    fleet.ready_min = 6
    fleet.deploy()
    while sum(each.release == 2 for run in fleet.runs.values() for each in run.tasks.values()) < 4:
        advance_one_second(fleet)

    fleet.behaviour[2] = "crashes"
    assert fleet.run() is FAILED
    assert {each.release for run in fleet.runs.values() for each in run.tasks.values()} == {1}


@pytest.mark.parametrize(("before", "after"), [(4, 1), (1, 4)])
def test_resized_release_replaces_nothing_before_it_is_ready(before: int, after: int) -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=before), seed=2)
    fleet.deploy()
    fleet.run()

    fleet.ready_min = before
    fleet.deploy("crashes", replicas=after)
    assert fleet.run() is FAILED
    assert fleet.ready() == before

    fleet.ready_min = min(before, after)
    fleet.deploy(replicas=after)
    assert fleet.run() is SUCCESS
    assert fleet.ready() == after


def test_an_old_release_that_is_broken_does_not_block_the_next() -> None:
    fleet = SimulatedFleet(["a"], ServiceSpec(command="x", replicas=3))
    fleet.deploy()
    fleet.run()

    tasks = {task_id: TaskStatus("shop", release=1) for task_id in fleet.statuses["a"].tasks}
    fleet.statuses["a"] = msgspec.structs.replace(fleet.statuses["a"], tasks=tasks)
    fleet.behaviour[1] = "broken"

    fleet.deploy()
    assert fleet.run() is SUCCESS


def test_instances_of_a_lost_host_are_replaced_and_later_stopped() -> None:
    fleet = SimulatedFleet(["a", "b", "c"], ServiceSpec(command="x", replicas=3))
    fleet.deploy()
    fleet.run()

    fleet.silent_since["a"] = fleet.now_s
    fleet.now_s += 15
    fleet.step_controller()
    assert [len(fleet.runs[name].tasks) for name in "abc"] == [1, 1, 1]  # silent, not lost

    fleet.now_s += 20
    fleet.run(seconds=60)
    assert [len(fleet.runs[name].tasks) for name in "abc"] in ([1, 1, 2], [1, 2, 1])

    del fleet.silent_since["a"]
    fleet.ready_min = 3
    fleet.run(seconds=60)
    fleet.step_controller()
    assert sum(len(run.tasks) for run in fleet.runs.values()) == 3


@pytest.mark.parametrize("behaviour", ["crashes", "never ready", ""])
def test_instances_on_silent_hosts_stay_until_replacements_are_ready(behaviour: str) -> None:
    """The instances keep serving although their agents are down."""
    fleet = SimulatedFleet(["a", "b", "c", "d"], ServiceSpec(command="x", replicas=3))
    fleet.deploy()
    fleet.run()

    silent = [name for name in "abcd" if fleet.runs[name].tasks][:2]
    fleet.silent_since = dict.fromkeys(silent, fleet.now_s - int(limits.FLEET_LEASE_S))

    for _ in range(2):  # the second comes while the first is under way
        fleet.deploy(behaviour)
        for _ in range(int(limits.FLEET_HOST_LOST_S - limits.FLEET_LEASE_S) // 2 - 1):
            fleet.now_s += 1
            fleet.step_controller()
            for name in set("abcd") - {*silent}:
                fleet.step_host(name)
            on_silent_hosts = sum(
                task_id in fleet.runs[name].tasks for name in silent for task_id in fleet.statuses[name].tasks
            )
            assert fleet.ready() + on_silent_hosts >= 3


def test_instances_move_off_a_host_that_no_longer_serves_them() -> None:
    """The host's settings may name other services now, or it was reinstalled and cannot read the secrets."""
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=4))
    fleet.deploy()
    fleet.run()

    tasks = {task_id: TaskStatus("shop", release=1, failed=True) for task_id in fleet.runs["a"].tasks}
    fleet.statuses["a"] = HostStatus(services=("news",), tasks=tasks)
    fleet.run(seconds=60)
    assert [len(fleet.runs[name].tasks) for name in "ab"] == [0, 4]

    fleet.statuses["b"] = HostStatus(services=("news",), tasks=fleet.statuses["b"].tasks)
    fleet.run(seconds=10)
    assert [len(fleet.runs[name].tasks) for name in "ab"] == [0, 4]  # no other host would run them


@pytest.mark.parametrize("seed", long_except(range(6), [0]))
@pytest.mark.parametrize("surge", [(1, 0), (0, 1)], ids=["surge", "unavailable"])
def test_instance_that_crashes_on_one_host_moves_to_another(seed: int, surge: tuple[int, int]) -> None:
    strategy = DeploymentStrategy(max_surge=surge[0], max_unavailable=surge[1])
    fleet = SimulatedFleet(["a", "b", "c", "d"], ServiceSpec(command="x", replicas=3, strategy=strategy), seed)
    fleet.deploy()
    fleet.run()

    fleet.crashing = {"b"}
    fleet.ready_min = 2
    for _ in range(60):
        fleet.run(seconds=1)

    assert [len(fleet.runs[name].tasks) for name in "abcd"] == [1, 0, 1, 1]
    assert len(fleet.started) == 4
    assert fleet.ready() == 3


@pytest.mark.parametrize("seed", long_except(range(6), [0]))
def test_instance_that_crashes_everywhere_is_not_moved_endlessly(seed: int) -> None:
    fleet = SimulatedFleet(["a", "b", "c", "d"], ServiceSpec(command="x", replicas=seed % 3 + 1), seed)
    fleet.deploy()
    fleet.run()

    fleet.crashing = {*fleet.names}
    for _ in range(300):
        fleet.run(seconds=1)
    started_before = len(fleet.started)
    assert started_before <= fleet.service.replicas + len(fleet.names)

    for _ in range(100):
        fleet.run(seconds=1)
    assert len(fleet.started) == started_before

    fleet.crashing.clear()
    tasks = {name: fleet.statuses[name].tasks for name in fleet.names}
    for name, each in tasks.items():
        healthy = {task_id: TaskStatus("shop", release=1) for task_id in each}
        fleet.statuses[name] = msgspec.structs.replace(fleet.statuses[name], tasks=healthy)
    for _ in range(60):
        fleet.run(seconds=1)
    assert fleet.ready() == fleet.service.replicas


def test_host_where_everything_crashes_does_not_fail_a_deployment() -> None:
    fleet = SimulatedFleet(["a", "b", "c"], ServiceSpec(command="x", replicas=3))
    fleet.crashing = {"c"}
    fleet.deploy()
    assert fleet.run() is SUCCESS
    assert len(fleet.runs["c"].tasks) == 0


def test_singleton_service_never_has_two_instances() -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", single=True), seed=5)
    fleet.deploy()
    fleet.run()

    for _ in range(5):
        fleet.deploy()
        for _ in range(40):
            advance_one_second(fleet)
            assert sum(len(status.tasks) for status in fleet.statuses.values()) <= 1
        assert fleet.rollout.deployments[-1].status is SUCCESS

    (home,) = (name for name in "ab" if fleet.runs[name].tasks)
    fleet.crashing = {home}  # it has to move
    for _ in range(40):
        advance_one_second(fleet)
        assert sum(len(status.tasks) for status in fleet.statuses.values()) <= 1
    assert fleet.runs[home].tasks == {}

    fleet.crashing = set()
    (home,) = (name for name in "ab" if fleet.runs[name].tasks)
    fleet.silent_since[home] = fleet.now_s
    fleet.now_s += 31
    fleet.step_controller()
    assert [name for name in "ab" if fleet.runs[name].tasks] == ["b" if home == "a" else "a"]


@pytest.mark.parametrize("seed", range(8))
def test_singleton_stays_single_across_restarts_and_moves(seed: int) -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", single=True), seed)
    fleet.deploy()
    fleet.run()

    for _ in range(40):
        fleet.service = Service(release=1, replicas=fleet.rng.choice((0, 1, 1)))
        home = fleet.rng.choice(fleet.names)  # the other one does not run it any more
        for name in fleet.names:
            tasks = {task_id: TaskStatus("shop", release=1) for task_id in fleet.statuses[name].tasks}
            fleet.statuses[name] = HostStatus(services=("shop" if name == home else "news",), tasks=tasks)
        for _ in range(fleet.rng.randint(1, 5)):
            advance_one_second(fleet)
            assert sum(len(status.tasks) for status in fleet.statuses.values()) <= 1

    fleet.service = Service(release=1, replicas=1)
    fleet.run(seconds=20)
    assert [len(fleet.runs[name].tasks) for name in (home, "ab".replace(home, ""))] == [1, 0]


def test_recreate_strategy_stops_the_old_release_first_and_scaling_applies() -> None:
    strategy = DeploymentStrategy(strategy_type=StrategyType.RECREATE)
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=2, strategy=strategy))
    fleet.deploy()
    fleet.run()

    fleet.deploy()
    for _ in range(60):
        advance_one_second(fleet)
        assert len({task.release for status in fleet.statuses.values() for task in status.tasks.values()}) <= 1
    assert fleet.rollout.deployments[-1].status is SUCCESS

    for replicas in (5, 1, 0):
        fleet.service = Service(release=2, replicas=replicas)
        fleet.run()
        assert sum(len(run.tasks) for run in fleet.runs.values()) == replicas


def test_instances_run_only_on_eligible_hosts() -> None:
    fleet = SimulatedFleet(["a", "b", "c"], ServiceSpec(command="x", replicas=2, labels={"disk": "ssd"}))
    fleet.statuses["b"] = HostStatus(services=("sh*",), labels={"disk": "ssd"})
    fleet.statuses["c"] = HostStatus(services=("news",), labels={"disk": "ssd"})

    fleet.deploy()
    assert fleet.run() is SUCCESS
    assert [len(fleet.runs[name].tasks) for name in "abc"] == [0, 2, 0]

    fleet.deploy(labels={"disk": "tape"})
    assert fleet.run() is FAILED
    assert fleet.rollout.deployments[-1].reason == (
        "no host runs it: a has no label disk=tape; b has no label disk=tape; c may not run it"
    )


def deployed_fleet(names: str, **spec: object) -> SimulatedFleet:
    fleet = SimulatedFleet([*names], ServiceSpec(command="x", **spec))
    fleet.deploy()
    assert fleet.run() is SUCCESS
    return fleet


@pytest.mark.parametrize(
    ("replicas", "spread"), [(2, [0, 1, 1]), (3, [1, 1, 1]), (7, [2, 2, 3])], ids=["to 2", "to 3", "to 7"]
)
def test_surplus_instances_stop_on_the_fullest_host(replicas: int, spread: list[int]) -> None:
    fleet = deployed_fleet("abc", replicas=10)
    fleet.service = Service(release=1, replicas=replicas)
    fleet.run()
    assert sorted(fleet.tasks_per_host()) == spread


@pytest.mark.parametrize(("trouble", "reason"), [("full", "no room"), ("stuck", "not done within 150 s")])
def test_a_host_that_cannot_prepare_a_release_is_skipped(trouble: str, reason: str) -> None:
    fleet = deployed_fleet("abc", replicas=3)
    fleet.ready_min = 3

    getattr(fleet, trouble).add("a")
    fleet.deploy()
    assert fleet.run() is SUCCESS
    assert (fleet.rollout.latest.skipped, fleet.tasks_per_host()[0]) == ({"a": reason}, 0)

    getattr(fleet, trouble).clear()
    fleet.deploy()
    assert fleet.run() is SUCCESS
    assert (fleet.rollout.latest.skipped, fleet.tasks_per_host()) == ({}, [1, 1, 1])


def test_a_release_that_cannot_be_installed_is_not_tried_on_every_host() -> None:
    fleet = deployed_fleet("abcdefghij", replicas=2)
    fleet.deploy("not installable")
    assert fleet.run() is FAILED
    assert len(fleet.rollout.latest.skipped) <= limits.FLEET_PREPARE_FAILURES_MAX + 1


@pytest.mark.parametrize(("after_s", "good"), [(5, 1), (limits.FLEET_PROBATION_S + 1, 2)])
def test_crashes_shortly_after_a_deployment_roll_it_back(after_s: int, good: int) -> None:
    fleet = deployed_fleet("abc", replicas=3)
    fleet.deploy()
    assert fleet.run() is SUCCESS

    fleet.now_s += after_s
    fleet.report(number=2, ready=False, crashes=1, last_exit="ended with status 3", log=("boom",))
    fleet.run()

    assert (fleet.rollout.good, fleet.ready()) == (good, 3)
    if good == 1:
        latest = fleet.rollout.latest
        assert (latest.status, latest.reason, latest.log) == (FAILED, "shop-2-1 on a: ended with status 3", ("boom",))


def test_crashes_of_instances_that_were_ready_fail_a_deployment() -> None:
    fleet = deployed_fleet("a", replicas=5)
    fleet.deploy()
    while sum(task.ready and task.release == 2 for task in fleet.statuses["a"].tasks.values()) < 3:
        fleet.run(seconds=1)

    fleet.report(number=2, ready=False, crashes=1, last_exit="ended with status 3")
    assert fleet.run() is FAILED
    assert fleet.rollout.latest.reason.endswith("ended with status 3")


def test_the_wait_for_each_instance_does_not_count_towards_the_deadline() -> None:
    fleet = deployed_fleet("abc", replicas=20, strategy=DeploymentStrategy(min_ready_s=30, deadline_s=30))
    fleet.deploy()
    assert fleet.run() is SUCCESS
    assert fleet.rollout.latest.updated_at_ms - fleet.rollout.latest.created_at_ms > 60_000


@pytest.mark.parametrize(("names", "ready_min"), [("a", 0), ("abc", 2), ("abcd", 3)])
def test_instances_that_need_the_same_port_are_replaced_one_at_a_time(names: str, ready_min: int) -> None:
    fleet = deployed_fleet(names, replicas=min(3, len(names)), port=8000)
    fleet.ready_min = ready_min
    for behaviour, outcome in (("", SUCCESS), ("crashes", FAILED), ("", SUCCESS)):
        fleet.deploy(behaviour)
        assert fleet.run() is outcome
        assert (fleet.ready(), max(fleet.tasks_per_host())) == (fleet.spec.replicas, 1)


def test_old_instances_stay_until_haproxy_finds_the_new_one_healthy() -> None:
    fleet = deployed_fleet("a", route="/")
    fleet.names.append("proxy")
    fleet.runs["proxy"] = HostRun()
    fleet.statuses["proxy"] = HostStatus(proxy=ProxyStatus(("shop-1-1",), {"shop-2-1": "status 400"}))

    fleet.deploy()
    assert fleet.run() is FAILED
    assert fleet.rollout.latest.reason.endswith("shop-2-1 on a: fails the check of HAProxy on proxy: status 400")
    assert ([*fleet.runs["a"].tasks], fleet.started) == (["shop-1-1"], ["shop-1-1", "shop-2-1"])


def test_a_release_that_the_store_has_lost_stays_until_the_next_deployment() -> None:
    fleet = deployed_fleet("ab", replicas=2)
    backup = fleet.service, fleet.rollout
    fleet.deploy()
    fleet.run()
    running = dict(fleet.runs)

    fleet.ready_min = 2
    fleet.service, fleet.rollout = backup
    for _ in range(20):
        fleet.run(seconds=1)
    assert fleet.runs == running

    fleet.deploy()
    assert fleet.run() is SUCCESS


def job_hosts(fleet: SimulatedFleet) -> list[str]:
    for _ in range(5):
        fleet.run(seconds=1)
    return [name for name in fleet.names if fleet.runs[name].jobs]


def test_release_command_runs_on_one_host_and_never_concurrently() -> None:
    fleet = SimulatedFleet(["a", "b"], ServiceSpec(command="x", replicas=2, release="migrate"))
    fleet.statuses["b"] = HostStatus(("*",), jobs={"shop/7": JobStatus(), "shop/run-1": JobStatus()})
    fleet.deploy()
    assert job_hosts(fleet) == []

    fleet.statuses["b"] = msgspec.structs.replace(fleet.statuses["b"], jobs={"shop/run-1": JobStatus()})
    assert (job_hosts(fleet), fleet.started) == (["a"], [])

    fleet.statuses["a"] = msgspec.structs.replace(fleet.statuses["a"], jobs={"shop/1": JobStatus(code=0)})
    assert (fleet.run(), job_hosts(fleet)) == (SUCCESS, [])


@pytest.mark.parametrize(
    ("lost", "reason"), [(True, "may or may not have run"), (False, "has not finished within 300 s")]
)
def test_a_release_command_without_a_result_fails_the_deployment_and_is_not_repeated(lost: bool, reason: str) -> None:
    fleet = deployed_fleet("ab", replicas=2)
    fleet.deploy(release="migrate")
    assert job_hosts(fleet) == ["a"]

    fleet.silent_since = {"a": fleet.now_s} if lost else {}
    assert fleet.run() is FAILED
    assert fleet.rollout.latest.reason.startswith(f"the release command on a {reason}")
    assert job_hosts(fleet) == []


@pytest.mark.parametrize(("replicas", "returned"), [(1, 0), (3, 1), (7, 2)])
def test_a_drained_host_is_emptied_and_filled_again_without_a_gap(replicas: int, returned: int) -> None:
    fleet = deployed_fleet("abc", replicas=replicas)
    fleet.ready_min = replicas

    fleet.draining = {"a"}
    for _ in range(60):
        fleet.run(seconds=1)
    assert (fleet.tasks_per_host()[0], sum(fleet.tasks_per_host())) == (0, replicas)

    fleet.deploy()
    assert (fleet.run(), fleet.tasks_per_host()[0]) == (SUCCESS, 0)

    fleet.draining = set()
    fleet.returning = {"a"}
    started_before = len(fleet.started)
    for _ in range(60):
        fleet.run(seconds=1)
    assert (fleet.tasks_per_host()[0], sum(fleet.tasks_per_host())) == (returned, replicas)
    assert len(fleet.started) - started_before == returned


def test_the_only_host_keeps_its_instances_when_it_is_drained() -> None:
    fleet = deployed_fleet("a", replicas=2)
    fleet.draining = {"a"}
    for _ in range(20):
        fleet.run(seconds=1)
    assert [*fleet.runs["a"].tasks] == fleet.started


def test_finished_service_is_rolled_back_with_its_application_at_any_time() -> None:
    fleet = deployed_fleet("a")
    fleet.deploy()
    fleet.run()

    now_ms = int(1000 * (fleet.now_s + 2 * limits.FLEET_PROBATION_S))
    loaded = {number: fleet.releases[number] for number in releases_needed(fleet.service, fleet.rollout, now_ms)}
    peers = {
        "worker": Deployment(release=2, version="", status=FAILED, created_at_ms=0, updated_at_ms=0, reason="crashes")
    }
    hosts = {"a": HostState(fleet.runs["a"], fleet.statuses["a"])}

    fleet.rollout, _ = step("shop", fleet.service, fleet.rollout, loaded.__getitem__, hosts, now_ms, peers)
    assert (fleet.run(), fleet.rollout.good, fleet.rollout.latest.reason) == (FAILED, 1, "service worker: crashes")


def test_a_service_that_is_scaled_while_it_waits_for_its_application_gets_a_new_deadline() -> None:
    release = Release(ServiceSpec(command="work"), created_at_ms=0, app="shop", members={"shop": 1, "worker": 1})
    rollout = Rollout(
        0,
        (
            Deployment(
                release=1,
                version="",
                status=DeploymentStatus.IN_PROGRESS,
                created_at_ms=0,
                updated_at_ms=0,
                stage=Stage.COMPLETE,
            ),
        ),
    )
    peers = {
        "shop": Deployment(
            release=1,
            version="",
            status=DeploymentStatus.IN_PROGRESS,
            created_at_ms=0,
            updated_at_ms=0,
            stage=Stage.PREPARED,
        )
    }  # a long watch
    hosts = {"a": HostState(HostRun(), HostStatus(services=("*",)))}

    statuses = []
    for now_s in (1_000, 1_001, 1_400):
        rollout, _ = step(
            "worker", Service(release=1, replicas=1), rollout, lambda _: release, hosts, 1000 * now_s, peers
        )
        statuses.append(rollout.latest.status)

    assert statuses == [DeploymentStatus.IN_PROGRESS, DeploymentStatus.IN_PROGRESS, FAILED]
