"""The same random requests go to this server and to etcd, and the responses must be equal.

Revisions are relative to the start of a sequence, and leases are numbered in the order granted. Cluster and member ids
are ignored.
"""

import asyncio
import base64
from collections.abc import Iterator
from typing import Any, NamedTuple

import grpc
import pytest
import uvloop
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.etcd.methods import METHODS
from kvstore.etcd.proto import rpc_pb2
from kvstore.etcd.records import inside, span
from tests.support.programs.etcd import MISSING_MESSAGE, PROGRAM, Etcd, Stub, channel
from tests.support.security.etcd_permissions import PERMISSION_CASES, check_range_permissions
from tests.support.servers.etcd_server import EtcdFixture

pytestmark = pytest.mark.skipif(PROGRAM is None, reason=MISSING_MESSAGE)

REQUESTS = {method.short: method.request for method in METHODS.values()}
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
KEYS = [b"a", b"aa", b"ab", b"b", b"c"]


class Revision(NamedTuple):
    """A revision, as an offset from the start of the sequence."""

    offset: int


class Lease(NamedTuple):
    """Refers to a granted lease by its position in the order of granting, since the two servers use different ids."""

    ordinal: int


# The requests.


def optional_fields(**optional: Any) -> st.SearchStrategy[dict[str, Any]]:
    """Any subset of these fields."""
    return st.fixed_dictionaries({}, optional=optional)


def with_fields(required: dict[str, Any], **optional: Any) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries(required, optional=optional)


keys = st.sampled_from(KEYS)
values = st.sampled_from([b"", b"1", b"2"])
bounds = [b"b", b"c", b"a", b"ab"]
range_ends = st.sampled_from([*bounds, b"\0"])
always_true = st.just(True)
revisions = st.builds(Revision, st.integers(-1, 12))
leases = st.builds(Lease, st.integers(0, 3))

puts = with_fields({"key": keys, "value": values}, lease=leases, prev_kv=always_true)
deletes = with_fields({"key": keys}, range_end=range_ends, prev_kv=always_true)
ranges = with_fields(
    {"key": keys},
    range_end=range_ends,
    limit=st.integers(0, 3),
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
    serializable=always_true,
    keys_only=always_true,
    count_only=always_true,
    min_mod_revision=revisions,
    max_mod_revision=revisions,
    min_create_revision=revisions,
    max_create_revision=revisions,
)
compares = st.one_of(
    *(
        st.fixed_dictionaries({"key": keys, "result": st.integers(0, 3), "target": st.just(target), member: to})
        for target, member, to in (
            (0, "version", st.integers(0, 3)),
            (1, "create_revision", st.one_of(revisions, st.just(0))),
            (2, "mod_revision", st.one_of(revisions, st.just(0))),
            (3, "value", values),
            (4, "lease", st.one_of(leases, st.just(0))),
        )
    )
)


# Here a nested transaction deletes nothing that the outer one deletes. Also, etcd does not detect that a delete to the
# end of the keyspace overlaps a put in the same list.
bounded_deletes = with_fields({"key": keys}, range_end=st.sampled_from(bounds), prev_kv=always_true)


def transactions(**kinds: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    kinds |= {"request_range": ranges, "request_put": puts}
    steps = st.lists(st.one_of(*(st.fixed_dictionaries({name: kind}) for name, kind in kinds.items())), max_size=4)
    return optional_fields(compare=st.lists(compares, max_size=2), success=steps, failure=steps)


past_revisions = st.builds(Revision, st.integers(0, 12))  # an offset of -1 can give 0, which means the present
past_keys = with_fields({"key": keys, "revision": past_revisions}, serializable=always_true, keys_only=always_true)
past_reads = st.lists(with_fields({"request_range": past_keys}), min_size=1, max_size=3)

requests = st.one_of(
    st.tuples(st.just("Txn"), with_fields({"success": past_reads})),
    st.tuples(
        st.just("Put"),
        with_fields({"key": keys, "value": values}, lease=leases, prev_kv=always_true, ignore_lease=always_true),
    ),
    st.tuples(
        st.just("Put"), with_fields({"key": keys, "ignore_value": always_true}, lease=leases, prev_kv=always_true)
    ),
    st.tuples(st.just("DeleteRange"), deletes),
    st.tuples(st.just("Range"), ranges),
    st.tuples(
        st.just("Range"),
        with_fields({"key": keys, "revision": revisions}, range_end=range_ends, limit=st.integers(0, 3)),
    ),
    st.tuples(st.just("Txn"), transactions(request_delete_range=bounded_deletes, request_txn=transactions())),
    st.tuples(st.just("Compact"), with_fields({"revision": revisions})),
    st.tuples(st.just("LeaseGrant"), with_fields({"TTL": st.integers(100, 200)})),
    st.tuples(st.just("LeaseRevoke"), with_fields({"ID": leases})),
    st.tuples(st.just("LeaseTimeToLive"), with_fields({"ID": leases}, keys=always_true)),
    st.tuples(st.just("LeaseKeepAlive"), with_fields({"ID": leases})),
    st.tuples(st.just("LeaseLeases"), optional_fields()),
)
watches = st.tuples(
    st.just("Watch"),
    with_fields(
        {"key": keys},
        range_end=range_ends,
        start_revision=revisions,
        prev_kv=always_true,
        filters=st.sampled_from([[0], [1]]),
    ),
)


# The servers.

_REVISION_FIELDS = {"revision", "create_revision", "mod_revision", "compact_revision"}
_LEASE_FIELDS = {"lease", "ID"}
_NO_LEASE = 77


class ServerUnderTest:
    """One of the two servers, and its state since the start of a sequence."""

    def __init__(self, stub: Stub) -> None:
        self.stub = stub
        self.start_revision = 0
        self.leases: list[int] = []
        self.stream: Any = None
        self.events: dict[int, list[Any]] = {}
        """The events that each watch has delivered, by watch id."""
        self.compacted = 0

    async def begin_example(self) -> None:
        for lease in (await self.stub.LeaseLeases(rpc_pb2.LeaseLeasesRequest())).leases:
            await self.stub.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=lease.ID))
        self.leases = []
        await self.stub.put(b"a")
        self.start_revision = (await self.stub.DeleteRange(rpc_pb2.DeleteRangeRequest(**ALL_KEYS))).header.revision

    def end_example(self) -> None:
        if self.stream is not None:
            self.stream.cancel()
        self.stream = None
        self.events = {}
        self.compacted = 0

    def localize(self, request: Any) -> Any:
        """Translates a request to this server's revisions and lease ids."""
        if isinstance(request, Revision):
            return self.start_revision + request.offset
        if isinstance(request, Lease):
            return self.leases[request.ordinal % len(self.leases)] if self.leases else _NO_LEASE
        if isinstance(request, dict):
            return {name: self.localize(member) for name, member in request.items()}
        return [self.localize(each) for each in request] if isinstance(request, list) else request

    def normalize(self, response: Any, name: str = "") -> Any:
        """Normalizes a response by removing this server's revisions and lease ids."""
        if isinstance(response, Message):
            return self.normalize(MessageToDict(response, preserving_proto_field_name=True))
        if isinstance(response, dict):
            if name == "header":
                response = {"revision": response["revision"]} if "revision" in response else {}
            return {name: self.normalize(member, name) for name, member in response.items()}
        if isinstance(response, list):
            return [self.normalize(each) for each in response]
        if name in _REVISION_FIELDS:
            return int(response) - self.start_revision
        if name in _LEASE_FIELDS:
            return self.leases.index(int(response)) if int(response) in self.leases else "none"
        return response

    async def call(self, method: str, fields: dict[str, Any]) -> Any:
        request = REQUESTS[method](**self.localize(fields))
        try:
            if method == "LeaseKeepAlive":
                response = await anext(aiter(self.stub.LeaseKeepAlive(iter([request]))))
            else:
                response = await getattr(self.stub, method)(request)
        except grpc.aio.AioRpcError as error:
            return error.code().name, error.details()

        if method == "LeaseGrant":
            self.leases.append(response.ID)
        elif method == "Compact":
            self.compacted = request.revision
        elif method == "LeaseLeases":
            response.leases.sort(key=lambda lease: self.leases.index(lease.ID))  # etcd sorts them by expiry
        elif method == "LeaseTimeToLive" and response.TTL > 0:
            assert response.grantedTTL - 5 <= response.TTL <= response.grantedTTL
            response.TTL = response.grantedTTL
            response.keys.sort()  # etcd returns them in the random order of a map
        return self.normalize(response)

    async def watch(self, fields: dict[str, Any]) -> Any:
        """Creates another watch on the same stream."""
        if self.stream is None:
            self.stream = self.stub.Watch()
        await self.stream.write(rpc_pb2.WatchRequest(create_request=self.localize(fields)))
        while not (response := await self._next()).created:
            pass
        if not response.canceled:
            self.events[response.watch_id] = []
        return response.watch_id, response.canceled, response.cancel_reason

    async def _next(self) -> Any:
        async with asyncio.timeout(10):
            response = await self.stream.read()
        if not response.created:
            events = self.events[response.watch_id]
            # Only since 3.4.36 and 3.5.18 does etcd report the deletes of the compacted revision.
            comparable = [
                each for each in response.events if not (each.type and each.kv.mod_revision == self.compacted)
            ]
            events += [self.normalize(event) for event in comparable]
            if response.canceled:
                events.append({"ended": self.normalize(response.compact_revision, "compact_revision")})
        return response

    async def events_until(self, last: dict[int, tuple[str, int]]) -> dict[int, list[Any]]:
        """Waits until each watch has delivered its event in `last`, given as key and revision.

        Returns the events of each watch.
        """
        for number, event in last.items():
            while not any("ended" in each or _key_and_revision(each["kv"]) == event for each in self.events[number]):
                await self._next()
        return self.events


def _key_and_revision(kv: dict[str, Any]) -> tuple[str, int]:
    return kv["key"], kv["mod_revision"]


class ServerPair:
    """etcd and this project's etcd server."""

    def __init__(self, etcd: ServerUnderTest, ours: ServerUnderTest) -> None:
        self.etcd = etcd
        self.ours = ours
        self._watches: dict[int, dict[str, Any]] = {}

    async def compare(self, sequence: list[tuple[str, dict[str, Any]]]) -> None:
        await asyncio.gather(self.etcd.begin_example(), self.ours.begin_example())
        try:
            for method, fields in sequence:
                if method == "Watch":
                    number, refused, _ = await self.assert_same("watch", fields)
                    if not refused:
                        self._watches[number] = fields
                    continue
                if method == "Compact":
                    await self.compare_watch_events()  # or receiving the compacted events would be a race
                await self.assert_same("call", method, fields)
            await self.compare_watch_events()
        finally:
            self._watches = {}
            self.etcd.end_example()
            self.ours.end_example()

    async def assert_same(self, call: str, *arguments: Any) -> Any:
        expected, actual = await asyncio.gather(
            getattr(self.etcd, call)(*arguments), getattr(self.ours, call)(*arguments)
        )
        assert actual == expected, f"{arguments}: {actual} and not {expected}"
        return actual

    async def compare_watch_events(self) -> None:
        """Changes every key twice, so that every watch has events, and checks that both servers delivered the same."""
        if not self._watches:
            return

        puts = {
            key: (await self.assert_same("call", "Put", {"key": key, "value": b"last"}))["header"]["revision"]
            for key in KEYS
        }
        deleted = (await self.assert_same("call", "DeleteRange", ALL_KEYS))["header"]["revision"]

        last = {}
        for number, request in self._watches.items():
            covered = [key for key in KEYS if inside(key, span(request["key"], request.get("range_end", b"")))]
            if covered:
                revision = puts[covered[-1]] if request.get("filters") == [1] else deleted
                if request.get("start_revision", Revision(0)).offset <= revision:
                    last[number] = base64.b64encode(covered[-1]).decode(), revision
        await self.assert_same("events_until", last)


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    """One event loop for all sequences: they share connections."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield runner


@pytest.fixture(scope="module")
def server_pair(runner: asyncio.Runner, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerPair]:
    async def connect(address: str) -> ServerUnderTest:
        return ServerUnderTest(Stub(channel(address)))

    node = EtcdFixture()
    runner.run(node.server.start())
    with Etcd(tmp_path_factory.mktemp("etcd")) as real:
        etcd, ours = (runner.run(connect(at)) for at in (real.address, "{}:{}".format(*node.server.address)))
        yield ServerPair(etcd, ours)
        for each in (etcd, ours):
            runner.run(each.stub.channel.close())
    runner.run(node.server.close())


def compare(runner: asyncio.Runner, server_pair: ServerPair, sequences: st.SearchStrategy[Any], count: int) -> None:
    @settings(max_examples=count, deadline=None, derandomize=count < 100, suppress_health_check=list(HealthCheck))
    @given(sequences)
    def same(sequence: list[tuple[str, dict[str, Any]]]) -> None:
        runner.run(server_pair.compare(sequence))

    same()


@pytest.mark.parametrize("count", [20, pytest.param(3_000, marks=pytest.mark.long)])
def test_random_requests_match_etcd(runner: asyncio.Runner, server_pair: ServerPair, count: int) -> None:
    compare(runner, server_pair, st.lists(requests, max_size=12), count)


@pytest.mark.parametrize("count", [5, pytest.param(500, marks=pytest.mark.long)])
def test_watches_match_etcd(runner: asyncio.Runner, server_pair: ServerPair, count: int) -> None:
    compare(runner, server_pair, st.lists(st.one_of(watches, requests), min_size=3, max_size=12), count)


def test_permissions_match_etcd(runner: asyncio.Runner, server_pair: ServerPair) -> None:
    """etcd's behaviour is the reference. Before 3.5.33, a user who could watch a key could watch all later keys too."""
    bounded_cases = [case for case in PERMISSION_CASES if case[1][1] != "\0"]
    runner.run(check_range_permissions(server_pair.etcd.stub, bounded_cases))
