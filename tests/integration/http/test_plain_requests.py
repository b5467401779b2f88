"""The plain-request fast path and aiohttp give the same responses to the same bytes. The tests select the path by how
they send the bytes.
"""

import asyncio
import json
import os
import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.auth.jwt_key_file import KeyFile
from kvstore.config.settings import AUDIT_KINDS
from kvstore.http import HttpServer
from kvstore.http import connection as connection_module
from kvstore.model.auth import AUTH_DISABLE, AUTH_ENABLE, KEY_ADD, USER_DELETE, USER_PASSWORD, USER_REVOKE
from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.metrics import Metrics
from tests.support.long_cases import long_after, long_except
from tests.support.security.tokens import FakeClock, key_set, make_token, oct_key
from tests.support.servers.accounts import ROOT_PASSWORD_RECORD, SIGNING_KEY
from tests.support.servers.http_server import AuthHttpFixture, HttpFixture
from tests.support.steady import eventually

REQUEST_ID = b"X-Request-Id: r\r\n"
PLAIN_REQUESTS = [
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Content-Length: 3\r\n\r\nabc",
    b"PUT /v1/kv/%b?level=all HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"content-length:  3 \r\nAccept: */*\r\n\r\nabc",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"If-None-Match: *\r\nContent-Length: 1\r\n\r\nv",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b'If-Match: "1"\r\nContent-Length: 1\r\n\r\nv',
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n"
    + REQUEST_ID
    + b"Idempotency-Key: k\xc3\xa9\xff\r\nContent-Length: 1\r\n\r\nv",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n"
    + REQUEST_ID
    + b"KV-Stamp: 1700000000005.3.n9.4\r\nContent-Length: 0\r\n\r\n",
    b"PUT /v1/kv/%b?level=none HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Content-Length: 1\r\n\r\nv",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Connection: Keep-Alive\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Accept: application/json\r\n\r\n",
    b"GET /v1/kv/%b?level=one&min_revision=1 HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"DELETE /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"POST /v1/batch HTTP/1.1\r\nHost: x\r\n"
    + REQUEST_ID
    + b'Content-Length: 33\r\n\r\n{"ops":[{"op":"get","key":"ab"}]}',
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"X-Unknown:  a  b \r\nAccept-Language: de\r\n\r\n",
    b"POST /v1/kv/%b?a=b?c HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Content-Length: 1\r\n\r\nv",
]
NON_PLAIN_REQUESTS = [
    b"GET /livez HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET /v1/kv?prefix= HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\n" + REQUEST_ID + b"\r\n",
    b"HEAD /v1/kv?prefix= HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\n" + REQUEST_ID + b"\r\n",
    b"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-ndjson\r\n"
    + REQUEST_ID
    + b'Content-Length: 24\r\n\r\n{"ids":[1]}\n{"ids":[2]}\n',
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Expect: more\r\n\r\n",
    b"GET /v1/kv?prefix= HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"HEAD /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET http://x/v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET /v1/kv/%b#part HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET //v1/kv/%b?a=b?c HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"PATCH /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET /v1/kv/%b HTTP/1.0\r\nHost: x\r\n" + REQUEST_ID + b"Connection: keep-alive\r\n\r\n",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Content-Length: 1\r\n\r\nv",
    b"PUT /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"If-Match: *\r\nIf-Match: *\r\nContent-Length: 1\r\n\r\nv",
]
CLOSING_REQUESTS = [  # the connection closes after these
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + REQUEST_ID + b"Connection: close\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.0\r\nHost: x\r\n" + REQUEST_ID + b"\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nvv",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\nBad Name: 1\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\nA: b\x00\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\nHost: x\r\n" + b"A: " + b"b" * 20_000 + b"\r\n\r\n",
    b"GET /v1/kv/%b" + b"c" * 17_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET /v1/kv/%b HTTP/1.1\r\n" + b"".join(b"A%d: b\r\n" % n for n in range(80)) + b"\r\n",
    b"get /v1/kv/%b HTTP/1.1\r\nHost: x\r\n\r\n",
    b"\x16\x03\x01\x02\x00%b",
]
PUT = b"PUT /v1/kv/k HTTP/1.1\r\n"
GET = b"GET /v1/kv/k HTTP/1.1\r\n"
HOST_HEADERS = b"Host: x\r\n" + REQUEST_ID
BODY = b"Content-Length: 1\r\n\r\nv"
# Description, request and expected status; the key has revision 1.
UNUSUAL_REQUESTS = [
    ("no host", GET + REQUEST_ID + b"\r\n", 400),
    ("no host, as it may be then", b"GET /v1/kv/k HTTP/1.0\r\n" + REQUEST_ID + b"\r\n", 200),
    ("an empty host", GET + b"Host:\r\n" + REQUEST_ID + b"\r\n", 200),
    ("two hosts", GET + HOST_HEADERS + b"Host: y\r\n\r\n", 400),
    ("a blank before the colon", PUT + HOST_HEADERS + b'If-Match : "9"\r\n' + BODY, 400),
    ("a tab before the colon", PUT + HOST_HEADERS + b'If-Match\t: "9"\r\n' + BODY, 400),
    ("a blank before the name", PUT + HOST_HEADERS + b' If-Match: "9"\r\n' + BODY, 400),
    ("a header of two lines", PUT + HOST_HEADERS + b'If-Match:\r\n "9"\r\n' + BODY, 400),
    ("a header without a name", PUT + HOST_HEADERS + b": 1\r\n" + BODY, 400),
    ("a line without a colon", PUT + HOST_HEADERS + b"If-Match\r\n" + BODY, 400),
    ("line ends of another kind", PUT.replace(b"\r", b"") + b"Host: x\n\n", 400),
    ("a body in chunks, and a length", PUT + HOST_HEADERS + b"Transfer-Encoding: chunked\r\n" + BODY, 400),
    (
        "chunks by a name with a blank",
        PUT + HOST_HEADERS + b"Transfer-Encoding : chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n",
        400,
    ),
    ("a length with a sign", PUT + HOST_HEADERS + BODY.replace(b"1", b"+1"), 400),
    ("two lengths that are the same", PUT + HOST_HEADERS + b"Content-Length: 1\r\n" + BODY, 400),
    ("a part of a value", PUT + HOST_HEADERS + b"Content-Range: bytes 0-0/9\r\n" + BODY, 400),
    ("a level in a header", PUT + HOST_HEADERS + b"KV-Level: all\r\n" + BODY, 400),
    ("a raw byte in a path", GET.replace(b"/k", b"/\xc3\xa9") + HOST_HEADERS + b"\r\n", 400),
    ("a place elsewhere", GET.replace(b"/v1", b"http://y:1/v1") + HOST_HEADERS + b"\r\n", 200),
    ("no place", GET.replace(b"/v1", b"http:///v1") + HOST_HEADERS + b"\r\n", 400),
    ("a broken place", GET.replace(b"/v1", b"http://[::1/v1") + HOST_HEADERS + b"\r\n", 400),
    ("no path", GET.replace(b"/v1/kv/k", b"*") + HOST_HEADERS + b"\r\n", 400),
    ("an end by another name", GET + HOST_HEADERS + b"Proxy-Connection: close\r\n\r\n", 200),
    ("a socket of old", GET + HOST_HEADERS + b"Sec-WebSocket-Key1: 1\r\n\r\n", 400),
    ("a value that is known", GET + HOST_HEADERS + b'If-None-Match: "1"\r\n\r\n', 304),
    ("a file that is known", GET.replace(b"/v1/kv/k", b"/ui") + HOST_HEADERS + b"If-None-Match: *\r\n\r\n", 304),
]
KEYS = [b"a", b"a%2Fb", b"caf%C3%A9", b"%ff%00", b"a//../b", b"b", b"c" * 300]


async def responses_to(batches: list[list[bytes]], *, aiohttp: bool) -> list[object]:
    """The response to each request, without the parts that vary. The requests of one list are sent together, and
    answered before the next list is sent.
    """
    node = HttpFixture()
    await node.server.start()
    found: list[object] = []
    try:
        conn = await node.connect()
        # The server may refuse a request by its first byte, and answer the rest with a reset. asyncio would then drop
        # the response that it has already received.
        conn.reader.set_exception = lambda _reset: conn.reader.feed_eof()

        if aiohttp:  # aiohttp takes over a connection whose request is incomplete, so send one byte ahead
            await conn.send(batches[0][0][:1])
            connections = node.server._connections
            assert connections is not None
            async with asyncio.timeout(10):
                while not connections._aiohttp.connections:
                    await asyncio.sleep(0)

        for number, batch in enumerate(batches):
            bytes_sent_ahead = 1 if aiohttp and number == 0 else 0
            await conn.send(b"".join(batch)[bytes_sent_ahead:])
            for each in batch:
                status, headers, body = await conn.reply("HEAD" if each.startswith(b"HEAD") else "GET")
                is_id_generated = headers["X-Request-Id"] != "r"
                headers["KV-Node"] = headers["KV-Node"].partition(";")[0]  # each server has a random process id
                headers = {name: value for name, value in headers.items() if name not in ("Date", "X-Request-Id")}
                found.append(
                    (status, is_id_generated, headers, re.sub(rb'"request_id":"[0-9a-f]+-[0-9a-f]+"', b"", body))
                )
                if headers.get("Connection") == "close":
                    break
            if headers.get("Connection") == "close":
                break

        found.append(await conn.closed())
        conn.writer.close()
        assert node.server.budget.used == 0
    finally:
        await node.server.close()
    return found


def random_requests(rng: random.Random) -> list[list[bytes]]:
    kinds = PLAIN_REQUESTS if rng.random() < 0.6 else PLAIN_REQUESTS + NON_PLAIN_REQUESTS
    requests: list[list[bytes]] = []
    for each in [rng.choice(kinds) for _ in range(rng.randint(0, 8))] + [rng.choice(CLOSING_REQUESTS)]:
        request = each.replace(b"%b", rng.choice(KEYS)).replace(REQUEST_ID, rng.choice([REQUEST_ID, b""]))
        if requests and rng.random() < 0.4:
            requests[-1].append(request)
        else:
            requests.append([request])
    return requests


@pytest.fixture(autouse=True)
def short_lingering_close(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection_module._CONNECTION_BOUNDS, "lingering_time", 0.05)


@pytest.mark.parametrize("seed", long_except(range(60), range(20)))
async def test_plain_and_aiohttp_paths_give_the_same_responses(seed: int) -> None:
    requests = random_requests(random.Random(seed))
    assert await responses_to(requests, aiohttp=False) == await responses_to(requests, aiohttp=True)


@pytest.mark.parametrize(
    "unusual", NON_PLAIN_REQUESTS + CLOSING_REQUESTS, ids=range(len(NON_PLAIN_REQUESTS) + len(CLOSING_REQUESTS))
)
@pytest.mark.parametrize("first", long_after(1, PLAIN_REQUESTS[::4]), ids=range(len(PLAIN_REQUESTS[::4])))
async def test_plain_request_may_precede_an_unusual_one(first: bytes, unusual: bytes) -> None:
    requests = [[each.replace(b"%b", b"k")] for each in (first, unusual, CLOSING_REQUESTS[0])]
    assert await responses_to(requests, aiohttp=False) == await responses_to(requests, aiohttp=True)


@pytest.mark.parametrize(
    ("unusual", "status"), [each[1:] for each in UNUSUAL_REQUESTS], ids=[each[0] for each in UNUSUAL_REQUESTS]
)
async def test_unusual_request_is_handled_the_same_on_both_paths(unusual: bytes, status: int) -> None:
    requests = [[PUT + HOST_HEADERS + BODY], [unusual], [CLOSING_REQUESTS[0].replace(b"%b", b"k")]]
    plain = await responses_to(requests, aiohttp=False)
    assert plain == await responses_to(requests, aiohttp=True)

    *responses, was_closed = plain
    last_statuses = [200] if len(responses) > 2 else []  # the unusual request may have closed the connection
    assert [response[0] for response in responses] == [200, status, *last_statuses]
    assert was_closed is True


class TokenFixture(AuthHttpFixture):
    """Adds external tokens, manual clocks and an audit log."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        folder.mkdir()
        self.keys = folder / "keys"
        self.log = folder / "audit"
        self.clocks = FakeClock()
        self.keys.write_bytes(key_set(oct_key("h")))
        self.audit = AuditLog(str(self.log), AUDIT_KINDS, "n1")
        self.gate = Authenticator(
            self.store,
            keys=KeyFile(str(self.keys), self.clocks.monotonic),
            clock=self.clocks,
            metrics_private=True,
            audit=self.audit,
        )
        self.server = HttpServer(self.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=2.0, gate=self.gate)

    def new_keys(self, *names: str) -> None:
        self.keys.write_bytes(key_set(*map(oct_key, names)))
        os.utime(self.keys, ns=(1, 1))
        self.clocks.s += 1


def reenable_auth(node: TokenFixture) -> None:
    node.change(AUTH_DISABLE)
    node.change(AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD)


VOLATILE_FIELDS = ("time", "request_id")
# An event between two requests, and the statuses of the later requests with our token and with an external one.
# The first of those requests has an invalid key.
EVENTS_BETWEEN_REQUESTS: dict[str, tuple[Callable[[TokenFixture], Any], list[int], list[int]]] = {
    "nothing": (lambda node: None, [400, 200, 200], [400, 200, 200]),
    "it expires": (lambda node: setattr(node.clocks, "s", 1_070.0), [401, 401, 401], [400, 200, 200]),
    "a new password": (lambda node: node.change(USER_PASSWORD, "r-read", b"x"), [401, 401, 401], [400, 200, 200]),
    "the user goes": (lambda node: node.change(USER_DELETE, "r-read"), [401, 401, 401], [401, 401, 401]),
    "a right goes": (lambda node: node.change(USER_REVOKE, "r-read", "read"), [400, 403, 403], [400, 403, 403]),
    "our key goes": (lambda node: node.change(KEY_ADD, bytes(32), 1), [401, 401, 401], [400, 200, 200]),
    "their key goes": (lambda node: node.new_keys("other"), [400, 200, 200], [401, 401, 401]),
    "another key comes": (lambda node: node.new_keys("h", "other"), [400, 200, 200], [401, 200, 200]),
    "auth is disabled": (lambda node: node.change(AUTH_DISABLE), [400, 200, 200], [400, 200, 200]),
    "auth is enabled again": (reenable_auth, [401, 401, 401], [400, 200, 200]),
}


@pytest.mark.parametrize("event", EVENTS_BETWEEN_REQUESTS)
async def test_formerly_valid_token_is_handled_the_same_on_both_paths(event: str, tmp_path: Path) -> None:
    apply_event, *expected = EVENTS_BETWEEN_REQUESTS[event]
    found: list[object] = []
    for path in ("plain", "aiohttp"):
        node = TokenFixture(tmp_path / path)
        await node.server.start()
        try:
            conns = [await node.connect(), await node.connect()]
            if path == "aiohttp":
                for conn in conns:
                    await conn.request("GET", "/livez", "Expect: more")

            lines = [f"Authorization: Bearer {token}" for token in (node.token("r-read"), make_token(sub="r-read"))]
            for line in lines:
                assert (await conns[0].request("GET", "/v1/kv/a/1", line)).status == 200

            apply_event(node)
            for line, statuses in zip(lines, expected, strict=True):
                requests = zip((*conns, conns[0]), ("%zz", "a/1", "a/1"), strict=True)
                replies = [await conn.request("GET", f"/v1/kv/{key}", line) for conn, key in requests]
                assert [each.status for each in replies] == statuses
                found.append([(sorted(each.headers), each.status > 200 and each.json["detail"]) for each in replies])
        finally:
            for conn in node.connections:
                conn.writer.close()
            await node.server.close()
            node.gate.close()
            await asyncio.to_thread(node.audit.close)

        entries = [json.loads(line) for line in node.log.read_text().splitlines()]
        found.append([{name: value for name, value in each.items() if name not in VOLATILE_FIELDS} for each in entries])
        found.append(node.gate.denied_total)

    half = len(found) // 2  # what the plain path did, and then what aiohttp did
    assert found[:half] == found[half:]


def plain_connection_count(node: HttpFixture) -> int:
    assert node.server._connections is not None
    return len(node.server._connections._plain)


async def test_non_plain_request_hands_the_connection_to_aiohttp_permanently(node: HttpFixture) -> None:
    conn = await node.connect()
    for _ in range(3):
        assert (await conn.request("PUT", "/v1/kv/a", body=b"v")).status == 200
        assert (await conn.request("GET", "/v1/kv/a")).body == b"v"
    assert plain_connection_count(node) == 1

    assert (await conn.request("GET", "/livez")).status == 200
    streamed = await conn.request("GET", "/v1/kv?prefix=", "Accept: application/x-ndjson")
    assert streamed.body == b'{"key":"a","value":"v"}\n'
    assert plain_connection_count(node) == 1

    assert (await conn.request("GET", "/livez", "Expect: more")).status == 200
    assert plain_connection_count(node) == 0
    assert (await conn.request("GET", "/v1/kv/a")).body == b"v"
    assert node.server.listener.connections == 1


async def test_binary_cloud_event_is_accepted_in_a_plain_request(node: HttpFixture) -> None:
    attributes = ("ce-specversion: 1.0", "CE-Id: 1", "ce-source: shop", "ce-type: ordered")
    assert (await node.request("POST", "/v1/streams/orders", *attributes, body=b"data")).status == 201
    assert plain_connection_count(node) == 1


async def test_fragmented_value_is_reassembled(node: HttpFixture) -> None:
    conn = await node.connect()
    await eventually(lambda: plain_connection_count(node) == 1)
    await conn.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 6\r\n\r\nabc")
    async with asyncio.timeout(10):
        while plain_connection_count(node):
            await asyncio.sleep(0)

    await conn.send(b"def")
    assert (await conn.reply()).status == 200
    assert node.store.records[b"a"].value == b"abcdef"


async def test_endless_pipelining_gets_backpressure(node: HttpFixture) -> None:
    node.store.gate = asyncio.Event()
    conn = await node.connect()
    request = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n" + b"v" * 1000
    await conn.send(request)
    await node.store.entered.wait()
    assert node.server._connections is not None
    (connection,) = node.server._connections._plain

    ahead = 0
    stuck = False
    while not stuck:
        assert ahead < 20_000
        try:
            await asyncio.wait_for(conn.send(request), 0.5)
            ahead += 1
        except TimeoutError:
            stuck = True
    assert len(connection._unread) < limits.HTTP_READ_BUFFER_BYTES + (512 << 10)

    node.store.gate.set()
    for _ in range(ahead + 1):  # the last one is still in the client's buffer
        assert (await conn.reply()).status == 200


async def test_client_that_does_not_read_responses_is_dropped(
    node: HttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_WRITE_S_MAX", 0.05)
    value = b"v" * limits.VALUE_BYTES_MAX
    assert (await node.request("PUT", "/v1/kv/a", body=value)).status == 200

    conn = await node.connect()
    await eventually(lambda: plain_connection_count(node) == 1)
    await conn.send(b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n" * 40)
    async with asyncio.timeout(10):
        while plain_connection_count(node):
            await asyncio.sleep(0.01)


async def test_a_silent_connection_is_closed(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "_SWEEP_S", 0.05)
    conn = await node.connect()
    other = await node.connect()
    await eventually(lambda: plain_connection_count(node) == 2)
    assert (await conn.request("PUT", "/v1/kv/a", body=b"v")).status == 200
    assert node.server._connections is not None

    node.server._connections._sweep()
    assert (await conn.request("GET", "/v1/kv/a")).body == b"v"

    monkeypatch.setattr(limits, "HTTP_IDLE_S_MAX", -1.0)
    node.server._connections._sweep()
    assert await conn.closed()
    assert await other.closed()
