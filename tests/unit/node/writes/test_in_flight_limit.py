"""Bytes in flight to one destination are bounded, granted in order, and released even if a waiter is cancelled."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import Expired, RequestTimeouts
from kvstore.node.writes.in_flight_limit import InFlightLimit


def new_limit(bytes_max: int) -> tuple[InFlightLimit, asyncio.AbstractEventLoop]:
    loop = asyncio.get_running_loop()
    context = SimpleNamespace(loop=loop, deadlines=RequestTimeouts(loop, bucket_s=0.001))
    return InFlightLimit(cast(NodeContext, context), bytes_max), loop


async def run_ready_tasks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_waiters_are_admitted_in_order_regardless_of_size() -> None:
    limit, loop = new_limit(bytes_max=10)
    deadline = loop.time() + 60
    await limit.acquire(6, deadline)
    order: list[int] = []

    async def wait(size: int) -> None:
        await limit.acquire(size, deadline)
        order.append(size)

    tasks = [asyncio.create_task(wait(size)) for size in (8, 1, 2)]
    await run_ready_tasks()
    assert order == []

    limit.release(6)
    await run_ready_tasks()
    assert order == [8, 1]

    limit.release(8)
    await asyncio.gather(*tasks)
    assert order == [8, 1, 2]
    assert limit.used == 3


async def test_oversized_request_is_admitted_alone() -> None:
    limit, loop = new_limit(bytes_max=10)
    await limit.acquire(99, loop.time() + 60)
    with pytest.raises(Expired):
        await limit.acquire(1, loop.time() + 0.005)

    limit.release(99)
    await limit.acquire(1, loop.time() + 60)
    assert limit.used == 1


async def test_cancelled_waiter_does_not_block_or_displace_others() -> None:
    limit, loop = new_limit(bytes_max=10)
    await limit.acquire(10, loop.time() + 60)
    gone = asyncio.create_task(limit.acquire(10, loop.time() + 60))
    late = asyncio.create_task(limit.acquire(10, loop.time() + 0.005))
    patient = asyncio.create_task(limit.acquire(4, loop.time() + 60))
    await run_ready_tasks()

    gone.cancel()
    with pytest.raises(Expired):
        await late

    limit.release(10)
    await patient
    assert limit.used == 4


async def test_slot_granted_to_a_cancelled_waiter_is_released() -> None:
    limit, loop = new_limit(bytes_max=10)
    await limit.acquire(10, loop.time() + 60)
    waiting = asyncio.create_task(limit.acquire(10, loop.time() + 60))
    await run_ready_tasks()

    limit.release(10)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert limit.used == 0
