"""All HTTP/2 connections of a listener: keepalive, idle timeout and shutdown."""

import asyncio
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Final

from kvstore import limits
from kvstore.net.http2.connection import Begin, Connection, Serve
from kvstore.net.http2.headers import HeaderCache
from kvstore.net.stalls import StallGuard
from kvstore.util.memory_budget import MemoryBudget

_SWEEP_S: Final = 5.0


class Http2Server:
    """Serves requests with `serve`, except those that `begin` takes. The listener hands it connections by `take`.
    `stop` ends the responses that would not end by themselves. Requests for `paths_never_held` run at once even after
    a stall.
    """

    def __init__(
        self,
        serve: Serve,
        loop: asyncio.AbstractEventLoop,
        budget: MemoryBudget,
        *,
        begin: Begin = lambda _stream: False,
        stop: Callable[[], object] = lambda: None,
        stalls: StallGuard | None = None,
        paths_never_held: Container[bytes] = (),
    ) -> None:
        self._stalls = stalls or StallGuard(has_peers=lambda: False)
        self._paths_never_held = paths_never_held
        self._serve = serve
        self._begin = begin
        self._stop = stop
        self._loop = loop
        self._cache = HeaderCache()
        self._budget = budget
        self._connections: set[Connection] = set()
        self._none_left = asyncio.Event()
        self._sweeping: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._connections)

    def take(self, transport: asyncio.Transport, chunk: bytes, lost: Callable[[], object] = lambda: None) -> Connection:
        """Take over a connection whose first bytes are `chunk`. `lost` is called when it closes."""

        def on_lost() -> None:
            self._connections.discard(connection)
            if not self._connections:
                self._none_left.set()
            lost()

        connection = Connection(
            self._serve,
            self._begin,
            self._loop,
            self._cache,
            self._budget,
            self._stalls,
            self._paths_never_held,
            on_lost,
        )
        self._connections.add(connection)
        if self._sweeping is None:
            self._sweeping = self._loop.call_later(_SWEEP_S, self._sweep)

        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(chunk)
        return connection

    def _sweep(self) -> None:
        now = self._loop.time()
        for connection in list(self._connections):
            check_liveness(connection, now)
        self._sweeping = self._loop.call_later(_SWEEP_S, self._sweep) if self._connections else None

    async def close(self, shutdown_s: float) -> None:
        """Takes no more requests. Those that are being answered have `shutdown_s`."""
        if self._sweeping is not None:
            self._sweeping.cancel()
        for connection in list(self._connections):
            connection.drain()
        self._stop()

        if self._connections:
            self._none_left.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._none_left.wait(), shutdown_s)
        for connection in list(self._connections):
            connection.abort()


def check_liveness(connection: Connection, now: float) -> None:
    """Pings a silent connection, and ends one that is unresponsive or has long been idle."""
    # Any input answers a keepalive ping, but only an acknowledgment ends the hold after a stall.
    pinged_at = connection.pinged_at if connection.held_since is None else connection.held_since
    if pinged_at is not None:
        if now - pinged_at > limits.HTTP2_PING_ANSWER_S_MAX:
            connection.abort()
    elif not connection.running and now - connection.idle_since > limits.HTTP2_IDLE_S_MAX:
        connection.drain()
    elif now - connection.received_at > limits.HTTP2_PING_AFTER_S:
        connection.ping(now)
