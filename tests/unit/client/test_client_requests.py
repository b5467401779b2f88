"""The request of each method, whether it is repeated after a broken connection, and results that are seldom seen."""

import re
from unittest.mock import call

import pytest

from kvstore import limits
from kvstore.client import KeyPart, txn
from kvstore.client.transport import Broken, Reply
from kvstore.errors import BadRequest, ConnectionLost, Forbidden, InternalError, KvError
from tests.support.fakes.scripted_transport import A, B, ScriptedTransport, client, problem
from tests.support.virtual_time import on_virtual_time

# A call, and its request without `timeout_ms`.
READS = [
    (call.get("a/b"), "GET /v1/kv/a%2Fb?level=quorum"),
    (call.count_keys("p"), "GET /v1/keys?prefix=p&limit=0&level=quorum"),
    (call.list_keys("p", skip_protected=True), "GET /v1/keys?prefix=p&level=quorum&skip_protected=true"),
    (call.events("a/b"), "GET /v1/streams/a%2Fb?limit=100&level=quorum"),
    (call.stream("s"), "GET /v1/streams/s/info"),
    (call.streams("p"), "GET /v1/streams?prefix=p"),
    (call.keep_alive(7), 'POST /v1/leases/keepalive {"ids": [7]}'),
    (call.settings(), "GET /v1/settings"),
    (call.job_queues(0), "GET /v1/jobs?database=0"),
    (call.user("a/b"), "GET /v1/auth/users/a%2Fb"),
    (call.role("a/b"), "GET /v1/auth/roles/a%2Fb"),
]
LOCAL_READS = [  # a node responds without waiting for others, so they carry no timeout
    (call.auth_status(), "GET /v1/auth"),
    (call.cluster(), "GET /v1/cluster"),
    (call.metrics(), "GET /metrics"),
]
DELIVERIES = [
    (
        call.consume("s", "g", "c", idle_s=2.0),
        'POST /v1/streams/s/consume {"group": "g", "consumer": "c", "limit": 10, "ids": [], "idle_seconds": 2.0, '
        '"wait_seconds": 0.0}',
    ),
]
SESSION_WRITES = [
    (call.compact(2), 'POST /v1/compact {"revision": 2}'),
    (call.delete_keys("p"), "DELETE /v1/keys?prefix=p&level=quorum"),
    (call.move_group("s", "g"), 'PUT /v1/streams/s/groups {"group": "g", "after": null}'),
    (call.bound_stream("s"), 'PUT /v1/streams/s/bounds {"events": 0, "bytes": 0, "seconds": 0.0, "discard": false}'),
    (call.change_setting("a/b", 1), 'PUT /v1/settings/a%2Fb {"value": 1}'),
    (call.rotate_keys(), 'POST /v1/auth/keys {"forget": false}'),
    (call.set_password("a/b", "p"), 'PUT /v1/auth/users/a%2Fb/password {"password": "p"}'),
    (call.grant_role("a/b", "r"), 'POST /v1/auth/users/a%2Fb/grant {"role": "r"}'),
    (call.grant_permission("a/b", "read", key="k"), 'POST /v1/auth/roles/a%2Fb/grant {"verbs": ["read"], "key": "k"}'),
    (call.put("k", "v"), "PUT /v1/kv/k?level=quorum v"),
    (call.delete("k"), "DELETE /v1/kv/k?level=quorum"),
    (
        call.txn(then=txn.Delete("k")),
        'POST /v1/txn?level=quorum {"compare": [], "then": [{"op": "delete", "key": "k"}], "else": []}',
    ),
    (
        call.restore([KeyPart(b"k", "list", ["é".encode()])]),
        'POST /v1/restore?level=quorum {"parts": [{"key": "k", "type": "list", "value": ["é"]}]}',
    ),
    (call.grant(5.0), 'POST /v1/leases {"ttl_seconds": 5.0}'),
    (call.revoke(7), "DELETE /v1/leases/7"),
    (call.publish("s", {b"f": "v"}), 'POST /v1/streams/s?level=quorum {"fields": {"f": "v"}}'),
    (call.add_group("s", "g", start=0), 'POST /v1/streams/s/groups {"group": "g", "after": "0"}'),
    (call.delete_group("s", "g"), "DELETE /v1/streams/s/groups?group=g"),
    (call.acknowledge("s", "g", [b"1-0"]), 'POST /v1/streams/s/acknowledge {"group": "g", "ids": ["1-0"]}'),
    (call.delete_stream("s"), "DELETE /v1/streams/s?level=quorum"),
    (call.enable_auth(), "POST /v1/auth/enable {}"),
    (call.rotate_keys(forget=True), 'POST /v1/auth/keys {"forget": true}'),
    (
        call.set_password("u", "p", keep_old=5.0),
        'PUT /v1/auth/users/u/password {"password": "p", "keep_old_seconds": 5.0}',
    ),
    (call.delete_user("a/b"), "DELETE /v1/auth/users/a%2Fb"),
    (call.delete_role("a/b"), "DELETE /v1/auth/roles/a%2Fb"),
    (call.revoke_role("a/b", "r"), 'POST /v1/auth/users/a%2Fb/revoke {"role": "r"}'),
    (
        call.revoke_permission("a/b", "read", key="k"),
        'POST /v1/auth/roles/a%2Fb/revoke {"verbs": ["read"], "key": "k"}',
    ),
]
UNREPEATABLE_WRITES = [
    (call.remove_member("a/b", force=True), "DELETE /v1/cluster/members/a%2Fb?force=true"),
    (call.transfer_leader(), "POST /v1/cluster/leader {}"),
    (call.transfer_leader("n2"), 'POST /v1/cluster/leader {"name": "n2"}'),
]


async def run(row, *steps):
    """The result or the error of a call whose attempts end with `steps`, and the requests of those attempts."""
    net = ScriptedTransport(lambda _, number: steps[min(number, len(steps)) - 1])
    name, arguments, options = row
    returned = getattr(client(net, A, B, timeout_s=0.2), name)(*arguments, **options)

    try:
        result = await (anext(returned) if name == "list_keys" else returned)
    except (KvError, ConnectionLost) as error:
        result = error
    return result, [request for _, request in net.attempts]


def text_of(request):
    target = re.sub(r"[?&](timeout_ms=\d+)?$", "", f"{request.path}?{request.query}")
    return f"{request.method} {target} {(request.body or b'').decode()}".strip()


@pytest.mark.parametrize(("rows", "timed"), [(READS, True), (LOCAL_READS, False)], ids=["reads", "local reads"])
@on_virtual_time
async def test_read_is_repeated_and_reports_the_last_response(rows, timed):
    for row, expected in rows:
        error, requests = await run(row, Broken("reset"), problem(Forbidden("no", read=True)))
        assert list(map(text_of, requests)) == [expected] * 2
        assert (type(error), "timeout_ms" in requests[0].query) == (Forbidden, timed), row
        assert requests[0].urgent == (row[0] == "keep_alive"), row


@pytest.mark.parametrize(
    ("rows", "repeated", "in_session"),
    [(DELIVERIES, True, False), (SESSION_WRITES, True, True), (UNREPEATABLE_WRITES, False, False)],
    ids=["deliveries", "session writes", "unrepeatable writes"],
)
@on_virtual_time
async def test_write_is_repeated_only_if_that_is_safe_and_its_outcome_stays_unknown(rows, repeated, in_session):
    for row, expected in rows:
        error, requests = await run(row, Broken("reset"), problem(Forbidden("no")))
        assert set(map(text_of, requests)) == {expected}
        assert (len(requests) > 1, "KV-Session" in requests[0].headers) == (repeated, in_session), row
        assert isinstance(error, ConnectionLost) or error.outcome == "unknown", row


@on_virtual_time
async def test_results():
    for row, body, expected in [
        (call.remove_member("n"), b'{"lost_writes": 3}', 3),
        (call.remove_member("n"), b'{"lost_writes": "unknown"}', None),
        (call.remove_member("n"), b"{}", 0),
        (call.delete_group("s", "g"), b'{"events": 0}', False),
        (
            call.events("s"),
            b'{"events": [{"id": "1-0", "revision": 2, "fields": {}}], "offset": 0}',
            [("1-0", 2, {}, 1)],
        ),
        (call.events("s", before="1"), b'{"events": [{"id": "1-0", "revision": 2, "fields": {}}], "offset": 0}', []),
    ]:
        result, _ = await run(row, Reply(200, {}, body))
        assert result == expected, row


@on_virtual_time
async def test_response_without_its_fields_is_an_error_with_an_outcome_only_for_a_write():
    reads = [call.get("k"), call.range("p"), call.count_keys(), call.list_keys(), call.events("s"), call.cluster()]
    reads += [call.keep_alive(7), call.lease_status(7), call.leases(), call.delete_range(prefix="p", dry_run=True)]
    writes = [call.put("k", "v"), call.delete_keys("p"), call.delete_range(prefix="p"), call.restore([]), call.grant(5)]
    writes += [call.revoke(7), call.compact(2), call.consume("s", "g", "c"), call.txn(then=txn.Delete("k"))]

    for rows, outcome in [(reads, None), (writes, "unknown")]:
        for row in rows:
            error, _ = await run(row, Reply(200, {}, b"{}"))
            assert (type(error), error.outcome) == (InternalError, outcome), row


@on_virtual_time
async def test_refusal_says_not_applied_only_of_a_write(monkeypatch):
    monkeypatch.setattr(limits, "METRICS_BYTES_MAX", 3)
    for row, reply, error_class, outcome, message in [
        (call.count_keys("p", end="z"), None, BadRequest, None, "not both"),
        (call.range("p", start="a"), None, BadRequest, None, "not both"),
        (call.delete_keys("p", start="a"), None, BadRequest, "not_applied", "not both"),
        (call.delete_range(prefix="p", end="z"), None, BadRequest, "not_applied", "not both"),
        (call.grant_permission("r", "read"), None, BadRequest, "not_applied", "give a key"),
        (call.metrics(), Reply(200, {}, b"ab\xff"), BadRequest, None, "not UTF-8"),
        (call.metrics(), Reply(200, {}, b"abcd"), BadRequest, None, "at most 3"),
    ]:
        error, _ = await run(row, reply)
        assert (type(error), error.outcome, message in str(error)) == (error_class, outcome, True), row
