"""The gRPC server with the gRPC library as its client: calls, streams, errors, deadlines and shutdown."""

import asyncio
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, NoLeader
from kvstore.etcd.grpc import GRPC_MESSAGES_AT_ONCE_MAX
from kvstore.etcd.history import raise_history_bounds
from kvstore.etcd.key_calls import KeyCalls
from kvstore.etcd.proto import health_pb2, lock_pb2, rpc_pb2
from kvstore.etcd.transactions import Plan
from kvstore.model.commands import set_setting
from kvstore.net.http2.connection import Connection
from tests.support.fakes.http2_client import IDLE_ITERATIONS, REQUEST_HEADERS, FrameClient, data, run_until_idle, server
from tests.support.programs.etcd import Stub, channel
from tests.support.security.etcd_permissions import ALL_KEYS, check_range_permissions, watch_request
from tests.support.security.pki import Pki
from tests.support.servers.etcd_server import EtcdFixture, b64
from tests.support.steady import eventually


@pytest.fixture
async def stub(etcd: EtcdFixture) -> AsyncIterator[Stub]:
    async with channel("{}:{}".format(*etcd.server.address)) as grpc_channel:
        yield Stub(grpc_channel)


async def wait_for_cancellation(etcd: EtcdFixture) -> None:
    """Waits until the server knows that its only call is cancelled. gRPC may send that late, from another thread."""
    (connection,) = etcd.server._http2._connections
    await eventually(lambda: all(stream.finished for stream in connection._streams.values()))


async def test_calls_get_responses(stub: Stub) -> None:
    put = await stub.put(b"a", b"1")
    assert (put.header.revision, put.header.raft_term) == (2, 7)
    found = await stub.range(key=b"a")
    assert [(kv.key, kv.value, kv.version) for kv in found.kvs] == [(b"a", b"1", 1)]


async def test_errors_have_the_code_and_text_that_clients_expect(stub: Stub) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stub.range(key=b"")
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert raised.value.details() == "etcdserver: key is not provided"

    unknown_method = stub.channel.unary_unary("/etcdserverpb.KV/Née%")
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await unknown_method(b"")
    assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED


def reads_at(revision: int, *keys: bytes) -> rpc_pb2.TxnRequest:
    reads = [rpc_pb2.RangeRequest(key=key, revision=revision, serializable=True) for key in keys]
    return rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=read) for read in reads])


async def test_transaction_reads_keys_at_an_earlier_revision(stub: Stub) -> None:
    revision = (await stub.put(b"a", b"old")).header.revision
    await stub.put(b"a", b"new")
    await stub.put(b"b", bytes(1 << 20))

    done = await stub.Txn(reads_at(revision, b"a", b"b"))
    assert [[kv.value for kv in each.response_range.kvs] for each in done.responses] == [[b"old"], []]
    assert (done.succeeded, done.header.revision) == (True, revision + 2)

    with pytest.raises(grpc.aio.AioRpcError, match="future revision"):
        await stub.Txn(reads_at(revision + 3, b"a"))
    with pytest.raises(grpc.aio.AioRpcError, match="too large"):
        await stub.Txn(reads_at(revision + 2, *[b"b"] * 9))


@pytest.mark.usefixtures("no_cycle_collector")
async def test_finished_and_cancelled_calls_are_freed_without_the_cycle_collector(stub, monkeypatch):
    streams = []
    answer_by_task = Connection.answer_by_task

    def observe(connection, stream):
        streams.append(weakref.ref(stream))
        answer_by_task(connection, stream)

    monkeypatch.setattr(Connection, "answer_by_task", observe)
    await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=30))
    watch = stub.Watch()
    await watch.write(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"a")))
    await watch.read()
    watch.cancel()

    assert len(streams) == 2
    await eventually(lambda: not any(stream() for stream in streams))


async def test_single_key_calls_match_the_gateway(etcd: EtcdFixture, stub: Stub) -> None:
    """The results are the same whether the request takes the fast path or the general one."""
    lease = (await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=30))).ID
    for key in (b"a", b"\xff" * 200):
        await stub.put(key, b"1", lease=lease)
        await stub.put(key, b"2", prev_kv=True)
        fast = await stub.range(key=key)
        assert fast == await stub.range(key=key, limit=7) == await stub.range(key=key, serializable=True)
        assert fast == await stub.range(key=key, range_end=key + b"\0")
        assert fast.count == len(fast.kvs) == 1
        assert (fast.kvs[0].value, fast.kvs[0].version, fast.kvs[0].lease) == (b"2", 2, 0)

    absent = await stub.range(key=b"absent")
    assert absent == await stub.range(key=b"absent", limit=7)
    assert absent.header.revision == 5
    assert 'kv_etcd_requests_total{code="OK",method="Range"} 10.0' in etcd.metrics.exposition("")[0].decode()


@pytest.mark.parametrize(
    "options", [{}, {"limit": 1}, {"serializable": True}, {"limit": 1, "serializable": True}], ids=str
)
async def test_single_key_range_honours_further_fields(stub: Stub, options: dict[str, int]) -> None:
    await stub.put(b"a", b"1")
    assert (await stub.range(key=b"a", **options)).kvs[0].value == b"1"
    assert (await stub.range(key=b"a", keys_only=True, **options)).kvs[0].value == b""
    assert not (await stub.range(key=b"a", count_only=True, **options)).kvs


async def test_single_key_calls_fail_like_the_gateway(etcd: EtcdFixture, stub: Stub) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stub.put(b"a", lease=77)
    assert raised.value.code() is grpc.StatusCode.NOT_FOUND
    assert raised.value.details() == "etcdserver: requested lease not found"

    for value, failure, expected in (
        (bytes(1_600_000), None, "request is too large"),
        (b"1", DeadlineExceeded("no majority in time"), "request timed out"),
    ):
        etcd.store.fail = failure
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await stub.put(b"a", value)
        assert raised.value.details() == f"etcdserver: {expected}"

    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stub.range(key=b"a")
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_caller_is_authorized_by_its_roles(etcd: EtcdFixture, stub: Stub) -> None:
    await stub.put(b"mine/a")
    for path, members in (
        ("user/add", {"name": "root", "password": "a long password"}),
        ("user/add", {"name": "alice", "password": "a long password"}),
        ("role/add", {"name": "mine"}),
        ("role/grant", {"name": "mine", "perm": {"permType": 2, "key": b64("mine/"), "range_end": b64("mine0")}}),
        ("user/grant", {"user": "alice", "role": "mine"}),
        ("enable", {}),
    ):
        assert "error" not in await etcd.post(f"auth/{path}", **members), path
    token = (await etcd.post("auth/authenticate", name="alice", password="a long password"))["token"]
    alice = (("token", token),)
    invalid_token = (("token", "nobody"),)

    # A longer key takes the general path, with the same result.
    for key in (b"a", b"a" * 200):
        await stub.Put(rpc_pb2.PutRequest(key=b"mine/" + key, value=b"1"), metadata=alice)
        found = await stub.Range(rpc_pb2.RangeRequest(key=b"mine/" + key), metadata=alice)
        assert found.kvs[0].value == b"1"

        for message, metadata, code, details in (
            (rpc_pb2.RangeRequest(key=key), alice, grpc.StatusCode.PERMISSION_DENIED, "permission denied"),
            (rpc_pb2.PutRequest(key=key), alice, grpc.StatusCode.PERMISSION_DENIED, "permission denied"),
            (rpc_pb2.RangeRequest(key=key), invalid_token, grpc.StatusCode.UNAUTHENTICATED, "invalid auth token"),
            (rpc_pb2.PutRequest(key=key), (), grpc.StatusCode.INVALID_ARGUMENT, "user name is empty"),
        ):
            call = stub.Range if isinstance(message, rpc_pb2.RangeRequest) else stub.Put
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await call(message, metadata=metadata)
            assert (raised.value.code(), raised.value.details()) == (code, f"etcdserver: {details}")


async def test_range_read_and_watch_need_grants_covering_the_whole_range(stub: Stub) -> None:
    await check_range_permissions(stub)


async def test_anonymous_read_racing_auth_enable_returns_no_data(etcd: EtcdFixture, stub: Stub) -> None:
    """A lagging node may learn during the read that auth is enabled.

    The anonymous caller must then not see the result.
    """
    await stub.put(b"a")
    etcd.store.gate = asyncio.Event()
    before = len(etcd.store.calls)
    pending = asyncio.ensure_future(stub.range(key=b"a"))
    await eventually(lambda: len(etcd.store.calls) > before)

    etcd.server.services.gate.enabled = True
    etcd.store.gate.set()

    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await pending
    assert raised.value.details() == "etcdserver: request timed out"

    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stub.range(key=b"a")
    assert raised.value.details() == "etcdserver: user name is empty"


async def test_health_check_reflects_the_node(etcd: EtcdFixture, stub: Stub) -> None:
    assert (await stub.Check(health_pb2.HealthCheckRequest())).status == health_pb2.HealthCheckResponse.SERVING
    etcd.store.not_ready = "no leader"
    assert (await stub.Check(health_pb2.HealthCheckRequest())).status == health_pb2.HealthCheckResponse.NOT_SERVING


async def test_call_waits_for_an_election_and_is_applied_once(etcd: EtcdFixture, stub: Stub) -> None:
    """etcd also waits for the election. Its clients would give up after many quick refusals."""
    etcd.store.fail = NoLeader("an election")
    calls = [
        asyncio.ensure_future(call)
        for call in (
            stub.put(b"a"),
            stub.put(b"b", prev_kv=True),
            stub.range(key=b"a"),
            stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=9)),
        )
    ]
    await asyncio.wait(calls, timeout=0.1)
    assert not any(call.done() for call in calls)

    etcd.store.fail = None
    await asyncio.gather(*calls)
    assert {record.version for record in etcd.store.records.values()} == {1}

    etcd.store.fail = NoLeader("an election")
    with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
        await stub.Put(rpc_pb2.PutRequest(key=b"a"), metadata=(("hasleader", "true"),))


async def test_call_requiring_a_leader_waits_for_an_election(
    etcd: EtcdFixture, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients whose watches require a leader (etcdctl, Kubernetes) stop at the first "no leader" error."""
    require_leader = (("hasleader", "true"),)
    etcd.consensus.leader = None
    watch = stub.Watch(metadata=require_leader)
    await watch.write(watch_request(key=b"a"))
    next_response = asyncio.ensure_future(watch.read())
    await asyncio.wait([next_response], timeout=0.1)
    assert not next_response.done()

    etcd.consensus.leader = "n1"
    assert (await next_response).created
    watch.cancel()

    etcd.consensus.leader = None
    monkeypatch.setattr(limits, "ETCD_WITHOUT_LEADER_S_MAX", 0.05)
    for refused in (
        stub.Watch(metadata=require_leader).read(),
        stub.Range(rpc_pb2.RangeRequest(key=b"a"), metadata=require_leader),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match="no leader") as error:
            await refused
        assert error.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_unavailable_node_refuses_a_keepalive_stream_without_waiting(etcd, stub, monkeypatch):
    monkeypatch.setattr(limits, "ETCD_WITHOUT_LEADER_S_MAX", 3_600)
    etcd.store.not_ready = "no quorum"
    with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
        await stub.LeaseKeepAlive(metadata=[("hasleader", "true")]).read()


async def test_renewal_in_progress_ends_when_the_node_becomes_unavailable(etcd, stub, monkeypatch):
    async def lose_the_leader(*_arguments, **_options):
        etcd.store.not_ready = "no quorum"
        await asyncio.Future()

    monkeypatch.setattr(etcd.store, "keep_alive", lose_the_leader)
    stream = stub.LeaseKeepAlive()
    await stream.write(rpc_pb2.LeaseKeepAliveRequest(ID=1))
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await stream.read()
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_waiting_for_a_leader_does_not_extend_the_deadline(etcd: EtcdFixture, stub: Stub) -> None:
    etcd.store.fail = NoLeader("an election")
    etcd.store.gate = asyncio.Event()

    def timeouts(kind: str) -> list[Any]:
        """The timeouts of the store calls of one kind; an abandoned call may still be retrying."""
        return [each[-1] for each in etcd.store.calls if each[0] == kind]

    for kind, call in (("put", stub.put(b"a")), ("get", stub.range(key=b"a"))):
        etcd.store.gate.clear()
        pending = asyncio.ensure_future(call)
        await eventually(lambda kind=kind: bool(timeouts(kind)))

        await asyncio.sleep(0.05)
        etcd.store.gate.set()
        await eventually(lambda kind=kind: len(timeouts(kind)) > 1)

        first, second = timeouts(kind)[:2]
        assert isinstance(first, float)
        assert isinstance(second, float)
        assert second <= first - 0.05
        pending.cancel()


async def test_wait_for_a_leader_ends_when_the_client_disconnects(etcd: EtcdFixture, stub: Stub) -> None:
    """A client that keeps retrying while there is no leader must not leak a waiting call with each attempt."""
    etcd.store.fail = NoLeader("an election")
    for name, request in (("Put", rpc_pb2.PutRequest(key=b"a")), ("Range", rpc_pb2.RangeRequest(**ALL_KEYS))):
        etcd.store.calls.clear()
        call = getattr(stub, name)(request, timeout=3_600)
        await eventually(lambda: len(etcd.store.calls) > 2)
        call.cancel()
        await wait_for_cancellation(etcd)
        await asyncio.sleep(0.3)
        etcd.store.calls.clear()
        await asyncio.sleep(0.6)
        assert etcd.store.calls == []


@pytest.mark.parametrize("name", ["Put", "Range"])
async def test_incomplete_message_fails_only_its_own_call(etcd: EtcdFixture, name: str) -> None:
    client = FrameClient(server(etcd.server._grpc.serve, KeyCalls(etcd.server.services).begin))
    headers = dict(REQUEST_HEADERS) | {":path": f"/etcdserverpb.KV/{name}", "content-type": "application/grpc"}
    for stream, body in ((1, b""), (3, b"\0\0")):
        client.send(client.headers(stream, pseudo_headers=headers.items()), data(stream, body, ends=True))
        assert (await client.response(stream))[0]["grpc-status"] == "13"


async def test_values_larger_than_the_flow_control_window_are_sent_and_received(stub: Stub) -> None:
    values = {b"%02d" % number: bytes([number]) * (1 << 20) for number in range(12)}
    await asyncio.gather(*[stub.put(key, value) for key, value in values.items()])
    found = await asyncio.gather(*[stub.range(**ALL_KEYS) for _ in range(3)])
    for each in found:
        assert {kv.key: kv.value for kv in each.kvs} == values


async def test_response_built_in_parts_equals_one_built_whole(
    etcd: EtcdFixture, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A response larger than one page of the store is not assembled in memory."""
    for key in (b"a", b"b", b"c", b"d", b"e", b"f", b"g"):
        await stub.put(key, key * 10)

    for request in (
        {},
        {"limit": 5},
        {"limit": 7},
        {"keys_only": True},
        {"count_only": True},
        {"revision": 6},
        {"serializable": True},
        {"sort_order": "DESCEND", "limit": 4},
        {"sort_target": "MOD", "sort_order": "DESCEND"},
        {"sort_target": "VALUE", "keys_only": True},
        {"sort_target": "VERSION", "sort_order": "DESCEND", "limit": 3},
        {"min_mod_revision": 4, "limit": 3},
        {"max_mod_revision": 7, "limit": 6},
    ):
        whole = await stub.range(**ALL_KEYS, **request)
        as_json = await etcd.post("kv/range", key="AA==", range_end="AA==", **request)
        with monkeypatch.context() as small:
            small.setattr("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 2)
            assert await stub.range(**ALL_KEYS, **request) == whole
            assert await etcd.post("kv/range", key="AA==", range_end="AA==", **request) == as_json

    assert etcd.server._http2 is not None
    assert etcd.server.budget.used == 0


@pytest.mark.parametrize(
    ("limit", "size"),
    [("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 2), ("kvstore.etcd.kv.ETCD_RANGE_PAGE_BYTES_MAX", 250)],
)
async def test_range_keeps_its_bounds_on_every_page(stub: Stub, monkeypatch: pytest.MonkeyPatch, limit, size) -> None:
    monkeypatch.setattr(limit, size)
    keys = [b"k%d" % number for number in range(7)]
    for key in (b"a", *keys, b"z"):
        await stub.put(key, bytes(100))

    for order, expected in (("ASCEND", keys), ("DESCEND", keys[::-1])):
        response = await stub.range(key=b"b", range_end=b"z", sort_order=order)
        assert [each.key for each in response.kvs] == expected


async def test_range_read_stops_when_the_client_disconnects(
    etcd: EtcdFixture, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 1)
    for number in range(20):
        await stub.put(b"%d" % number)

    etcd.store.gate = asyncio.Event()
    call = stub.Range(rpc_pb2.RangeRequest(**ALL_KEYS))
    etcd.store.calls.clear()
    await eventually(lambda: bool(etcd.store.calls))

    call.cancel()
    await wait_for_cancellation(etcd)
    etcd.store.gate.set()
    await asyncio.sleep(0.05)
    assert len(etcd.store.calls) == 1


async def test_oversized_response_is_refused_with_the_grpc_message(
    etcd: EtcdFixture, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 1)
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_BYTES_MAX", 2_500)
    for key in (b"a", b"b", b"c", b"d"):
        await stub.put(key, bytes(1_000))

    for request, expected in (({}, "(3045 vs. 2500)"), ({"sort_target": "MOD"}, "(4050 vs. 2500)")):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await stub.range(**ALL_KEYS, **request)
        assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert raised.value.details() == f"grpc: trying to send message larger than max {expected}"

    assert len((await stub.range(**ALL_KEYS, limit=2)).kvs) == 2
    shortened = await stub.range(**ALL_KEYS, limit=10)
    assert ([kv.key for kv in shortened.kvs], shortened.more, shortened.count) == ([b"a", b"b", b"c"], True, 4)
    as_json = await etcd.post("kv/range", key="AA==", range_end="AA==", limit=10)
    assert (len(as_json["kvs"]), as_json["more"], as_json["count"]) == (3, True, "4")

    assert len((await stub.range(**ALL_KEYS, keys_only=True)).kvs) == 4
    assert len((await stub.range(**ALL_KEYS, sort_target="MOD", limit=1)).kvs) == 1
    reply = await etcd.request("POST", "/v3/kv/range", body=b'{"key":"AA==","range_end":"AA=="}')
    assert (reply.status, reply.json["code"]) == (429, 8)


async def test_large_values_are_sent_without_being_retained(
    etcd: EtcdFixture, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 1)
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_BYTES_MAX", 2_500)
    values = {key: key * 10_000 for key in (b"a", b"b", b"c", b"d")}
    for key, value in values.items():
        await stub.put(key, value)

    whole = await stub.range(**ALL_KEYS)
    assert ({kv.key: kv.value for kv in whole.kvs}, whole.more) == (values, False)

    monkeypatch.setattr("kvstore.limits.ETCD_RESPONSE_BYTES_MAX", 15_000)
    shortened = await stub.range(**ALL_KEYS, limit=10)
    assert (len(shortened.kvs), shortened.more) == (2, True)
    with pytest.raises(grpc.aio.AioRpcError, match="larger than max"):
        await stub.range(**ALL_KEYS)


async def test_every_write_kind_accepts_and_returns_the_largest_value(stub: Stub) -> None:
    first = b"1" * limits.LARGE_VALUE_BYTES_MAX
    second = b"2" * limits.LARGE_VALUE_BYTES_MAX
    with pytest.raises(grpc.aio.AioRpcError, match="key not found"):
        await stub.put(b"k", first, ignore_lease=True)
    await stub.put(b"k", first)
    assert (await stub.put(b"k", second, prev_kv=True)).prev_kv.value == first

    lease = (await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=600))).ID
    await stub.put(b"k", b"", ignore_value=True, lease=lease)
    await stub.put(b"k", first, ignore_lease=True)

    absent = rpc_pb2.Compare(key=b"k", target="MOD", mod_revision=0)
    read = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=b"k"))
    conflict = await stub.Txn(rpc_pb2.TxnRequest(compare=[absent], failure=[read]))
    (present,) = conflict.responses[0].response_range.kvs
    assert (conflict.succeeded, present.value, present.version, present.lease) == (False, first, 4, lease)

    deleted = await stub.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"k", prev_kv=True))
    assert [kv.value for kv in deleted.prev_kvs] == [first]
    await stub.put(b"k", first)
    assert (await stub.put(b"k", b"small", ignore_lease=True, prev_kv=True)).prev_kv.value == first


async def test_compare_and_swap_responds_as_any_transaction_does(monkeypatch: pytest.MonkeyPatch) -> None:
    def txn(revision: int, step: str, *, reads: bool = True, **more: Any) -> rpc_pb2.TxnRequest:
        compare = {"key": b"k", "target": "MOD", "mod_revision": revision}
        failure = [{"request_range": {"key": b"k"}}] * reads
        return rpc_pb2.TxnRequest(compare=[compare], success=[{step: {"key": b"k", **more}}], failure=failure)

    put = "request_put"
    delete = "request_delete_range"
    requests = [
        *(txn(revision, step) for revision in (-1, 1, 2) for step in (put, delete)),
        txn(0, delete),
        txn(0, put, reads=False, value=b"created"),
        txn(0, put, reads=False),
        txn(2, put, value=b"updated"),
        *(txn(revision, step) for revision in (2, 4) for step in (put, delete)),
        txn(3, put, lease=77),
        txn(4, put, lease=77),
        txn(3, put, prev_kv=True),
        txn(4, delete),
        txn(4, delete),
    ]

    async def responses() -> tuple[list[Any], int]:
        node = EtcdFixture()
        found = []
        await node.server.start()
        async with channel("{}:{}".format(*node.server.address)) as connection:
            for request in requests:
                try:
                    found.append(await Stub(connection).Txn(request))
                except grpc.aio.AioRpcError as error:
                    found.append(error.details())
        await node.server.close()
        return found, len(plans)

    plans: list[Plan] = []
    monkeypatch.setattr("kvstore.etcd.kv.Plan", lambda request: plans.append(Plan(request)) or plans[-1])
    fast, transactions = await responses()
    assert transactions == len(requests) - 4  # create, update, the unknown lease, delete

    monkeypatch.setattr(KeyCalls, "begin", lambda _self, _stream: False)
    assert (await responses())[0] == fast


async def test_compare_and_swap_needs_the_permission_to_read(etcd: EtcdFixture, stub: Stub) -> None:
    for path, members in (
        ("user/add", {"name": "root", "password": "a long password"}),
        ("user/add", {"name": "alice", "password": "a long password"}),
        ("role/add", {"name": "writer"}),
        ("role/grant", {"name": "writer", "perm": {"permType": "WRITE", "key": b64("k")}}),
        ("user/grant", {"user": "alice", "role": "writer"}),
        ("enable", {}),
    ):
        assert "error" not in await etcd.post(f"auth/{path}", **members)
    token = [("token", (await etcd.post("auth/authenticate", name="alice", password="a long password"))["token"])]

    create = rpc_pb2.TxnRequest(compare=[{"key": b"k", "target": "MOD"}], success=[{"request_put": {"key": b"k"}}])
    with pytest.raises(grpc.aio.AioRpcError, match="permission denied"):
        await stub.Txn(create, metadata=token)
    await stub.Put(rpc_pb2.PutRequest(key=b"k"), metadata=token)


async def test_history_exceeds_its_default_limits_unless_they_are_configured(etcd: EtcdFixture, stub: Stub) -> None:
    await etcd.store.write(set_setting("history_revisions_max", 500), timeout_s=5.0)
    await raise_history_bounds(etcd.store, 400 << 20)
    settings = etcd.store.machine.settings
    assert (settings["history_bytes_max"], settings["history_revisions_max"]) == (100 << 20, 500)

    first = (await stub.put(b"k", b"first")).header.revision
    for _ in range(34):
        await stub.put(b"k", bytes(1 << 20))
    assert (await stub.range(key=b"k", revision=first)).kvs[0].value == b"first"


async def test_one_stream_carries_many_watches(stub: Stub) -> None:
    stream = stub.Watch()
    for key in (b"a", b"b"):
        await stream.write(watch_request(key=key, prev_kv=True))
        assert (await stream.read()).created

    await stub.put(b"b", b"1")
    await stub.put(b"a", b"1")
    await stub.put(b"b", b"2")
    responses = [await stream.read() for _ in range(3)]
    assert [(each.watch_id, each.events[0].kv.key, each.events[0].prev_kv.value) for each in responses] == [
        (1, b"b", b""),
        (0, b"a", b""),
        (1, b"b", b"1"),
    ]

    await stream.write(rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=1)))
    assert (await stream.read()).canceled

    await stream.write(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))
    progress = await stream.read()
    assert (progress.watch_id, progress.header.revision) == (-1, 4)
    stream.cancel()


async def test_keepalive_stream_renews_leases(stub: Stub) -> None:
    lease = (await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=30))).ID
    stream = stub.LeaseKeepAlive()
    for lease_id, ttl in ((lease, 30), (lease, 30), (7, 0)):
        await stream.write(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
        assert ttl == (await stream.read()).TTL

    await stream.done_writing()
    assert await stream.read() is grpc.aio.EOF


@pytest.mark.parametrize("ends", ["deadline", "cancelled", "cancelled in an election"])
async def test_cancelled_lock_waiter_leaves_the_queue(etcd: EtcdFixture, stub: Stub, ends: str) -> None:
    held = await stub.Lock(lock_pb2.LockRequest(name=b"name"))
    waiting = stub.Lock(lock_pb2.LockRequest(name=b"name"), timeout=20 if ends == "deadline" else None)
    while (await stub.range(**ALL_KEYS)).count < 2:
        await asyncio.sleep(0.01)

    if ends == "deadline":
        asyncio.get_running_loop().advance(21)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await waiting
        assert raised.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    else:
        if ends != "cancelled":
            etcd.store.fail = NoLeader("an election")
        waiting.cancel()
        await wait_for_cancellation(etcd)
        await asyncio.sleep(0.2)
        etcd.store.fail = None

    while (await stub.range(**ALL_KEYS)).count > 1:
        await asyncio.sleep(0.01)
    assert (await stub.range(**ALL_KEYS)).kvs[0].key == held.key


async def test_holder_keeps_the_lock_after_cancelling_a_repeated_request(etcd: EtcdFixture, stub: Stub) -> None:
    lease = (await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=60))).ID
    request = lock_pb2.LockRequest(name=b"name", lease=lease)
    held = await stub.Lock(request)
    assert (await stub.Lock(request)).key == held.key

    etcd.store.gate = asyncio.Event()
    etcd.store.calls.clear()
    again = stub.Lock(request)
    await eventually(lambda: bool(etcd.store.calls))

    again.cancel()
    await wait_for_cancellation(etcd)
    etcd.store.gate.set()
    await asyncio.sleep(0.1)

    assert [kv.key for kv in (await stub.range(**ALL_KEYS)).kvs] == [held.key]


async def test_streams_end_with_an_error_that_makes_clients_fail_over(etcd: EtcdFixture, stub: Stub) -> None:
    watch = stub.Watch()
    keepalive = stub.LeaseKeepAlive()
    await watch.write(watch_request(key=b"a"))
    await watch.read()
    await keepalive.write(rpc_pb2.LeaseKeepAliveRequest(ID=1))
    await keepalive.read()

    await etcd.server.close()

    for stream in (watch, keepalive):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await stream.read()
        assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
        assert raised.value.details() == "etcdserver: server stopped"


async def test_quiet_watches_get_a_last_progress_notification_if_they_asked(etcd: EtcdFixture, stub: Stub) -> None:
    watch = stub.Watch()
    for number, notify in enumerate((False, True, True), 1):
        await watch.write(watch_request(key=b"quiet", watch_id=number, progress_notify=notify))
        await watch.read()
    # A watch that starts in the future has no progress to report.
    await watch.write(watch_request(key=b"quiet", watch_id=4, progress_notify=True, start_revision=100))
    await watch.read()
    revision = (await stub.put(b"other")).header.revision

    await etcd.server.close()

    responses = [await watch.read() for _ in range(2)]
    assert sorted((each.watch_id, each.header.revision) for each in responses) == [(2, revision), (3, revision)]
    with pytest.raises(grpc.aio.AioRpcError, match="server stopped"):
        await watch.read()


async def test_node_that_cannot_serve_ends_watches_and_waits_for_locks(etcd: EtcdFixture, stub: Stub) -> None:
    """Clients resume a watch after any `Unavailable` except "no leader", which only some have asked for."""
    plain = stub.Watch()
    strict = stub.Watch(metadata=(("hasleader", "true"),))
    for watch in (plain, strict):
        await watch.write(watch_request(key=b"a"))
        await watch.read()
    await stub.Lock(lock_pb2.LockRequest(name=b"job"))
    waiting = asyncio.ensure_future(stub.Lock(lock_pb2.LockRequest(name=b"job")))
    await eventually(lambda: len(etcd.store.unavailable) == 3)

    etcd.store.not_ready = "the disk is full"

    for call, text in ((plain.read(), "timed out"), (strict.read(), "no leader"), (waiting, "timed out")):
        with pytest.raises(grpc.aio.AioRpcError, match=text) as raised:
            await call
        assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert len(etcd.store.unavailable) == 0


async def test_cancelled_streams_are_freed(etcd: EtcdFixture, stub: Stub) -> None:
    streams = [stub.Watch() for _ in range(20)]
    for stream in streams:
        await stream.write(watch_request(key=b"a"))
        await stream.read()
    grpc_server = etcd.server._grpc
    assert len(grpc_server._lasting) == 20

    for stream in streams:
        stream.cancel()
    await eventually(lambda: not grpc_server._lasting)


async def test_calls_work_over_tls_with_a_certificate(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    etcd = EtcdFixture(tls=pki.reloader("n1"))
    await etcd.server.start()
    cert, key = pki.client("alice")
    credentials = grpc.ssl_channel_credentials(pki.ca.read_bytes(), key.read_bytes(), cert.read_bytes())
    options = [("grpc.ssl_target_name_override", "n1"), ("grpc.enable_http_proxy", 0)]

    async with grpc.aio.secure_channel("{}:{}".format(*etcd.server.address), credentials, options) as channel:
        assert (await Stub(channel).put(b"a")).header.revision == 2
    await etcd.server.close()


async def test_message_flood_on_one_stream_does_not_starve_others(etcd: EtcdFixture) -> None:
    """The flood consists of empty messages, which have five bytes each and get no response."""
    client = FrameClient(server(etcd.server._grpc.serve))
    headers = dict(REQUEST_HEADERS) | {":path": "/etcdserverpb.Watch/Watch", "content-type": "application/grpc"}
    client.send(client.headers(1, pseudo_headers=headers.items()), data(1, bytes(15_000)))
    await run_until_idle()

    left = len(client.connection._streams[1].body)
    assert 15_000 - 5 * IDLE_ITERATIONS * GRPC_MESSAGES_AT_ONCE_MAX <= left < 15_000
    client.transport.close()
    await run_until_idle()
