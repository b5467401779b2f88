"""Requests that concurrent calls share: a login, and the opening of a session.

They are shared only among the calls at the same endpoint, so a call that has left a frozen node never waits for it.
"""

import asyncio
import copy
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, NamedTuple

from kvstore.client._retry.attempt import Attempt
from kvstore.client.transport import QueueTimedOut
from kvstore.errors import KvError, Unavailable
from kvstore.util.tasks import Tasks


class Unsendable(Exception):
    """The client itself cannot send a call, to any endpoint. The call ends with `error`."""

    def __init__(self, error: KvError) -> None:
        super().__init__(error)
        self.error = error


class Flight(NamedTuple):
    """A shared request in progress, and the deadline of the call that started it."""

    task: asyncio.Task[None]
    deadline: float

    async def wait(self, attempt: Attempt) -> None:
        """Waits within the deadline of `attempt`, and raises what the request raised. If the caller is cancelled, the
        request continues for the others.
        """
        # A request that times out by itself gives the better error.
        await asyncio.wait([self.task], timeout=None if self.deadline <= attempt.deadline else attempt.remaining_s)
        if not self.task.done():
            raise QueueTimedOut("no response in time")
        if self.task.cancelled():
            raise Unsendable(Unavailable("the client was closed; the request was not sent"))
        if (error := self.task.exception()) is not None:
            raise copy.copy(error) from error.__cause__


class SingleFlight:
    """At most one request in progress for each key."""

    def __init__(self) -> None:
        self._flights: dict[Hashable, Flight] = {}
        self._tasks = Tasks("client's shared requests")

    def join(self, key: Hashable, attempt: Attempt, send: Callable[[Attempt], Coroutine[Any, Any, None]]) -> Flight:
        """The request in progress for `key`. If there is none, `send(attempt)` is started."""
        flights = self._flights  # `cancel` replaces the dictionary

        def on_done(task: asyncio.Task[None]) -> None:
            del flights[key]
            if not task.cancelled():
                task.exception()  # asyncio would log an error for which no call has waited

        if key not in flights:
            task = self._tasks.start(send(attempt), awaited=True)
            task.add_done_callback(on_done)
            flights[key] = Flight(task, attempt.deadline)
        return flights[key]

    async def cancel(self) -> None:
        """Cancels the requests in progress in this event loop. A call that begins meanwhile gets a new one."""
        self._flights = {}
        loop = asyncio.get_running_loop()
        tasks = [task for task in self._tasks if task.get_loop() is loop]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
