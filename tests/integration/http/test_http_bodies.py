"""Request bodies: their encodings, size limits and time limits."""

import asyncio
import json
import os
from unittest import mock

import pytest

from kvstore import limits
from kvstore.errors import NoQuorum
from tests.support.request_limits import memory_grows_by_at_most, refuse_all
from tests.support.servers.http_server import CHUNKED, HttpFixture, metrics_text
from tests.support.steady import eventually


async def test_the_largest_value_fits_and_one_byte_more_does_not(node: HttpFixture) -> None:
    largest = os.urandom(limits.VALUE_BYTES_MAX)
    conn = await node.connect()

    assert (await conn.request("PUT", "/v1/kv/a", body=largest)).status == 200
    assert (await conn.request("GET", "/v1/kv/a")).body == largest
    assert (await conn.request("PUT", "/v1/kv/empty", body=b"")).status == 200
    assert (await conn.request("GET", "/v1/kv/empty")).body == b""

    over = await node.request("PUT", "/v1/kv/b", body=largest + b"x")
    assert (over.status, over.json["code"], over.json["outcome"]) == (413, "too_large", "not_applied")
    assert b"b" not in node.store.records


async def test_oversized_declared_length_is_refused_before_the_body(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1048577\r\nExpect: 100-continue\r\n\r\n")
    reply = await conn.reply()
    assert (reply.status, reply.headers["Connection"]) == (413, "close")


async def test_a_client_that_waits_for_100_continue_gets_it(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\n")
    assert await conn.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"

    await conn.send(b"abc")
    assert (await conn.reply()).status == 200
    assert node.store.records[b"a"].value == b"abc"


async def test_bodies_over_the_shared_budget_are_refused_before_being_read(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BUFFER_SMALL_BYTES", 0)
    monkeypatch.setattr(limits, "BUFFER_STALLED_S", 3_600.0)
    node.store.budget.bytes_max = 2_000

    slow = await node.connect()
    await slow.send(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 600\r\n\r\n" + b"x" * 100)
    await eventually(lambda: node.server.budget.used == 600)

    for head in (b"Content-Length: 600\r\n\r\n" + b"y", b"Transfer-Encoding: chunked\r\n\r\n192\r\n" + b"y" * 0x192):
        conn = await node.connect()
        await conn.send(b"PUT /v1/kv/b HTTP/1.1\r\nHost: x\r\n" + head)
        refused = await conn.reply()
        assert (refused.status, refused.json["code"], refused.json["outcome"]) == (429, "overloaded", "not_applied")
        assert refused.json["retry_safe"]
        assert int(refused.headers["Retry-After"]) >= 1
        assert await conn.closed()

    # A small enough body still gets through, and the whole budget is released.
    assert (await node.request("PUT", "/v1/kv/small", body=b"z" * 300)).status == 200
    await slow.send(b"x" * 500)
    assert (await slow.reply()).status == 200
    assert node.server.budget.used == 0
    assert sorted(node.store.records) == [b"slow", b"small"]


async def test_body_budget_is_released_however_a_request_ends(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_READ_S_MAX", 4.0)  # below the timeout of a request
    partial = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 600\r\n\r\nx"
    stalling = await node.connect()
    disconnecting = await node.connect()
    await stalling.send(partial)
    await disconnecting.send(partial)
    await eventually(lambda: node.server.budget.used == 1_200)

    disconnecting.writer.transport.abort()
    await eventually(lambda: node.server.budget.used == 600)

    asyncio.get_running_loop().advance(limits.HTTP_BODY_READ_S_MAX)
    assert (await stalling.reply()).status == 400
    await eventually(lambda: node.server.budget.used == 0)

    node.store.fail = NoQuorum("lost")
    await node.request("PUT", "/v1/kv/a", body=b"x" * 300_000)
    assert node.server.budget.used == 0


async def test_body_of_a_refused_request_is_freed(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node.store, "submit", refuse_all)
    conn = await node.connect()
    largest = bytes(limits.VALUE_BYTES_MAX)

    with memory_grows_by_at_most(4 * len(largest)):
        for _ in range(20):
            assert (await conn.request("PUT", "/v1/kv/a", body=largest)).status == 429


async def test_chunked_body_is_reassembled(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(CHUNKED + b"3\r\nabc\r\n")
    await conn.send(b"2\r\nde\r\n0\r\n\r\n")
    assert (await conn.reply()).status == 200
    assert node.store.records[b"a"].value == b"abcde"


async def test_a_chunked_body_above_the_bound_is_refused(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(CHUNKED + b"100001\r\n" + b"x" * 0x100001 + b"\r\n")
    reply = await conn.reply()
    assert (reply.status, reply.json["code"]) == (413, "too_large")
    assert node.store.calls == []


@pytest.mark.parametrize(
    "partial_request",
    [
        pytest.param(CHUNKED + b"5\r\nab", id="chunked"),
        pytest.param(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nab", id="with a length"),
    ],
)
async def test_stalled_body_is_refused_after_a_timeout(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch, partial_request: bytes
) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_READ_S_MAX", 0.05)
    conn = await node.connect()

    await conn.send(partial_request)
    reply = await conn.reply()

    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (400, "bad_request", "not_applied")
    assert await conn.closed()
    assert node.store.calls == []


async def test_a_body_cut_off_by_its_client_is_never_applied(node: HttpFixture) -> None:
    for partial in (CHUNKED + b"5\r\nab", b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nab"):
        conn = await node.connect()
        await conn.send(partial)
        conn.writer.close()

    await eventually(lambda: '_total{method="PUT",route="/v1/kv/{key}",status="400"} 2.0' in metrics_text(node))
    assert node.store.calls == []


async def test_a_malformed_chunk_is_never_applied(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_READ_S_MAX", 0.05)
    conn = await node.connect()
    await conn.send(CHUNKED + b"3\r\nabc\r\nzz\r\nGET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await conn.reply()).status == 400
    assert await conn.closed()
    assert node.store.calls == []


@pytest.mark.parametrize("route", ["PUT /v1/kv/a", "POST /v1/streams/s", "POST /v1/txn"])
@pytest.mark.parametrize(
    ("headers", "body"),
    [
        ("Content-Encoding: gzip\r\nContent-Length: 2", "{}"),
        ("Content-Encoding: identity\r\nContent-Encoding: br\r\nContent-Length: 2", "{}"),
        ("Transfer-Encoding: gzip, chunked", "2\r\n{}\r\n0\r\n\r\n"),
    ],
    ids=["content", "second line", "transfer"],
)
async def test_compressed_body_is_refused(node: HttpFixture, route: str, headers: str, body: str) -> None:
    conn = await node.connect()
    await conn.send(f"{route} HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n{body}".encode())
    reply = await conn.reply()

    assert (reply.status, node.store.calls) == (400, [])
    assert "never decoded" in reply.json["detail"]


async def test_body_with_the_coding_identity_is_stored(node: HttpFixture) -> None:
    await node.request("PUT", "/v1/kv/a", "Content-Encoding: Identity", body=b"v")
    assert node.store.records[b"a"].value == b"v"


@pytest.mark.parametrize("target", ["/v1/kv?prefix=a", "/v1/keys?prefix=a", "/v1/kv/a"])
async def test_delete_is_refused_if_it_has_a_body(node: HttpFixture, target: str) -> None:
    async def delete_in_chunks(chunks: str) -> int:
        conn = await node.connect()
        await conn.send(f"DELETE {target} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}".encode())
        return (await conn.reply()).status

    await node.request("PUT", "/v1/kv/a", body=b"v")

    refused = await node.request("DELETE", target, body=b"dry_run=true")
    assert (refused.status, "in the query" in refused.json["detail"]) == (400, True)
    assert await delete_in_chunks("1\r\nx\r\n0\r\n\r\n") == 400
    assert b"a" in node.store.records

    assert await delete_in_chunks("0\r\n\r\n") == 200  # some proxies send an empty body like this
    assert b"a" not in node.store.records


async def test_request_deadline_includes_the_time_to_receive_the_body(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(b"PUT /v1/kv/late?timeout_ms=50 HTTP/1.1\r\nHost: x\r\nContent-Length: 600\r\n\r\n" + b"x" * 100)
    reply = await conn.reply()

    assert reply.status == 429
    assert reply.headers["Retry-After"] == "1"
    problem = reply.json
    assert (problem["code"], problem["outcome"], problem["retry_safe"]) == ("overloaded", "not_applied", True)
    assert problem["detail"].startswith("the upload was too slow: 100 of 600 bytes arrived within the 0.05 s")
    assert node.store.records == {}


async def test_stalled_upload_is_evicted_for_another_and_gets_the_reason(node: HttpFixture) -> None:
    budget = node.store.budget
    now = [0.0]
    budget.bytes_max = 3 << 20
    budget.clock = lambda: now[0]

    stalled = await node.connect()
    await stalled.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n")
    await eventually(lambda: budget.used)

    now[0] += limits.BUFFER_STALLED_S + 1
    assert (await node.request("PUT", "/v1/kv/b", body=bytes(1_000_000))).status == 200

    refused = await stalled.reply()
    assert (refused.status, refused.json["retry_safe"]) == (429, True)
    assert "buffer_bytes_max" in refused.json["detail"]


async def test_unread_response_holds_budget_and_blocks_large_reads_until_evicted(node: HttpFixture) -> None:
    await node.request("PUT", "/v1/kv/a", body=bytes(1_000_000))
    await node.request("PUT", "/v1/kv/small", body=b"v")
    budget = node.store.budget
    now = [0.0]
    budget.bytes_max = 3 << 20
    budget.clock = lambda: now[0]

    unread = await node.connect()
    await unread.send(b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n" * 100)

    async def refused() -> bool:
        return (await node.request("GET", "/v1/kv/a")).status == 429

    await eventually(refused)
    assert (await node.request("GET", "/v1/kv/small")).status == 200

    def evicted() -> bool:
        now[0] += limits.BUFFER_STALLED_S + 1
        return budget.admits(1_000_000) and budget.evictions["responses"]

    await eventually(evicted)
    assert (await node.request("GET", "/v1/kv/a")).status == 200


@pytest.mark.parametrize("route", ["batch", "txn"])
@pytest.mark.parametrize(("last", "status"), [("get", 429), ("delete", 504)])
async def test_dropped_response_leaves_the_outcome_unknown_only_if_the_request_wrote(
    node: HttpFixture, route: str, last: str, status: int
) -> None:
    keys = [f"a{number}" for number in range(4)]
    for key in keys:
        await node.request("PUT", f"/v1/kv/{key}", body=bytes(200_000))
    budget = node.store.budget
    budget.bytes_max = 3 << 20

    body = {
        "batch": {"ops": [*({"op": "get", "key": key} for key in keys), {"op": last, "key": "b"}]},
        "txn": {"then": [{"op": "range", "prefix": "a"}, {"op": last, "key": "b"}]},
    }[route]

    with budget.account("requests") as other:
        other.add(2 << 20)
        reply = await node.request("POST", f"/v1/{route}", body=json.dumps(body).encode())

    assert reply.status == status
    assert "buffer_bytes_max" in reply.json["detail"]


@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
async def test_large_range_waits_for_memory_before_it_is_refused(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch, accept: str
) -> None:
    await node.request("PUT", "/v1/kv/a", body=b"x" * 100_000)
    budget = node.store.budget

    with budget.account("requests") as other:
        other.add(budget.bytes_max // 2)
        monkeypatch.setattr(limits, "BUFFER_WAIT_S_MAX", 0.0)
        assert (await node.request("GET", "/v1/kv?prefix=a", f"Accept: {accept}")).status == 429

        monkeypatch.setattr(limits, "BUFFER_WAIT_S_MAX", 3_600.0)
        with mock.patch.object(budget, "wait_for_room", wraps=budget.wait_for_room) as waiting:
            reading = asyncio.create_task(node.request("GET", "/v1/kv?prefix=a", f"Accept: {accept}"))
            await eventually(lambda: waiting.called)

    assert (await reading).status == 200
    await eventually(lambda: budget.used == 0)
