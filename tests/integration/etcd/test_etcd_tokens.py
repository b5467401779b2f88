"""A token from `Authenticate` lives while it is used, and every kind of revocation still ends it."""

import asyncio

import grpc
import pytest

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.etcd.members import Members
from kvstore.etcd.proto import rpc_pb2
from kvstore.etcd.proto.election_pb2 import LeaderRequest
from kvstore.etcd.proto.lock_pb2 import LockRequest, UnlockRequest
from kvstore.etcd.server import EtcdServer
from kvstore.model.auth import AUTH_DISABLE, AUTH_ENABLE, KEY_ADD, USER_DELETE, USER_PASSWORD, USER_REVOKE
from kvstore.node.local import token_renewals
from kvstore.telemetry.metrics import Metrics
from tests.support.programs.etcd import Stub, channel
from tests.support.security.tokens import FakeClock
from tests.support.servers.accounts import ROOT_PASSWORD, ROOT_PASSWORD_RECORD, Accounts
from tests.support.servers.etcd_server import FakeConsensus
from tests.support.steady import PATIENCE_S, eventually

LIFETIME_S = 10_000
REVOCATIONS = {
    "user deleted": (USER_DELETE, "app"),
    "password changed": (USER_PASSWORD, "app", ROOT_PASSWORD_RECORD),
    "role revoked": (USER_REVOKE, "app", "apps"),
    "key forgotten": (KEY_ADD, bytes(32), 1),
}
WATCH = rpc_pb2.WatchRequest(create_request={"key": b"a/1"})


class Node(Accounts):
    """It has a clock that tests advance, and the user `app`. The key a/1 holds the lock "a"."""

    stub: Stub

    def __init__(self):
        super().__init__()
        self.clock = FakeClock()
        self.gate = Authenticator(self.store, clock=self.clock, token_s=LIFETIME_S)
        self.add_user("app", "apps", ["read", "write", "delete", "watch", "lease"], b"a/")
        self.change(USER_PASSWORD, "app", ROOT_PASSWORD_RECORD)

    async def log_in(self):
        """The metadata with a new token of `app`."""
        response = await self.stub.Authenticate(rpc_pb2.AuthenticateRequest(name="app", password=ROOT_PASSWORD))
        return [("token", response.token)]

    async def read_after(self, lifetimes, metadata):
        self.clock.s += lifetimes * LIFETIME_S
        await self.stub.Range(rpc_pb2.RangeRequest(key=b"a/1"), metadata=metadata)

    async def idle_for_three_lifetimes(self):
        """Advance the clock in steps, and wait for an open call to renew its token after each."""
        expiries = self.store.token_renewals.expiries
        for _ in range(4):
            self.clock.s += 0.75 * LIFETIME_S
            await eventually(lambda: max(expiries.values()) > self.gate.now_s() + 0.9 * LIFETIME_S)

    async def watch(self, metadata):
        stream = self.stub.Watch(metadata=metadata, timeout=PATIENCE_S)
        await stream.write(WATCH)
        assert not (await stream.read()).canceled
        return stream

    async def idle_watch_stream(self, metadata):
        stream = await self.watch(metadata)
        await stream.write(rpc_pb2.WatchRequest(cancel_request={"watch_id": 0}))
        assert (await stream.read()).canceled
        return stream

    async def observe(self, metadata):
        stream = self.stub.Observe(LeaderRequest(name=b"a"), metadata=metadata, timeout=PATIENCE_S)
        assert (await stream.read()).kv.key == b"a/1"
        return stream


@pytest.fixture
async def node():
    node = Node()
    members = Members(FakeConsensus(), "the cluster", lambda: 4096)
    server = EtcdServer(node.store, Metrics(), members=members, listen=("127.0.0.1", 0), gate=node.gate, drain_s=0)
    await server.start()
    async with channel("{}:{}".format(*server.address)) as connection:
        node.stub = Stub(connection)
        yield node
    await server.close()


def refused():
    return pytest.raises(grpc.aio.AioRpcError, match=r"invalid auth token|permission denied")


async def assert_ends_for_a_new_login(stream):
    with pytest.raises(grpc.aio.AioRpcError, match="log in again") as ended:
        await stream.read()
    assert ended.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_token_expires_only_when_unused(node):
    unused = await node.log_in()
    node.clock.s += 1
    token = await node.log_in()

    for lifetimes in (0.95, 0.09, 0.95, 0.95):
        await node.read_after(lifetimes, token)

    with refused():
        await node.read_after(0, unused)
    for lifetimes in (1.11, 0):  # a refused request renews nothing
        with refused():
            await node.read_after(lifetimes, token)


async def test_token_of_the_http_api_expires_although_it_is_used(node):
    token, _ = await node.gate.login("app", ROOT_PASSWORD, "127.0.0.1", PATIENCE_S)
    await node.read_after(0.6, [("token", token)])
    with refused():
        await node.read_after(0.6, [("token", token)])


async def test_busy_token_is_renewed_ten_times_in_a_lifetime(node):
    token = await node.log_in()
    renewals = []
    node.store.token_renewals.observers.append(renewals.extend)
    for _ in range(30):
        await node.read_after(0.034, token)
    assert len(renewals) == 10


async def test_full_table_drops_the_token_that_was_renewed_longest_ago(node, monkeypatch):
    monkeypatch.setattr(token_renewals, "TOKENS_MAX", 2)
    tokens = []
    for _ in range(3):
        node.clock.s += 1
        tokens.append(await node.log_in())

    for position in (0, 1, 0, 2):
        await node.read_after(0.2, tokens[position])
    await node.read_after(0.3, tokens[0])

    with refused():
        await node.read_after(0, tokens[1])


@pytest.mark.parametrize("method", ["Watch", "LeaseKeepAlive", "Observe"])
async def test_stream_uses_its_token_until_it_ends(node, method):
    node.gate.renewal_interval_s = 0.005
    token = await node.log_in()
    request = [LeaderRequest(name=b"a")] if method == "Observe" else []
    stream = getattr(node.stub, method)(*request, metadata=token)
    await eventually(lambda: node.store.token_renewals.expiries)

    await node.idle_for_three_lifetimes()
    await node.read_after(0, token)

    stream.cancel()
    await eventually(lambda: not any("_keep_renewing" in repr(task) for task in asyncio.all_tasks()))


async def test_waiter_gets_the_lock_after_three_lifetimes_and_can_release_it(node):
    node.gate.renewal_interval_s = 0.005
    token = await node.log_in()
    waiting = node.stub.Lock(LockRequest(name=b"a"), metadata=token)
    await eventually(lambda: len(node.store.watches))

    await node.idle_for_three_lifetimes()
    await node.stub.Unlock(UnlockRequest(key=b"a/1"), metadata=[("token", node.token("root"))])
    await node.stub.Unlock(UnlockRequest(key=(await waiting).key), metadata=token)


@pytest.mark.parametrize("revocation", REVOCATIONS)
async def test_revocation_ends_a_renewed_token_and_its_watch(node, revocation):
    token = await node.log_in()
    for _ in range(2):
        await node.read_after(0.9, token)
    stream = await node.watch(token)

    node.change(*REVOCATIONS[revocation])

    if revocation == "role revoked":
        assert (await stream.read()).canceled
    else:
        await assert_ends_for_a_new_login(stream)
    assert (await node.stub.Watch(iter([WATCH]), metadata=token).read()).canceled  # so its client does not loop
    with refused():
        await node.read_after(0, token)


@pytest.mark.parametrize("at_once", [False, True])
async def test_later_rotation_does_not_hide_a_forgotten_key_from_a_watch(node, at_once):
    stream = await node.watch(await node.log_in())
    if at_once:  # as in a snapshot: the authenticator never sees the state between the two
        node.store.auth.keys = [(node.store.auth.keys[-1][0] + 1, bytes(32))]
    else:
        node.change(*REVOCATIONS["key forgotten"])
    node.change(KEY_ADD, b"k" * 32, 0)

    await node.stub.Put(rpc_pb2.PutRequest(key=b"a/1"), metadata=[("token", node.token("root"))])
    await assert_ends_for_a_new_login(stream)


@pytest.mark.parametrize("kind", ["watch", "observe", "idle_watch_stream"])
@pytest.mark.parametrize("change", ["auth enabled", "key forgotten"])
async def test_stream_of_a_valid_user_ends_so_that_it_can_resume(node, kind, change):
    open_stream = getattr(node, kind)
    if change == "auth enabled":
        node.change(AUTH_DISABLE)
        stream = await open_stream([])
        node.change(AUTH_ENABLE, bytes(32), ROOT_PASSWORD_RECORD)
    else:
        stream = await open_stream(await node.log_in())
        node.change(*REVOCATIONS[change])

    if kind == "idle_watch_stream":
        await stream.write(WATCH)
    await assert_ends_for_a_new_login(stream)
    await open_stream(await node.log_in())


async def test_login_at_a_lagging_node_waits_for_auth_to_be_enabled(node):
    node.change(AUTH_DISABLE)
    node.store.gate = asyncio.Event()
    node.store.entered.clear()
    login = asyncio.create_task(node.log_in())
    await eventually(lambda: login.done() or node.store.entered.is_set())

    node.change(AUTH_ENABLE, bytes(32), ROOT_PASSWORD_RECORD)
    node.store.gate.set()
    await node.watch(await login)


@pytest.mark.parametrize("kind", ["watch", "observe"])
async def test_quiet_stream_ends_with_the_fixed_lifetime_of_its_token(node, kind, monkeypatch):
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.01)
    monkeypatch.setattr(limits, "ETCD_WATCH_PROGRESS_S", 3_600)
    # A watch sleeps until its token is due, so that must be soon. Real time must not expire the token before it opens.
    monkeypatch.setattr(node.clock, "wall_ms", lambda: int(node.clock.s * 1000))

    stream = await getattr(node, kind)([("token", node.token("app", ttl_s=1))])
    node.clock.s += 2
    await assert_ends_for_a_new_login(stream)


async def test_observer_outlasts_rotations_of_the_signing_key(node):
    stream = await node.observe(await node.log_in())
    for number in range(2):
        node.change(KEY_ADD, bytes([number]) * 32, 0)

    root = [("token", node.token("root"))]
    await node.stub.Put(rpc_pb2.PutRequest(key=b"a/2"), metadata=root)
    await node.stub.Unlock(UnlockRequest(key=b"a/1"), metadata=root)
    assert (await stream.read()).kv.key == b"a/2"


async def test_watch_outlasts_rotations_of_the_signing_key_but_its_token_does_not(node):
    token = await node.log_in()
    stream = await node.watch(token)

    for number in range(2):
        await node.read_after(0, token)
        node.change(KEY_ADD, bytes([number]) * 32, 0)

    with refused():
        await node.read_after(0, token)
    await node.stub.Put(rpc_pb2.PutRequest(key=b"a/1"), metadata=[("token", node.token("root"))])
    assert (await stream.read()).events


@pytest.mark.parametrize("has_lease", [True, False])
@pytest.mark.parametrize("reason", ["token expired", *REVOCATIONS])
async def test_refused_waiter_leaves_the_queue(node, reason, has_lease, monkeypatch):
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.01)
    stub = node.stub
    token = [("token", node.token("app", ttl_s=LIFETIME_S))]
    lease = (await stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=600), metadata=token)).ID
    waiting = stub.Lock(LockRequest(name=b"a", lease=lease if has_lease else 0), metadata=token, timeout=PATIENCE_S)
    await eventually(lambda: len(node.store.watches))

    if reason in REVOCATIONS:
        node.change(*REVOCATIONS[reason])
    else:
        node.clock.s += LIFETIME_S

    with refused():
        await waiting

    root = [("token", node.token("root"))]
    queue = await stub.Range(rpc_pb2.RangeRequest(key=b"a/", range_end=b"a0"), metadata=root)
    assert [each.key for each in queue.kvs] == [b"a/1"]
    leases = await stub.LeaseLeases(rpc_pb2.LeaseLeasesRequest(), metadata=root)
    assert [each.ID for each in leases.leases] == [lease]
