"""The monitor reports the start and end of a commit stall once each. On the leader it also compares the members."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.raft.interfaces import Status
from kvstore.runtime import monitoring
from kvstore.runtime.monitoring import Monitor
from kvstore.telemetry.protocol_trace import ProtocolTrace


class FakeEngine:
    def __init__(self) -> None:
        self.leads = True
        self.term, self.commit, self.last = 3, 10, 10

    def status(self) -> Status:
        role = "leader" if self.leads else "follower"
        return Status(role, "n1", self.term, self.commit, self.commit, self.last, {"n2": 4}, {})


class FakeLoop:
    """A fake loop that provides only the time and runs nothing by itself."""

    def __init__(self) -> None:
        self.now = 100.0
        self.tasks: list[Any] = []

    def time(self) -> float:
        return self.now

    def call_later(self, _delay: float, _callback: object) -> Any:
        return SimpleNamespace(cancel=lambda: None)

    def create_task(self, coroutine: Any) -> Any:
        self.tasks.append(coroutine)
        return SimpleNamespace(cancel=coroutine.close, done=lambda: False)


@pytest.fixture
def monitored_node() -> Iterator[tuple[Monitor, FakeEngine, FakeLoop, ProtocolTrace]]:
    engine, loop, trace = FakeEngine(), FakeLoop(), ProtocolTrace("n1", lambda: 0)

    async def cluster() -> None:
        pass

    quota = SimpleNamespace(update_alarms=lambda: None)
    node: Any = SimpleNamespace(
        engine=engine,
        trace=trace,
        cluster=cluster,
        quota=quota,
    )
    yield Monitor(node, loop), engine, loop, trace  # type: ignore[arg-type]
    for task in loop.tasks:
        task.close()


def advance(monitored_node: tuple[Monitor, FakeEngine, FakeLoop, ProtocolTrace], seconds: int) -> None:
    for _ in range(seconds):
        monitored_node[2].now += monitoring.CHECK_EVERY_S
        monitored_node[0]._check()


def test_start_and_end_of_a_commit_stall_are_each_reported_once(
    monitored_node: tuple[Monitor, FakeEngine, FakeLoop, ProtocolTrace],
) -> None:
    monitor, engine, _, trace = monitored_node
    advance(monitored_node, 5)
    assert monitor.stalled_s == 0
    engine.last = 12
    advance(monitored_node, 9)
    assert monitor.stalled_s == 8
    assert trace.counts == {"commit_stalled": 1}
    engine.commit = 11
    advance(monitored_node, 1)
    assert (monitor.stalled_s, trace.counts["commit_resumed"]) == (0, 1)
    engine.commit = 12
    advance(monitored_node, 3)
    assert monitor.stalled_s == 0


def test_backlog_is_not_a_stall_while_commits_advance(
    monitored_node: tuple[Monitor, FakeEngine, FakeLoop, ProtocolTrace],
) -> None:
    monitor, engine, _, trace = monitored_node
    for _ in range(20):
        engine.commit += 1
        engine.last = engine.commit + 1_000
        advance(monitored_node, 1)
        assert monitor.stalled_s == 0
    engine.leads = False
    advance(monitored_node, 20)
    assert monitor.stalled_s == 0
    assert not trace.counts


async def test_the_leader_compares_the_members_and_a_follower_checks_its_membership() -> None:
    engine, calls = FakeEngine(), []

    async def record(call: str) -> None:
        calls.append(call)

    loop = FakeLoop()
    node: Any = SimpleNamespace(
        engine=engine, cluster=lambda: record("compare"), removal=SimpleNamespace(check=lambda: record("removal"))
    )
    monitor = Monitor(node, loop)  # type: ignore[arg-type]
    for leads, seconds in ((False, 20), (True, 0), (True, 1), (True, 15)):
        engine.leads, loop.now = leads, loop.now + seconds
        await monitor._check_peers()
    assert calls == ["removal", "compare", "compare"]


def test_peer_checks_do_not_overlap(
    monitored_node: tuple[Monitor, FakeEngine, FakeLoop, ProtocolTrace],
) -> None:
    advance(monitored_node, 40)
    assert len(monitored_node[2].tasks) == 1
