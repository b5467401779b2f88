"""The monitor reports a stalled commit index once, and its end; on the leader it has the members compared."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.raft.interfaces import Status
from kvstore.runtime import monitoring
from kvstore.runtime.monitoring import Monitor
from kvstore.telemetry.logging import ProtocolTrace


class Engine:
    def __init__(self) -> None:
        self.leads = True
        self.term, self.commit, self.last = 3, 10, 10

    def status(self) -> Status:
        role = "leader" if self.leads else "follower"
        return Status(role, "n1", self.term, self.commit, self.commit, self.last, {"n2": 4}, {})


class Clockwork:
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
def made() -> Iterator[tuple[Monitor, Engine, Clockwork, ProtocolTrace]]:
    engine, loop, trace = Engine(), Clockwork(), ProtocolTrace("n1", lambda: 0)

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


def advance(made: tuple[Monitor, Engine, Clockwork, ProtocolTrace], seconds: int) -> None:
    for _ in range(seconds):
        made[2].now += monitoring.CHECK_EVERY_S
        made[0]._check()


def test_stall_is_reported_once_and_so_is_its_end(made: tuple[Monitor, Engine, Clockwork, ProtocolTrace]) -> None:
    watching, engine, _, trace = made
    advance(made, 5)
    assert watching.stalled_s == 0
    engine.last = 12
    advance(made, 9)
    assert watching.stalled_s == 8
    assert trace.counts == {"commit_stalled": 1}
    engine.commit = 11
    advance(made, 1)
    assert (watching.stalled_s, trace.counts["commit_resumed"]) == (0, 1)
    engine.commit = 12
    advance(made, 3)
    assert watching.stalled_s == 0


def test_backlog_is_not_a_stall_while_commits_advance(
    made: tuple[Monitor, Engine, Clockwork, ProtocolTrace],
) -> None:
    watching, engine, _, trace = made
    for _ in range(20):
        engine.commit += 1
        engine.last = engine.commit + 1_000
        advance(made, 1)
        assert watching.stalled_s == 0
    engine.leads = False
    advance(made, 20)
    assert watching.stalled_s == 0
    assert not trace.counts


async def test_the_leader_compares_the_members_and_a_follower_checks_its_membership() -> None:
    engine, calls = Engine(), []

    async def record(call: str) -> None:
        calls.append(call)

    loop = Clockwork()
    node: Any = SimpleNamespace(
        engine=engine, cluster=lambda: record("compare"), removal=SimpleNamespace(check=lambda: record("removal"))
    )
    monitor = Monitor(node, loop)  # type: ignore[arg-type]
    for leads, seconds in ((False, 20), (True, 0), (True, 1), (True, 15)):
        engine.leads, loop.now = leads, loop.now + seconds
        await monitor._check_peers()
    assert calls == ["removal", "compare", "compare"]


def test_peers_are_checked_one_check_at_a_time(made: tuple[Monitor, Engine, Clockwork, ProtocolTrace]) -> None:
    advance(made, 40)
    assert len(made[2].tasks) == 1
