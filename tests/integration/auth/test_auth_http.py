"""Auth over HTTP: passwords, tokens, revocation, streams. What each route needs is in permission_table.py."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvstore import limits
from kvstore.auth import passwords, tokens
from kvstore.auth.tokens import ShortToken
from kvstore.model import commands
from kvstore.model.auth import (
    AUTH_ENABLE,
    DELETE,
    KEY_ADD,
    LEASE,
    READ,
    ROLE_ADD,
    ROLE_GRANT,
    ROOT,
    USER_ADD,
    USER_GRANT,
    USER_PASSWORD,
    USER_REVOKE,
    WRITE,
)
from kvstore.model.primitives import prefix_end
from kvstore.node.base.alarms import Alarm
from tests.support.request_limits import memory_grows_by_at_most
from tests.support.security.permission_table import OPEN_ROUTES
from tests.support.servers.accounts import ROOT_PASSWORD, ROOT_PASSWORD_RECORD, SIGNING_KEY
from tests.support.servers.http_server import AuthHttpFixture, HttpFixture, json_body
from tests.support.steady import eventually


@pytest.fixture
async def node() -> AsyncIterator[AuthHttpFixture]:
    node = AuthHttpFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()
    node.gate.close()


async def test_body_of_forbidden_request_is_freed(node: AuthHttpFixture) -> None:
    conn = await node.connect()
    token = node.token("r-read")
    largest = bytes(limits.VALUE_BYTES_MAX)
    with memory_grows_by_at_most(4 * len(largest)):
        for _ in range(20):
            refused = await conn.request("PUT", "/v1/kv/a/1", f"Authorization: Bearer {token}", body=largest)
            assert refused.status == 403


async def test_refusal_does_not_reveal_whether_the_key_exists(node: AuthHttpFixture) -> None:
    present = await node.request_as("r-read", "GET", "/v1/kv/b/1")
    absent = await node.request_as("r-read", "GET", "/v1/kv/b/2")

    assert absent.json["detail"] == "read is not allowed on the key 'b/2'"
    assert present.json["detail"].replace("b/1", "b/2") == absent.json["detail"]
    ignored = {"detail": None, "request_id": None}
    assert present.json | ignored == absent.json | ignored


async def test_batch_is_authorized_per_operation(node: AuthHttpFixture) -> None:
    ops = [
        {"op": "put", "key": "a/5", "value": "x"},
        {"op": "put", "key": "b/5", "value": "x"},
        {"op": "get", "key": "a/1"},
        {"op": "delete", "key": "a/1"},
    ]

    results = (await node.request_as("r-write", "POST", "/v1/batch", body=json_body(ops=ops))).json["results"]
    assert results[0]["outcome"] == "committed"
    assert [(each["code"], each["outcome"]) for each in results[1:]] == [
        ("forbidden", "not_applied"),
        ("forbidden", None),
        ("forbidden", "not_applied"),
    ]
    assert set(node.store.records) == {b"a/1", b"a/5", b"b/1"}


async def test_login_returns_a_token_that_a_password_change_invalidates(node: AuthHttpFixture) -> None:
    login = json_body(user="root", password=ROOT_PASSWORD)
    wrong_password = await node.request("POST", "/v1/auth/token", body=json_body(user="root", password="wrong wrong"))
    unknown_user = await node.request("POST", "/v1/auth/token", body=json_body(user="who?", password="wrong wrong"))
    assert wrong_password.status == unknown_user.status == 401
    assert wrong_password.json["detail"] == unknown_user.json["detail"]

    response = (await node.request("POST", "/v1/auth/token", body=login)).json
    assert (response["user"], response["expires_seconds"]) == ("root", 900)
    authorization = f"Authorization: Bearer {response['token']}"
    assert (await node.request("GET", "/v1/kv/b/1", authorization)).body == b"theirs"

    changed = await node.request(
        "PUT", f"/v1/auth/users/{ROOT}/password", authorization, body=json_body(password="another one")
    )
    assert changed.status == 200
    assert (await node.request("GET", "/v1/kv/b/1", authorization)).status == 401
    new_login = json_body(user="root", password="another one")
    assert (await node.request("POST", "/v1/auth/token", body=new_login)).status == 200


async def test_password_is_not_verified_after_the_deadline(
    node: AuthHttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_finish = threading.Event()
    checked = []

    def verify_password(_record: bytes, password: str) -> bool:
        checked.append(password)
        return may_finish.wait(10)

    monkeypatch.setattr(passwords, "verify_password", verify_password)
    attempts = [
        asyncio.create_task(node.gate.login("root", f"worker {number}", f"10.0.0.{number}", 10))
        for number in range(limits.PASSWORD_WORKERS_MAX)
    ]
    await eventually(lambda: len(checked) == len(attempts))

    late = json_body(user="root", password="too late")
    response = await node.request("POST", "/v1/auth/token?timeout_ms=50", body=late)
    assert (response.status, response.json["code"]) == (429, "overloaded")

    may_finish.set()
    await asyncio.gather(*attempts)
    assert "too late" not in checked


async def test_password_guessing_is_throttled(node: AuthHttpFixture) -> None:
    guesses = [json_body(user="root", password=f"wrong guess {number}") for number in range(6)]
    responses = [await node.request("POST", "/v1/auth/token", body=guess) for guess in guesses]
    assert [each.status for each in responses] == [401] * 5 + [429]
    assert responses[-1].json["code"] == "too_many_tries"
    assert int(responses[-1].headers["Retry-After"]) >= 1


async def test_user_may_change_only_their_own_password(node: AuthHttpFixture) -> None:
    async def change(user: str, owner: str, password: str | None) -> int:
        body = json_body(password=password)
        return (await node.request_as(user, "PUT", f"/v1/auth/users/{owner}/password", body=body)).status

    # A user known only by certificate or external token may not set a password: it would outlive those credentials.
    assert await change("nobody", "nobody", "long enough") == 403
    assert await change("r-admin", "nobody", "long enough") == 200
    assert await change("nobody", "nobody", "longer still") == 200
    assert await change("nobody", ROOT, "long enough") == 403
    assert await change("nobody", "nobody", None) == 403
    assert await change("r-admin", "nobody", None) == 200
    assert await change("nobody", "nobody", "long enough") == 403


async def test_unauthorized_password_change_is_not_hashed(
    node: AuthHttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed: list[str] = []

    async def hash_password(password: str) -> bytes:
        hashed.append(password)
        return ROOT_PASSWORD_RECORD

    monkeypatch.setattr(node.gate.passwords, "hash_password", hash_password)
    new = json_body(password="long enough")

    for method, target, data in (
        ("PUT", f"/v1/auth/users/{ROOT}/password", new),
        ("PUT", "/v1/auth/users/nobody/password", new),
        ("POST", "/v1/auth/users", json_body(name="other", password="long enough")),
        ("POST", "/v1/auth/enable", new),
    ):
        assert (await node.request_as("nobody", method, target, body=data)).status == 403, target
    assert not hashed

    node.change(USER_PASSWORD, "nobody", ROOT_PASSWORD_RECORD)
    statuses = [
        (await node.request_as("nobody", "PUT", "/v1/auth/users/nobody/password", body=new)).status for _ in range(6)
    ]
    assert statuses == [200] * limits.LOGIN_TRIES_MAX + [429]
    assert len(hashed) == limits.LOGIN_TRIES_MAX


async def test_digests_and_alarm_details_need_admin_or_full_read_access(node: AuthHttpFixture) -> None:
    node.store.alarms = [Alarm("divergence", "n1", "they differ under the key b'b/1'")._asdict()]
    visible = {}
    for user in ("nobody", "r-read", "r-admin", ROOT):
        view = (await node.request_as(user, "GET", "/v1/cluster")).json
        visible[user] = (view["members"][0]["digest"] is not None, "b/1" in view["alarms"][0]["detail"])
    assert visible == {"nobody": (False,) * 2, "r-read": (False,) * 2, "r-admin": (True,) * 2, ROOT: (True,) * 2}

    node.change(ROLE_GRANT, "read", READ, b"", None)
    assert (await node.request_as("r-read", "GET", "/v1/cluster")).json["members"][0]["digest"]


async def test_refusal_does_not_reveal_writes_of_other_users(node: AuthHttpFixture) -> None:
    for method, target, data in (
        ("GET", "/v1/kv/b/1", None),
        ("PUT", "/v1/kv/b/1", b"x"),
        ("DELETE", "/v1/kv/b/1", None),
        ("GET", "/v1/kv?prefix=", None),
        ("POST", "/v1/txn", json_body(then=[{"op": "delete", "key": "b/1"}])),
    ):
        for response in (
            await node.request_as("r-read", method, target, body=data),
            await node.request(method, target, body=data),
        ):
            assert response.status in (401, 403)
            assert not {"KV-Stamp", "KV-Revision", "KV-Applied-Index", "ETag"} & set(response.headers), target

    for target in ("/v1/kv/b/1?level=none", "/v1/settings", "/v1/auth"):
        assert "KV-Stamp" not in (await node.request_as("nobody", "GET", target)).headers, target
        assert "KV-Stamp" in (await node.request_as("r-read", "GET", target)).headers, target


@pytest.mark.parametrize("target", ["/v1/kv/a/1", "/v1/kv?prefix=a/"])
async def test_request_that_waits_for_pending_writes_keeps_its_permissions(node: AuthHttpFixture, target: str) -> None:
    pending = "KV-Pending: 1.0.n1.5, 1.0.n2.5"
    responses = [await node.request_as(user, "GET", target, pending) for user in ("r-read", "r-write")]
    responses.append(await node.request("GET", target, pending))
    seen = [(response.status, response.headers.get("KV-Pending")) for response in responses]
    assert seen == [(200, "none"), (403, None), (401, None)]


async def put_once(
    node: AuthHttpFixture, user: str, value: bytes, *lines: str, target: str = "/v1/kv/a/9"
) -> tuple[int, Any]:
    """The status of a put, and its revision, receipt or error code."""
    response = await node.request_as(user, "PUT", target, *lines, body=value)
    return response.status, response.json.get("revision") or response.json.get("receipt") or response.json["code"]


async def test_idempotency_keys_are_scoped_to_their_user(node: AuthHttpFixture) -> None:
    line = "Idempotency-Key: order-66"
    node.change(USER_GRANT, "nobody", "write")

    first = await put_once(node, "r-write", b"mine", line)
    other = await put_once(node, "nobody", b"theirs", line)
    assert (first[0], other[0], other[1]) == (200, 200, first[1] + 1)
    assert await put_once(node, "r-write", b"mine", line) == first
    assert await put_once(node, "nobody", b"theirs", line) == other
    assert await put_once(node, "nobody", b"mine", line) == (409, "idempotency_conflict")

    # The same holds at level ONE, and for batches, transactions, range deletes and leases.
    one = "/v1/kv/a/9?level=one"
    responses = [
        await put_once(node, user, user.encode(), "Idempotency-Key: one", target=one) for user in ("r-write", "nobody")
    ]
    assert [status for status, _ in responses] == [202, 202]
    assert responses[0][1] != responses[1][1]

    node.change(ROLE_GRANT, "write", DELETE | LEASE, b"a/", prefix_end(b"a/"))
    for target, method, bodies in (
        (
            "/v1/batch",
            "POST",
            [json_body(ops=[{"op": "put", "key": "a/8", "value": value, "idempotency_key": "b"}]) for value in "xy"],
        ),
        ("/v1/txn", "POST", [json_body(then=[{"op": "put", "key": "a/8", "value": value}]) for value in "xy"]),
        ("/v1/leases", "POST", [json_body(ttl_seconds=number) for number in (30, 40)]),
    ):
        lines = [] if target == "/v1/batch" else [f"Idempotency-Key: {target}"]
        for user, data in zip(("r-write", "nobody"), bodies, strict=True):
            responses = [await node.request_as(user, method, target, *lines, body=data) for _ in range(2)]
            assert responses[0].status in (200, 201), (target, responses)
            assert responses[0].body == responses[1].body
            assert b"idempotency" not in responses[0].body


async def test_backup_stream_is_closed_when_permission_is_lost(node: AuthHttpFixture) -> None:
    """A node serves only a few backups at a time, so one left open would occupy a slot forever."""
    node.store.gate = asyncio.Event()
    pending = asyncio.ensure_future(node.request_as("r-admin", "GET", "/v1/snapshot"))
    await eventually(lambda: ("backup",) in [call[:1] for call in node.store.calls])

    node.change(USER_REVOKE, "r-admin", "admin")
    node.store.gate.set()

    assert (await pending).status == 403
    assert [backup.open for backup in node.store.backups] == [False]


async def test_failure_during_session_owner_lookup_returns_500(node: AuthHttpFixture, monkeypatch: Any) -> None:
    async def fail(*_: Any, **__: Any) -> str:
        raise ZeroDivisionError("a fault")

    monkeypatch.setattr(node.store, "view", fail)
    async with asyncio.timeout(5):
        assert await put_once(node, "r-write", b"v", "KV-Session: 77/1/1") == (500, "internal")


async def test_sessions_belong_to_their_user(node: AuthHttpFixture) -> None:
    node.change(USER_GRANT, "nobody", "write")
    session = (await node.request_as("r-write", "POST", "/v1/sessions")).json["session"]
    first = await put_once(node, "r-write", b"v", f"KV-Session: {session}/1/1")
    assert first[0] == 200

    # Another user who raised the floor or used a sequence number would make the owner lose writes.
    assert await put_once(node, "nobody", b"v", f"KV-Session: {session}/9/9") == (403, "forbidden")
    ops = json_body(ops=[{"op": "put", "key": "a/8", "value": "x", "sequence": 2}], session=session, floor=2)
    assert (await node.request_as("nobody", "POST", "/v1/batch", body=ops)).status == 403
    assert (await node.request_as("nobody", "DELETE", f"/v1/sessions/{session}")).status == 403

    assert await put_once(node, "r-write", b"v", f"KV-Session: {session}/1/1") == first
    assert (await node.request_as("r-write", "DELETE", f"/v1/sessions/{session}")).status == 200
    assert await put_once(node, "r-write", b"v", f"KV-Session: {session}/2/1") == (409, "idempotency_expired")

    session = (await node.request_as("r-write", "POST", "/v1/sessions")).json["session"]
    assert (await node.request_as("r-admin", "DELETE", f"/v1/sessions/{session}")).status == 200


async def test_invalid_token_is_refused(node: AuthHttpFixture) -> None:
    good = node.token("r-read")
    kind, payload, mac = good.split(".")
    for text in (
        "Basic cm9vdDpyb290",
        "Bearer",
        f"Bearer {kind}.{payload}.{mac[:-2]}",
        f"Bearer {kind}.{mac}.{payload}",
        f"Bearer {node.token('r-read', ttl_s=-1)}",
        f"Bearer {tokens.sign(ShortToken('root', node.store.auth.users['root'].since, 1e12), [(1, SIGNING_KEY)])}",
        f"Bearer {tokens.sign(ShortToken('root', 0, 1e12), node.store.auth.keys)}",
    ):
        assert (await node.request("GET", "/v1/kv/a/1", f"Authorization: {text}")).status == 401, text
    assert (await node.request("GET", "/v1/kv/a/1", f"authorization: bearer {good}")).status == 200


async def test_token_signed_with_a_discarded_key_is_invalid(node: AuthHttpFixture) -> None:
    authorization = f"Authorization: Bearer {node.token('root')}"
    assert (await node.request("POST", "/v1/auth/keys", authorization, body=json_body())).status == 200
    assert (await node.request("GET", "/v1/kv/a/1", authorization)).status == 200
    assert (await node.request("POST", "/v1/auth/keys", authorization, body=json_body(forget=True))).status == 200
    assert (await node.request("GET", "/v1/kv/a/1", authorization)).status == 401


async def test_watch_ends_when_its_user_loses_permission(node: AuthHttpFixture) -> None:
    conn = await node.connect()
    line = f"Authorization: Bearer {node.token('r-watch')}"
    await conn.send(f"GET /v1/watch?prefix=a/ HTTP/1.1\r\nHost: x\r\n{line}\r\n\r\n".encode())
    await conn.reader.readuntil(b"\n\n")

    assert (await node.request_as("r-write", "PUT", "/v1/kv/a/7", body=b"seen")).status == 200
    await conn.reader.readuntil(b"event: put")

    node.change(USER_REVOKE, "r-watch", "watch")
    assert (await node.request_as("r-write", "PUT", "/v1/kv/a/8", body=b"unseen")).status == 200

    rest = await asyncio.wait_for(conn.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b"event: closed" in rest
    assert b"a/8" not in rest
    assert (await node.request_as("r-watch", "GET", "/v1/watch?prefix=a/")).status == 403


async def test_watch_ends_when_its_token_signing_key_is_discarded(node: AuthHttpFixture) -> None:
    conn = await node.connect()
    line = f"Authorization: Bearer {node.token('r-watch')}"
    await conn.send(f"GET /v1/watch?prefix=a/ HTTP/1.1\r\nHost: x\r\n{line}\r\n\r\n".encode())
    await conn.reader.readuntil(b"\n\n")

    node.change(KEY_ADD, bytes(range(32)), 0)  # tokens signed with the previous key stay valid
    assert (await node.request_as("r-write", "PUT", "/v1/kv/a/7", body=b"seen")).status == 200
    await conn.reader.readuntil(b"event: put")

    node.change(KEY_ADD, bytes(range(1, 33)), 1)
    rest = await asyncio.wait_for(conn.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b"event: closed" in rest


@pytest.mark.parametrize(
    ("change", "expected_code"),
    [
        pytest.param((USER_REVOKE, "r-lease", "lease"), b'"forbidden"', id="role revoked"),
        pytest.param((KEY_ADD, bytes(range(32)), 1), b'"unauthenticated"', id="signing key discarded"),
    ],
)
async def test_idle_keepalive_stream_ends_immediately_when_access_is_lost(
    node: AuthHttpFixture, change: tuple[Any, ...], expected_code: bytes
) -> None:
    conn = await node.connect()
    head = f"Authorization: Bearer {node.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await conn.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    await conn.send(b'b\r\n{"ids":[1]}\r\n1\r\n\n\r\n')
    await conn.reader.readuntil(b'"gone":[1]}')

    node.change(USER_GRANT, "r-lease", "read")  # the stream continues while it is still permitted
    await conn.send(b'b\r\n{"ids":[2]}\r\n1\r\n\n\r\n')
    await conn.reader.readuntil(b'"gone":[2]}')

    node.change(*change)
    assert expected_code in await asyncio.wait_for(conn.reader.readuntil(b"0\r\n\r\n"), 3)


async def test_keepalive_stream_ends_when_its_token_expires(
    node: AuthHttpFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.01)
    conn = await node.connect()
    head = f"Authorization: Bearer {node.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await conn.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    await conn.reader.readuntil(b"\r\n\r\n")

    monkeypatch.setattr(node.gate, "now_s", lambda: 1e12)
    assert b"has expired" in await asyncio.wait_for(conn.reader.readuntil(b"0\r\n\r\n"), 3)


async def test_keepalive_stream_ends_when_permission_is_revoked(node: AuthHttpFixture) -> None:
    lease = (await node.request_as("r-lease", "POST", "/v1/leases", body=json_body(ttl_seconds=30))).json["id"]
    conn = await node.connect()
    head = f"Authorization: Bearer {node.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await conn.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    line = json.dumps({"ids": [lease]}).encode() + b"\n"
    await conn.send(b"%x\r\n%b\r\n" % (len(line), line))
    await conn.reader.readuntil(b'"gone":[]')

    node.change(USER_REVOKE, "r-lease", "lease")
    await conn.send(b"%x\r\n%b\r\n" % (len(line), line))
    rest = await asyncio.wait_for(conn.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b'"forbidden"' in rest


async def test_lease_lists_only_readable_keys_and_revoking_that_of_another_user_needs_delete_permission(
    node: AuthHttpFixture,
) -> None:
    node.change(ROLE_ADD, "leaser")
    node.change(ROLE_GRANT, "leaser", LEASE | READ | WRITE | DELETE, b"a/", b"a0")
    node.change(USER_ADD, "leaser", b"")
    node.change(USER_GRANT, "leaser", "leaser")

    lease = (await node.request_as("root", "POST", "/v1/leases", body=json_body(ttl_seconds=30))).json["id"]
    assert (await node.request_as("leaser", "PUT", f"/v1/kv/a/3?lease={lease}", body=b"x")).status == 200
    assert (await node.request_as("root", "PUT", f"/v1/kv/b/3?lease={lease}", body=b"x")).status == 200

    visible = (await node.request_as("leaser", "GET", f"/v1/leases/{lease}")).json["keys"]
    assert [each["key"] for each in visible] == ["a/3"]

    refused = await node.request_as("leaser", "DELETE", f"/v1/leases/{lease}")
    assert refused.status == 403
    assert "b/3" not in refused.json["detail"]
    assert (await node.request_as("root", "DELETE", f"/v1/leases/{lease}")).json["deleted"] == 2


async def test_write_authorized_before_a_revocation_is_checked_again(node: AuthHttpFixture) -> None:
    """The revocation arrives after the server's permission check and before the write reaches the log."""
    node.store.gate = asyncio.Event()
    writing = asyncio.create_task(node.request_as("r-write", "PUT", "/v1/kv/a/late", body=b"x"))
    await node.store.entered.wait()

    node.change(USER_REVOKE, "r-write", "write")
    node.store.gate.set()

    response = await writing
    assert (response.status, response.json["outcome"]) == (403, "not_applied")
    assert b"a/late" not in node.store.records


async def test_still_permitted_write_survives_a_concurrent_auth_change(node: AuthHttpFixture) -> None:
    node.store.gate = asyncio.Event()
    writing = asyncio.create_task(node.request_as("r-write", "PUT", "/v1/kv/a/late", body=b"x"))
    await node.store.entered.wait()

    node.change(USER_REVOKE, "r-read", "read")
    node.store.gate.set()

    assert (await writing).status == 200
    assert node.store.records[b"a/late"].version == 1


async def test_read_authorized_before_a_revocation_returns_no_data(node: AuthHttpFixture) -> None:
    node.store.gate = asyncio.Event()
    reading = asyncio.create_task(node.request_as("r-read", "GET", "/v1/kv/a/1"))
    await node.store.entered.wait()

    node.change(USER_REVOKE, "r-read", "read")
    node.store.gate.set()

    assert (await reading).status == 403


async def test_anonymous_write_racing_auth_enable_is_not_applied() -> None:
    node = HttpFixture()
    await node.server.start()
    node.store.gate = asyncio.Event()
    writing = asyncio.create_task(node.request("PUT", "/v1/kv/a", body=b"x"))
    await node.store.entered.wait()

    assert node.store.apply(commands.auth(AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD)).status == 0
    node.store.gate.set()

    response = await writing
    assert (response.status, response.json["code"], response.json["retry_safe"]) == (503, "auth_changed", True)
    assert not node.store.records

    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


async def test_anonymous_read_racing_auth_enable_returns_no_data() -> None:
    """A lagging node catches up while it serves the read, and so learns that auth is enabled."""
    requests: list[tuple[str, str, bytes | None]] = [
        ("GET", "/v1/kv/a", None),
        ("GET", "/v1/kv?prefix=", None),
        ("GET", "/v1/watch?prefix=", None),
        ("GET", "/v1/snapshot", None),
        ("POST", "/v1/batch", json_body(ops=[{"op": "get", "key": "a"}])),
    ]
    for method, target, data in requests:
        node = HttpFixture()
        await node.server.start()
        node.store.apply(commands.put(b"a", b"MARKER"))
        node.store.backup_bytes = b"MARKER" * 1_000
        node.store.gate = asyncio.Event()
        reading = asyncio.create_task(node.request(method, target, body=data))
        await node.store.entered.wait()

        assert node.store.apply(commands.auth(AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD)).status == 0
        node.store.gate.set()

        response = await reading
        assert (response.status, response.json["code"]) == (503, "auth_changed"), target
        assert response.json["outcome"] == (None if method == "GET" else "unknown")
        assert b"MARKER" not in response.body
        assert not [backup for backup in node.store.backups if backup.open]

        for conn in node.connections:
            conn.writer.close()
        await node.server.close()


async def test_anonymous_streams_end_when_auth_is_enabled() -> None:
    node = HttpFixture()
    await node.server.start()
    conn = await node.connect()
    await conn.send(b"GET /v1/watch?prefix= HTTP/1.1\r\nHost: x\r\n\r\n")
    await conn.reader.readuntil(b"\n\n")

    assert node.store.apply(commands.auth(AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD)).status == 0
    op = commands.checked(commands.put(b"secret", b"x"), node.store.auth.revision)
    assert node.store.apply(op).status == 0

    assert b"secret" not in await asyncio.wait_for(conn.reader.read(), 8)
    conn.writer.close()
    await node.server.close()


async def test_enabling_needs_root_password_and_disabling_needs_admin() -> None:
    node = HttpFixture()
    await node.server.start()
    assert (await node.request("POST", "/v1/auth/enable", body=b"{}")).json["code"] == "auth_refused"
    assert (await node.request("POST", "/v1/auth/token", body=json_body(user="a", password="b"))).status == 409
    assert (await node.request("GET", "/v1/auth")).json == {
        "enabled": False,
        "auth_revision": 0,
        "user": None,
        "roles": [],
    }

    assert (await node.request("POST", "/v1/auth/enable", body=json_body(password="short"))).status == 400
    assert (await node.request("POST", "/v1/auth/enable", body=json_body(password=ROOT_PASSWORD))).status == 200
    assert (await node.request("GET", "/v1/kv/a")).status == 401
    for path in sorted(OPEN_ROUTES - {"/v1/auth/token"}):
        assert (await node.request("GET", path.replace("{file}", "app.js"))).status == 200

    login = json_body(user="root", password=ROOT_PASSWORD)
    authorization = "Authorization: Bearer " + (await node.request("POST", "/v1/auth/token", body=login)).json["token"]
    assert (await node.request("GET", "/v1/auth", authorization)).json["user"] == "root"
    assert (await node.request("DELETE", "/v1/auth/users/root", authorization)).json["code"] == "auth_refused"

    assert (await node.request("POST", "/v1/auth/disable", authorization)).status == 200
    assert (await node.request("GET", "/v1/kv/a")).status == 404

    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


async def test_metrics_can_require_authentication(node: AuthHttpFixture) -> None:
    assert (await node.request("GET", "/metrics")).status == 200
    node.gate.metrics_private = True
    assert (await node.request("GET", "/metrics")).status == 401
    assert (await node.request_as("nobody", "GET", "/metrics")).status == 200


async def test_lease_revoke_repeated_with_idempotency_key_gets_the_first_response(node: AuthHttpFixture) -> None:
    lease = (await node.request_as("root", "POST", "/v1/leases", body=json_body(ttl_seconds=30))).json["id"]
    await node.request_as("root", "PUT", f"/v1/kv/a/leased?lease={lease}", body=b"x")

    first, again = [
        await node.request_as("root", "DELETE", f"/v1/leases/{lease}", "Idempotency-Key: once") for _ in range(2)
    ]

    assert (first.status, first.json) == (200, {"id": lease, "deleted": 1})
    assert (again.status, again.json) == (200, first.json)
    for lines in ((), ("Idempotency-Key: another",)):
        assert (await node.request_as("root", "DELETE", f"/v1/leases/{lease}", *lines)).json[
            "code"
        ] == "lease_not_found"
