"""The context of a node for unit tests of one service. The test sets its time, its term and its peers' responses."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from kvstore.model.membership import Configuration, Member
from kvstore.node.base.context import NodeContext
from tests.support.store.machines import new_machine

TERM = 5
NOW_S = 100.0
DEADLINE_S = 110.0


def fake_context(*, leads: bool) -> NodeContext:
    """The context of n1, one of three voters. Unless it `leads`, n2 does. No wait expires by itself."""
    loop = SimpleNamespace(now_s=NOW_S, create_future=asyncio.get_running_loop().create_future)
    loop.time = lambda: loop.now_s

    members = tuple(Member(name, peer="", http="", voter=True, identity="") for name in ("n1", "n2", "n3"))
    engine = SimpleNamespace(
        name="n1",
        leads=leads,
        leader="n1" if leads else "n2",
        term=TERM,
        applied_index=0,
        configuration=Configuration(index=1, members=members),
    )

    async def to_try(_deadline, **_options):
        for _ in range(3):
            yield engine.leader

    return NodeContext(
        loop=loop,
        deadlines=SimpleNamespace(wait=lambda future, _deadline: future),
        engine=engine,
        calls=SimpleNamespace(call=AsyncMock(), serve=Mock()),
        leaders=SimpleNamespace(to_try=Mock(wraps=to_try), election_wait_s=1.0, wait_for_running_election=AsyncMock()),
        fence=SimpleNamespace(reason=None, check=Mock()),
        state=SimpleNamespace(machine=new_machine()),
    )


async def started(work) -> asyncio.Task:
    """A task for `work`, which has run until it has to wait."""
    task = asyncio.ensure_future(work)
    await run_ready_tasks()
    return task


async def run_ready_tasks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)
