"""The HTTP server of an agent. It serves an aiohttp application through the same `Listener` class that store nodes
use.
"""

import asyncio
from typing import cast

import msgspec
from aiohttp import web

from kvfleet import limits
from kvstore import limits as store_limits
from kvstore.errors import Overloaded
from kvstore.net.listener import Listener


class HttpServer:
    """Serves an aiohttp `application`, with the same connection limits as a store node. `listen` is a host and a port
    (0 for any free port).
    """

    def __init__(
        self,
        application: web.Application,
        listen: tuple[str, int],
        *,
        per_address: int = store_limits.HTTP_CONNECTIONS_PER_ADDRESS_MAX,
        drain_s: float = store_limits.HTTP_DRAIN_S_MAX,
        shutdown_s: float = limits.FLEET_SHUTDOWN_S_MAX,
    ) -> None:
        self.listener = Listener("http", self, listen, None, per_address)
        self.closing = False
        self._runner = web.AppRunner(application, shutdown_timeout=shutdown_s)
        self._drain_s = drain_s

    async def start(self) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        await self._runner.setup()
        manager = self._runner.server
        assert manager is not None
        await self.listener.start(lambda: _Connection(self, manager))

    async def close(self) -> None:
        """Stop listening and shut down gracefully. For up to `drain_s`, each connection is closed after its next
        response. Then idle connections are closed, and requests in progress are cancelled unless they finish within
        twice `shutdown_s`.
        """
        self.closing = True
        await self.listener.stop_accepting()
        await self.listener.drained(self._drain_s)
        await self._runner.cleanup()
        await self.listener.close()

    def too_many_connections(self, detail: str) -> bytes:
        """The response to a connection that exceeds the connection limit (see `kvstore.net.listener.Refusals`)."""
        body = msgspec.json.encode(Overloaded(detail, retry_after_s=1.0).to_problem())
        return (
            b"HTTP/1.1 429 Too Many Requests\r\nContent-Type: application/problem+json\r\nRetry-After: 1\r\n"
            b"Connection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        )

    def not_tls(self) -> bytes:
        """The response to a client that connects to a TLS port without TLS. It is empty, because an agent's API never
        uses TLS; the method exists only because `kvstore.net.listener.Refusals` requires it.
        """
        return b""


class _Connection(web.RequestHandler):
    """An aiohttp connection that counts towards the listener's connection limit."""

    __slots__ = ("_admitted", "_server")

    _admitted: asyncio.Transport

    def __init__(self, server: HttpServer, manager: web.Server) -> None:
        super().__init__(manager, loop=asyncio.get_running_loop(), keepalive_timeout=store_limits.HTTP_IDLE_S_MAX)
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)
        if self._server.listener.admit(transport):
            self._admitted = transport
            super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._server.listener.release(self._admitted)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if self._server.closing:
            resp.force_close()
        return await super().finish_response(request, resp, start_time)
