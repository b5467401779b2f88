"""The HTTP server over a real socket on loopback, with a store in memory: each route's requests and responses."""

import asyncio
import re
from asyncio.subprocess import PIPE, STDOUT

import msgspec
import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, Divergence, MembersUnreachable, NoQuorum, Overloaded
from kvstore.model.primitives import Level
from tests.support.pages import blocks
from tests.support.servers.http_server import HttpFixture, check_golden


async def test_responses_have_the_expected_shapes(node: HttpFixture) -> None:
    conn = await node.connect()
    request_id_header = "X-Request-Id: golden-1"

    check_golden("put", await conn.request("PUT", "/v1/kv/caf%C3%A9?level=all", request_id_header, body=b"au lait"))
    check_golden("put_key_base64", await conn.request("PUT", "/v1/kv/%ff%00", request_id_header, body=b"\xfe"))
    check_golden("record", await conn.request("GET", "/v1/kv/caf%C3%A9", request_id_header, "Accept: application/json"))
    check_golden(
        "record_key_base64", await conn.request("GET", "/v1/kv/%ff%00", request_id_header, "Accept: application/json")
    )
    check_golden("range", await conn.request("GET", "/v1/kv?limit=1", request_id_header))
    check_golden("range_keys_only", await conn.request("GET", "/v1/kv?keys_only=true", request_id_header))
    check_golden("range_count_only", await conn.request("GET", "/v1/kv?count_only=true", request_id_header))
    check_golden("delete", await conn.request("DELETE", "/v1/kv/caf%C3%A9", request_id_header))
    check_golden("cluster", await conn.request("GET", "/v1/cluster", request_id_header))

    check_golden("problem_read_absent", await conn.request("GET", "/v1/kv/caf%C3%A9", request_id_header))
    check_golden("problem_delete_absent", await conn.request("DELETE", "/v1/kv/caf%C3%A9", request_id_header))
    check_golden("problem_bad_level", await conn.request("PUT", "/v1/kv/a?level=MOST", request_id_header, body=b"v"))

    check_golden("put_one", await conn.request("PUT", "/v1/kv/new?level=one", request_id_header, body=b"soon"))
    check_golden("delete_one", await conn.request("DELETE", "/v1/kv/gone?level=one", request_id_header))
    check_golden(
        "record_pending",
        await conn.request("GET", "/v1/kv/new?level=one", request_id_header, "Accept: application/json"),
    )
    check_golden("receipt_pending", await conn.request("GET", "/v1/receipts/n1.e1.1", request_id_header))

    node.store.commit_pending()
    check_golden("receipt_committed", await conn.request("GET", "/v1/receipts/n1.e1.1", request_id_header))
    check_golden("receipt_unknown", await conn.request("GET", "/v1/receipts/n1.e1.9", request_id_header))

    check_golden("session_opened", await conn.request("POST", "/v1/sessions", request_id_header))
    check_golden("session_closed", await conn.request("DELETE", "/v1/sessions/1", request_id_header))
    check_golden(
        "problem_expired", await conn.request("PUT", "/v1/kv/a", request_id_header, "KV-Session: 1/1/1", body=b"v")
    )

    await conn.request("PUT", "/v1/kv/b", "Idempotency-Key: k1", body=b"v")
    check_golden(
        "problem_conflict", await conn.request("PUT", "/v1/kv/b", request_id_header, "Idempotency-Key: k1", body=b"w")
    )

    node.store.fail = Divergence("n1 and n2 hold different content of this key", level="all", read=True)
    check_golden("problem_divergence", await conn.request("GET", "/v1/kv/a?level=all", request_id_header))
    node.store.fail = NoQuorum("1 of 3 voters can be reached", leader=None, retry_after_s=0.2)
    check_golden("problem_no_quorum", await conn.request("PUT", "/v1/kv/a", request_id_header, body=b"v"))
    node.store.fail = DeadlineExceeded(
        "n3 has not confirmed", outcome="committed", level="all", required=3, acked=2, missing=("n3",), leader="n1"
    )
    check_golden("problem_level_not_met", await conn.request("PUT", "/v1/kv/a?level=all", request_id_header, body=b"v"))


async def test_value_round_trips_with_all_headers(node: HttpFixture) -> None:
    conn = await node.connect()
    value = bytes(range(256))
    assert (await conn.request("PUT", "/v1/kv/a", body=b"first")).status == 200
    put = await conn.request("PUT", "/v1/kv/a", body=value)
    assert put.headers["ETag"] == '"2"'

    got = await conn.request("GET", "/v1/kv/a")
    assert (got.status, got.body) == (200, value)
    expected = {
        "Content-Type": "application/octet-stream",
        "ETag": '"2"',
        "KV-Revision": "2",
        "KV-Version": "2",
        "KV-Applied-Index": "3",
        "KV-Leader": "n1",
        "KV-Stamp": "1700000000000.2.n1.0",
    }
    assert {name: got.headers[name] for name in expected} == expected

    head = await conn.request("HEAD", "/v1/kv/a")
    assert (head.status, head.body, head.headers["Content-Length"]) == (200, b"", "256")
    assert {name: head.headers[name] for name in expected} == expected
    assert (await conn.request("GET", "/v1/kv/a")).body == value


@pytest.mark.parametrize(
    ("raw", "key"),
    [
        (b"a//b", b"a//b"),
        (b"../../etc/passwd", b"../../etc/passwd"),
        (b"a%2Fb", b"a/b"),
        (b"%252F", b"%2F"),
        (b"%00%ff", b"\x00\xff"),
        (b"a+b", b"a+b"),
        (b"caf%C3%A9", "café".encode()),
        (b"%fe%ff", b"\xfe\xff"),
        (b"/", b"/"),
        (b"http://x", b"http://x"),
    ],
)
async def test_percent_encoded_keys_round_trip(node: HttpFixture, raw: bytes, key: bytes) -> None:
    assert (await node.request("PUT", b"/v1/kv/" + raw, body=b"v")).status == 200
    assert list(node.store.records) == [key]
    assert (await node.request("GET", b"http://anything:1/v1/kv/" + raw)).body == b"v"


@pytest.mark.parametrize(
    ("method", "target", "lines", "status", "code"),
    [
        ("PUT", "/v1/kv/", (), 400, "bad_request"),
        ("GET", "/v1/kv/", (), 400, "bad_request"),
        ("PUT", "/v1/kv/%zz", (), 400, "bad_request"),
        ("PUT", "/v1/kv/a%4", (), 400, "bad_request"),
        ("PUT", "/v1/kv/" + "k" * 4_097, (), 414, "too_large"),
        ("PUT", "/v1/kv/" + "%6b" * 4_097, (), 414, "too_large"),
        ("PUT", "/v1/kv/" + "k" * 20_000, (), 414, "too_large"),
        ("PUT", "/v1/kv/a?level=strong", (), 400, "bad_request"),
        ("PUT", "/v1/kv/a?levle=all", (), 400, "bad_request"),
        ("GET", "/v1/kv?level=all", (), 400, "bad_request"),
        ("GET", "/v1/kv/a?max_staleness_ms=5", (), 400, "bad_request"),
        ("GET", "/v1/kv/a?level=all&max_staleness_ms=5", (), 400, "bad_request"),
        ("GET", "/v1/kv/a?level=one&max_staleness_ms=-1", (), 400, "bad_request"),
        ("GET", "/v1/kv?min_revision=5", (), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("If-Match: 42",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ('If-None-Match: "1"',), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("Idempotency-Key: ",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("Idempotency-Key: " + "k" * 257,), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("Idempotency-Key: a", "Idempotency-Key: b"), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("Idempotency-Key: a", "KV-Session: 1/1/1"), 400, "bad_request"),
        ("DELETE", "/v1/kv/a", ("Idempotency-Key: ",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Session: 1/1",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Session: 0/1/1",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Session: 1/0/0",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Session: 1/2/3",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Session: 1/9999999999999999999/1",), 400, "bad_request"),
        ("DELETE", "/v1/kv/a", ("KV-Session: one",), 400, "bad_request"),
        ("PUT", "/v1/kv/a", ("KV-Stamp: soon",), 400, "bad_request"),
        ("GET", "/v1/kv/a", ("KV-Stamp: 1.2.n1",), 400, "bad_request"),
        ("GET", "/v1/kv", ("KV-Stamp: 1.2.N 1.3",), 400, "bad_request"),
        ("GET", "/v1/kv", ("KV-Pending: ",), 400, "bad_request"),
        ("PUT", "/v1/kv/a?level=one", ("KV-Pending: soon",), 400, "bad_request"),
        ("GET", "/v1/receipts/", (), 400, "bad_request"),
        ("GET", "/v1/receipts/n1.e1.1?level=one", (), 400, "bad_request"),
        ("POST", "/v1/sessions?level=all", (), 400, "bad_request"),
        ("DELETE", "/v1/sessions/zero", (), 400, "bad_request"),
        ("DELETE", "/v1/sessions/0", (), 400, "bad_request"),
        ("GET", "/v1/sessions", (), 405, "method_not_allowed"),
        ("PUT", "/v1/receipts/n1.e1.1", (), 405, "method_not_allowed"),
        ("GET", "/v1/kv?limit=0", (), 400, "bad_request"),
        ("GET", "/livez?x=1", (), 400, "bad_request"),
        ("GET", "/v1/kv?count_only=true", ("Accept: application/x-ndjson",), 400, "bad_request"),
        ("GET", "/nowhere", (), 404, "route_not_found"),
        ("GET", "/v1/%6bv/a", (), 404, "route_not_found"),
        ("GET", "//v1/kv/a", (), 404, "route_not_found"),
        ("OPTIONS", "*", (), 404, "route_not_found"),
        ("POST", "/v1/kv/a", (), 405, "method_not_allowed"),
        ("DELETE", "/v1/kv", (), 400, "bad_request"),
        ("DELETE", "/v1/kv?prefix=a&level=one", (), 400, "bad_request"),
        ("PUT", "/v1/kv", (), 405, "method_not_allowed"),
        ("PUT", "/v1/kv/a?lease=7&level=one", (), 400, "bad_request"),
        ("GET", "/v1/kv/a?revision=x", (), 400, "bad_request"),
        ("POST", "/v1/leases", (), 400, "bad_request"),
        ("GET", "/v1/leases/seven", (), 400, "bad_request"),
        ("POST", "/v1/compact", (), 400, "bad_request"),
        ("GET", "/v1/watch", (), 400, "bad_request"),
        ("GET", "/v1/watch?key=a", ("Last-Event-ID: now",), 400, "bad_request"),
        ("POST", "/v1/txn?level=one", (), 400, "bad_request"),
        ("GET", "/livez", tuple(f"H{i}: x" for i in range(100)), 400, "bad_request"),
        ("GET", "/livez", ("H: " + "x" * 20_000,), 400, "bad_request"),
    ],
    ids=lambda value: (", ".join(value) if isinstance(value, tuple) else str(value))[:40],
)
async def test_bad_request_gets_a_problem_response_and_the_server_continues(
    node: HttpFixture, method: str, target: str, lines: tuple[str, ...], status: int, code: str
) -> None:
    reply = await node.request(method, target, *lines, body=b"v" if method == "PUT" else None)

    assert (reply.status, reply.headers["Content-Type"]) == (status, "application/problem+json")
    problem = reply.json
    assert (problem["code"], problem["status"]) == (code, status)
    assert problem["request_id"] == reply.headers["X-Request-Id"]
    assert problem["outcome"] in (None, "not_applied")
    assert node.store.calls == []
    assert (await node.request("GET", "/livez")).status == 200


async def test_a_refused_method_names_the_allowed_ones(node: HttpFixture) -> None:
    reply = await node.request("POST", "/v1/kv/a")
    assert reply.headers["Allow"] == "DELETE, GET, HEAD, PUT"


async def test_conditions_reach_the_store(node: HttpFixture) -> None:
    conn = await node.connect()
    assert (await conn.request("PUT", "/v1/kv/a", "If-Match: *", body=b"1")).status == 412
    assert (await conn.request("PUT", "/v1/kv/a", "If-None-Match: *", body=b"1")).status == 200
    assert (await conn.request("PUT", "/v1/kv/a", "If-None-Match: *", body=b"2")).status == 412
    assert (await conn.request("PUT", "/v1/kv/a", 'If-Match: "1"', body=b"2")).status == 200

    failed = await conn.request("DELETE", "/v1/kv/a", 'If-Match: "1"')
    assert (failed.status, failed.json["code"], failed.json["outcome"]) == (412, "precondition_failed", "not_applied")
    assert (await conn.request("DELETE", "/v1/kv/a", 'If-Match: "2"')).status == 200


async def test_unmodified_value_is_not_sent_again(node: HttpFixture) -> None:
    conn = await node.connect()
    for value in (b"1", b"2"):
        await conn.request("PUT", "/v1/kv/a", body=value)

    for line in (
        'If-None-Match: "2"',
        'If-None-Match: "1", W/"2"',
        "If-None-Match: *",
        'If-Match: "2"\r\nIf-None-Match: *',
    ):
        unmodified = await conn.request("GET", "/v1/kv/a", line)
        assert (unmodified.status, unmodified.body, unmodified.headers["ETag"], unmodified.headers["KV-Revision"]) == (
            304,
            b"",
            '"2"',
            "2",
        )
        assert not unmodified.headers.keys() & {"Content-Length", "Content-Type"}
        assert (await conn.request("HEAD", "/v1/kv/a", line)).status == 304

    for line in ('If-None-Match: "1"', 'If-Match: "2"', 'If-Match: "1", "2"', "If-Match: *"):
        assert (await conn.request("GET", "/v1/kv/a", line)).body == b"2"

    for line in ('If-Match: "1"', 'If-Match: W/"2"'):
        refused = await conn.request("GET", "/v1/kv/a", line)
        assert (refused.status, refused.json["code"], refused.json["outcome"]) == (412, "precondition_failed", None)

    for line in ("If-None-Match: 2", 'If-None-Match: "2', "If-Match: a"):
        assert (await conn.request("GET", "/v1/kv/a", line)).status == 400
    assert (await conn.request("GET", "/v1/kv/none", "If-None-Match: *")).status == 404


async def test_pending_value_has_no_etag(node: HttpFixture) -> None:
    await node.request("PUT", "/v1/kv/new?level=one", body=b"soon")
    got = await node.request("GET", "/v1/kv/new?level=one", 'If-None-Match: "0", ""')
    assert (got.status, got.body) == (200, b"soon")


async def test_responses_are_not_cacheable(node: HttpFixture) -> None:
    await node.request("PUT", "/v1/kv/a", body=b"1")
    for target in ("/v1/kv/a", "/v1/kv/none", "/v1/kv", "/v1/cluster", "/v1/leases", "/metrics", "/nowhere", "/readyz"):
        for accept in ("*/*", "application/x-ndjson"):
            reply = await node.request("GET", target, f"Accept: {accept}")
            assert reply.headers["Cache-Control"] == "no-store", target


@pytest.mark.parametrize(
    ("method", "target", "line"),
    [
        ("PUT", "/v1/kv/a", "Content-Range: bytes 0-0/5"),
        ("DELETE", "/v1/kv/a", "If-None-Match: *"),
        ("DELETE", "/v1/kv?prefix=a", 'If-Match: "1"'),
        ("DELETE", "/v1/kv?prefix=a", "If-None-Match: *"),
        ("PUT", "/v1/kv/a", "If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT"),
        ("DELETE", "/v1/kv?prefix=a", "If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT"),
        ("POST", "/v1/txn", "If-Match: *"),
        ("POST", "/v1/batch", 'If-Match: "1"'),
        ("DELETE", "/v1/leases/1", 'If-Match: "1"'),
        ("GET", "/v1/kv", 'If-Match: "1"'),
    ],
)
async def test_unsupported_condition_is_refused(node: HttpFixture, method: str, target: str, line: str) -> None:
    refused = await node.request(method, target, line, body=b"{}" if method == "POST" else b"v")
    assert (refused.status, refused.json["code"]) == (400, "bad_request")
    assert line.partition(":")[0] in refused.json["detail"]
    assert node.store.calls == []


@pytest.mark.parametrize("route", ["PUT /v1/kv/a", "GET /v1/kv/a", "DELETE /v1/kv/a", "GET /v1/kv", "POST /v1/batch"])
async def test_level_in_a_header_is_refused_with_the_place_for_it(node: HttpFixture, route: str) -> None:
    refused = await node.request(*route.split(), "kv-level: all")

    assert (refused.status, refused.json["code"]) == (400, "bad_request")
    assert "?level=" in refused.json["detail"]
    assert node.store.calls == []


async def test_unknown_path_points_to_the_list_of_routes(node: HttpFixture) -> None:
    assert "/docs" in (await node.request("GET", "/kv/a")).json["detail"]
    assert (await node.request("GET", "/docs")).status == 200


async def test_level_timeout_and_min_revision_are_passed_to_the_store(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.request("PUT", "/v1/kv/a?level=all&timeout_ms=1500", body=b"1")
    await conn.request("GET", "/v1/kv/a?level=one&min_revision=1")
    assert node.store.calls == [
        ("put", b"a", Level.ALL, None, None, pytest.approx(1.5, abs=1)),
        ("get", b"a", Level.ONE, 1, None, pytest.approx(limits.TIMEOUT_MS_DEFAULT / 1_000, abs=1)),
    ]

    node.store.calls.clear()
    assert (await conn.request("GET", "/v1/kv/a?level=one&max_staleness_ms=250")).body == b"1"
    assert (await conn.request("GET", "/v1/kv/a?level=all")).body == b"1"
    assert [call[1:5] for call in node.store.calls] == [
        (b"a", Level.ONE, None, 0.25),
        (b"a", Level.ALL, None, None),
    ]


async def test_level_one_write_is_accepted_with_a_receipt(node: HttpFixture) -> None:
    conn = await node.connect()
    put = await conn.request("PUT", "/v1/kv/a?level=one", body=b"v")
    assert (put.status, put.json["outcome"], put.json["revision"], put.json["version"]) == (202, "pending", None, None)
    assert put.headers["Location"] == f"/v1/receipts/{put.json['receipt']}"
    assert {"ETag", "KV-Revision", "KV-Version"}.isdisjoint(put.headers)
    assert put.headers["KV-Stamp"] == "1700000000000.1.n1.1"

    receipt = await conn.request("GET", put.headers["Location"])
    assert (receipt.status, receipt.json["state"]) == (200, "pending")
    assert receipt.headers["KV-Stamp"] == "1700000000000.1.n1.0"

    node.store.commit_pending()
    committed = (await conn.request("GET", put.headers["Location"])).json
    assert (committed["state"], committed["revision"], committed["reason"]) == ("committed", 1, None)
    assert (await conn.request("GET", "/v1/kv/a")).headers["ETag"] == '"1"'


async def test_pending_value_has_no_revision_for_conditions(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.request("PUT", "/v1/kv/a?level=one", body=b"soon")

    got = await conn.request("GET", "/v1/kv/a?level=one")
    assert (got.status, got.body) == (200, b"soon")
    assert {"ETag", "KV-Version"}.isdisjoint(got.headers)
    assert got.headers["KV-Revision"] == "0"
    assert (await conn.request("GET", "/v1/kv/a")).status == 404

    assert (await conn.request("DELETE", "/v1/kv/a?level=one")).status == 202
    assert (await conn.request("GET", "/v1/kv/a?level=one")).status == 404


async def test_level_one_deletes_absent_keys_and_refuses_conditions_and_sessions(node: HttpFixture) -> None:
    conn = await node.connect()
    assert (await conn.request("DELETE", "/v1/kv/none?level=one")).status == 202
    for line in ('If-Match: "1"', "If-None-Match: *", "KV-Session: 1/1/1"):
        refused = await conn.request("PUT", "/v1/kv/a?level=one", line, body=b"v")
        assert (refused.status, refused.json["outcome"]) == (400, "not_applied")
    assert len(node.store.pending) == 1


async def test_superseded_write_is_reported(node: HttpFixture) -> None:
    conn = await node.connect()
    receipt = (await conn.request("PUT", "/v1/kv/a?level=one", body=b"late")).json["receipt"]
    await conn.request("PUT", "/v1/kv/a", body=b"newer")

    node.store.commit_pending()
    assert (await conn.request("GET", f"/v1/receipts/{receipt}")).json["state"] == "superseded"
    assert (await conn.request("GET", "/v1/kv/a")).body == b"newer"


async def test_repeated_idempotency_key_returns_the_first_response(node: HttpFixture) -> None:
    conn = await node.connect()
    key = "Idempotency-Key: 2b0c-\u00fc"

    first = await conn.request("PUT", "/v1/kv/a", key, "If-None-Match: *", body=b"v")
    again = await conn.request("PUT", "/v1/kv/a", key, "If-None-Match: *", body=b"v")
    assert (first.status, again.status, again.json, again.headers["ETag"]) == (200, 200, first.json, '"1"')
    assert node.store.calls[0][4] == "2b0c-\u00fc".encode()

    other = await conn.request("PUT", "/v1/kv/a", key, body=b"w")
    assert (other.status, other.json["code"], other.json["outcome"]) == (409, "idempotency_conflict", "not_applied")

    removed = [await conn.request("DELETE", "/v1/kv/a", "Idempotency-Key: d") for _ in range(2)]
    assert [(reply.status, reply.json["revision"]) for reply in removed] == [(200, 2), (200, 2)]
    assert node.store.revision == 2


async def test_idempotency_key_works_at_level_one(node: HttpFixture) -> None:
    conn = await node.connect()
    replies = [await conn.request("PUT", "/v1/kv/a?level=one", "Idempotency-Key: k", body=b"v") for _ in range(2)]
    assert replies[0].json == replies[1].json
    assert len(node.store.pending) == 1


async def test_repeated_session_sequence_returns_the_first_response(node: HttpFixture) -> None:
    conn = await node.connect()
    opened = await conn.request("POST", "/v1/sessions?timeout_ms=700")
    assert (opened.status, node.store.calls) == (201, [("open_session", pytest.approx(0.7, abs=0.7))])

    session = opened.json["session"]
    first_sequence = f"KV-Session: {session}/1/1"
    first = await conn.request("PUT", "/v1/kv/a", first_sequence, "If-None-Match: *", body=b"v")
    again = await conn.request("PUT", "/v1/kv/a", first_sequence, "If-None-Match: *", body=b"v")
    assert (first.status, again.status, again.json) == (200, 200, first.json)
    assert (await conn.request("PUT", "/v1/kv/a", first_sequence, body=b"w")).json["code"] == "idempotency_conflict"

    assert (await conn.request("PUT", "/v1/kv/a", f"KV-Session: {session}/3/3", body=b"w")).status == 200
    forgotten = await conn.request("PUT", "/v1/kv/a", first_sequence, "If-None-Match: *", body=b"v")
    assert (forgotten.status, forgotten.json["code"]) == (409, "idempotency_expired")
    assert (forgotten.json["outcome"], forgotten.json["retry_safe"]) == ("unknown", False)

    assert (await conn.request("DELETE", f"/v1/sessions/{session}")).status == 200
    assert (await conn.request("PUT", "/v1/kv/a", f"KV-Session: {session}/4/4", body=b"x")).json["outcome"] == "unknown"
    assert node.store.records[b"a"].value == b"w"


async def test_client_stamp_advances_the_clock_on_every_key_request(node: HttpFixture) -> None:
    conn = await node.connect()
    for counter, method, target in (
        (10, "GET", "/v1/kv/a"),
        (20, "GET", "/v1/kv"),
        (30, "PUT", "/v1/kv/a"),
        (40, "PUT", "/v1/kv/a?level=one"),
        (50, "DELETE", "/v1/kv/a"),
    ):
        body = b"v" if method == "PUT" else None
        reply = await conn.request(method, target, f"KV-Stamp: 1700000000000.{counter}.n2.7", body=body)
        assert int(reply.headers["KV-Stamp"].split(".")[1]) >= counter

    assert (await conn.request("GET", "/v1/kv/a", "KV-Stamp: 0.0..0")).headers["KV-Stamp"].startswith("1700000000000.")


async def test_msgpack_has_the_shapes_of_json(node: HttpFixture) -> None:
    conn = await node.connect()
    for method, target in (("PUT", "/v1/kv/%ff"), ("GET", "/v1/kv/%ff"), ("GET", "/v1/kv"), ("GET", "/v1/cluster")):
        body = b"v" if method == "PUT" else None
        packed = await conn.request(method, target, "Accept: application/msgpack", body=body)
        assert packed.headers["Content-Type"] == "application/msgpack"
        plain = await conn.request(method, target, "Accept: application/json", body=body)

        expected = plain.json
        if method == "PUT":
            expected |= {"revision": 1, "version": 1}
        else:
            assert list(msgspec.msgpack.decode(packed.body)) == list(expected)
        assert msgspec.msgpack.decode(packed.body) == expected


async def test_store_errors_become_problem_responses(node: HttpFixture) -> None:
    conn = await node.connect()
    node.store.fail = Overloaded("too many writes wait", retry_after_s=0.3)
    reply = await conn.request("PUT", "/v1/kv/a", body=b"v")
    assert (reply.status, reply.headers["Retry-After"], reply.json["outcome"]) == (429, "1", "not_applied")
    assert reply.headers["KV-Stamp"] == "1700000000000.0.n1.0"

    node.store.fail = MembersUnreachable("n3 is down", missing=("n3",), level="all", retry_after_s=2.0)
    reply = await conn.request("PUT", "/v1/kv/a?level=all", body=b"v")
    assert (reply.status, reply.headers["Retry-After"], reply.json["missing"]) == (503, "2", ["n3"])

    node.store.fail = DeadlineExceeded("too late")
    reply = await conn.request("PUT", "/v1/kv/a", body=b"v")
    assert (reply.status, reply.json["outcome"], reply.json["retry_safe"]) == (504, "unknown", False)
    reply = await conn.request("GET", "/v1/kv/a")
    assert (reply.status, reply.json["outcome"], reply.json["retry_safe"]) == (504, None, True)
    reply = await conn.request("DELETE", "/v1/kv/a")
    assert (reply.status, reply.json["outcome"]) == (504, "unknown")


async def test_internal_error_reports_its_request_id_and_no_secrets(node: HttpFixture) -> None:
    conn = await node.connect()
    node.store.fail = RuntimeError("password is hunter2")

    for method, outcome in (("PUT", "unknown"), ("DELETE", "unknown"), ("GET", None)):
        reply = await conn.request(method, "/v1/kv/a", body=b"v" if method == "PUT" else None)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (500, "internal", outcome)
        assert reply.json["request_id"]
        assert b"hunter2" not in reply.body
        assert b"Traceback" not in reply.body

    node.store.fail = None
    assert (await conn.request("PUT", "/v1/kv/a", body=b"v")).status == 200


async def test_request_ids_are_echoed_or_generated(node: HttpFixture) -> None:
    conn = await node.connect()
    assert (await conn.request("GET", "/livez", "X-Request-Id: mine:1/2")).headers["X-Request-Id"] == "mine:1/2"

    generated = [
        (await conn.request("GET", "/livez", *lines)).headers["X-Request-Id"]
        for lines in ((), (), ("X-Request-Id: has space",), ("X-Request-Id: " + "x" * 129,))
    ]
    assert len(set(generated)) == 4
    assert all(re.fullmatch(r"[0-9a-f]{12}-[0-9a-f]+", text) for text in generated)


async def test_health_and_readiness_are_reported(node: HttpFixture) -> None:
    assert (await node.request("GET", "/livez")).body == b"ok\n"
    assert (await node.request("GET", "/readyz")).status == 200

    node.store.why_unhealthy = lambda: "its disk is full"
    reply = await node.request("GET", "/readyz")
    assert (reply.status, reply.headers["KV-Unhealthy"]) == (200, "its disk is full")

    node.store.not_ready = "no leader is known yet"
    reply = await node.request("GET", "/readyz")
    assert (reply.status, reply.json["detail"]) == (503, "no leader is known yet")
    assert (await node.request("HEAD", "/readyz")).body == b""
    assert (await node.request("GET", "/livez")).status == 200


async def test_metrics_count_by_route_not_by_key(node: HttpFixture) -> None:
    conn = await node.connect()
    await conn.request("PUT", "/v1/kv/secret-name?level=all", body=b"v")
    await conn.request("GET", "/v1/kv/other")
    await conn.request("GET", "/made/up")

    reply = await conn.request("GET", "/metrics")

    assert reply.headers["Content-Type"].startswith("text/plain")
    text = reply.body.decode()
    for line in (
        'kv_http_requests_total{method="PUT",route="/v1/kv/{key}",status="200"} 1.0',
        'kv_http_requests_total{method="GET",route="/v1/kv/{key}",status="404"} 1.0',
        'kv_http_requests_total{method="GET",route="other",status="404"} 1.0',
        'kv_http_request_seconds_count{level="all",method="PUT",route="/v1/kv/{key}"} 1.0',
        "kv_http_connections 1.0",
    ):
        assert line in text
    assert "secret-name" not in text
    assert "made" not in text


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("PUT", "/v1/kv/a?lease=7"),
        ("POST", "/v1/leases/7/keepalive"),
        ("GET", "/v1/leases/7"),
        ("DELETE", "/v1/leases/7"),
    ],
)
async def test_unknown_lease_is_reported_as_missing(node: HttpFixture, method: str, target: str) -> None:
    reply = await node.request(method, target, body=b"v" if method == "PUT" else None)
    assert (reply.status, reply.json["code"]) == (404, "lease_not_found")


async def test_lease_is_granted_renewed_and_revoked(node: HttpFixture) -> None:
    granted = (await node.request("POST", "/v1/leases", body=b'{"ttl_seconds": 30}')).json
    assert granted == {"id": 1, "ttl_seconds": 30.0}

    assert (await node.request("PUT", "/v1/kv/a?lease=1", body=b"v")).status == 200
    response = (await node.request("GET", "/v1/leases/1")).json
    assert (response["id"], response["ttl_seconds"], response["keys"]) == (1, 30.0, [{"key": "a"}])
    assert (await node.request("GET", "/v1/leases")).json == {"leases": [1]}

    keepalive = await node.request("POST", "/v1/leases/keepalive", body=b'{"ids": [1, 9]}')
    assert keepalive.json == {"leases": [{"id": 1, "ttl_seconds": 30.0}], "gone": [9]}
    assert (await node.request("POST", "/v1/leases/1/keepalive")).json == {"id": 1, "ttl_seconds": 30.0}

    assert (await node.request("DELETE", "/v1/leases/1")).json == {"id": 1, "deleted": 1}
    assert (await node.request("GET", "/v1/kv/a")).status == 404


async def test_range_is_counted_and_then_deleted(node: HttpFixture) -> None:
    for key in ("a/1", "a/2", "b"):
        await node.request("PUT", f"/v1/kv/{key}", body=b"v")

    counted = (await node.request("DELETE", "/v1/kv?prefix=a/&dry_run=true")).json
    assert counted == {"deleted": 2, "revision": 3, "dry_run": True}

    assert (await node.request("DELETE", "/v1/kv?prefix=a/")).json == {"deleted": 2, "revision": 4, "dry_run": False}
    assert list(node.store.records) == [b"b"]


async def test_past_values_are_readable_only_within_the_retained_history(node: HttpFixture) -> None:
    for value in (b"1", b"2", b"3"):
        await node.request("PUT", "/v1/kv/k", body=value)
    assert [(await node.request("GET", f"/v1/kv/k?revision={at}")).body for at in (1, 2, 3)] == [b"1", b"2", b"3"]
    assert (await node.request("GET", "/v1/kv/k?revision=0")).status == 404

    assert (await node.request("POST", "/v1/compact", body=b'{"revision": 2}')).json == {"revision": 2}
    gone = await node.request("POST", "/v1/compact", body=b'{"revision": 2}')
    assert (gone.status, gone.json["code"]) == (410, "compacted")


async def test_documented_curl_commands_work_verbatim(node: HttpFixture) -> None:
    (commands,) = [
        block.text for block in blocks("docs/reference/http-api.md") if block.language == "sh" and block.reason is None
    ]
    host, port = node.server.address
    script = commands.replace("http://127.0.0.1:8480", f"http://{host}:{port}").replace("curl ", "curl -fsS ")

    shell = await asyncio.create_subprocess_exec("bash", "-ec", script, stdout=PIPE, stderr=STDOUT)
    output = (await asyncio.wait_for(shell.communicate(), 60))[0].decode()

    assert shell.returncode == 0, output
    assert "red" in output
    assert '"succeeded":true' in output
    assert sorted(node.store.records) == [b"a", b"b", b"hosts/a", b"shape"]
