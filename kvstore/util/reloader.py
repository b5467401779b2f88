"""A base class for things that are reloaded periodically and on demand."""

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress

from kvstore.util.tasks import Tasks


class Reloader(ABC):
    """Calls `refresh` every `check_s` seconds (if given), and after `refresh_now`."""

    def __init__(self, check_s: float | None) -> None:
        self._check_s = check_s
        self._requested = asyncio.Event()
        self._tasks = Tasks("reloader")

    @abstractmethod
    async def refresh(self) -> None:
        """Load what has changed, if it is valid. Raises nothing."""

    def start(self) -> None:
        """Start the background task."""
        self._tasks.start(self._run())

    def refresh_now(self) -> None:
        """Refresh without waiting for the interval."""
        self._requested.set()

    async def close(self) -> None:
        """Stop the background task."""
        await self._tasks.stop()

    async def _run(self) -> None:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._requested.wait(), self._check_s)
            self._requested.clear()
            await self.refresh()
