"""Keepalives as a stream, over a real socket."""

import asyncio
import json
from typing import Any

import pytest

from kvstore import limits
from kvstore.errors import NoLeader
from tests.support.servers.http_server import HttpConnection, HttpFixture

REQUEST_HEAD = (
    b"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n"
    b"Content-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
)


async def open_stream(node: HttpFixture) -> HttpConnection:
    conn = await node.connect()
    await conn.send(REQUEST_HEAD)
    head = await asyncio.wait_for(conn.reader.readuntil(b"\r\n\r\n"), 10)
    assert head.startswith(b"HTTP/1.1 200 ")
    assert b"application/x-ndjson" in head
    return conn


async def send_chunk(conn: HttpConnection, data: bytes) -> None:
    await conn.send(b"%x\r\n%b\r\n" % (len(data), data))


async def next_line(conn: HttpConnection) -> Any:
    """The next line, None at the end."""
    size = int(await asyncio.wait_for(conn.reader.readline(), 10), 16)
    line = (await conn.reader.readexactly(size + 2))[:-2]
    return json.loads(line) if size else None


async def test_each_keepalive_line_is_answered_on_arrival(node: HttpFixture) -> None:
    for _ in range(2):
        await node.request("POST", "/v1/leases", body=b'{"ttl_seconds": 30}')
    conn = await open_stream(node)

    await send_chunk(conn, b'{"ids": [1, 9]}\n')
    assert await next_line(conn) == {"leases": [{"id": 1, "ttl_seconds": 30.0}], "gone": [9]}

    await send_chunk(conn, b'\n{"ids": [2]}\n{"id')  # a line and a half
    assert await next_line(conn) == {"leases": [{"id": 2, "ttl_seconds": 30.0}], "gone": []}
    await send_chunk(conn, b's": []}\n')
    assert await next_line(conn) == {"leases": [], "gone": []}

    await conn.send(b"0\r\n\r\n")
    assert await next_line(conn) is None


async def test_keepalive_after_a_failed_one_can_succeed(node: HttpFixture) -> None:
    await node.request("POST", "/v1/leases", body=b'{"ttl_seconds": 30}')
    conn = await open_stream(node)

    node.store.fail = NoLeader("there is no leader")
    await send_chunk(conn, b'{"ids": [1]}\n')
    problem = await next_line(conn)
    assert (problem["code"], problem["outcome"]) == ("no_leader", "not_applied")

    node.store.fail = None
    await send_chunk(conn, b'{"ids": [1]}\n')
    assert (await next_line(conn))["gone"] == []


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(b"no json\n", id="not JSON"),
        pytest.param(b'{"ids": [0]}\n', id="id 0"),
        pytest.param(b'{"ids": ["1"]}\n', id="id as text"),
        pytest.param(b"\xff\n", id="not UTF-8"),
        pytest.param(b"[" * 100_000 + b"\n", id="deeply nested"),
        pytest.param(b'{"other": []}\n', id="unknown field"),
    ],
)
async def test_malformed_line_ends_the_stream_with_a_problem(node: HttpFixture, line: bytes) -> None:
    conn = await open_stream(node)
    await send_chunk(conn, line)
    assert (await next_line(conn))["code"] == "bad_request"
    assert await next_line(conn) is None


async def test_a_line_above_the_bound_ends_the_stream(node: HttpFixture) -> None:
    conn = await open_stream(node)
    try:
        for _ in range(limits.LEASES_BODY_BYTES_MAX // (64 << 10) + 2):
            await send_chunk(conn, b"1" * (64 << 10))
    except ConnectionError:
        pass

    assert "longer than" in (await next_line(conn))["detail"]
    assert node.server.budget.used == 0


async def test_stream_ends_when_the_client_stays_silent(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KEEPALIVE_SILENCE_S_MAX", 0.05)
    conn = await open_stream(node)
    assert "no line arrived" in (await next_line(conn))["detail"]
    assert await next_line(conn) is None


async def test_a_server_that_stops_ends_the_stream_at_once(node: HttpFixture) -> None:
    await node.request("POST", "/v1/leases", body=b'{"ttl_seconds": 30}')
    conn = await open_stream(node)
    await send_chunk(conn, b'{"ids": [1]}\n')
    assert await next_line(conn) is not None

    closing = asyncio.create_task(node.server.close())
    assert await next_line(conn) is None  # a clean end of the stream, not a dropped connection
    await closing


async def test_client_disconnect_leaves_nothing_open(node: HttpFixture) -> None:
    conn = await open_stream(node)
    await send_chunk(conn, b'{"ids": [')
    conn.writer.transport.abort()
    async with asyncio.timeout(10):
        while node.server.listener.connections or node.server.budget.used:
            await asyncio.sleep(0)
