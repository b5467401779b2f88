"""Reads a stream of requests ahead of their consumer, so that those which have waited can be served together."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator

from kvstore.util.tasks import Tasks


async def in_batches[T](items: AsyncIterator[T], count_max: int) -> AsyncGenerator[list[T]]:
    """Yield the items that have arrived since the last batch, as soon as there is one. Close it after use.

    Reading pauses while `count_max` items wait. An exception of `items` is raised after the items before it.
    """
    waiting: asyncio.Queue[T] = asyncio.Queue(count_max)
    has_news = asyncio.Event()

    async def read() -> None:
        try:
            async for item in items:
                await waiting.put(item)
                has_news.set()
        finally:
            has_news.set()

    async with Tasks("read-ahead") as tasks:
        reader = tasks.start(read(), awaited=True)
        try:
            while not (waiting.empty() and reader.done()):
                await has_news.wait()
                has_news.clear()
                if batch := [waiting.get_nowait() for _ in range(waiting.qsize())]:
                    yield batch
            reader.result()
        finally:
            reader.cancel()  # if it has failed and the consumer has left, this keeps asyncio from logging that
