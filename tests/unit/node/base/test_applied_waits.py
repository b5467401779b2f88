"""Waiting for an applied index: abandoned waits leak nothing."""

import asyncio

import pytest

from kvstore.errors import DeadlineExceeded
from kvstore.node.base.request_timeouts import AppliedWaits, RequestTimeouts


async def test_abandoned_waits_do_not_accumulate() -> None:
    waits = AppliedWaits()
    loop = asyncio.get_running_loop()
    live_wait: asyncio.Future[None] = loop.create_future()
    waits.add(5, live_wait)

    for _ in range(1_000):
        future: asyncio.Future[None] = loop.create_future()
        waits.add(1 << 60, future)
        future.cancel()
        waits.forget()
        assert len(waits) <= 4

    waits.reached(5)
    assert live_wait.done()


async def test_node_that_does_not_catch_up_in_time_fails_as_a_read() -> None:
    loop = asyncio.get_running_loop()
    with pytest.raises(DeadlineExceeded) as raised:
        await AppliedWaits().catch_up(RequestTimeouts(loop), wanted=2, present=1, deadline=loop.time())
    assert raised.value.outcome is None
