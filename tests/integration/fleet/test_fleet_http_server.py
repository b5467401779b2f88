"""The agent's HTTP server: limits on connections, and draining."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from kvfleet.agent.http_server import HttpServer
from kvstore import limits
from tests.support.servers.http_server import HttpConnection
from tests.support.steady import eventually

LONG_TIMEOUT_S = 600.0


class ServerUnderTest:
    """A server whose route /held responds once `release` is set."""

    def __init__(self, **options) -> None:
        self.entered = asyncio.Event()
        self.release = asyncio.Event()
        application = web.Application()
        application.add_routes([web.get("/", self._respond_at_once), web.get("/held", self._respond_when_released)])
        self.server = HttpServer(application, ("127.0.0.1", 0), **options)
        self.connections: list[HttpConnection] = []

    async def _respond_at_once(self, _request: web.Request) -> web.Response:
        return web.Response(text="ok")

    async def _respond_when_released(self, _request: web.Request) -> web.Response:
        self.entered.set()
        await self.release.wait()
        return web.Response(text="released")

    async def connect(self) -> HttpConnection:
        self.connections.append(HttpConnection(*await asyncio.open_connection(*self.server.listener.address)))
        return self.connections[-1]

    async def accepted_connection(self) -> HttpConnection:
        conn = await self.connect()
        assert (await conn.request("GET", "/")).status == 200
        return conn

    async def busy_connection(self) -> HttpConnection:
        conn = await self.connect()
        await conn.send(b"GET /held HTTP/1.1\r\nHost: x\r\n\r\n")
        await self.entered.wait()
        return conn


@asynccontextmanager
async def running_server(**options) -> AsyncIterator[ServerUnderTest]:
    served = ServerUnderTest(**options)
    await served.server.start()
    try:
        async with asyncio.timeout(60):
            yield served
    finally:
        served.release.set()
        for conn in served.connections:
            conn.writer.close()
        await served.server.close()


@pytest.mark.parametrize(
    ("total", "per_address", "detail"),
    [(2, 9, "2 connections are open already"), (9, 2, "2 connections of this address are open already")],
)
async def test_a_connection_beyond_a_limit_is_refused_until_another_ends(
    monkeypatch: pytest.MonkeyPatch, total: int, per_address: int, detail: str
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", total)
    async with running_server(per_address=per_address) as served:
        first = await served.accepted_connection()
        _ = await served.accepted_connection()

        refusal = await (await served.connect()).reply()
        assert (refusal.status, refusal.headers["Retry-After"]) == (429, "1")
        assert (refusal.json["code"], refusal.json["detail"]) == ("overloaded", detail)

        first.writer.close()
        await eventually(lambda: served.server.listener.connections == 1)
        await served.accepted_connection()


async def test_while_draining_each_connection_gets_one_more_response() -> None:
    async with running_server(drain_s=LONG_TIMEOUT_S) as served:
        idle = await served.accepted_connection()
        busy = await served.busy_connection()

        closed = asyncio.create_task(served.server.close())
        await eventually(lambda: served.server.closing)
        served.release.set()

        for conn, response, body in (
            (idle, await idle.request("GET", "/"), b"ok"),
            (busy, await busy.reply(), b"released"),
        ):
            assert (response.status, response.body, response.headers["Connection"]) == (200, body, "close")
            assert await conn.reader.read() == b""
        await closed


async def test_idle_connections_and_endless_requests_do_not_block_close() -> None:
    async with running_server(drain_s=0, shutdown_s=0.01) as served:
        conns = await served.accepted_connection(), await served.busy_connection()
        await served.server.close()
        assert [await conn.reader.read() for conn in conns] == [b"", b""]
        await eventually(lambda: served.server.listener.connections == 0)


async def test_port_in_use_fails_the_start() -> None:
    async with running_server() as served:
        second = HttpServer(web.Application(), served.server.listener.address)
        with pytest.raises(OSError, match=r"(?i)address already in use"):
            await second.start()
        await second.close()
