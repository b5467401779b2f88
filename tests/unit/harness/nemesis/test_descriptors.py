"""The fault `descriptors` has an effect if a node refuses new connections."""

import asyncio

import pytest

from kvjepsen.nemesis import processes


@pytest.mark.parametrize(("status", "unserved"), [(200, 0), (503, 6)])
async def test_refused_connection_is_not_served(status, unserved, monkeypatch):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d X\r\n\r\n" % status)
        writer.close()

    monkeypatch.setattr(processes, "_RESPONSE_S_MAX", None)
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert await processes._count_unserved_connections(server.sockets[0].getsockname()[1]) == unserved
