"""The fast paths of HTTP and gRPC give each user the responses and the audit entries of the general paths."""

import itertools
import re

import grpc
import pytest

from kvstore.auth import Authenticator
from kvstore.config import load
from kvstore.config.settings import AUDIT_KINDS
from kvstore.etcd.key_calls import KeyCalls
from kvstore.etcd.members import Members
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RangeRequest, TxnRequest
from kvstore.etcd.server import EtcdServer
from kvstore.http import HttpServer
from kvstore.telemetry.audit import AuditSink
from kvstore.telemetry.metrics import Metrics
from tests.support.programs.etcd import Stub, channel
from tests.support.security.tokens import FakeClock
from tests.support.servers.etcd_server import FakeConsensus
from tests.support.servers.http_server import AuthHttpFixture

LISTEN = ("127.0.0.1", 0)
for_each_audit_setting = pytest.mark.parametrize(
    "kinds", [load({"name": "n1"}).audit_kinds, AUDIT_KINDS, ("refused",)], ids=["default", "all", "refused"]
)


class RecordedAudit(AuditSink):
    def __init__(self, kinds):
        super().__init__(kinds)
        self.entries = []

    def note(self, *, keys=(), request_id=None, **entry):
        self.entries.append(entry | {"keys": list(keys)})


class AuditedNode(AuthHttpFixture):
    """`tokens` has one of each kind of user. Only keys under a/ are allowed."""

    def __init__(self, kinds):
        super().__init__()
        self.audit = RecordedAudit(kinds)
        self.token_clock = FakeClock()
        self.gate = Authenticator(self.store, audit=self.audit, clock=self.token_clock)
        self.server = HttpServer(self.store, Metrics(), listen=LISTEN, gate=self.gate, drain_s=0)
        self.add_user("app", "app", ["read", "write", "delete"], b"a/")
        self.add_user("editor", "editor", ["read", "write"], b"a/")
        self.tokens = [self.token(user) for user in ("r-read", "r-write", "r-delete", "nobody", "editor", "app")]
        self.tokens += [self.token("app", ttl_s=-600), "forged", None]


async def http_decisions(kinds):
    node = AuditedNode(kinds)
    responses = []
    await node.server.start()
    connection = await node.connect()

    usual = ["Accept: application/json", "KV-Stamp: 0.0.n1.0"]
    headers = ([], usual, [*usual, "Idempotency-Key: once"], ["KV-Stamp: invalid"])
    cases = itertools.product(node.tokens, ("a%2F1", "b%2F1", "a%2F%zz"), headers, ("PUT", "GET", "DELETE"))
    for token, key, lines, method in cases:
        authorization = [f"Authorization: Bearer {token}"] if token else []
        reply = await connection.request(method, f"/v1/kv/{key}", *lines, *authorization)
        body = re.sub(rb'"(request_id|stamp)":"[^"]*"', b"", reply.body)
        responses.append((reply.status, sorted(reply.headers), body))

    connection.writer.close()
    await node.server.close()
    assert {status for status, _, _ in responses} >= {200, 400, 401, 403}
    return responses, node.audit.entries, node.gate.denied_total


@for_each_audit_setting
async def test_http_paths_agree(kinds, monkeypatch):
    fast = await http_decisions(kinds)
    monkeypatch.setattr("kvstore.http.connection.read_plain", lambda *_: None)
    assert fast == await http_decisions(kinds)


async def test_expired_token_does_not_advance_the_clock():
    node = AuditedNode(AUDIT_KINDS)
    await node.server.start()
    connection = await node.connect()
    authorization = f"Authorization: Bearer {node.token('app')}"
    assert (await connection.request("GET", "/v1/kv/a/1", authorization)).status == 200

    ms, counter, _, _ = node.store.stamp()
    for ahead, status in ((1, 200), (2, 401)):
        reply = await connection.request("GET", "/v1/kv/a/1", authorization, f"KV-Stamp: {ms}.{counter + ahead}.n2.0")
        assert (reply.status, node.store.stamp().counter) == (status, counter + 1)
        node.token_clock.s += 600

    connection.writer.close()
    await node.server.close()


def grpc_requests(machine, key):
    """Every shape of request that has a fast path. Each is built after the previous one has been executed."""
    yield "Put", PutRequest(key=key, value=b"v")
    yield "Put", PutRequest(key=key, lease=7)
    yield "Range", RangeRequest(key=key)
    yield "Range", RangeRequest(key=key, serializable=True)
    for step, offset in itertools.product(("request_put", "request_delete_range"), (9, 0)):
        record = machine.get(key)
        compare = {"key": key, "target": "MOD", "mod_revision": offset + (record.mod_revision + 1 if record else 0)}
        yield (
            "Txn",
            TxnRequest(compare=[compare], success=[{step: {"key": key}}], failure=[{"request_range": {"key": key}}]),
        )


async def grpc_decisions(kinds):
    node = AuditedNode(kinds)
    responses = []
    members = Members(FakeConsensus(), "the cluster", lambda: 0)
    server = EtcdServer(node.store, Metrics(), members=members, listen=LISTEN, gate=node.gate, drain_s=0)
    await server.start()

    async with channel("{}:{}".format(*server.address)) as connection:
        for token, key in itertools.product(node.tokens, (b"a/1", b"b/1", b"")):
            for method, request in grpc_requests(node.store.machine, key):
                call = getattr(Stub(connection), method)(request, metadata=[("token", token)] if token else [])
                try:
                    responses.append(await call)
                except grpc.aio.AioRpcError as error:
                    responses.append(error.details())

    await server.close()
    assert "etcdserver: permission denied" in responses
    return responses, node.audit.entries, node.gate.denied_total


@for_each_audit_setting
async def test_grpc_paths_agree(kinds, monkeypatch):
    fast = await grpc_decisions(kinds)
    monkeypatch.setattr(KeyCalls, "begin", lambda _self, _stream: False)
    assert fast == await grpc_decisions(kinds)
