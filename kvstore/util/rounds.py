"""Requests that share a round trip to other nodes, without waiting for the one that is in flight."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.util.tasks import Tasks

# Bounds the messages to a peer that does not answer. Further requests wait until a round has ended.
ROUNDS_IN_FLIGHT_MAX: Final = 32


class Rounds[T]:
    """Calls `run_round` with the requests that have arrived together in a turn of the event loop.

    A request never joins a round that has begun, because that round could miss a write which preceded the request.
    Under load the turns get longer, and so more requests share a round. `owner` names the tasks in the log.
    """

    def __init__(
        self, owner: str, loop: asyncio.AbstractEventLoop, run_round: Callable[[list[T]], Awaitable[None]]
    ) -> None:
        self._run_round = run_round
        self._tasks = Tasks(owner, loop)
        self._waiting: list[T] = []
        self._running = 0

    def add(self, request: T) -> None:
        """Add `request` to the next round."""
        if not self._waiting and self._running < ROUNDS_IN_FLIGHT_MAX:
            self._tasks.start(self._run_while_requests_wait())
        self._waiting.append(request)

    async def _run_while_requests_wait(self) -> None:
        self._running += 1
        try:
            while requests := self._waiting:
                self._waiting = []
                await self._run_round(requests)
        finally:
            self._running -= 1

    def cancel(self) -> None:
        """Cancel the rounds in flight, and drop the requests that wait."""
        self._tasks.cancel()
        self._waiting = []
