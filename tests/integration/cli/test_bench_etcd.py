"""`kv bench --protocol etcd` and its client: the calls that it sends, and their outcomes."""

import pytest

from kvcli.bench.plan import Plan
from kvcli.bench.protocols import open_callers
from kvcluster.topology import HOST, free_ports
from kvstore.errors import BadRequest, CannotConnect, DeadlineExceeded, KvError, LocalError, NoQuorum, TooLarge
from kvstore.etcd.client import EtcdClient
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RangeRequest
from tests.support.servers.etcd_server import EtcdFixture
from tests.support.steady import PATIENCE_S


def address_of(etcd: EtcdFixture) -> str:
    return "{}:{}".format(*etcd.server.address)


async def test_operations_map_to_etcd_calls(etcd: EtcdFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.etcd.service._BACKOFF_S_MIN", 3_600)  # so that it does not wait for a leader
    plan = Plan("put", (), protocol="etcd", etcd_endpoints=(address_of(etcd),), clients=2, timeout_s=PATIENCE_S)
    async with open_callers(plan) as (first, second):
        await first.put(b"a", b"1")
        await second.get(b"a")
        assert await second.batch([("put", b"b"), ("get", b"a"), ("put", b"b")], b"2") == []

        etcd.store.fail = NoQuorum("1 of 3")
        (failed,) = await second.batch([("put", b"b")], b"3")
    assert failed.outcome == "not_applied"
    assert {key: record.value for key, record in etcd.store.records.items()} == {b"a": b"1", b"b": b"2"}


async def test_errors_say_whether_the_call_took_effect(etcd: EtcdFixture) -> None:
    async def failure_of(client: EtcdClient, request: PutRequest) -> tuple[type[Exception], str | None]:
        with pytest.raises((KvError, LocalError)) as raised:
            await client.call("Put", request, timeout_s=PATIENCE_S)
        return raised.type, getattr(raised.value, "outcome", None)

    async with EtcdClient(address_of(etcd)) as client:
        assert await failure_of(client, PutRequest()) == (BadRequest, "not_applied")
        assert await failure_of(client, PutRequest(key=b"k" * 5_000)) == (TooLarge, "not_applied")

        etcd.store.fail = DeadlineExceeded("no response in time")
        assert await failure_of(client, PutRequest(key=b"a")) == (DeadlineExceeded, "unknown")
        with pytest.raises(DeadlineExceeded) as raised:
            await client.call("Range", RangeRequest(key=b"a"), timeout_s=PATIENCE_S, read=True)
        assert raised.value.outcome is None

    (dead_port,) = free_ports(1)
    async with EtcdClient(f"{HOST}:{dead_port}") as client:
        assert await failure_of(client, PutRequest(key=b"a")) == (CannotConnect, None)
