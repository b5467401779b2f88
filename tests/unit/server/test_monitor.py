"""The monitor's checks of the peers: a leader compares the members, and a follower checks its membership."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from kvstore.node.base.alarms import Alarms
from kvstore.runtime import monitoring
from kvstore.runtime.monitoring import Monitor
from tests.support.store.machines import new_machine


class FakeLoop:
    """A fake loop that provides only the time and runs nothing by itself."""

    def __init__(self) -> None:
        self.now = 100.0
        self.tasks: list[Any] = []

    def time(self) -> float:
        return self.now

    def call_later(self, _delay: float, _callback: object) -> Any:
        return SimpleNamespace(cancel=lambda: None)

    def create_task(self, coroutine: Any, name: str) -> Any:
        self.tasks.append(coroutine)
        return Mock(cancel=coroutine.close, done=lambda: False)


async def test_the_leader_compares_the_members_and_a_follower_checks_its_membership() -> None:
    engine = SimpleNamespace()
    calls = []

    async def record(call: str) -> None:
        calls.append(call)

    loop = FakeLoop()
    node: Any = SimpleNamespace(
        engine=engine, cluster=lambda: record("compare"), removal=SimpleNamespace(check=lambda: record("removal"))
    )
    monitor = Monitor(node, loop)  # type: ignore[arg-type]

    for leads, seconds in ((False, 20), (True, 0), (True, 1), (True, 15)):
        engine.leads = leads
        loop.now = loop.now + seconds
        await monitor._check_peers()
    assert calls == ["removal", "compare", "compare"]


def test_peer_checks_do_not_overlap() -> None:
    loop = FakeLoop()
    node: Any = SimpleNamespace(
        quota=SimpleNamespace(update_alarms=lambda: None), name="n1", alarms=Alarms(), machine=new_machine()
    )
    node.clock = SimpleNamespace(wall_ms=lambda: 0)
    node.peer_poll = SimpleNamespace(run_once=AsyncMock())
    node.divergence = SimpleNamespace(run_once=AsyncMock())
    monitor = Monitor(node, loop)  # type: ignore[arg-type]

    for _ in range(40):
        loop.now += monitoring.CHECK_EVERY_S
        monitor._check()

    assert len(loop.tasks) == 3
    monitor.close()
