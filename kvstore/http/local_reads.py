"""Executes concurrent reads at level ONE together, after the event loop has parsed the input of all connections.

Such a read could be answered at once. But under load, parsing all requests and then writing all responses takes less
CPU time than alternating between the two. A single client is not delayed.
"""

import asyncio
from collections.abc import Callable

from kvstore.http.request import KeyCall


class LocalReads:
    """The reads at level ONE of one server. `fail` gets each call that raises, and its exception."""

    def __init__(self, loop: asyncio.AbstractEventLoop, fail: Callable[[KeyCall, Exception], None]) -> None:
        self._loop = loop
        self._fail = fail
        self._deferred: list[tuple[KeyCall, float]] = []
        # Of the last read that was executed at once. An id does not keep a closed connection in memory.
        self._last_time = 0.0
        self._last_connection_id = 0

    def start(self, call: KeyCall, timeout_s: float) -> None:
        """Execute `call` now, or soon if another connection has read within this tick of the loop's clock."""
        now = self._loop.time()  # uvloop's clock ticks once a millisecond
        if now == self._last_time and id(call.protocol) != self._last_connection_id:
            if not self._deferred:
                self._loop.call_soon(self._execute_deferred)
            self._deferred.append((call, now + timeout_s))
        else:
            self._last_time = now
            self._last_connection_id = id(call.protocol)
            self._execute(call, now + timeout_s)

    def _execute_deferred(self) -> None:
        reads = self._deferred
        self._deferred = []
        for call, deadline in reads:
            self._execute(call, deadline)

    def _execute(self, call: KeyCall, deadline: float) -> None:
        try:
            call.execute(b"", deadline)
        except Exception as error:
            self._fail(call, error)
