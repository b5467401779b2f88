"""A node failure is reported at once to all waiting reads, and reads at level ONE do not wait."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.errors import InternalError, KvError
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import Alarms
from kvstore.node.base.calls import Calls
from kvstore.node.base.context import NodeContext
from kvstore.node.base.fence import Fence
from kvstore.node.base.leader_tracker import LeaderTracker
from kvstore.node.base.request_timeouts import AppliedWaits, RequestTimeouts
from kvstore.node.local.overlay import Overlay
from kvstore.node.reads.read_index import ReadIndex
from kvstore.node.reads.reads import AwaitedFreshness, Reads
from kvstore.raft.interfaces import Engine
from tests.support.steady import deadline_in
from tests.support.store.machines import new_machine


class _FakeFollower:
    """A stub of a follower's consensus state."""

    name = "n1"
    leader = "n2"
    leads = False


class _FailingCalls(Calls):
    """Peer calls that raise an unexpected error."""

    async def call(self, *_: Any, **__: Any) -> Any:
        await asyncio.sleep(0)
        raise ZeroDivisionError("a fault")


@pytest.fixture
async def reads() -> Reads:
    """The read service of a follower whose calls to the leader fail."""
    loop = asyncio.get_running_loop()
    deadlines = RequestTimeouts(loop, bucket_s=0.001)
    engine = cast(Engine, _FakeFollower())
    fence = Fence("n1", loop, Alarms())
    calls = _FailingCalls(loop, deadlines, lambda _peer, _message: False, first_id=1)
    leaders = LeaderTracker(loop, deadlines, engine, fence, patience_s=1.0)
    context = NodeContext(loop, deadlines, engine, calls, leaders, fence, SimpleNamespace(machine=new_machine()))
    status = SimpleNamespace(refusal=lambda *_, **__: None, serves_level_one=True, serves_from=0)
    unused: Any = None
    return Reads(
        context,
        SimpleNamespace(overlay=Overlay()),
        cast(Any, status),
        ReadIndex(context, SimpleNamespace(proposal=None), SimpleNamespace(is_closed=lambda: False), AppliedWaits()),
        unused,
        unused,
        AppliedWaits(),
        AppliedWaits(),
        int,
    )


@pytest.mark.parametrize("level", [Level.QUORUM, Level.ALL])
async def test_node_failure_is_reported_to_readers(reads: Reads, level: Level) -> None:
    loop = asyncio.get_running_loop()
    waiting = [AwaitedFreshness(loop) for _ in range(3)]
    for each in waiting:
        reads.wait(each, level, deadline_in(60))

    with capture_logs() as logged:
        async with asyncio.timeout(5):
            results = await asyncio.gather(*(each.future for each in waiting), return_exceptions=True)

    assert [type(each) for each in results] == [InternalError] * 3
    assert all(isinstance(each, KvError) and each.outcome is None for each in results)
    assert reads.open == 0
    assert logged


async def test_read_at_level_one_is_served_at_once_although_too_many_reads_wait(reads: Reads) -> None:
    reads.open = limits.READS_PENDING_MAX
    read = AwaitedFreshness(asyncio.get_running_loop())
    reads.wait(read, Level.ONE, deadline_in(60))
    assert read.future.exception() is None
