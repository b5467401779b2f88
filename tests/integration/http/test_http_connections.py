"""Connections to the HTTP server: their number, their lifetime, and how they end."""

import asyncio

import pytest

from kvstore import limits
from kvstore.http import HttpServer, connection
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.http_server import CHUNKED, HttpFixture
from tests.support.steady import eventually


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n",
        b"hello\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /v1/kv/\xff HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/a b HTTP/1.1\r\nHost: x\r\n\r\n",
        b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ],
)
async def test_garbage_gets_a_response_and_closes_the_connection(node: HttpFixture, garbage: bytes) -> None:
    conn = await node.connect()
    await conn.send(garbage)
    reply = await conn.reply()

    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert await conn.closed()
    assert (await node.request("GET", "/livez")).status == 200


async def test_connection_over_the_limit_gets_an_error(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 2)
    first = await node.connect()
    second = await node.connect()
    for conn in (first, second):
        assert (await conn.request("GET", "/livez")).status == 200

    third = await node.connect()
    refused = await third.request("PUT", "/v1/kv/a", body=b"x" * 100_000)
    assert (refused.status, refused.json["code"], refused.json["outcome"]) == (429, "overloaded", "not_applied")
    assert (refused.headers["Connection"], refused.headers["Retry-After"]) == ("close", "1")
    assert refused.json["request_id"] == refused.headers["X-Request-Id"]
    assert await third.closed()
    assert node.store.calls == []

    assert (await first.request("GET", "/livez")).status == 200
    second.writer.close()
    listener = node.server.listener
    await eventually(lambda: listener.connections == 1)
    assert (await node.request("PUT", "/v1/kv/a", body=b"v")).status == 200


@pytest.mark.parametrize(
    "head",
    [
        b"X: " + b"x" * (limits.HTTP_HEADER_BYTES_MAX + 1),
        b"\r\n".join(b"X-%d: x" % number for number in range(limits.HTTP_HEADERS_MAX + 1)),
        b"x" * (limits.HTTP_LINE_BYTES_MAX + 1) + b": x",
    ],
    ids=["a header too long", "too many headers", "a name too long"],
)
async def test_oversized_request_headers_are_refused(node: HttpFixture, head: bytes) -> None:
    conn = await node.connect()
    await conn.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n" + head + b"\r\nContent-Length: 1\r\n\r\nx")
    reply = await conn.reply()

    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert await conn.closed()
    assert node.store.calls == []


async def test_request_headers_sent_byte_by_byte_time_out(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection._CONNECTION_BOUNDS, "keepalive_timeout", 0.3)
    conn = await node.connect()

    async def dribble() -> None:
        for byte in b"GET /livez HTTP/1.1\r\nX: " + b"x" * 1_000:
            await conn.send(bytes((byte,)))
            await asyncio.sleep(0.02)

    dribbling = asyncio.create_task(dribble())
    started = asyncio.get_running_loop().time()

    assert await conn.closed()
    assert asyncio.get_running_loop().time() - started < 5

    dribbling.cancel()
    await asyncio.gather(dribbling, return_exceptions=True)
    assert (await node.request("GET", "/livez")).status == 200


async def test_one_address_does_not_take_all_connections(node: HttpFixture) -> None:
    """The limit is per source address; 127.0.0.2 counts as another address."""
    listener = node.server.listener
    listener.per_address = 2
    first = await node.connect()
    second = await node.connect()
    # A connection that aiohttp takes over still counts.
    await second.send(CHUNKED + b"1\r\nx\r\n0\r\n\r\n")
    assert (await second.reply()).status == 200

    third = await node.connect()
    refused = await third.request("GET", "/livez")
    assert (refused.status, refused.json["code"]) == (429, "overloaded")
    assert "2 connections of this address" in refused.json["detail"]
    assert await third.closed()

    reader, writer = await asyncio.open_connection(*node.server.address, local_addr=("127.0.0.2", 0))
    writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert (await asyncio.wait_for(reader.read(), 10)).startswith(b"HTTP/1.1 200 ")
    writer.close()

    first.writer.close()
    second.writer.close()
    await eventually(lambda: listener.connections == 0)
    assert len(listener._of_address) == 0
    assert (await node.request("GET", "/livez")).status == 200


async def test_refused_connections_are_limited_and_close_automatically(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 0)
    monkeypatch.setattr(limits, "HTTP_REFUSALS_MAX", 1)
    monkeypatch.setattr(limits, "HTTP_REFUSAL_S_MAX", 3_600.0)

    lingering = await node.connect()
    assert (await lingering.reply()).status == 429
    listener = node.server.listener
    assert len(listener._rejected) == 1

    beyond = await node.connect()
    assert (await beyond.reply()).status == 429
    assert await beyond.closed()
    assert len(listener._rejected) <= 1

    # Neither client ever signals that it has read its response.
    asyncio.get_running_loop().advance(limits.HTTP_REFUSAL_S_MAX)
    await eventually(lambda: not listener._rejected)


async def test_pipelined_requests_are_answered_in_order(node: HttpFixture) -> None:
    conn = await node.connect()
    put = "PUT /v1/kv/k{0} HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nX-Request-Id: r{0}\r\n\r\n{0}"
    await conn.send("".join(put.format(i % 10) for i in range(100)).encode())
    assert [(await conn.reply()).headers["X-Request-Id"] for _ in range(100)] == [f"r{i % 10}" for i in range(100)]


async def test_http_1_0_client_may_keep_its_connection_alive(node: HttpFixture) -> None:
    conn = await node.connect()
    for _ in range(2):
        await conn.send(b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert (await conn.reply()).headers["Connection"] == "keep-alive"

    await conn.send(b"GET /livez HTTP/1.0\r\n\r\n")
    assert (await conn.reply()).headers["Connection"] == "close"
    assert await conn.closed()


@pytest.mark.parametrize("header", ["", "Expect: nothing\r\n"], ids=["plain", "aiohttp"])
async def test_write_continues_after_its_client_disconnects(node: HttpFixture, header: str) -> None:
    node.store.gate = asyncio.Event()
    conn = await node.connect()
    await conn.send(f"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n{header}Content-Length: 1\r\n\r\nv".encode())
    await node.store.entered.wait()

    conn.writer.transport.abort()
    listener = node.server.listener
    await eventually(lambda: not listener.connections)
    assert b"a" not in node.store.records

    node.store.gate.set()
    await eventually(lambda: b"a" in node.store.records)


async def test_closing_lets_a_request_finish_and_takes_no_new_ones(node: HttpFixture) -> None:
    node.store.gate = asyncio.Event()
    busy = await node.connect()
    idle = await node.connect()
    assert (await idle.request("GET", "/livez")).status == 200
    await busy.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
    await node.store.entered.wait()
    address = node.server.address

    closing = asyncio.create_task(node.server.close())
    assert await idle.closed()
    with pytest.raises(OSError, match="Connect"):
        await asyncio.open_connection(*address)

    node.store.gate.set()
    reply = await busy.reply()
    assert (reply.status, reply.headers["Connection"]) == (200, "close")
    assert await busy.closed()
    await closing


async def test_close_does_not_wait_forever() -> None:
    node = HttpFixture()
    node.server = HttpServer(node.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=0.05)
    await node.server.start()
    node.store.gate = asyncio.Event()
    conn = await node.connect()
    await conn.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
    await node.store.entered.wait()

    await asyncio.wait_for(node.server.close(), 5)
    assert await conn.closed()
    conn.writer.close()


async def test_address_cannot_be_bound_twice(node: HttpFixture) -> None:
    second = HttpServer(node.store, Metrics(), listen=node.server.address)
    with pytest.raises(OSError, match="in use"):
        await second.start()
    with pytest.raises(RuntimeError):
        _ = second.address
    await second.close()


async def test_every_kind_of_response_names_the_node(node: HttpFixture) -> None:
    header = (await node.request("PUT", "/v1/kv/a", body=b"v")).headers["KV-Node"]
    assert header.startswith(f"{node.store.name};process=")

    for target in ("/v1/kv/a", "/v1/kv/absent", "/livez", "/no/route", "/not http"):
        assert (await node.request("GET", target)).headers["KV-Node"] == header
