"""Cleanup that must finish although its caller is cancelled.

anyio (Starlette, FastAPI) cancels every further `await` of a cancelled task, also those in `finally` and `__aexit__`.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from kvstore.util.tasks import Tasks, shielded


class Cleanups:
    """Runs each cleanup in a task of its own."""

    def __init__(self) -> None:
        self._tasks = Tasks("client cleanup")

    def start(self, cleanup: Coroutine[Any, Any, None]) -> None:
        """Runs `cleanup` in the background."""
        self._tasks.start(cleanup)

    async def run(self, cleanup: Coroutine[Any, Any, None]) -> None:
        """Waits for `cleanup`. If the caller is cancelled, it continues in the background."""
        await shielded(self._tasks.start(cleanup, awaited=True))

    async def wait(self, timeout_s: float) -> None:
        """Waits until this event loop has no cleanup in progress, for at most `timeout_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while loop.time() < deadline and (tasks := [task for task in self._tasks if task.get_loop() is loop]):
            await asyncio.wait(tasks, timeout=deadline - loop.time())
