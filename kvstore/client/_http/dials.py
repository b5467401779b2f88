"""Bounds the connection attempts (dials) that a client has in flight at one endpoint.

A TLS handshake costs as much as dozens of requests. A thousand at once take so long that all of them time out.

1. Beyond CLIENT_DIALS_MAX, a caller waits for its turn to dial, or for a connection that another caller has released.
2. Short requests are served first, in order of arrival, because they release their connections soon.
3. Of the callers that keep their connection (streams and long polls), the newest is served first. In a long queue the
   oldest is always about to time out, and its handshake would be wasted.
4. If a dial shows that the endpoint is unreachable, all waiting callers fail at once.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvstore.client._http.interface import NotSent, QueueTimedOut

CLIENT_DIALS_MAX: Final = 8  # connection attempts in flight, for each endpoint


class DialQueue[C]:
    """The callers that need a connection to one endpoint. `C` is the type of a connection."""

    def __init__(self) -> None:
        self._dials = 0
        self._short: OrderedDict[asyncio.Future[C | None], None] = OrderedDict()
        self._lasting: OrderedDict[asyncio.Future[C | None], None] = OrderedDict()

    async def wait(self, ends: float, release: Callable[[C], None], *, lasting: bool) -> C | None:
        """A released connection, or None if it is the caller's turn to dial: it must then call `end_turn`.

        `release` takes a connection that arrives just as the caller gives up. Raises NotSent, at `ends` at the latest.
        """
        if self._dials < CLIENT_DIALS_MAX:
            self._dials += 1
            return None

        waiters = self._lasting if lasting else self._short
        waiter: asyncio.Future[C | None] = asyncio.get_running_loop().create_future()
        waiters[waiter] = None
        try:
            async with asyncio.timeout_at(ends):
                return await waiter
        except (TimeoutError, asyncio.CancelledError) as error:
            waiters.pop(waiter, None)
            # A turn or a connection may have arrived in the same moment, and must be passed on.
            if not waiter.cancelled() and waiter.exception() is None:
                if (connection := waiter.result()) is None:
                    self.end_turn()
                else:
                    release(connection)
            if isinstance(error, TimeoutError):
                raise QueueTimedOut("no connection was free in time") from error
            raise

    def end_turn(self) -> None:
        """A dial has ended, with any result."""
        if (waiter := self._next_waiter()) is None:
            self._dials -= 1
        else:
            waiter.set_result(None)

    def offer(self, connection: C) -> bool:
        """Hands a released connection to a waiting caller. Returns False if there is none."""
        if (waiter := self._next_waiter()) is None:
            return False
        waiter.set_result(connection)
        return True

    def fail_all(self, reason: str) -> None:
        """Raises NotSent in every waiting caller."""
        while (waiter := self._next_waiter()) is not None:
            waiter.set_exception(NotSent(reason))

    def _next_waiter(self) -> asyncio.Future[C | None] | None:
        while self._short or self._lasting:
            waiter, _ = self._short.popitem(last=False) if self._short else self._lasting.popitem(last=True)
            if not waiter.cancelled():
                return waiter
        return None
