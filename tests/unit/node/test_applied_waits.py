"""Waiting for an applied index: abandoned waits leak nothing."""

import asyncio

from kvstore.node.base.request_timeouts import AppliedWaits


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
