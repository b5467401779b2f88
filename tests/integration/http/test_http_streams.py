"""Responses that are sent in parts: pages, lines, watches, backups."""

import asyncio
import json
import os
from typing import Any

import pytest

from kvstore import limits
from kvstore.errors import NoQuorum
from kvstore.http import parse
from kvstore.model import commands, stream_actions
from kvstore.model.primitives import Level
from kvstore.model.streams import pack_fields
from tests.support.servers.http_server import HttpFixture
from tests.support.servers.memory_store import MemoryBackup
from tests.support.steady import eventually


async def test_cursors_page_through_a_range_in_both_directions(node: HttpFixture) -> None:
    conn = await node.connect()
    for name in ("a", "b/1", "b/2", "b/3", "c"):
        await conn.request("PUT", f"/v1/kv/{name}", body=name.encode())

    for reverse in ("false", "true"):
        seen = []
        cursor = ""
        while True:
            more = f"&cursor={cursor}" if cursor else ""
            page = (await conn.request("GET", f"/v1/kv?prefix=b/&limit=2&reverse={reverse}{more}")).json
            assert page["count"] == 3
            seen += [record["key"] for record in page["records"]]
            cursor = page["cursor"]
            if cursor is None:
                break
        assert seen == sorted(("b/1", "b/2", "b/3"), reverse=reverse == "true")

    bounded = (await conn.request("GET", "/v1/kv?start=b/2&end=c&level=one")).json
    assert [record["key"] for record in bounded["records"]] == ["b/2", "b/3"]


@pytest.mark.parametrize(
    ("first_query", "later_level", "last_value"),
    [
        ("level=quorum", "quorum", "old"),
        ("level=quorum", "one", "old"),
        ("level=one&revision=1", "one", "old"),
        ("level=one", "one", "new"),
    ],
)
async def test_a_pinned_cursor_keeps_its_revision_at_any_level(node, first_query, later_level, last_value):
    conn = await node.connect()
    puts = [{"op": "put", "key": key, "value": "old"} for key in "abc"]
    await conn.request("POST", "/v1/txn", body=json.dumps({"then": puts}).encode())
    target = "/v1/kv?prefix=&limit=1&text=true"

    first = (await conn.request("GET", f"{target}&{first_query}")).json
    second = (await conn.request("GET", f"{target}&level={later_level}&cursor={first['cursor']}")).json
    await conn.request("PUT", "/v1/kv/c", body=b"new")
    third = (await conn.request("GET", f"{target}&level={later_level}&cursor={second['cursor']}")).json

    assert [record["value"] for record in third["records"]] == [last_value]


@pytest.mark.parametrize(("revision", "count"), [(2, 1_000), (0, 2)], ids=["pinned", "not pinned"])
async def test_a_pinned_cursor_saves_counting_the_range_again(node, revision, count):
    conn = await node.connect()
    for key in "ab":
        await conn.request("PUT", f"/v1/kv/{key}", body=b"v")
    cursor = parse.cursor(parse.Cursor(b"a", revision, total=1_000), reverse=False)

    page = (await conn.request("GET", f"/v1/kv?prefix=&cursor={cursor}")).json

    assert page["count"] == count


async def test_ndjson_streams_the_whole_range(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RANGE_LIMIT_DEFAULT", 2)
    conn = await node.connect()
    await conn.request("PUT", "/v1/kv/%ff", body=b"\xfe")
    for i in range(5):
        await conn.request("PUT", f"/v1/kv/k{i}", body=b'"quoted"\n')

    reply = await conn.request("GET", "/v1/kv", "Accept: application/x-ndjson")
    assert reply.headers["Content-Type"] == "application/x-ndjson"
    lines = [json.loads(line) for line in reply.body.splitlines()]
    assert lines == [{"key": f"k{i}", "value": '"quoted"\n'} for i in range(5)] + [
        {"key_base64": "/w==", "value_base64": "/g=="}
    ]

    limited = await conn.request("GET", "/v1/kv?limit=3&keys_only=true&reverse=true", "Accept: application/x-ndjson")
    assert [json.loads(line) for line in limited.body.splitlines()] == [
        {"key_base64": "/w=="},
        {"key": "k4"},
        {"key": "k3"},
    ]

    empty = await conn.request("GET", "/v1/kv?prefix=none", "Accept: application/x-ndjson")
    assert (empty.status, empty.body) == (200, b"")
    assert (await conn.request("HEAD", "/v1/kv", "Accept: application/x-ndjson")).status == 200
    assert (await conn.request("GET", "/livez")).status == 200


async def test_a_stream_that_fails_midway_ends_as_a_truncated_body(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RANGE_LIMIT_DEFAULT", 1)
    conn = await node.connect()
    for i in range(2):
        await conn.request("PUT", f"/v1/kv/k{i}", body=b"v")
    view = node.store.view

    async def fails_after_the_first(*args: Any, **options: Any) -> Any:
        page = await view(*args, **options)
        node.store.fail = NoQuorum("lost", read=True)
        return page

    monkeypatch.setattr(node.store, "view", fails_after_the_first)

    await conn.send(b"GET /v1/kv HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\n\r\n")
    raw = await asyncio.wait_for(conn.reader.read(), 10)

    assert raw.startswith(b"HTTP/1.1 200 ")
    assert b'{"key":"k0","value":"v"}' in raw
    assert not raw.endswith(b"0\r\n\r\n")


async def test_http_1_0_client_gets_a_stream_without_chunked_encoding(node: HttpFixture) -> None:
    await node.request("PUT", "/v1/kv/a", body=b"v")
    conn = await node.connect()

    await conn.send(b"GET /v1/kv HTTP/1.0\r\nConnection: keep-alive\r\nAccept: application/x-ndjson\r\n\r\n")
    head, body = (await asyncio.wait_for(conn.reader.read(), 10)).split(b"\r\n\r\n", 1)

    assert b"Connection: close" in head
    assert body == b'{"key":"a","value":"v"}\n'


async def test_pagination_stays_at_the_revision_of_the_first_page(node: HttpFixture) -> None:
    for key in "abcd":
        await node.request("PUT", f"/v1/kv/{key}", body=b"old")
    first = (await node.request("GET", "/v1/kv?limit=2")).json

    await node.request("PUT", "/v1/kv/c", body=b"new")
    await node.request("PUT", "/v1/kv/cc", body=b"new")
    await node.request("DELETE", "/v1/kv/d")

    second = (await node.request("GET", f"/v1/kv?limit=2&cursor={first['cursor']}")).json
    assert [each["key"] for each in second["records"]] == ["c", "d"]
    assert (second["revision"], second["count"], second["cursor"]) == (4, 4, None)
    assert {each["value_base64"] for each in second["records"]} == {"b2xk"}


async def test_watch_reports_events_and_ends_when_its_node_cannot_serve(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A partitioned node that kept the watch open would report forever that nothing changes."""
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 3_600.0)
    for value in (b"1", b"2"):
        await node.request("PUT", "/v1/kv/k", body=value)
    await node.request("PUT", "/v1/kv/other", body=b"x")
    await node.request("DELETE", "/v1/kv/k")

    conn = await node.connect()
    await conn.send(b"GET /v1/watch?key=k&from=2&previous=true HTTP/1.1\r\nHost: x\r\n\r\n")
    await eventually(lambda: node.store.watches and node.store.watches.queued_changes_and_lag() == (0, 0))
    node.store.not_ready = "no leader is known"
    reply = await conn.reply()

    assert (reply.status, reply.headers["Content-Type"]) == (200, "text/event-stream")
    assert reply.headers["X-Accel-Buffering"] == "no"

    raw_blocks = reply.body.decode().split("\n\n")[:-1]
    first_block, *blocks = [dict(line.split(": ", 1) for line in block.splitlines()) for block in raw_blocks]
    # A browser that reconnects sends the last id that it saw, even from a block that is not an event.
    assert first_block == {"": "from revision 2 on", "id": "1"}
    assert [(block.get("id"), block["event"]) for block in blocks] == [
        ("2", "put"),
        ("4", "delete"),
        ("4", "closed"),
    ]

    put, deleted, closed = (json.loads(block["data"]) for block in blocks)
    assert (put["key"], put["value_base64"], put["previous"]["value_base64"]) == ("k", "Mg==", "MQ==")
    assert (deleted["key"], deleted["mod_revision"], deleted["previous"]["mod_revision"]) == ("k", 4, 2)
    assert closed == {"revision": 5}


async def test_quiet_watch_is_closed_at_the_revision_that_the_node_has_reached(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(b"GET /v1/watch?key=quiet HTTP/1.1\r\nHost: x\r\n\r\n")
    await eventually(lambda: node.store.watches and node.store.watches.active)

    for _ in range(3):
        await node.request("PUT", "/v1/kv/other", body=b"v")
    await node.server.close()

    assert (await conn.reply()).body.endswith(b'id: 3\nevent: closed\ndata: {"revision":4}\n\n')


async def test_a_server_that_stops_ends_its_watches_at_once(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.send(b"GET /v1/watch?prefix= HTTP/1.1\r\nHost: x\r\n\r\n")
    await node.store.entered.wait()
    await node.request("PUT", "/v1/kv/k", body=b"v")

    started = asyncio.get_running_loop().time()
    await node.server.close()
    reply = await conn.reply()

    body = reply.body
    assert reply.headers["Connection"] == "close"  # or shutdown would wait for keep-alive clients
    assert b"event: put" in body
    assert body.endswith(b'id: 1\nevent: closed\ndata: {"revision":2}\n\n')
    assert asyncio.get_running_loop().time() - started < limits.HTTP_SHUTDOWN_S_MAX
    assert len(node.store.watches) == 0


@pytest.mark.parametrize("header", ["", "Expect: nothing\r\n"], ids=["plain", "aiohttp"])
async def test_idle_watch_ends_as_soon_as_its_client_disconnects(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch, header: str
) -> None:
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 3_600.0)
    conn = await node.connect()
    await conn.send(f"GET /v1/watch?key=k HTTP/1.1\r\nHost: x\r\n{header}\r\n".encode())
    await conn.reader.readuntil(b"id: 0")
    assert len(node.store.watches) == 1

    conn.writer.close()
    await eventually(lambda: not node.store.watches)


async def test_backup_is_sent_with_its_length_and_then_released(node: HttpFixture) -> None:
    node.store.backup_bytes = os.urandom(2_500)
    conn = await node.connect()

    for target in ("/v1/snapshot", "/v1/snapshot?level=one&timeout_ms=100"):
        reply = await conn.request("GET", target)
        assert (reply.status, reply.body) == (200, node.store.backup_bytes)
        assert reply.headers["Content-Type"] == "application/octet-stream"
        assert (reply.headers["Content-Length"], reply.headers["KV-Applied-Index"]) == ("2500", "7")

    head = await conn.request("HEAD", "/v1/snapshot")
    assert (head.status, head.headers["Content-Length"], head.body) == (200, "2500", b"")

    assert [call[1:] for call in node.store.calls if call[0] == "backup"][:2] == [
        (Level.QUORUM, limits.TIMEOUT_MS_DEFAULT / 1000),
        (Level.ONE, 0.1),
    ]
    assert [backup.open for backup in node.store.backups] == [False] * 3

    http_1_0 = await node.connect()
    await http_1_0.send(b"GET /v1/snapshot HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    reply = await http_1_0.reply()
    assert (reply.body, reply.headers["Connection"]) == (node.store.backup_bytes, "keep-alive")

    assert (await node.request("GET", "/v1/snapshot", "KV-Resume-Index: -1")).json["code"] == "bad_request"
    assert (await node.request("GET", "/v1/snapshot?level=all")).json["code"] == "bad_request"


async def test_backup_read_error_truncates_the_body(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryBackup, "fails_at", 2_000)
    node.store.backup_bytes = os.urandom(2_500)
    conn = await node.connect()

    await conn.send(b"GET /v1/snapshot HTTP/1.1\r\nHost: x\r\n\r\n")
    head = await conn.reader.readuntil(b"\r\n\r\n")

    assert b"Content-Length: 2500" in head
    assert len(await asyncio.wait_for(conn.reader.read(), 10)) == 2_000
    assert not node.store.backups[0].open


@pytest.mark.parametrize("header", ["", "Expect: nothing\r\n"], ids=["plain", "aiohttp"])
@pytest.mark.parametrize("target", ["/v1/watch?prefix=", "/v1/snapshot"])
async def test_stream_of_a_disconnected_client_is_closed(node: HttpFixture, target: str, header: str) -> None:
    node.store.gate = asyncio.Event()
    conn = await node.connect()
    await conn.send(f"GET {target} HTTP/1.1\r\nHost: x\r\n{header}\r\n".encode())
    await asyncio.wait_for(node.store.entered.wait(), 10)

    conn.writer.transport.abort()
    async with asyncio.timeout(10):
        connections = node.server._connections
        while connections._plain or any(each.transport is not None for each in connections._aiohttp.connections):
            await asyncio.sleep(0)
        node.store.gate.set()
        while node.server.listener.connections or not node.store.calls:
            await asyncio.sleep(0)
        while len(node.store.watches) or any(backup.open for backup in node.store.backups):
            await asyncio.sleep(0)


@pytest.mark.parametrize("header", ["", "Connection: close\r\n"], ids=["plain", "aiohttp"])
@pytest.mark.parametrize("during", ["wait", "read"])
async def test_a_consumer_that_disconnects_takes_no_event(node: HttpFixture, header: str, during: str) -> None:
    node.store.apply(commands.stream(b"s", stream_actions.CreateGroup(b"g", after=b"", read=-1, create_stream=1)))
    conn = await node.connect()
    body = '{"group": "g", "consumer": "old", "wait_seconds": 60}'
    head = f"POST /v1/streams/s/consume HTTP/1.1\r\nHost: x\r\n{header}Content-Length: {len(body)}\r\n\r\n"
    await conn.send((head + body).encode())
    waits = node.server._anonymous.waiting._tasks
    await eventually(lambda: waits)

    node.store.gate = asyncio.Event()
    node.store.entered = asyncio.Event()
    if during == "read":  # the one that follows the wait
        await node.store.wake_readers()
        await node.store.entered.wait()

    conn.writer.close()
    await eventually(lambda: not waits and not node.server.listener.connections)

    node.store.apply(commands.stream(b"s", stream_actions.Add(b"", pack_fields([b"f", b"v"]), trim=None, must_exist=0)))
    node.store.gate.set()
    reply = await node.request("POST", "/v1/streams/s/consume", body=b'{"group": "g", "consumer": "new"}')
    assert len(reply.json["events"]) == 1
