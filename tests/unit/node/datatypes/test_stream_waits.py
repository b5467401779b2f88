"""Consumers that wait for events of their group."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from kvstore.model import stream_actions
from kvstore.model.commands import Op, stream
from kvstore.model.streams import FIRST_ID, pack_fields
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.datatypes.streams import StreamWaits
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, new_machine

STREAM = b"orders"


async def start_waiters(count: int) -> tuple[Machine, StreamWaits, list[asyncio.Future[bool]]]:
    """Starts `count` waiting consumers of a group that has already received every event."""
    loop = asyncio.get_running_loop()
    machine = new_machine()
    waits = StreamWaits(loop, RequestTimeouts(loop, bucket_s=0.001), SimpleNamespace(machine=machine), nullcontext)
    apply(machine, stream(STREAM, stream_actions.CreateGroup(b"g", FIRST_ID, read=-1, create_stream=1)))
    waits.on_applied()
    waiters = [asyncio.ensure_future(waits.wait({STREAM: FIRST_ID}, group=b"g", timeout_s=30)) for _ in range(count)]
    await asyncio.sleep(0)
    return machine, waits, waiters


async def test_new_event_wakes_one_waiter() -> None:
    machine, waits, waiters = await start_waiters(3)

    apply(machine, stream(STREAM, stream_actions.Add(b"", pack_fields([b"f", b"v"]), trim=None, must_exist=0)))
    waits.on_applied()
    await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
    done, left = await asyncio.wait(waiters, timeout=0.05)
    assert (len(done), len(left)) == (1, 2)

    waits.wake_all()
    await asyncio.gather(*waiters)


@pytest.mark.parametrize(
    "end",
    [stream(STREAM, stream_actions.DestroyGroup(b"g")), stream(STREAM, stream_actions.Remove())],
    ids=["group destroyed", "stream removed"],
)
async def test_group_deletion_wakes_all_waiters(end: Op) -> None:
    machine, waits, waiters = await start_waiters(5)
    apply(machine, end)
    waits.on_applied()
    done, left = await asyncio.wait(waiters, timeout=20)
    assert (len(done), len(left)) == (5, 0)
