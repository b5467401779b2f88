"""A client gives up, or its server closes, at each turn of uvloop while a connection is made. Nothing may be left."""

import asyncio

import pytest

from kvstore.client import AsyncClient
from kvstore.http.server import HttpServer
from kvstore.redis import RedisServer
from kvstore.redis.client import RedisClient
from kvstore.telemetry.metrics import Metrics
from tests.support.security.pki import Pki
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.peers import at_each_turn, open_sockets


def client_of(server, tls):
    """A client, and a function that sends a write with it."""
    address = "{}:{}".format(*server.address)
    if isinstance(server, RedisServer):
        redis = RedisClient(address, tls=tls)
        return redis, lambda: redis.one(b"SET", b"k", b"v", timeout_s=60)
    http = AsyncClient(f"{'https' if tls else 'http'}://{address}", tls=tls, timeout_s=60)
    return http, lambda: http.put("k", "v")


async def interrupt_request(server, tls, cause, turn):
    """Returns whether the interruption came only after the response."""
    await server.start()
    client, write = client_of(server, tls)
    async with client:
        request = asyncio.ensure_future(write())

        for _ in range(turn):
            await asyncio.sleep(0)
        was_answered = request.done()

        if cause == "server closes":
            await server.close()
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)

        if cause == "client cancels":
            assert await write()
            await server.close()
    return was_answered


@pytest.mark.parametrize("secure", [False, pytest.param(True, marks=pytest.mark.long)], ids=["plain", "TLS"])
@pytest.mark.parametrize("server_type", [HttpServer, RedisServer])
@pytest.mark.parametrize("cause", ["client cancels", "server closes"])
def test_interrupted_connection_leaves_nothing_behind(cause, server_type, secure, tmp_path):
    pki = Pki(tmp_path)
    certificates, tls = (pki.reloader("n1"), pki.tls()) if secure else (None, None)

    async def interrupt(turn):
        sockets = open_sockets()
        server = server_type(
            MemoryStore(), Metrics(), listen=("127.0.0.1", 0), tls=certificates, drain_s=0, shutdown_s=0
        )
        was_answered = await interrupt_request(server, tls, cause, turn)

        while open_sockets() - sockets:  # a client's side closes a few turns later
            await asyncio.sleep(0)
        await server.listener.drained(timeout_s=3_600)
        return was_answered

    at_each_turn(interrupt)
