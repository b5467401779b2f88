"""Consumers that wait for events of their group."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.model.commands import Op, stream
from kvstore.model.streams import FIRST_ID, GROUP_CREATE, GROUP_DESTROY, STREAM_ADD, STREAM_REMOVE, pack_fields
from kvstore.node.datatypes.streams import StreamWaits
from kvstore.node.deadlines import Deadlines
from kvstore.state.machine import Machine
from tests.support.store.machines import apply

S = b"orders"


async def waiting(count: int) -> tuple[Machine, StreamWaits, list[asyncio.Future[bool]]]:
    """Some consumers of a group that has had every event."""
    loop, machine = asyncio.get_running_loop(), Machine()
    keeper = StreamWaits(loop, Deadlines(loop, 0.001), SimpleNamespace(machine=machine))
    apply(machine, stream(GROUP_CREATE, S, b"g", FIRST_ID, -1, 1))
    keeper.applied()
    waiters = [asyncio.ensure_future(keeper.wait({S: FIRST_ID}, group=b"g", timeout_s=30)) for _ in range(count)]
    await asyncio.sleep(0)
    return machine, keeper, waiters


async def test_new_event_wakes_one_waiter() -> None:
    machine, keeper, waiters = await waiting(3)
    apply(machine, stream(STREAM_ADD, S, b"", pack_fields([b"f", b"v"]), None, 0))
    keeper.applied()
    await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
    done, left = await asyncio.wait(waiters, timeout=0.05)
    assert (len(done), len(left)) == (1, 2)
    keeper.wake_all()
    await asyncio.gather(*waiters)


@pytest.mark.parametrize("end", [stream(GROUP_DESTROY, S, b"g"), stream(STREAM_REMOVE, S)])
async def test_group_deletion_wakes_all_waiters(end: Op) -> None:
    machine, keeper, waiters = await waiting(5)
    apply(machine, end)
    keeper.applied()
    done, left = await asyncio.wait(waiters, timeout=20)
    assert (len(done), len(left)) == (5, 0)
