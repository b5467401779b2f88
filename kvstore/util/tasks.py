"""The one way to start a task that outlives the statement which starts it.

asyncio reports a task's exception only when the task is garbage collected, and so never while an attribute refers to
it. Here each task has a name and an owner, and its exception goes at once to the event loop's exception handler. That
handler logs it, or fails the simulation. `on_essential_failure` lets a process stop if it cannot work without the task.

`asyncio.TaskGroup` and `asyncio.gather` need none of this, because they raise the exception in the waiting task.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Self


class Tasks:
    """The running tasks of one owner. The end of a `with` block cancels them; `async with` also waits for them.

    `owner` names it in the log. `loop` defaults to the loop that is running when a task starts. With `essential`, the
    process cannot keep its promises once one of the tasks has failed. Tasks that serve a request are never essential,
    so that no request can stop a node.
    """

    __slots__ = ("_essential", "_loop", "_owner", "_running")

    def __init__(self, owner: str, loop: asyncio.AbstractEventLoop | None = None, *, essential: bool = False) -> None:
        self._owner = owner
        self._loop = loop
        self._essential = essential
        self._running: dict[asyncio.Task[Any], None] = {}  # ordered, so that simulations are repeatable

    def __len__(self) -> int:
        return len(self._running)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(list(self._running))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.stop()

    def start[T](self, work: Coroutine[Any, Any, T], *, awaited: bool = False) -> asyncio.Task[T]:
        """Run `work` in a task that is named after its function. Any exception in it is reported as a bug.

        With `awaited`, the caller takes the task's result or exception, and nothing is reported.
        """
        loop = self._loop or asyncio.get_running_loop()
        task = loop.create_task(work, name=getattr(work, "__qualname__", self._owner))
        self._running[task] = None
        task.add_done_callback(self._running.pop if awaited else self._on_done)
        return task

    def start_unless_running(self, work: Callable[[], Coroutine[Any, Any, object]]) -> bool:
        """Start `work()` unless any of these tasks is running, and return whether it was started."""
        for task in self._running:
            if not task.done():  # one that has ended stays listed until the next turn of the loop
                return False
        self.start(work())
        return True

    def cancel(self) -> None:
        """Cancel the running tasks. New ones can still be started."""
        for task in self._running:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the tasks that are running now, for at most `timeout_s`."""
        if self._running:
            await asyncio.wait(self, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel the running tasks, and wait until they have ended."""
        self.cancel()
        await self.wait()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self._running[task]
        if task.cancelled() or (error := task.exception()) is None:
            return
        message = f"task {task.get_name()} ({self._owner}) failed"
        task.get_loop().call_exception_handler({"message": message, "exception": error, "essential": self._essential})


async def shielded[T](future: asyncio.Future[T]) -> T:
    """The result of `future`, which goes on if the caller is cancelled. Its exception is then dropped.

    `asyncio.shield` would pass that exception to the loop's handler, which logs it as a bug.
    """
    if not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            future.add_done_callback(_drop_exception)
            raise
    return future.result()


def _drop_exception(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


def on_essential_failure(loop: asyncio.AbstractEventLoop, stop: Callable[[Exception], object]) -> None:
    """Call `stop` with the exception of each essential task of `loop` that fails, after it has been logged."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        is_essential = context.pop("essential", False)
        loop.default_exception_handler(context)
        if is_essential:
            stop(context["exception"])

    loop.set_exception_handler(handle)
