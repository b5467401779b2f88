"""The audit log over HTTP and Redis: records who did what, omits values and secrets, is bounded, and never blocks."""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.config.settings import AUDIT_DEFAULT, AUDIT_KINDS
from kvstore.errors import DeadlineExceeded
from kvstore.http import HttpServer
from kvstore.http.audit import kind_of
from kvstore.http.routes import ROUTES
from kvstore.model.auth import AUTH_ENABLE, USER_REVOKE
from kvstore.redis import RedisServer, lua
from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.metrics import Metrics
from tests.support.pages import blocks
from tests.support.servers.accounts import ROOT_PASSWORD, ROOT_PASSWORD_RECORD, SIGNING_KEY
from tests.support.servers.http_server import AuthHttpFixture, json_body
from tests.support.servers.redis_server import RedisConnection
from tests.support.steady import eventually

needs_lua = pytest.mark.skipif(not lua.is_installed(), reason="needs lupa")


class AuditFixture(AuthHttpFixture):
    """Adds an audit log that records everything, and a Redis server."""

    def __init__(self, path: Path, kinds: tuple[str, ...]) -> None:
        super().__init__()
        self.path = path
        self.audit = AuditLog(str(path), kinds, "n1")
        self.gate = Authenticator(self.store, audit=self.audit)
        options: dict[str, Any] = {"listen": ("127.0.0.1", 0), "shutdown_s": 2.0, "gate": self.gate}
        self.server = HttpServer(self.store, Metrics(), **options)
        self.redis = RedisServer(self.store, Metrics(), drain_s=0.1, flush_all=True, **options)

    async def connect_redis(self, user: str | None = None) -> RedisConnection:
        conn = RedisConnection(*await asyncio.open_connection(*self.redis.address))
        self.connections.append(conn)
        if user is not None:
            await conn.call("AUTH", self.token(user))
        return conn

    async def logged(self, *fields: str) -> list[tuple[Any, ...]]:
        return [tuple(map(entry.get, fields)) for entry in await self.entries()]

    async def entries(self) -> list[dict[str, Any]]:
        """All entries, read once the queue is empty."""
        await asyncio.to_thread(self.audit.close)
        return [json.loads(line) for line in self.path.read_text().splitlines()]


@pytest.fixture
async def node(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[AuditFixture]:
    node = AuditFixture(tmp_path / "audit.log", getattr(request, "param", AUDIT_KINDS))
    await node.server.start()
    await node.redis.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()
    await node.redis.close()
    node.audit.close()
    node.gate.close()


@pytest.mark.parametrize("node", [AUDIT_DEFAULT], indirect=True, ids=["default"])
async def test_retryable_refusals_of_an_outdated_node_are_recorded(node: AuditFixture) -> None:
    node.store.may_be_outdated = lambda: True
    await node.request_as("r-read", "GET", "/v1/kv/b/1")
    await (await node.connect_redis("r-read")).call("GET", "b/1")
    assert await node.logged("code", "keys") == [("no_leader", ["b/1"]), ("LOADING", ["b/1"])]


async def test_entry_records_user_operation_target_and_outcome(node: AuditFixture) -> None:
    assert (await node.request_as("r-write", "PUT", "/v1/kv/a/9", "X-Request-Id: mine", body=b"MARKER")).status == 200
    assert (await node.request_as("r-write", "PUT", "/v1/kv/b%2F9?level=one", body=b"MARKER")).status == 403

    (allowed, refused) = await node.entries()
    (documented,) = (json.loads(block.text) for block in blocks("docs/operations/auth.md") if block.language == "json")
    assert set(documented) == set(refused)
    assert allowed.pop("time").startswith("20")
    assert allowed == {
        "node": "n1",
        "door": "http",
        "user": "r-write",
        "source": "token",
        "address": "127.0.0.1",
        "kind": "write",
        "what": "PUT /v1/kv/{key}",
        "level": "quorum",
        "status": 200,
        "code": None,
        "outcome": "committed",
        "revision": 3,
        "request_id": "mine",
        "keys": ["a/9"],
    }
    assert (refused["code"], refused["outcome"], refused["level"]) == ("forbidden", "not_applied", "one")
    assert (refused["keys"], refused["revision"]) == (["b/9"], None)


async def test_batches_transactions_ranges_logins_and_unknown_callers_are_logged(node: AuditFixture) -> None:
    ops = [{"op": "put", "key": "a/5", "value": "MARKER"}, {"op": "delete", "key": "b/1"}]
    await node.request_as("r-write", "POST", "/v1/batch", body=json_body(ops=ops))
    steps = [{"op": "put", "key": "a/6", "value": "MARKER"}, {"op": "delete_range", "prefix": "a/7"}]
    await node.request_as("root", "POST", "/v1/txn", body=json_body(then=steps))
    await node.request_as("root", "DELETE", "/v1/kv?prefix=a/7")
    await node.request("POST", "/v1/auth/token", body=json_body(user="root", password=ROOT_PASSWORD))
    await node.request("POST", "/v1/auth/token", body=json_body(user="root", password="MARKER wrong"))
    await node.request("GET", "/v1/kv/a/1", "Authorization: Bearer MARKER")

    entries = await node.entries()
    assert "MARKER" not in node.path.read_text()
    assert ROOT_PASSWORD not in node.path.read_text()

    batch, txn, range_, login, token, failed_login, refused_token, unknown = entries
    assert (batch["keys"], batch["refused"]) == (["a/5", "b/1"], 1)
    assert (txn["keys"], txn["revision"]) == (["a/6", "a/7"], 4)
    assert (range_["prefix"], range_["kind"]) == ("a/7", "delete")
    assert (login["user"], login["what"], login["code"], token["status"]) == ("root", "login", None, 200)
    assert (failed_login["user"], failed_login["code"], refused_token["status"]) == ("root", "unauthenticated", 401)
    assert (unknown["user"], unknown["code"], unknown["what"]) == (None, "unauthenticated", "GET /v1/kv/{key}")


async def test_redis_commands_are_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis()
    requests = [
        ("GET", "a/1"),
        ("AUTH", node.token("r-write")),
        ("SET", "a/1", "MARKER"),
        ("SET", "b/1", "MARKER"),
        ("MULTI",),
        ("SET", "a/2", "MARKER"),
        ("EXEC",),
    ]
    for words in requests:
        await conn.call(*words)

    logged = [(each["what"], each["user"], each["code"], each.get("keys")) for each in await node.entries()]
    assert logged == [
        ("GET", None, "NOAUTH", ["a/1"]),
        ("SET", "r-write", None, ["a/1"]),
        ("SET", "r-write", "NOPERM", ["b/1"]),
        ("SET", "r-write", None, ["a/2"]),
    ]
    assert "MARKER" not in node.path.read_text()


async def test_each_pipelined_write_is_authorized_and_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("r-write")
    conn.writer.write(b"HSET a/h f v\r\nRPUSH a/h x\r\nRPUSH b/1 x\r\nRPUSH a/l x\r\nDEL a/l\r\n")
    for _ in range(5):
        await conn.read()

    assert await node.logged("what", "code", "keys") == [
        ("HSET", None, ["a/h"]),
        ("RPUSH", "WRONGTYPE", ["a/h"]),
        ("RPUSH", "NOPERM", ["b/1"]),
        ("RPUSH", None, ["a/l"]),
        ("DEL", "NOPERM", ["a/l"]),
    ]


async def test_each_pipelined_put_at_level_one_is_authorized_and_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("r-write")
    conn.writer.write(b"KV.LEVEL one\r\nSETEX a/1 5 v\r\nSETEX b/1 5 v\r\nSET a/2 v EX 5\r\nSET b/2 v EX 5\r\n")
    for _ in range(5):
        await conn.read()

    assert (await node.logged("what", "code", "keys", "level"))[-4:] == [
        ("SETEX", None, ["a/1"], "one"),
        ("SETEX", "NOPERM", ["b/1"], "one"),
        ("SET", None, ["a/2"], "one"),
        ("SET", "NOPERM", ["b/2"], "one"),
    ]


async def test_redis_entries_name_the_database(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    for words in ("FLUSHDB", "SELECT 7", "FLUSHDB", "KEYS *", "FLUSHALL"):
        await conn.call(*words.split())
    assert await node.logged("what", "database") == [("FLUSHDB", 0), ("FLUSHDB", 7), ("KEYS", 7), ("FLUSHALL", None)]


async def test_entries_of_a_transaction_follow_its_selects(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    for words in ("MULTI", "FLUSHDB", "SELECT 7", "FLUSHDB", "SELECT 2", "EXEC"):
        await conn.call(*words.split())
    conn = await node.connect_redis("r-write")
    for words in ("MULTI", "SELECT 5", "SET forbidden x"):
        await conn.call(*words.split())

    assert await node.logged("what", "database") == [("FLUSHDB", 0), ("FLUSHDB", 7), ("SET", 5)]


async def test_channels_and_changes_of_consumer_groups_are_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    for words in ("XGROUP CREATE s g $ MKSTREAM", "XGROUP DESTROY s g", "PUBLISH c MARKER", "SUBSCRIBE c"):
        await conn.call(*words.split())
    await conn.call("PING")

    assert await node.logged("what", "kind", "keys") == [
        ("XGROUP", "write", ["s"]),
        ("XGROUP", "write", ["s"]),
        ("PUBLISH", "write", ["c"]),
        ("SUBSCRIBE", "watch", ["c"]),
    ]


async def test_malformed_redis_commands_are_answered_and_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    for words in ("EVAL", "EVAL x", "PUBLISH", "XREAD"):
        assert "wrong number of arguments" in str(await conn.call(*words.split()))
    assert await node.logged("code", "keys") == [("ERR", None)] * 4


async def test_transaction_of_unknown_outcome_is_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    for words in ("MULTI", "SET a/1 x", "SET a/2 x"):
        await conn.call(*words.split())

    node.store.fail = DeadlineExceeded("no answer")
    code = str(await conn.call("EXEC")).split()[0]
    assert await node.logged("what", "code", "keys") == [("SET", code, ["a/1"]), ("SET", code, ["a/2"])]


async def test_get_that_is_withheld_after_a_revocation_is_logged_as_refused(node: AuditFixture) -> None:
    conn = await node.connect_redis("r-read")
    node.store.gate = asyncio.Event()
    calls_before = len(node.store.calls)
    reply = asyncio.create_task(conn.call("GET", "a/1"))
    await eventually(lambda: len(node.store.calls) > calls_before)

    node.change(USER_REVOKE, "r-read", "read")
    node.store.gate.set()
    await reply

    assert await node.logged("what", "code") == [("GET", "NOPERM")]


@needs_lua
async def test_keys_that_a_script_builds_are_logged_with_written_ones_first(node: AuditFixture) -> None:
    conn = await node.connect_redis("root")
    script = "for n = 1, ARGV[2] do redis.call('GET', 'r' .. n) end return redis.call('DEL', 'invoice:' .. ARGV[1])"

    await conn.call("SELECT", "3")
    await conn.call("EVAL", script, "1", "declared", "1", "30")
    await conn.call("MULTI")
    await conn.call("EVAL", script, "0", "2", "1")
    await conn.call("EVAL", script, "0", "3", "0")
    await conn.call("EXEC")

    (many, total), *queued = await node.logged("keys", "keys_total")
    assert (many[:3], len(many), total) == (["__db3__:invoice:1", "__db3__:declared", "__db3__:r1"], 16, 32)
    assert queued == [(["__db3__:invoice:2", "__db3__:r1"], None), (["__db3__:invoice:3"], None)]


@needs_lua
@pytest.mark.parametrize("node", [("refused",)], indirect=True, ids=["refusals only"])
async def test_refusal_that_a_script_catches_is_logged(node: AuditFixture) -> None:
    conn = await node.connect_redis("r-read")
    await conn.call("EVAL", "redis.pcall('GET', 'a/1') return 1", "0")
    await conn.call("EVAL", "redis.pcall('GET', 'b/1') return redis.error_reply('MARKER x')", "0")
    assert await node.logged("code", "refused", "keys") == [("ERR", 1, ["b/1"])]


@needs_lua
async def test_jobs_of_an_emptied_rq_queue_are_logged(node: AuditFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.transactions.script_keys.AUDIT_SCRIPT_KEYS_MAX", 20)
    monkeypatch.setattr(limits, "REDIS_FLUSHED_KEYS_MAX", 8)
    script = """local prefix = "job:" local q = KEYS[1] local count = 0 while true do
        local job_id = redis.call("lpop", q) if job_id == false then break end
        redis.call("del", prefix..job_id) redis.call("del", prefix..job_id..":dependents")
        count = count + 1 end return count"""
    conn = await node.connect_redis("root")
    await conn.call("RPUSH", "q", *map(str, range(30)))

    assert await conn.call("EVAL", script, "1", "q") == 30
    keys, total = (await node.logged("keys", "keys_total"))[-1]
    assert (keys[:3], total) == (["q", "job:0", "job:0:dependents"], 61)


@pytest.mark.parametrize("node", [AUDIT_DEFAULT, ()], indirect=True, ids=["default", "nothing"])
async def test_only_configured_kinds_are_logged(node: AuditFixture) -> None:
    await node.request_as("root", "GET", "/v1/kv/a/1")
    await node.request_as("root", "PUT", "/v1/kv/a/1", body=b"x")
    await node.request_as("root", "GET", "/v1/auth/users")
    await node.request_as("r-write", "GET", "/v1/kv/a/1")
    await node.request_as("root", "GET", "/livez")

    logged = [(each["what"], each["status"]) for each in await node.entries()]
    by_default = [("PUT /v1/kv/{key}", 200), ("GET /v1/auth/users", 200), ("GET /v1/kv/{key}", 403)]
    assert logged == (by_default if node.audit.kinds else [])


async def test_without_auth_entries_have_no_user(tmp_path: Path) -> None:
    node = AuditFixture(tmp_path / "audit.log", AUDIT_DEFAULT)
    await node.server.start()

    await node.request_as("root", "POST", "/v1/auth/disable")
    await node.request("PUT", "/v1/kv/a/1", body=b"x")
    last = (await node.entries())[-1]
    assert (last["user"], last["what"], last["outcome"]) == (None, "PUT /v1/kv/{key}", "committed")

    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


def test_every_route_has_an_audit_kind_or_is_exempt() -> None:
    exempt = {route.path for route in ROUTES if kind_of(route) is None}
    assert exempt == {
        "/v1/receipts/{id}",
        "/v1/sessions",
        "/v1/sessions/{session}",
        "/v1/cluster",
        "/v1/settings",
        "/v1/revision",
        "/",
        "/v1/odds",
        "/v1/metrics/recent",
        "/ui",
        "/ui/{file}",
        "/livez",
        "/readyz",
        "/openapi.json",
        "/docs",
        "/metrics",
    }
    assert {kind_of(route) for route in ROUTES} - {None} | {"refused"} == set(AUDIT_KINDS)
    assert (AUTH_ENABLE, len(SIGNING_KEY)) == (0, limits.SIGNING_KEY_BYTES)
    assert ROOT_PASSWORD_RECORD


def test_files_are_rotated_and_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AUDIT_FILE_BYTES_MAX", 400)
    monkeypatch.setattr(limits, "AUDIT_FILES_MAX", 3)
    path = tmp_path / "audit.log"
    log = AuditLog(str(path), AUDIT_KINDS, "n1")

    for number in range(40):
        log.note(number=number, keys=[b"k" * 1_000, b"\xff"])
    log.close()

    assert sorted(each.name for each in tmp_path.iterdir()) == ["audit.log", "audit.log.1", "audit.log.2"]
    assert os.stat(path).st_mode & 0o777 == 0o600
    last = json.loads(path.read_text().splitlines()[-1])
    assert (last["number"], log.written_total, log.lost_total) == (39, 40, 0)
    assert [len(key) for key in last["keys"]] == [limits.AUDIT_KEY_BYTES_MAX + 3, 4]

    reopened = AuditLog(str(path), AUDIT_KINDS, "n1")
    reopened.note(number=40)
    reopened.close()
    assert len(path.read_text().splitlines()) >= 1


@pytest.mark.parametrize("text", ["plain", 'a "line",\n{b:1}', "caf\xe9 \u2028", "\udcff"], ids=ascii)
def test_entry_is_one_line_of_ascii_with_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 86_400_007_000_000)
    log = AuditLog(str(tmp_path / "audit.log"), AUDIT_KINDS, "n1")
    log.note(name=text, keys=[b"a", b"b"])
    log.close()

    expected = {"time": "1970-01-02T00:00:00.007+00:00", "node": "n1", "name": text, "keys": ["a", "b"]}
    assert (tmp_path / "audit.log").read_text() == json.dumps(expected) + "\n"


def test_overflowing_entries_are_counted_without_blocking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AUDIT_WAITING_MAX", 5)
    with pytest.raises(IsADirectoryError):  # reported before the node serves
        AuditLog(str(tmp_path), AUDIT_KINDS, "n1")

    log = AuditLog(str(tmp_path / "audit.log"), AUDIT_KINDS, "n1")
    log._file.close()  # makes the next write fail, once
    log.note(number=0)
    deadline = time.monotonic() + 5.0
    while not log.lost_total and time.monotonic() < deadline:
        time.sleep(0.001)  # the thread sends no notification
    log.note(number=1)
    log.close()
    assert (log.lost_total, log.written_total) == (1, 1)

    for number in range(20):  # the writer thread has stopped
        log.note(number=number)
    assert log.lost_total == 1 + 15
