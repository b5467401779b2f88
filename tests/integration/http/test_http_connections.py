"""Connections to the HTTP server: their number, their lifetime, and how they end."""

import asyncio

import pytest

from kvstore import limits
from kvstore.http import HttpServer, connection
from kvstore.telemetry.metrics import Metrics
from tests.integration.http_fixture import CHUNKED, HttpFixture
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
async def test_garbage_gets_a_response_and_closes_the_connection(fixture: HttpFixture, garbage: bytes) -> None:
    wire = await fixture.wire()
    await wire.send(garbage)
    reply = await wire.reply()
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert await wire.closed()
    assert (await fixture.ask("GET", "/livez")).status == 200


async def test_connection_over_the_limit_gets_an_error(fixture: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 2)
    first, second = await fixture.wire(), await fixture.wire()
    for wire in (first, second):
        assert (await wire.ask("GET", "/livez")).status == 200
    third = await fixture.wire()
    refused = await third.ask("PUT", "/v1/kv/a", body=b"x" * 100_000)
    assert (refused.status, refused.json["code"], refused.json["outcome"]) == (429, "overloaded", "not_applied")
    assert (refused.headers["Connection"], refused.headers["Retry-After"]) == ("close", "1")
    assert refused.json["request_id"] == refused.headers["X-Request-Id"]
    assert await third.closed()
    assert fixture.store.calls == []
    assert (await first.ask("GET", "/livez")).status == 200
    second.writer.close()
    listener = fixture.server.listener
    await eventually(lambda: listener.connections == 1)
    assert (await fixture.ask("PUT", "/v1/kv/a", body=b"v")).status == 200


@pytest.mark.parametrize(
    "head",
    [
        b"X: " + b"x" * (limits.HTTP_HEADER_BYTES_MAX + 1),
        b"\r\n".join(b"X-%d: x" % number for number in range(limits.HTTP_HEADERS_MAX + 1)),
        b"x" * (limits.HTTP_LINE_BYTES_MAX + 1) + b": x",
    ],
    ids=["a header too long", "too many headers", "a name too long"],
)
async def test_oversized_head_is_refused(fixture: HttpFixture, head: bytes) -> None:
    wire = await fixture.wire()
    await wire.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n" + head + b"\r\nContent-Length: 1\r\n\r\nx")
    reply = await wire.reply()
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert await wire.closed()
    assert fixture.store.calls == []


async def test_head_sent_byte_by_byte_times_out(fixture: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection._CONNECTION_BOUNDS, "keepalive_timeout", 0.3)
    wire = await fixture.wire()

    async def dribble() -> None:
        for byte in b"GET /livez HTTP/1.1\r\nX: " + b"x" * 1_000:
            await wire.send(bytes((byte,)))
            await asyncio.sleep(0.02)

    dribbling = asyncio.create_task(dribble())
    started = asyncio.get_running_loop().time()
    assert await wire.closed()
    assert asyncio.get_running_loop().time() - started < 5
    dribbling.cancel()
    await asyncio.gather(dribbling, return_exceptions=True)
    assert (await fixture.ask("GET", "/livez")).status == 200


async def test_one_address_does_not_take_all_connections(fixture: HttpFixture) -> None:
    """The limit is per source address; 127.0.0.2 counts as another address."""
    listener = fixture.server.listener
    listener.per_address = 2
    first, second = await fixture.wire(), await fixture.wire()
    # A connection that aiohttp takes over still counts.
    await second.send(CHUNKED + b"1\r\nx\r\n0\r\n\r\n")
    assert (await second.reply()).status == 200
    third = await fixture.wire()
    refused = await third.ask("GET", "/livez")
    assert (refused.status, refused.json["code"]) == (429, "overloaded")
    assert "2 connections of this address" in refused.json["detail"]
    assert await third.closed()
    reader, writer = await asyncio.open_connection(*fixture.server.address, local_addr=("127.0.0.2", 0))
    writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert (await asyncio.wait_for(reader.read(), 10)).startswith(b"HTTP/1.1 200 ")
    writer.close()
    first.writer.close()
    second.writer.close()
    await eventually(lambda: listener.connections == 0)
    assert len(listener._of_address) == 0
    assert (await fixture.ask("GET", "/livez")).status == 200


async def test_refused_connections_are_limited_and_close_automatically(
    fixture: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 0)
    monkeypatch.setattr(limits, "HTTP_REFUSALS_MAX", 1)
    monkeypatch.setattr(limits, "HTTP_REFUSAL_S_MAX", 0.05)
    lingering = await fixture.wire()
    assert (await lingering.reply()).status == 429
    listener = fixture.server.listener
    assert len(listener._rejected) == 1
    beyond = await fixture.wire()
    assert (await beyond.reply()).status == 429
    assert await beyond.closed()
    assert len(listener._rejected) <= 1
    # Neither client ever signals that it has read its response.
    await eventually(lambda: not listener._rejected)


async def test_pipelined_requests_are_answered_in_order(fixture: HttpFixture) -> None:
    wire = await fixture.wire()
    put = "PUT /v1/kv/k{0} HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nX-Request-Id: r{0}\r\n\r\n{0}"
    await wire.send("".join(put.format(i % 10) for i in range(100)).encode())
    assert [(await wire.reply()).headers["X-Request-Id"] for _ in range(100)] == [f"r{i % 10}" for i in range(100)]


async def test_an_old_client_may_keep_its_connection(fixture: HttpFixture) -> None:
    wire = await fixture.wire()
    for _ in range(2):
        await wire.send(b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert (await wire.reply()).headers["Connection"] == "keep-alive"
    await wire.send(b"GET /livez HTTP/1.0\r\n\r\n")
    assert (await wire.reply()).headers["Connection"] == "close"
    assert await wire.closed()


@pytest.mark.parametrize("header", ["", "Expect: nothing\r\n"], ids=["plain", "aiohttp"])
async def test_write_continues_after_its_client_disconnects(fixture: HttpFixture, header: str) -> None:
    fixture.store.gate = asyncio.Event()
    wire = await fixture.wire()
    await wire.send(f"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n{header}Content-Length: 1\r\n\r\nv".encode())
    await fixture.store.entered.wait()
    wire.writer.transport.abort()
    listener = fixture.server.listener
    await eventually(lambda: not listener.connections)
    assert b"a" not in fixture.store.records
    fixture.store.gate.set()
    await eventually(lambda: b"a" in fixture.store.records)


async def test_closing_lets_a_request_finish_and_takes_no_new_ones(fixture: HttpFixture) -> None:
    fixture.store.gate = asyncio.Event()
    busy, idle = await fixture.wire(), await fixture.wire()
    assert (await idle.ask("GET", "/livez")).status == 200
    await busy.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
    await fixture.store.entered.wait()
    address = fixture.server.address
    closing = asyncio.create_task(fixture.server.close())
    assert await idle.closed()
    with pytest.raises(OSError, match="Connect"):
        await asyncio.open_connection(*address)
    fixture.store.gate.set()
    reply = await busy.reply()
    assert (reply.status, reply.headers["Connection"]) == (200, "close")
    assert await busy.closed()
    await closing


async def test_close_does_not_wait_forever() -> None:
    fixture = HttpFixture()
    fixture.server = HttpServer(fixture.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=0.05)
    await fixture.server.start()
    fixture.store.gate = asyncio.Event()
    wire = await fixture.wire()
    await wire.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
    await fixture.store.entered.wait()
    await asyncio.wait_for(fixture.server.close(), 5)
    assert await wire.closed()
    wire.writer.close()


async def test_address_cannot_be_bound_twice(fixture: HttpFixture) -> None:
    second = HttpServer(fixture.store, Metrics(), listen=fixture.server.address)
    with pytest.raises(OSError, match="in use"):
        await second.start()
    with pytest.raises(RuntimeError):
        _ = second.address
    await second.close()
