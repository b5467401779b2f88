"""Host agents with a cluster on virtual time: long idle periods, store outages and random faults."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvfleet.registry import agent as agents
from kvjepsen.simulator.platform.fleet import MUTANTS, Hosts, Violation, simulate_services
from kvstore.errors import DeadlineExceeded, NotFound
from kvstore.model import commands
from kvstore.model.settings import SESSION_WINDOW_MS
from kvstore.testing.loop import EPOCH_MS, SimLoop, VirtualTime
from tests.support.store.sim_levels import NODES, isolate, running, write


def short_and_long_durations(short: int, long: int) -> pytest.MarkDecorator:
    """Parametrize `minutes`: a short duration for the default tier, and a long one for rare events."""
    return pytest.mark.parametrize("minutes", [short, pytest.param(long, marks=pytest.mark.long)])


def run_until(hosts: Hosts, condition: Callable[[], bool]) -> None:
    began = hosts.now_s
    while not condition():
        assert hosts.now_s - began < 60
        hosts.cluster.run_for(0.1)


@pytest.fixture
def start_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Hosts]]:
    started: list[Hosts] = []

    def start_hosts(*nodes: str) -> Hosts:
        started.append(Hosts(nodes, tmp_path))
        monkeypatch.setattr(agents, "wall_ms", lambda: EPOCH_MS + int(1000 * started[0].now_s))
        return started[0]

    yield start_hosts
    for each in started:
        each.close()


@short_and_long_durations(short=3, long=60)
def test_an_idle_fleet_writes_nothing(start_hosts: Callable[..., Hosts], minutes: int) -> None:
    hosts = start_hosts("n1")
    for number in range(2):
        hosts.start_agent(f"web-{number}")
        hosts.register(f"web-{number}", "shop", 8000)
    run_until(hosts, lambda: all(len(each.registry.service("shop").healthy) == 2 for each in hosts.agents.values()))
    hosts.cluster.run_for(30)

    with hosts.expect_no_writes():
        hosts.cluster.run_for(60 * minutes)
    assert all(len(each.registry.hosts) == 2 for each in hosts.agents.values())


def test_a_registration_counts_as_a_write_of_the_fleet(start_hosts: Callable[..., Hosts]) -> None:
    hosts = start_hosts("n1")
    hosts.start_agent("web")
    hosts.cluster.run_for(5)
    hosts.register("web", "shop", 8000)

    with pytest.raises(Violation, match="a quiet fleet has added"), hosts.expect_no_writes():
        hosts.cluster.run_for(5)  # the agent publishes the instance in the background


def test_an_uncommitted_entry_counts_as_a_write_of_the_fleet(start_hosts: Callable[..., Hosts]) -> None:
    hosts = start_hosts(*NODES)
    leader = hosts.cluster.leader()
    isolate(hosts.cluster, leader)

    with pytest.raises(Violation, match="added 1 entries"), hosts.expect_no_writes(), suppress(DeadlineExceeded):
        write(hosts.cluster, leader, b"k", b"v", timeout_s=0.02)


def test_expired_sessions_do_not_hide_a_write_that_changes_no_key(start_hosts: Callable[..., Hosts]) -> None:
    hosts = start_hosts("n1")
    cluster = hosts.cluster
    machine = running(cluster, "n1").machine

    def delete_nothing_and_wait() -> None:
        with suppress(NotFound):
            write(cluster, "n1", b"absent", None)
        cluster.run_for(machine.settings[SESSION_WINDOW_MS] / 1_000 + 60)
        assert len(machine.sessions) == 0

    for _ in range(3):  # they expire together, in one entry
        cluster.run(cluster.request("n1", lambda node: node.write(commands.open_session(), timeout_s=1.0)))

    with pytest.raises(Violation, match="added 2 entries"), hosts.expect_no_writes():
        delete_nothing_and_wait()


@short_and_long_durations(short=1, long=10)
def test_agents_serve_cached_registry_during_quorum_loss(start_hosts: Callable[..., Hosts], minutes: int) -> None:
    hosts = start_hosts("n1", "n2", "n3")
    one = hosts.start_agent("one")
    other = hosts.start_agent("other")
    hosts.register("one", "shop", 8000)
    run_until(hosts, lambda: len(other.registry.service("shop").healthy) == 1)

    for node in ("n2", "n3"):
        hosts.kill_node(node)
    before = other.registry.service("shop")
    hosts.register("one", "news", 8001)
    for minute in range(1, minutes + 1):
        hosts.cluster.run_for(60)
        assert other.registry.service("shop") == before
        assert 60 * minute - 15 < hosts.age_s("other") <= 60 * minute + 15
    assert set(one.registry.hosts) == {"one", "other"}
    assert other.registry.names() == ["shop"]

    index_before = hosts.last_index
    for node in ("n2", "n3"):
        hosts.start_node(node)
    run_until(hosts, lambda: [len(other.registry.service(name).healthy) for name in ("shop", "news")] == [1, 1])
    hosts.cluster.run_for(60)

    assert hosts.age_s("other") < 15
    assert other.registry.service("shop").instances == before.instances
    assert hosts.last_index - index_before < 10


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_all_checks_pass_under_random_faults(seed: int) -> None:
    result = simulate_services(seed)
    assert result.problem is None
    assert result.counts["faults"] > 3


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS)
def test_simulation_finds_each_mutant(mutant: str) -> None:
    assert any(simulate_services(seed, mutant).problem for seed in range(30))


def test_killed_loop_ends_tasks_in_creation_order() -> None:
    """With any other order, the same seed would not give the same run."""
    time = VirtualTime()
    begun = list[int]()
    ended = list[int]()
    loop = SimLoop(time)

    async def wait_forever(number: int) -> None:
        begun.append(number)
        try:
            await loop.create_future()
        finally:
            ended.append(number)

    tasks = [loop.create_task(wait_forever(number)) for number in range(100)]
    time.run(lambda: len(begun) == len(tasks), 1.0)

    loop.kill()
    assert ended == begun
