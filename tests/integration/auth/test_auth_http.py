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
from kvstore.errors import UpgradeIncomplete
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
from kvstore.model.features import OF_USERS
from kvstore.model.operations import required_level
from kvstore.model.primitives import prefix_end
from kvstore.node.alarms import Alarm
from tests.integration.accounts import KEY, RECORD, ROOT_PASSWORD
from tests.integration.http_fixture import HttpFixture
from tests.integration.permission_table import OPEN_ROUTES
from tests.support.http_auth import Guarded, body
from tests.support.request_limits import memory_grows_by_at_most
from tests.support.steady import eventually


@pytest.fixture
async def fixture() -> AsyncIterator[Guarded]:
    fixture = Guarded()
    await fixture.server.start()
    yield fixture
    for wire in fixture.wires:
        wire.writer.close()
    await fixture.server.close()
    fixture.gate.close()


async def test_body_of_forbidden_request_is_freed(fixture: Guarded) -> None:
    wire, token, largest = await fixture.wire(), fixture.token("r-read"), bytes(limits.VALUE_BYTES_MAX)
    with memory_grows_by_at_most(4 * len(largest)):
        for _ in range(20):
            refused = await wire.ask("PUT", "/v1/kv/a/1", f"Authorization: Bearer {token}", body=largest)
            assert refused.status == 403


async def test_refusal_does_not_reveal_whether_the_key_exists(fixture: Guarded) -> None:
    present = await fixture.of("r-read", "GET", "/v1/kv/b/1")
    absent = await fixture.of("r-read", "GET", "/v1/kv/b/2")
    assert (
        present.json["detail"].replace("b/1", "b/2")
        == absent.json["detail"]
        == ("read is not allowed on the key 'b/2'")
    )
    assert {key: present.json[key] for key in present.json if key not in ("detail", "request_id")} == {
        key: absent.json[key] for key in absent.json if key not in ("detail", "request_id")
    }


async def test_batch_is_authorized_per_operation(fixture: Guarded) -> None:
    ops = [
        {"op": "put", "key": "a/5", "value": "x"},
        {"op": "put", "key": "b/5", "value": "x"},
        {"op": "get", "key": "a/1"},
        {"op": "delete", "key": "a/1"},
    ]
    results = (await fixture.of("r-write", "POST", "/v1/batch", body=body(ops=ops))).json["results"]
    assert results[0]["outcome"] == "committed"
    assert [(each["code"], each["outcome"]) for each in results[1:]] == [
        ("forbidden", "not_applied"),
        ("forbidden", None),
        ("forbidden", "not_applied"),
    ]
    assert set(fixture.store.records) == {b"a/1", b"a/5", b"b/1"}


async def test_login_returns_a_token_that_a_password_change_invalidates(fixture: Guarded) -> None:
    login = body(user="root", password=ROOT_PASSWORD)
    wrong_password = await fixture.ask("POST", "/v1/auth/token", body=body(user="root", password="wrong wrong"))
    unknown_user = await fixture.ask("POST", "/v1/auth/token", body=body(user="who?", password="wrong wrong"))
    assert wrong_password.status == unknown_user.status == 401
    assert wrong_password.json["detail"] == unknown_user.json["detail"]
    response = (await fixture.ask("POST", "/v1/auth/token", body=login)).json
    assert (response["user"], response["expires_seconds"]) == ("root", 900)
    line = f"Authorization: Bearer {response['token']}"
    assert (await fixture.ask("GET", "/v1/kv/b/1", line)).body == b"theirs"
    changed = await fixture.ask("PUT", f"/v1/auth/users/{ROOT}/password", line, body=body(password="another one"))
    assert changed.status == 200
    assert (await fixture.ask("GET", "/v1/kv/b/1", line)).status == 401
    assert (await fixture.ask("POST", "/v1/auth/token", body=body(user="root", password="another one"))).status == 200


async def test_password_is_not_verified_after_the_deadline(fixture: Guarded, monkeypatch: pytest.MonkeyPatch) -> None:
    busy, checked = threading.Event(), []

    def is_of(_record: bytes, password: str) -> bool:
        checked.append(password)
        return busy.wait(10)

    monkeypatch.setattr(passwords, "is_of", is_of)
    attempts = [
        asyncio.create_task(fixture.gate.login("root", f"worker {number}", f"10.0.0.{number}", 10))
        for number in range(limits.PASSWORD_WORKERS_MAX)
    ]
    await eventually(lambda: len(checked) == len(attempts))
    late = body(user="root", password="too late")
    answer = await fixture.ask("POST", "/v1/auth/token?timeout_ms=50", body=late)
    assert (answer.status, answer.json["code"]) == (429, "overloaded")
    busy.set()
    await asyncio.gather(*attempts)
    assert "too late" not in checked


async def test_password_guessing_is_throttled(fixture: Guarded) -> None:
    wrong_password = body(user="root", password="wrong wrong")
    answers = [await fixture.ask("POST", "/v1/auth/token", body=wrong_password) for _ in range(6)]
    assert [each.status for each in answers] == [401] * 5 + [429]
    assert answers[-1].json["code"] == "too_many_tries"
    assert int(answers[-1].headers["Retry-After"]) >= 1


async def test_user_may_change_only_their_own_password(fixture: Guarded) -> None:
    async def change(user: str, of: str, password: str | None) -> int:
        return (await fixture.of(user, "PUT", f"/v1/auth/users/{of}/password", body=body(password=password))).status

    # A user known only by certificate or external token may not set a password: it would outlive those credentials.
    assert await change("nobody", "nobody", "long enough") == 403
    assert await change("r-admin", "nobody", "long enough") == 200
    assert await change("nobody", "nobody", "longer still") == 200
    assert await change("nobody", ROOT, "long enough") == 403
    assert await change("nobody", "nobody", None) == 403
    assert await change("r-admin", "nobody", None) == 200
    assert await change("nobody", "nobody", "long enough") == 403


async def test_unauthorized_password_change_is_not_hashed(fixture: Guarded, monkeypatch: pytest.MonkeyPatch) -> None:
    hashed: list[str] = []

    async def record_of(password: str) -> bytes:
        hashed.append(password)
        return RECORD

    monkeypatch.setattr(fixture.gate.passwords, "record_of", record_of)
    new = body(password="long enough")
    for method, target, data in (
        ("PUT", f"/v1/auth/users/{ROOT}/password", new),
        ("PUT", "/v1/auth/users/nobody/password", new),
        ("POST", "/v1/auth/users", body(name="other", password="long enough")),
        ("POST", "/v1/auth/enable", new),
    ):
        assert (await fixture.of("nobody", method, target, body=data)).status == 403, target
    assert not hashed
    fixture.change(USER_PASSWORD, "nobody", RECORD)
    statuses = [
        (await fixture.of("nobody", "PUT", "/v1/auth/users/nobody/password", body=new)).status for _ in range(6)
    ]
    assert statuses == [200] * limits.LOGIN_TRIES_MAX + [429]
    assert len(hashed) == limits.LOGIN_TRIES_MAX


async def test_digests_and_alarm_details_need_admin_or_full_read_access(fixture: Guarded) -> None:
    fixture.store.alarms = [Alarm("divergence", "n1", "they differ under the key b'b/1'")._asdict()]
    visible = {}
    for user in ("nobody", "r-read", "r-admin", ROOT):
        view = (await fixture.of(user, "GET", "/v1/cluster")).json
        visible[user] = (view["members"][0]["digest"] is not None, "b/1" in view["alarms"][0]["detail"])
    assert visible == {"nobody": (False,) * 2, "r-read": (False,) * 2, "r-admin": (True,) * 2, ROOT: (True,) * 2}
    fixture.change(ROLE_GRANT, "read", READ, b"", None)
    assert (await fixture.of("r-read", "GET", "/v1/cluster")).json["members"][0]["digest"]


async def test_refusal_does_not_reveal_writes_of_other_users(fixture: Guarded) -> None:
    for method, target, data in (
        ("GET", "/v1/kv/b/1", None),
        ("PUT", "/v1/kv/b/1", b"x"),
        ("DELETE", "/v1/kv/b/1", None),
        ("GET", "/v1/kv?prefix=", None),
        ("POST", "/v1/txn", body(then=[{"op": "delete", "key": "b/1"}])),
    ):
        for got in (
            await fixture.of("r-read", method, target, body=data),
            await fixture.ask(method, target, body=data),
        ):
            assert got.status in (401, 403)
            assert not {"KV-Stamp", "KV-Revision", "KV-Applied-Index", "ETag"} & set(got.headers), target
    for target in ("/v1/kv/b/1?level=none", "/v1/settings", "/v1/auth"):
        assert "KV-Stamp" not in (await fixture.of("nobody", "GET", target)).headers, target
        assert "KV-Stamp" in (await fixture.of("r-read", "GET", target)).headers, target


async def put_once(
    fixture: Guarded, user: str, value: bytes, *lines: str, target: str = "/v1/kv/a/9"
) -> tuple[int, Any]:
    got = await fixture.of(user, "PUT", target, *lines, body=value)
    return got.status, got.json.get("revision") or got.json.get("receipt") or got.json["code"]


async def test_idempotency_keys_are_scoped_to_their_user(fixture: Guarded) -> None:
    line = "Idempotency-Key: order-66"
    fixture.change(USER_GRANT, "nobody", "write")
    first = await put_once(fixture, "r-write", b"mine", line)
    other = await put_once(fixture, "nobody", b"theirs", line)
    assert (first[0], other[0], other[1]) == (200, 200, first[1] + 1)
    assert await put_once(fixture, "r-write", b"mine", line) == first
    assert await put_once(fixture, "nobody", b"theirs", line) == other
    assert await put_once(fixture, "nobody", b"mine", line) == (409, "idempotency_conflict")
    # The same holds at level ONE, and for batches, transactions, range deletes and leases.
    one = "/v1/kv/a/9?level=one"
    responses = [
        await put_once(fixture, user, user.encode(), "Idempotency-Key: one", target=one)
        for user in ("r-write", "nobody")
    ]
    assert [status for status, _ in responses] == [202, 202]
    assert responses[0][1] != responses[1][1]
    fixture.change(ROLE_GRANT, "write", DELETE | LEASE, b"a/", prefix_end(b"a/"))
    for target, method, datas in (
        (
            "/v1/batch",
            "POST",
            [body(ops=[{"op": "put", "key": "a/8", "value": value, "idempotency_key": "b"}]) for value in "xy"],
        ),
        ("/v1/txn", "POST", [body(then=[{"op": "put", "key": "a/8", "value": value}]) for value in "xy"]),
        ("/v1/leases", "POST", [body(ttl_seconds=number) for number in (30, 40)]),
    ):
        lines = [] if target == "/v1/batch" else [f"Idempotency-Key: {target}"]
        for user, data in zip(("r-write", "nobody"), datas, strict=True):
            responses = [await fixture.of(user, method, target, *lines, body=data) for _ in range(2)]
            assert responses[0].status in (200, 201), (target, responses)
            assert responses[0].body == responses[1].body
            assert b"idempotency" not in responses[0].body


async def test_backup_stream_is_closed_when_permission_is_lost(fixture: Guarded) -> None:
    """A node serves only a few backups at a time, so one left open would occupy a slot forever."""
    fixture.store.gate = asyncio.Event()
    pending = asyncio.ensure_future(fixture.of("r-admin", "GET", "/v1/snapshot"))
    await eventually(lambda: ("backup",) in [call[:1] for call in fixture.store.calls])
    fixture.change(USER_REVOKE, "r-admin", "admin")
    fixture.store.gate.set()
    assert (await pending).status == 403
    assert [backup.open for backup in fixture.store.backups] == [False]


async def test_failure_during_session_owner_lookup_returns_500(fixture: Guarded, monkeypatch: Any) -> None:
    async def broken(*_: Any, **__: Any) -> str:
        raise ZeroDivisionError("a fault")

    monkeypatch.setattr(fixture.store, "view", broken)
    async with asyncio.timeout(5):
        assert await put_once(fixture, "r-write", b"v", "KV-Session: 77/1/1") == (500, "internal")


async def test_sessions_belong_to_their_user(fixture: Guarded) -> None:
    fixture.change(USER_GRANT, "nobody", "write")
    session = (await fixture.of("r-write", "POST", "/v1/sessions")).json["session"]
    first = await put_once(fixture, "r-write", b"v", f"KV-Session: {session}/1/1")
    assert first[0] == 200
    # Another user who raised the floor or used a sequence number would make the owner lose writes.
    assert await put_once(fixture, "nobody", b"v", f"KV-Session: {session}/9/9") == (403, "forbidden")
    ops = body(ops=[{"op": "put", "key": "a/8", "value": "x", "sequence": 2}], session=session, floor=2)
    assert (await fixture.of("nobody", "POST", "/v1/batch", body=ops)).status == 403
    assert (await fixture.of("nobody", "DELETE", f"/v1/sessions/{session}")).status == 403
    assert await put_once(fixture, "r-write", b"v", f"KV-Session: {session}/1/1") == first
    assert (await fixture.of("r-write", "DELETE", f"/v1/sessions/{session}")).status == 200
    assert await put_once(fixture, "r-write", b"v", f"KV-Session: {session}/2/1") == (409, "idempotency_expired")
    session = (await fixture.of("r-write", "POST", "/v1/sessions")).json["session"]
    assert (await fixture.of("r-admin", "DELETE", f"/v1/sessions/{session}")).status == 200


async def test_idempotency_keys_are_shared_until_all_members_are_upgraded(
    fixture: Guarded, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keys that were used while shared, or before auth was enabled, are still recognized afterwards."""
    older = {"older": True}
    judged = fixture.store._judged

    def refusing(op: Any) -> Any:
        if older["older"] and required_level(op) >= OF_USERS:
            raise UpgradeIncomplete("n2 must be upgraded")
        return judged(op)

    monkeypatch.setattr(fixture.store, "_judged", refusing)
    named, batch = (
        "Idempotency-Key: before",
        body(ops=[{"op": "put", "key": "a/8", "value": "x", "idempotency_key": "b"}]),
    )
    session = (await fixture.of("r-write", "POST", "/v1/sessions")).json["session"]
    written = [
        (await put_once(fixture, "r-write", b"v", named)),
        (await put_once(fixture, "r-write", b"v", f"KV-Session: {session}/1/1")),
        (await fixture.of("r-write", "POST", "/v1/batch", body=batch)).body,
    ]
    older["older"] = False
    assert written == [
        (await put_once(fixture, "r-write", b"v", named)),
        (await put_once(fixture, "r-write", b"v", f"KV-Session: {session}/1/1")),
        (await fixture.of("r-write", "POST", "/v1/batch", body=batch)).body,
    ]
    assert written[0][0] == written[1][0] == 200


async def test_invalid_token_is_refused(fixture: Guarded) -> None:
    good = fixture.token("r-read")
    kind, payload, mac = good.split(".")
    for text in (
        "Basic cm9vdDpyb290",
        "Bearer",
        f"Bearer {kind}.{payload}.{mac[:-2]}",
        f"Bearer {kind}.{mac}.{payload}",
        f"Bearer {fixture.token('r-read', lasts_s=-1)}",
        f"Bearer {tokens.sign(ShortToken('root', fixture.store.auth.users['root'].since, 1e12), [(1, KEY)])}",
        f"Bearer {tokens.sign(ShortToken('root', 0, 1e12), fixture.store.auth.keys)}",
    ):
        assert (await fixture.ask("GET", "/v1/kv/a/1", f"Authorization: {text}")).status == 401, text
    assert (await fixture.ask("GET", "/v1/kv/a/1", f"authorization: bearer {good}")).status == 200


async def test_token_signed_with_a_discarded_key_is_invalid(fixture: Guarded) -> None:
    line = f"Authorization: Bearer {fixture.token('root')}"
    assert (await fixture.ask("POST", "/v1/auth/keys", line, body=body())).status == 200
    assert (await fixture.ask("GET", "/v1/kv/a/1", line)).status == 200
    assert (await fixture.ask("POST", "/v1/auth/keys", line, body=body(forget=True))).status == 200
    assert (await fixture.ask("GET", "/v1/kv/a/1", line)).status == 401


async def test_watch_ends_when_its_user_loses_permission(fixture: Guarded) -> None:
    wire = await fixture.wire()
    line = f"Authorization: Bearer {fixture.token('r-watch')}"
    await wire.send(f"GET /v1/watch?prefix=a/ HTTP/1.1\r\nHost: x\r\n{line}\r\n\r\n".encode())
    await wire.reader.readuntil(b"\n\n")
    assert (await fixture.of("r-write", "PUT", "/v1/kv/a/7", body=b"seen")).status == 200
    await wire.reader.readuntil(b"event: put")
    fixture.change(USER_REVOKE, "r-watch", "watch")
    assert (await fixture.of("r-write", "PUT", "/v1/kv/a/8", body=b"unseen")).status == 200
    rest = await asyncio.wait_for(wire.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b"event: closed" in rest
    assert b"a/8" not in rest
    assert (await fixture.of("r-watch", "GET", "/v1/watch?prefix=a/")).status == 403


async def test_watch_ends_when_its_token_signing_key_is_discarded(fixture: Guarded) -> None:
    wire = await fixture.wire()
    line = f"Authorization: Bearer {fixture.token('r-watch')}"
    await wire.send(f"GET /v1/watch?prefix=a/ HTTP/1.1\r\nHost: x\r\n{line}\r\n\r\n".encode())
    await wire.reader.readuntil(b"\n\n")
    fixture.change(KEY_ADD, bytes(range(32)), 0)  # tokens signed with the previous key stay valid
    assert (await fixture.of("r-write", "PUT", "/v1/kv/a/7", body=b"seen")).status == 200
    await wire.reader.readuntil(b"event: put")
    fixture.change(KEY_ADD, bytes(range(1, 33)), 1)
    rest = await asyncio.wait_for(wire.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b"event: closed" in rest


@pytest.mark.parametrize(
    ("change", "told"),
    [((USER_REVOKE, "r-lease", "lease"), b'"forbidden"'), ((KEY_ADD, bytes(range(32)), 1), b'"unauthenticated"')],
)
async def test_idle_keepalive_stream_ends_immediately_when_access_is_lost(
    fixture: Guarded, change: tuple[Any, ...], told: bytes
) -> None:
    wire = await fixture.wire()
    head = f"Authorization: Bearer {fixture.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await wire.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    await wire.send(b'b\r\n{"ids":[1]}\r\n1\r\n\n\r\n')
    await wire.reader.readuntil(b'"gone":[1]}')
    fixture.change(USER_GRANT, "r-lease", "read")  # the stream continues while it is still permitted
    await wire.send(b'b\r\n{"ids":[2]}\r\n1\r\n\n\r\n')
    await wire.reader.readuntil(b'"gone":[2]}')
    fixture.change(*change)
    assert told in await asyncio.wait_for(wire.reader.readuntil(b"0\r\n\r\n"), 3)


async def test_keepalive_stream_ends_when_its_token_expires(fixture: Guarded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.01)
    wire = await fixture.wire()
    head = f"Authorization: Bearer {fixture.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await wire.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    await wire.reader.readuntil(b"\r\n\r\n")
    monkeypatch.setattr(fixture.gate, "now_s", lambda: 1e12)
    assert b"has expired" in await asyncio.wait_for(wire.reader.readuntil(b"0\r\n\r\n"), 3)


async def test_keepalive_stream_ends_when_permission_is_revoked(fixture: Guarded) -> None:
    lease = (await fixture.of("r-lease", "POST", "/v1/leases", body=body(ttl_seconds=30))).json["id"]
    wire = await fixture.wire()
    head = f"Authorization: Bearer {fixture.token('r-lease')}\r\nContent-Type: application/x-ndjson\r\n"
    await wire.send(
        f"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\n{head}Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    line = json.dumps({"ids": [lease]}).encode() + b"\n"
    await wire.send(b"%x\r\n%b\r\n" % (len(line), line))
    await wire.reader.readuntil(b'"gone":[]')
    fixture.change(USER_REVOKE, "r-lease", "lease")
    await wire.send(b"%x\r\n%b\r\n" % (len(line), line))
    rest = await asyncio.wait_for(wire.reader.readuntil(b"0\r\n\r\n"), 3)
    assert b'"forbidden"' in rest


async def test_lease_lists_only_readable_keys_and_revoking_needs_delete_permission(
    fixture: Guarded,
) -> None:
    fixture.change(ROLE_ADD, "leaser")
    fixture.change(ROLE_GRANT, "leaser", LEASE | READ | WRITE | DELETE, b"a/", b"a0")
    fixture.change(USER_ADD, "leaser", b"")
    fixture.change(USER_GRANT, "leaser", "leaser")
    lease = (await fixture.of("leaser", "POST", "/v1/leases", body=body(ttl_seconds=30))).json["id"]
    assert (await fixture.of("leaser", "PUT", f"/v1/kv/a/3?lease={lease}", body=b"x")).status == 200
    assert (await fixture.of("root", "PUT", f"/v1/kv/b/3?lease={lease}", body=b"x")).status == 200
    assert [each["key"] for each in (await fixture.of("leaser", "GET", f"/v1/leases/{lease}")).json["keys"]] == ["a/3"]
    refused = await fixture.of("leaser", "DELETE", f"/v1/leases/{lease}")
    assert refused.status == 403
    assert "b/3" not in refused.json["detail"]
    assert (await fixture.of("root", "DELETE", f"/v1/leases/{lease}")).json["deleted"] == 2


async def test_write_authorized_before_a_revocation_is_checked_again(fixture: Guarded) -> None:
    """The revocation arrives after the server's permission check and before the write reaches the log."""
    fixture.store.gate = asyncio.Event()
    writing = asyncio.create_task(fixture.of("r-write", "PUT", "/v1/kv/a/late", body=b"x"))
    await fixture.store.entered.wait()
    fixture.change(USER_REVOKE, "r-write", "write")
    fixture.store.gate.set()
    got = await writing
    assert (got.status, got.json["outcome"]) == (403, "not_applied")
    assert b"a/late" not in fixture.store.records


async def test_still_permitted_write_survives_a_concurrent_auth_change(fixture: Guarded) -> None:
    fixture.store.gate = asyncio.Event()
    writing = asyncio.create_task(fixture.of("r-write", "PUT", "/v1/kv/a/late", body=b"x"))
    await fixture.store.entered.wait()
    fixture.change(USER_REVOKE, "r-read", "read")
    fixture.store.gate.set()
    assert (await writing).status == 200
    assert fixture.store.records[b"a/late"].version == 1


async def test_read_authorized_before_a_revocation_returns_no_data(fixture: Guarded) -> None:
    fixture.store.gate = asyncio.Event()
    reading = asyncio.create_task(fixture.of("r-read", "GET", "/v1/kv/a/1"))
    await fixture.store.entered.wait()
    fixture.change(USER_REVOKE, "r-read", "read")
    fixture.store.gate.set()
    assert (await reading).status == 403


async def test_anonymous_write_racing_auth_enable_is_not_applied() -> None:
    fixture = HttpFixture()
    await fixture.server.start()
    fixture.store.gate = asyncio.Event()
    writing = asyncio.create_task(fixture.ask("PUT", "/v1/kv/a", body=b"x"))
    await fixture.store.entered.wait()
    assert fixture.store._apply(commands.auth(AUTH_ENABLE, KEY, RECORD)).status == 0
    fixture.store.gate.set()
    got = await writing
    assert (got.status, got.json["code"], got.json["retry_safe"]) == (503, "auth_changed", True)
    assert not fixture.store.records
    for wire in fixture.wires:
        wire.writer.close()
    await fixture.server.close()


async def test_anonymous_read_racing_auth_enable_returns_no_data() -> None:
    """A lagging node catches up while it serves the read, and so learns that auth is enabled."""
    requests: list[tuple[str, str, bytes | None]] = [
        ("GET", "/v1/kv/a", None),
        ("GET", "/v1/kv?prefix=", None),
        ("GET", "/v1/watch?prefix=", None),
        ("GET", "/v1/snapshot", None),
        ("POST", "/v1/batch", body(ops=[{"op": "get", "key": "a"}])),
    ]
    for method, target, data in requests:
        fixture = HttpFixture()
        await fixture.server.start()
        fixture.store._apply(commands.put(b"a", b"MARKER"))
        fixture.store.backup_bytes = b"MARKER" * 1_000
        fixture.store.gate = asyncio.Event()
        reading = asyncio.create_task(fixture.ask(method, target, body=data))
        await fixture.store.entered.wait()
        assert fixture.store._apply(commands.auth(AUTH_ENABLE, KEY, RECORD)).status == 0
        fixture.store.gate.set()
        got = await reading
        assert (got.status, got.json["code"]) == (503, "auth_changed"), target
        assert got.json["outcome"] == (None if method == "GET" else "unknown")
        assert b"MARKER" not in got.body
        assert not [backup for backup in fixture.store.backups if backup.open]
        for wire in fixture.wires:
            wire.writer.close()
        await fixture.server.close()


async def test_anonymous_streams_end_when_auth_is_enabled() -> None:
    fixture = HttpFixture()
    await fixture.server.start()
    wire = await fixture.wire()
    await wire.send(b"GET /v1/watch?prefix= HTTP/1.1\r\nHost: x\r\n\r\n")
    await wire.reader.readuntil(b"\n\n")
    assert fixture.store._apply(commands.auth(AUTH_ENABLE, KEY, RECORD)).status == 0
    op = commands.checked(commands.put(b"secret", b"x"), fixture.store.auth.revision)
    assert fixture.store._apply(op).status == 0
    assert b"secret" not in await asyncio.wait_for(wire.reader.read(), 8)
    wire.writer.close()
    await fixture.server.close()


async def test_enabling_needs_root_password_and_disabling_needs_admin() -> None:
    fixture = HttpFixture()
    await fixture.server.start()
    assert (await fixture.ask("POST", "/v1/auth/enable", body=b"{}")).json["code"] == "auth_refused"
    assert (await fixture.ask("POST", "/v1/auth/token", body=body(user="a", password="b"))).status == 409
    assert (await fixture.ask("GET", "/v1/auth")).json == {
        "enabled": False,
        "auth_revision": 0,
        "user": None,
        "roles": [],
    }
    assert (await fixture.ask("POST", "/v1/auth/enable", body=body(password="short"))).status == 400
    assert (await fixture.ask("POST", "/v1/auth/enable", body=body(password=ROOT_PASSWORD))).status == 200
    assert (await fixture.ask("GET", "/v1/kv/a")).status == 401
    for path in sorted(OPEN_ROUTES - {"/v1/auth/token"}):
        assert (await fixture.ask("GET", path.replace("{file}", "app.js"))).status == 200
    login = body(user="root", password=ROOT_PASSWORD)
    line = "Authorization: Bearer " + (await fixture.ask("POST", "/v1/auth/token", body=login)).json["token"]
    assert (await fixture.ask("GET", "/v1/auth", line)).json["user"] == "root"
    assert (await fixture.ask("DELETE", "/v1/auth/users/root", line)).json["code"] == "auth_refused"
    assert (await fixture.ask("POST", "/v1/auth/disable", line)).status == 200
    assert (await fixture.ask("GET", "/v1/kv/a")).status == 404
    for wire in fixture.wires:
        wire.writer.close()
    await fixture.server.close()


async def test_metrics_can_require_authentication(fixture: Guarded) -> None:
    assert (await fixture.ask("GET", "/metrics")).status == 200
    fixture.gate.metrics_private = True
    assert (await fixture.ask("GET", "/metrics")).status == 401
    assert (await fixture.of("nobody", "GET", "/metrics")).status == 200


async def test_lease_revoke_repeated_with_idempotency_key_gets_the_first_response(fixture: Guarded) -> None:
    lease = (await fixture.of("root", "POST", "/v1/leases", body=body(ttl_seconds=30))).json["id"]
    await fixture.of("root", "PUT", f"/v1/kv/a/leased?lease={lease}", body=b"x")
    first, again = [
        await fixture.of("root", "DELETE", f"/v1/leases/{lease}", "Idempotency-Key: once") for _ in range(2)
    ]
    assert (first.status, first.json) == (200, {"id": lease, "deleted": 1})
    assert (again.status, again.json) == (200, first.json)
    for name in ((), ("Idempotency-Key: another",)):
        assert (await fixture.of("root", "DELETE", f"/v1/leases/{lease}", *name)).json["code"] == "lease_not_found"
