"""Sets a thread's running event loop aside, so that another loop can run in the same thread."""

import asyncio
import sys
from typing import Any, NamedTuple


class AsyncioState(NamedTuple):
    """What asyncio records for a thread: the running loop, the current task, and the asynchronous generator hooks."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    hooks: tuple[Any, ...] = (None, None)

    def swap(self) -> AsyncioState:
        """Makes this the state of the thread, and returns the former one."""
        loop = asyncio._get_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        former = AsyncioState(loop, task, sys.get_asyncgen_hooks())
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)

        asyncio._set_running_loop(self.loop)
        sys.set_asyncgen_hooks(*self.hooks)
        if self.loop is not None and self.task is not None:
            asyncio._enter_task(self.loop, self.task)
        return former
