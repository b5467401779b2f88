"""Cleanup that must finish although its caller is cancelled.

anyio (Starlette, FastAPI) cancels every further `await` of a cancelled task, also those in `finally` and `__aexit__`.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any


class Cleanups:
    """Runs each cleanup in a task of its own."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, cleanup: Coroutine[Any, Any, None]) -> None:
        """Waits for `cleanup`. If the caller is cancelled, it continues in the background."""
        task = asyncio.create_task(cleanup)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.shield(task)

    async def wait(self, timeout_s: float) -> None:
        """Waits for the cleanups in progress in this event loop, for at most `timeout_s`."""
        loop = asyncio.get_running_loop()
        if tasks := [task for task in self._tasks if task.get_loop() is loop]:
            await asyncio.wait(tasks, timeout=timeout_s)
