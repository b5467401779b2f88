"""Each lock name has one queue: the store's own clients, etcdctl and the Lock service exclude each other."""

import asyncio
import socket
from collections.abc import AsyncIterator
from unittest import mock

import grpc
import pytest
from google.protobuf.json_format import MessageToJson

from kvstore.client import AsyncClient, LockTimeout
from kvstore.etcd.proto import lock_pb2
from kvstore.etcd.proto.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvstore.etcd.records import LEASES_FROM
from kvstore.etcd.service import Call
from kvstore.http import HttpServer
from kvstore.model import commands
from kvstore.telemetry.metrics import Metrics
from tests.support.programs.etcd import Stub, channel
from tests.support.programs.etcdctl import ETCDCTL, AsyncEtcdctl
from tests.support.servers.etcd_server import EtcdFixture
from tests.support.steady import eventually


@pytest.fixture
async def endpoints() -> AsyncIterator[tuple[AsyncClient, str]]:
    """An HTTP client and the etcd server's address, both for the same store."""
    node = EtcdFixture()
    http = HttpServer(node.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=1.0)
    await node.server.start()
    await http.start()
    async with AsyncClient("http://{}:{}".format(*http.address)) as client:
        yield client, "{}:{}".format(*node.server.address)
    await http.close()
    await node.server.close()


async def is_held_by_another(client: AsyncClient) -> bool:
    """Whether another client holds the lock."""
    lock = client.lock("job")
    try:
        await lock.acquire(wait_s=0)
    except LockTimeout as error:
        return error.holder is not None
    await lock.release()
    return False


@pytest.mark.skipif(ETCDCTL is None, reason="etcdctl is not here: cluster/install-extras.sh")
async def test_kv_lock_and_etcdctl_lock_exclude_each_other(endpoints: tuple[AsyncClient, str]) -> None:
    client, etcd_address = endpoints
    ctl = AsyncEtcdctl(etcd_address)
    async with client.lock("job"):
        waiting = asyncio.create_task(ctl("lock", "job", "echo", "mine"))
        await asyncio.wait([waiting], timeout=0.3)
        assert not waiting.done()
    assert await waiting == "mine\n"

    holder = await ctl.start("lock", "job")
    assert holder.stdout is not None
    await holder.stdout.readline()
    assert await is_held_by_another(client)

    holder.terminate()
    await holder.wait()
    assert not await is_held_by_another(client)


async def test_kv_lock_and_the_lock_service_exclude_each_other(endpoints: tuple[AsyncClient, str]) -> None:
    client, etcd_address = endpoints
    async with channel(etcd_address) as grpc_channel:
        stub = Stub(grpc_channel)
        async with client.lock("job"):
            waiting = asyncio.ensure_future(stub.Lock(lock_pb2.LockRequest(name=b"job")))
            await asyncio.wait([waiting], timeout=0.1)
            assert not waiting.done()

        held = await waiting
        assert await is_held_by_another(client)
        await stub.Unlock(lock_pb2.UnlockRequest(key=held.key))
        assert not await is_held_by_another(client)


@pytest.mark.parametrize("loss", ["lease revoked", "key deleted", "key created again"])
async def test_waiter_that_lost_its_place_does_not_get_the_lock(endpoints: tuple[AsyncClient, str], loss: str) -> None:
    client, etcd_address = endpoints
    lease = await client.grant(ttl=60)
    request = lock_pb2.LockRequest(name=b"job", lease=lease + LEASES_FROM)
    key = f"job/{request.lease:x}"

    async with channel(etcd_address) as grpc_channel:
        async with client.lock("job"):
            waiting = asyncio.ensure_future(Stub(grpc_channel).Lock(request))
            await eventually(lambda: client.get(key))

            await (client.revoke(lease) if loss == "lease revoked" else client.delete(key))
            await client.put("job/next-holder", "")
            if loss == "key created again":
                await client.put(key, "", lease=lease)

        with pytest.raises(grpc.aio.AioRpcError, match="lease not found"):
            await waiting


class Waiter:
    """One client, whose calls of `method` all have the same lease. The key job/holder is ahead of it."""

    def __init__(self, etcd, method):
        self.store = etcd.store
        self.store.apply(commands.put(b"job/holder", b""))
        lease = self.store.apply(commands.grant(ttl_ms=600_000)).revision + LEASES_FROM
        self.key = b"job/%x" % lease
        self._request = {"lock": lock_pb2.LockRequest, "campaign": CampaignRequest}[method](name=b"job", lease=lease)
        self._services = etcd.server.services
        self._method = getattr(self._services, method)

    def call(self):
        return asyncio.create_task(self._method(self._request, Call("127.0.0.1")))

    async def waiting_call(self):
        watches = len(self.store.watches)
        call = self.call()
        await eventually(lambda: len(self.store.watches) > watches)
        return call

    async def frozen_call(self):
        """A waiting call that notices no change, as at a frozen node."""
        with mock.patch.object(self._services, "_wait", mock.Mock(return_value=asyncio.Future())) as wait:
            call = self.call()
            await eventually(lambda: wait.called)
        return call

    async def is_queued_after_abandoning(self, call):
        call.cancel()
        await asyncio.wait([call])
        return self.store.machine.get(self.key) is not None

    def release_holder(self):
        self.store.apply(commands.delete(b"job/holder"))


@pytest.fixture(params=["lock", "campaign"])
def waiter(etcd, request):
    return Waiter(etcd, request.param)


async def test_abandoned_call_leaves_the_lock_to_its_repetition(waiter):
    abandoned = await waiter.frozen_call()
    waiter.release_holder()
    await waiter.call()
    assert await waiter.is_queued_after_abandoning(abandoned)


async def test_abandoned_call_that_arrives_after_its_repetition_leaves_the_lock(waiter):
    repeated = await waiter.waiting_call()
    abandoned = await waiter.frozen_call()
    waiter.release_holder()
    await repeated
    assert await waiter.is_queued_after_abandoning(abandoned)


async def test_call_that_is_abandoned_while_it_joins_leaves_the_key_of_its_repetition(waiter):
    repeated = await waiter.waiting_call()
    before = waiter.store.machine.get(waiter.key)
    abandoned = waiter.call()
    await asyncio.sleep(0)
    assert await waiter.is_queued_after_abandoning(abandoned)
    assert waiter.store.machine.get(waiter.key) == before

    waiter.release_holder()
    await repeated


@pytest.mark.parametrize("path", ["election/campaign", "election/proclaim", "lock/lock", "lock/unlock"])
async def test_call_that_was_abandoned_during_a_stall_changes_nothing(etcd, path):
    services = etcd.server.services
    leader = (await services.campaign(CampaignRequest(name=b"e", value=b"new"), Call("127.0.0.1"))).leader
    before = etcd.store.machine.get(leader.key)
    requests = {
        "election/campaign": CampaignRequest(name=b"e", value=b"old", lease=leader.lease),
        "election/proclaim": ProclaimRequest(leader=leader, value=b"old"),
        "lock/lock": lock_pb2.LockRequest(name=b"e", lease=leader.lease),
        "lock/unlock": lock_pb2.UnlockRequest(key=leader.key),
    }
    body = MessageToJson(requests[path])
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"

    with mock.patch.object(services, "meter") as meter:
        with socket.create_connection(etcd.server.address) as connection:  # this blocks the server's loop
            connection.sendall((head + body).encode())
        await eventually(lambda: meter.done.called)
    assert etcd.store.machine.get(leader.key) == before


async def test_waiter_keeps_its_place_until_it_abandons_its_last_call(waiter):
    calls = [await waiter.waiting_call() for _ in range(3)]
    assert [await waiter.is_queued_after_abandoning(call) for call in calls] == [True, True, False]


async def test_only_the_current_leader_proclaims_or_resigns(endpoints: tuple[AsyncClient, str]) -> None:
    async with channel(endpoints[1]) as grpc_channel:
        stub = Stub(grpc_channel)
        election = LeaderRequest(name=b"e")
        with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
            await stub.Leader(election)

        observer = stub.Observe(election)
        former = (await stub.Campaign(CampaignRequest(name=b"e", value=b"first"))).leader
        assert (await observer.read()).kv.value == b"first"
        await stub.Proclaim(ProclaimRequest(leader=former, value=b"changed"))
        assert (await observer.read()).kv.value == b"changed"

        await stub.Resign(ResignRequest(leader=former))
        await stub.Campaign(CampaignRequest(name=b"e", value=b"second", lease=former.lease))  # with the same key
        assert (await observer.read()).kv.value == b"second"

        with pytest.raises(grpc.aio.AioRpcError, match="not leader"):
            await stub.Proclaim(ProclaimRequest(leader=former, value=b"stale"))
        with pytest.raises(grpc.aio.AioRpcError, match="must be provided"):
            await stub.Resign(ResignRequest())
        await stub.Resign(ResignRequest(leader=former))
        assert (await stub.Leader(election)).kv.value == b"second"


async def test_repeated_campaign_keeps_its_place_and_repeated_unlock_succeeds(
    endpoints: tuple[AsyncClient, str],
) -> None:
    client, etcd_address = endpoints
    async with channel(etcd_address) as connection:
        stub = Stub(connection)
        request = CampaignRequest(name=b"job", lease=await client.grant(ttl=600) + LEASES_FROM)
        first, repeated = [(await stub.Campaign(request)).leader for _ in range(2)]
        assert first == repeated

        for _ in range(2):
            assert (await stub.Unlock(lock_pb2.UnlockRequest(key=first.key))).header.revision == first.rev + 2
    assert not await is_held_by_another(client)


async def test_unlock_without_a_key_is_refused(etcd: EtcdFixture) -> None:
    assert "key is not provided" in (await etcd.post("lock/unlock"))["message"]


async def test_repeated_campaign_publishes_its_value_and_a_lock_keeps_it(endpoints: tuple[AsyncClient, str]) -> None:
    async with channel(endpoints[1]) as connection:
        stub = Stub(connection)
        leader = (await stub.Campaign(CampaignRequest(name=b"e", value=b"old"))).leader
        for value in (b"new", b""):
            assert (await stub.Campaign(CampaignRequest(name=b"e", value=value, lease=leader.lease))).leader == leader
            await stub.Lock(lock_pb2.LockRequest(name=b"e", lease=leader.lease))
            assert (await stub.Leader(LeaderRequest(name=b"e"))).kv.value == value


async def test_slow_observer_gets_every_value_of_every_leader_that_the_history_has(etcd: EtcdFixture) -> None:
    def put(key, *values):
        for value in values:
            etcd.store.apply(commands.put(key, value))

    observer = etcd.server.services.observe(LeaderRequest(name=b"e"), Call("127.0.0.1"))
    put(b"e/1", b"before the call", b"first")
    assert (await anext(observer)).kv.value == b"first"

    proclaimed = [b"%d" % number for number in range(100)]
    put(b"e/2", b"replaced while waiting", b"second")
    put(b"e/1", *proclaimed)
    etcd.store.apply(commands.delete(b"e/1"))
    etcd.store.apply(commands.delete(b"e/2"))
    put(b"e/1", b"third", b"third")
    for value in (*proclaimed, b"second", b"third", b"third"):
        assert (await anext(observer)).kv.value == value

    etcd.store.apply(commands.delete(b"e/1"))
    put(b"e/3", b"compacted", b"current")
    etcd.store.apply(commands.compact(etcd.store.machine.revision))
    assert (await anext(observer)).kv.value == b"current"
    await observer.aclose()
