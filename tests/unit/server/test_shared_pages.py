"""Concurrent scrapes share one rendering of the metrics, and none gets a page that is older than its request."""

import asyncio
from itertools import count

import pytest

from kvstore.telemetry.metrics import Metrics
from kvstore.telemetry.shared_pages import SharedPages


async def test_concurrent_scrapes_share_one_page_for_each_format():
    metrics = Metrics()
    renderings = count(1)
    metrics.watch("kv_raft_term", renderings.__next__)
    pages = await asyncio.gather(*map(metrics.scrape, ["", "application/openmetrics-text"] * 100))
    assert len({content_type for _, content_type in pages}) == 2
    assert b"kv_raft_term 3.0" in (await metrics.scrape(""))[0]


async def test_request_during_a_rendering_gets_the_next_one_whatever_happens_to_others():
    pages = SharedPages()
    began = asyncio.Event()
    proceed = asyncio.Event()

    async def render():
        if began.is_set():
            return b"second"
        began.set()
        await proceed.wait()
        raise TimeoutError

    first = asyncio.create_task(pages.get("page", render))
    await began.wait()
    cancelled, second = (asyncio.create_task(pages.get("page", render)) for _ in range(2))
    await asyncio.sleep(0)

    cancelled.cancel()
    proceed.set()

    with pytest.raises(TimeoutError):
        await first
    assert await second == b"second"
