"""The audit log over HTTP and Redis: records who did what, omits values and secrets, is bounded, and never blocks."""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import hiredis
import pytest

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.config.settings import AUDIT_DEFAULT, AUDIT_KINDS
from kvstore.http import HttpServer
from kvstore.http.audit import kind_of
from kvstore.http.routes import ROUTES
from kvstore.model.auth import AUTH_ENABLE
from kvstore.redis import RedisServer
from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.metrics import Metrics
from tests.support.pages import blocks
from tests.support.servers.accounts import ROOT_PASSWORD, ROOT_PASSWORD_RECORD, SIGNING_KEY
from tests.support.servers.http_server import AuthHttpFixture, json_body


class AuditFixture(AuthHttpFixture):
    """Adds an audit log that records everything, and a Redis server."""

    def __init__(self, path: Path, kinds: tuple[str, ...]) -> None:
        super().__init__()
        self.path = path
        self.audit = AuditLog(str(path), kinds, "n1")
        self.gate = Authenticator(self.store, audit=self.audit)
        options: dict[str, Any] = {"listen": ("127.0.0.1", 0), "shutdown_s": 2.0, "gate": self.gate}
        self.server = HttpServer(self.store, Metrics(), **options)
        self.redis = RedisServer(self.store, Metrics(), drain_s=0.1, **options)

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
    reader, writer = await asyncio.open_connection(*node.redis.address)
    requests = [
        ("GET", "a/1"),
        ("AUTH", node.token("r-write")),
        ("SET", "a/1", "MARKER"),
        ("SET", "b/1", "MARKER"),
        ("MULTI",),
        ("SET", "a/2", "MARKER"),
        ("EXEC",),
    ]
    replies = hiredis.Reader()
    for words in requests:
        writer.write(hiredis.pack_command(words))
        while replies.gets() is False:
            replies.feed(await asyncio.wait_for(reader.read(4_096), 5))
    writer.close()
    logged = [(each["what"], each["user"], each["code"], each.get("keys")) for each in await node.entries()]
    assert logged == [
        ("GET", None, "NOAUTH", ["a/1"]),
        ("SET", "r-write", None, ["a/1"]),
        ("SET", "r-write", "NOPERM", ["b/1"]),
        ("SET", "r-write", None, ["a/2"]),
    ]
    assert "MARKER" not in node.path.read_text()


@pytest.mark.parametrize("node", [AUDIT_DEFAULT, ()], indirect=True, ids=["default", "nothing"])
async def test_only_configured_kinds_are_logged(node: AuditFixture) -> None:
    await node.request_as("root", "GET", "/v1/kv/a/1")
    await node.request_as("root", "PUT", "/v1/kv/a/1", body=b"x")
    await node.request_as("root", "GET", "/v1/auth/users")
    await node.request_as("r-write", "GET", "/v1/kv/a/1")
    await node.request_as("root", "GET", "/livez")
    logged = [(each["what"], each["status"]) for each in await node.entries()]
    assert logged == (
        [("PUT /v1/kv/{key}", 200), ("GET /v1/auth/users", 200), ("GET /v1/kv/{key}", 403)] if node.audit.kinds else []
    )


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
