"""The requests that wait for a sync of the hint log. A future for each would cost more than its write."""

import asyncio
from collections import deque
from collections.abc import Callable

import structlog

from kvstore.errors import KvError

log = structlog.get_logger()

SyncCallback = Callable[[KvError | None], None]
"""Called once: with None if the writes are durable, and otherwise with an error."""


class SyncWaiters:
    """Callbacks by position in the hint log. They run in a later turn, because a response may start the next write."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: deque[tuple[int, SyncCallback]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, position: int, callback: SyncCallback) -> None:
        """Wait for the write that was just appended at `position`."""
        self._waiting.append((position, callback))

    def on_synced(self, position: int) -> None:
        """The log is durable up to `position`."""
        waiting = self._waiting
        done = []
        while waiting and waiting[0][0] <= position:
            done.append(waiting.popleft()[1])
        if done:
            self._loop.call_soon(notify, done, None)

    def fail_all(self, error: KvError) -> None:
        """End every wait with `error`."""
        self._loop.call_soon(notify, [callback for _, callback in self._waiting], error)
        self._waiting.clear()


def notify(callbacks: list[SyncCallback], error: KvError | None) -> None:
    """Call each of `callbacks`, even if one of them fails."""
    for callback in callbacks:
        try:
            callback(error)
        except Exception:
            log.exception("answer_failed")
