"""Pages that are expensive to render, such as /metrics: concurrent requests share one rendering."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable

from kvstore import limits
from kvstore.util import slices
from kvstore.util.tasks import Tasks, shielded


class SharedPages:
    """Renders one page at a time, each with the whole budget of a turn of the event loop.

    Nothing is cached: a request shares only a rendering that begins after it has arrived.
    """

    def __init__(self) -> None:
        self._tasks = Tasks("shared pages")
        self._queued: dict[Hashable, asyncio.Task[bytes]] = {}
        self._rendering = asyncio.Lock()

    async def get(self, key: Hashable, render: Callable[[], Awaitable[bytes]]) -> bytes:
        """The result of `render`, or of that of a concurrent request with an equal `key`."""
        if (task := self._queued.get(key)) is None:
            task = self._tasks.start(self._render(key, render), awaited=True)
            self._queued[key] = task
        page = await shielded(task)
        await slices.take(limits.SLICE_SMALL_ITEMS_MAX, len(page))  # for sending it
        return page

    async def _render(self, key: Hashable, render: Callable[[], Awaitable[bytes]]) -> bytes:
        async with self._rendering:
            await slices.take(limits.TURN_ITEMS_MAX)
            del self._queued[key]
            return await render()
