"""Heavy operations of the etcd protocol, over gRPC.

With this protocol enabled, a cluster keeps a history of a million changes.
"""

import random
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from kvjepsen.overload.operation import (
    CHANGES_MAX,
    CLIENTS,
    PREFIX,
    TIMEOUT_S,
    Operation,
    Run,
    Target,
    client_with_keys,
    current_revision,
    expect_equal,
    key,
    put_keys,
    run_concurrently,
    run_in_batches,
)
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.etcd.proto import rpc_pb2
from kvstore.model.primitives import prefix_end

if TYPE_CHECKING:
    from kvstore.etcd.client import EtcdClient

_WHOLE_RANGE: Final[dict[str, Any]] = {"key": PREFIX.encode(), "range_end": prefix_end(PREFIX.encode())}
_CHANGES_PER_WATCH: Final = 50_000 / 6_000


@asynccontextmanager
async def _open_clients(target: Target) -> AsyncIterator[list[EtcdClient]]:
    assert target.etcd is not None
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(target.access.etcd(target.etcd)) for _ in range(CLIENTS)]


async def _current_etcd_revision(client: AsyncClient) -> int:
    return await current_revision(client) + 1  # an empty etcd is at revision 1


async def _call(client: EtcdClient, method: str, request: Message) -> Any:
    return await client.call(method, request, timeout_s=TIMEOUT_S)


async def _call_from_all_clients(clients: Sequence[EtcdClient], method: str, request: Message) -> Any:
    """Sends the request from every client at once. Returns one of the responses."""
    return (await run_concurrently(_call(client, method, request) for client in clients))[0]


def _open_watches(client: EtcdClient, numbers: Sequence[int], start: int = 0) -> AsyncGenerator[Any]:
    """Open one gRPC stream with a watch for each of these keys."""
    creations = (rpc_pb2.WatchCreateRequest(key=key(number).encode(), start_revision=start) for number in numbers)
    return client.watch(*(rpc_pb2.WatchRequest(create_request=creation) for creation in creations))


async def _read_watch_responses(stream: AsyncGenerator[Any], *, created: int = 0, events: int = 0) -> None:
    """Read until `created` watches were confirmed and `events` events have arrived."""
    while created > 0 or events > 0:
        response = await anext(stream)
        expect_equal(f"a watch is cancelled ({response.cancel_reason})", response.canceled, False)
        if response.created:
            created -= 1
        events -= len(response.events)
    expect_equal("surplus events", -events, 0)


@asynccontextmanager
async def _watch_fanout(target: Target, watches: int) -> AsyncIterator[Run]:
    """One write of 100 kB to a key with many watches."""
    async with client_with_keys(target) as writer, _open_clients(target) as clients, AsyncExitStack() as stack:
        per_client = watches // CLIENTS
        key_numbers = [0] * per_client  # every watch is of the same key
        streams = [await stack.enter_async_context(aclosing(_open_watches(client, key_numbers))) for client in clients]
        await run_concurrently(_read_watch_responses(stream, created=per_client) for stream in streams)

        async def run() -> None:
            await writer.put(key(0), random.randbytes(100_000))
            await run_concurrently(_read_watch_responses(stream, events=per_client) for stream in streams)

        yield run


@asynccontextmanager
async def _watch_resume(target: Target, watches: int) -> AsyncIterator[Run]:
    """Many watches, each of one key, resume at once from an old revision. 6,000 watches replay 50,000 changes."""
    async with client_with_keys(target) as writer, _open_clients(target) as clients:
        start = await _current_etcd_revision(writer) + 1
        changed = [number % watches for number in range(round(watches * _CHANGES_PER_WATCH))]
        await put_keys(writer, changed)

        async def resume(index: int) -> None:
            numbers = range(index, watches, CLIENTS)
            async with aclosing(_open_watches(clients[index], numbers, start)) as stream:
                await _read_watch_responses(
                    stream, created=len(numbers), events=sum(number in numbers for number in changed)
                )

        async def run() -> None:
            await run_concurrently(map(resume, range(CLIENTS)))

        yield run


@asynccontextmanager
async def _prepare_range(target: Target, count: int) -> AsyncIterator[Run]:
    """Several clients read a whole key range. The range is then read sorted, without and with a limit."""
    async with client_with_keys(target, count), _open_clients(target) as clients:

        async def run() -> None:
            response = await _call_from_all_clients(clients[:4], "Range", rpc_pb2.RangeRequest(**_WHOLE_RANGE))
            expect_equal("records", len(response.kvs), count)

            for limit in (0, count // 3):  # 0 means no limit
                request = rpc_pb2.RangeRequest(**_WHOLE_RANGE, sort_target="MOD", sort_order="DESCEND", limit=limit)
                response = await _call(clients[0], "Range", request)
                expect_equal("sorted records", len(response.kvs), limit or count)

        yield run


@asynccontextmanager
async def _range_past(target: Target, count: int) -> AsyncIterator[Run]:
    """Read key ranges at old revisions, after many keys have changed."""
    async with client_with_keys(target, CLIENTS) as writer, _open_clients(target) as clients:
        past_revision = await _current_etcd_revision(writer)
        await put_keys(writer, range(count))

        async def run() -> None:
            # Every second client reads one revision further back.
            requests = [
                rpc_pb2.RangeRequest(**_WHOLE_RANGE, revision=past_revision - number % 2) for number in range(CLIENTS)
            ]
            first, *_ = await run_concurrently(
                _call(client, "Range", request) for client, request in zip(clients, requests, strict=True)
            )
            expect_equal("records of the past", len(first.kvs), CLIENTS)

        yield run


@asynccontextmanager
async def _prepare_transaction(target: Target, count: int) -> AsyncIterator[Run]:
    """Several clients send transactions that read a key range. Then one delete returns all the removed keys."""
    async with client_with_keys(target, count), _open_clients(target) as clients:

        async def run() -> None:
            read = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(**_WHOLE_RANGE))])
            result = await _call_from_all_clients(clients, "Txn", read)
            expect_equal("records", len(result.responses[0].response_range.kvs), count)

            deleted = await _call(clients[0], "DeleteRange", rpc_pb2.DeleteRangeRequest(**_WHOLE_RANGE, prev_kv=True))
            expect_equal("deleted records", len(deleted.prev_kvs), count)

        yield run


@asynccontextmanager
async def _prepare_leases(target: Target, count: int) -> AsyncIterator[Run]:
    """List many leases. Then read and revoke one lease that has many keys."""
    async with client_with_keys(target), _open_clients(target) as clients:
        client = clients[0]
        leases = await run_in_batches(count, lambda _: _call(client, "LeaseGrant", rpc_pb2.LeaseGrantRequest(TTL=600)))
        large_lease_id = leases[0].ID
        await run_in_batches(
            count, lambda n: _call(client, "Put", rpc_pb2.PutRequest(key=key(n).encode(), lease=large_lease_id))
        )

        async def run() -> None:
            listed = await _call_from_all_clients(clients, "LeaseLeases", rpc_pb2.LeaseLeasesRequest())
            expect_equal(
                "unlisted leases", {lease.ID for lease in leases} - {lease.ID for lease in listed.leases}, set()
            )

            large_lease = await _call_from_all_clients(
                clients, "LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest(ID=large_lease_id, keys=True)
            )
            expect_equal("keys of a lease", len(large_lease.keys), count)
            await _call(client, "LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=large_lease_id))

        yield run
        # `run` has revoked the first lease.
        await run_in_batches(
            count - 1, lambda n: _call(client, "LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=leases[n + 1].ID))
        )


@asynccontextmanager
async def _prepare_compaction(target: Target, count: int) -> AsyncIterator[Run]:
    """Compact a long revision history."""
    async with client_with_keys(target) as writer, _open_clients(target) as clients:
        await put_keys(writer, (number % 1_000 for number in range(count)))

        async def run() -> None:
            await _call(clients[0], "Compact", rpc_pb2.CompactionRequest(revision=await _current_etcd_revision(writer)))

        yield run


_WATCHES_MAX: Final = limits.WATCHES_MAX - 192  # leave some watches for the run's workloads

# The two numbers of each operation are its typical and its largest size.
OPERATIONS: Final = (
    Operation("etcd-watch-fanout", "etcd", ("Watch",), 3_000, _WATCHES_MAX, _watch_fanout),
    Operation("etcd-watch-resume", "etcd", ("Watch",), 6_000, _WATCHES_MAX, _watch_resume),
    Operation("etcd-range", "etcd", ("Range",), 20_000, 200_000, _prepare_range),
    Operation("etcd-range-past", "etcd", ("Range",), 40_000, 400_000, _range_past),
    Operation("etcd-transaction", "etcd", ("Txn", "DeleteRange"), 1_000, CHANGES_MAX, _prepare_transaction),
    Operation(
        "etcd-leases", "etcd", ("LeaseLeases", "LeaseTimeToLive", "LeaseRevoke"), 1_000, CHANGES_MAX, _prepare_leases
    ),
    Operation("etcd-compact", "etcd", ("Compact",), 50_000, 500_000, _prepare_compaction),
)
