"""Transactions, history, leases, watches, locks and elections through both clients, while leaders are killed."""

import asyncio
import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient, Client, Leader, WatchEvent, txn
from kvstore.client.txn import Delete, DeleteRange, Get, Put, Range, Txn, exists, mod_revision, value, version
from kvstore.errors import Compacted, KvError, LeaseLost, LeaseNotFound

PATIENCE_S = 30.0
# The TTL of leases that a test outlasts. Two thirds of it cover a stall and an election.
TTL_S = 6


async def kill_leader(cluster: Cluster) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    await asyncio.to_thread(cluster.kill, leader)
    await asyncio.to_thread(cluster.restart, leader)


def test_blocking_client_supports_transactions_history_and_leases(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    with Client(cluster.topology.endpoints, timeout_s=PATIENCE_S, balance="round_robin") as client:
        first = client.put(b"k/\xff", b"\x80", if_absent=True)
        assert first.revision

        result = client.txn(
            [value(b"k/\xff") == b"\x80", ~exists(b"k/2"), version(b"k/\xff") < 2, mod_revision(b"none") == 0],
            [Put(b"k/2", b"two"), Get(b"k/\xff"), Range(prefix=b"l"), Delete(b"m"), Txn(then=[DeleteRange(b"n")])],
            [Get(b"k/2")],
        )

        assert result.succeeded
        assert result.revision == first.revision + 1
        put, got, ranged, deleted, nested = result.results
        assert isinstance(put, txn.PutDone)
        assert put.version == 1
        assert isinstance(got, txn.GetDone)
        assert got.record
        assert got.record.value == b"\x80"
        assert isinstance(ranged, txn.RangeDone)
        assert (ranged.count, ranged.more, ranged.records) == (0, False, [])
        assert deleted == txn.DeleteDone(0)
        assert nested == txn.TxnDone(True, [txn.DeleteDone(0)])

        refused = client.txn([exists(b"none")], [Put(b"k/2", b"three")], [Get(b"k/2")])
        assert not refused.succeeded
        assert isinstance(refused.results[0], txn.GetDone)
        assert client.get_value(b"k/2") == b"two"

        old = client.range(prefix=b"k/", revision=first.revision)
        assert [key for key, _ in old.records] == [b"k/\xff"]
        assert client.get(b"k/2", revision=first.revision) is None
        assert client.delete_range(prefix=b"k/", dry_run=True).deleted == 2
        range_deleted = client.delete_range(start=b"k/", end=b"k0")
        assert (range_deleted.deleted, range_deleted.revision) == (2, result.revision + 1)

        with client.watch(prefix=b"k/", start=first.revision, previous=True) as watch:
            events = [next(watch) for _ in range(4)]
        assert [(each.kind, each.key, each.value, each.revision - first.revision) for each in events] == [
            ("put", b"k/\xff", b"\x80", 0),
            ("put", b"k/2", b"two", 1),
            ("delete", b"k/2", None, 2),
            ("delete", b"k/\xff", None, 2),
        ]
        previous_values = [None if each.previous is None else each.previous.value for each in events]
        assert previous_values == [None, None, b"two", b"\x80"]

        assert client.compact(result.revision) == result.revision
        for endpoint in cluster.topology.endpoints:  # each node applies the compaction before it responds
            with Client([endpoint], timeout_s=PATIENCE_S) as node_client, pytest.raises(Compacted) as compacted:
                node_client.get(b"k/2", revision=first.revision)
            assert compacted.value.revision == result.revision + 1
        with pytest.raises(Compacted) as compacted, client.watch(prefix=b"", start=1):
            pass
        assert compacted.value.revision == result.revision + 1

        lease = client.grant(30)
        client.put(b"leased", b"v", lease=lease)
        status = client.lease_status(lease)
        assert (status.ttl_seconds, status.keys) == (30.0, [b"leased"])
        assert lease in client.leases()
        assert client.keep_alive([lease, 10**9]) == ({lease: 30.0}, [10**9])
        assert client.revoke(lease) == 1

        with pytest.raises(LeaseNotFound):
            client.revoke(lease)
        with pytest.raises(LeaseNotFound):
            client.put(b"leased", b"v", lease=lease)
        assert client.get(b"leased") is None


def test_blocking_client_supports_locks_and_elections(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1)
    with Client(cluster.topology.endpoints, timeout_s=PATIENCE_S) as client:
        with client.lock("l", ttl=30) as lock:
            assert not lock.lost
            assert client.txn([lock.guard], [Put(b"guarded", b"%d" % lock.token)]).succeeded
            waiting = client.lock("l", ttl=30)
            with pytest.raises(TimeoutError):
                waiting.acquire(wait_s=0.1)
            guard = lock.guard
            token = lock.token
        assert not client.txn([guard], [Put(b"guarded", b"late")]).succeeded

        with client.elect("e", b"one") as election:
            assert client.elect("e").leader() == Leader(b"one", election.key, election.token)
            election.proclaim(b"uno")
            observed = client.elect("e").observe()
            assert next(observed) == Leader(b"uno", election.key, election.token)
            assert election.token > token
        assert next(observed) is None
        assert client.leases() == []

        lease = client.lease(ttl=TTL_S)
        lease.begin()
        client.revoke(lease.id)
        assert lease.wait_lost(PATIENCE_S)
        with pytest.raises(LeaseLost):
            lease.__exit__(None, None, None)

        # A watch that waits is ended from another thread.
        watch = client.watch(prefix=b"")
        with watch, ThreadPoolExecutor(1) as pool:
            events = pool.submit(list, watch)
            watch.close()
            assert events.result(10) == []


@pytest.mark.long
async def test_a_watch_a_lease_and_a_lock_outlive_leaders(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    async with AsyncClient(cluster.topology.endpoints, timeout_s=PATIENCE_S, balance="round_robin") as client:
        seen: list[WatchEvent] = []
        watching = asyncio.Event()

        async def follow(watcher: AsyncClient) -> None:
            async with watcher.watch(prefix=b"w/") as events:
                watching.set()
                async for event in events:
                    seen.append(event)
                    if event.key == b"w/end":
                        return

        following = asyncio.create_task(follow(client))
        await watching.wait()

        revisions = []
        async with client.lease(ttl=TTL_S) as lease, client.lock("busy", ttl=TTL_S) as lock:
            outlived = asyncio.create_task(asyncio.sleep(TTL_S))
            await client.put(b"leased", b"v", lease=lease.id)
            for iteration in range(2):
                killing = asyncio.create_task(kill_leader(cluster))
                revisions += [(await client.put(b"w/%d" % (n % 7), b"%d" % iteration)).revision for n in range(100)]
                await killing
                if iteration == 1:
                    await outlived  # only keepalives have kept them so long
                assert not lease.lost
                assert not lock.lost
                assert (await client.txn([lock.guard], [Put(b"count", b"%d" % iteration)])).succeeded
                assert await client.get_value(b"leased") == b"v"

        assert await client.get_value(b"leased") is None
        revisions.append((await client.put(b"w/end", b"")).revision)
        await asyncio.wait_for(following, PATIENCE_S)
        assert [event.revision for event in seen] == revisions


@pytest.mark.long
async def test_keepalive_stream_survives_leader_failures(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    node = next(node for node in cluster.topology.nodes if node.name != cluster.leader())
    async with AsyncClient([node.http], timeout_s=PATIENCE_S) as client:
        lease = await client.grant(4)
        await client.put(b"leased", b"v", lease=lease)

        host, port = node.http.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(
            b"POST /v1/leases/keepalive HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-ndjson\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        await reader.readuntil(b"\r\n\r\n")
        line = b'{"ids":[%d]}\n' % lease

        async def kill_and_outlast_the_ttl() -> None:
            await kill_leader(cluster)
            await asyncio.sleep(4.5)

        killing = None
        while killing is None or not killing.done():
            writer.write(b"%x\r\n%b\r\n" % (len(line), line))
            size = int(await asyncio.wait_for(reader.readline(), PATIENCE_S), 16)
            response = json.loads((await reader.readexactly(size + 2))[:-2])
            assert response.get("gone", []) == []  # renewed or an error, but never expired
            killing = killing or asyncio.create_task(kill_and_outlast_the_ttl())
            await asyncio.sleep(0.2)  # as a client paces itself
        await killing

        assert await client.get_value(b"leased") == b"v"
        writer.close()


@pytest.mark.long
async def test_unread_watch_continues_from_the_history(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    node = cluster.topology.nodes[0]
    async with AsyncClient([node.http], timeout_s=PATIENCE_S) as client, client.watch(prefix=b"w/") as watch:
        with urllib.request.urlopen(f"{node.http}/v1/watch?prefix=w/", timeout=PATIENCE_S) as raw:
            # More than the buffers of two sockets and of one watch hold.
            value = bytes(256 << 10)
            revisions = [(await client.put(b"w/%d" % (n % 9), value)).revision for n in range(100)]
            ids = (int(line[4:]) for line in raw if line.startswith(b"id: "))
            seen = await asyncio.to_thread(lambda: {*takewhile(lambda revision: revision < revisions[-1], ids)})

        assert seen >= set(revisions[:-1])
        received = [(await asyncio.wait_for(anext(watch), PATIENCE_S)).revision for _ in revisions]
        assert received == revisions


@pytest.mark.long
async def test_lock_is_granted_in_order_and_skips_dead_waiters(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    endpoints = cluster.topology.endpoints
    order: list[int] = []
    tokens: list[int] = []
    async with AsyncClient(endpoints, timeout_s=PATIENCE_S) as client:
        dying = AsyncClient(endpoints, timeout_s=PATIENCE_S)
        dead = dying.lock("queue", ttl=4)
        await dead.acquire()

        async def contend(number: int) -> None:
            async with client.lock("queue", ttl=30) as lock:
                order.append(number)
                tokens.append(lock.token)

        waiting = []
        for number in range(5):
            # Watch from a known revision: the waiter may join the queue before the watch is open.
            revision = (await client.range(prefix=b"queue/", limit=1)).revision
            waiting.append(asyncio.create_task(contend(number)))
            async with client.watch(prefix=b"queue/", start=revision + 1) as watch:
                await asyncio.wait_for(anext(watch), PATIENCE_S)
        assert not order

        # Simulate a crash of the holder by stopping its keepalives.
        assert dead._lease._keeping is not None
        dead._lease._keeping.cancel()
        await kill_leader(cluster)
        await asyncio.wait_for(asyncio.gather(*waiting), PATIENCE_S)
        await dying.close()

    assert order == [0, 1, 2, 3, 4]
    assert tokens == sorted(tokens)
    assert tokens[0] > dead.token


@pytest.mark.long
async def test_client_reports_its_lease_lost_in_time_without_a_majority(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    async with AsyncClient(cluster.topology.endpoints, timeout_s=PATIENCE_S) as client:
        lock = client.lock("l", ttl=4)
        await lock.acquire()

        for name in ("n1", "n2"):
            cluster.kill(name)

        assert await lock.wait_lost(10)
        with pytest.raises(LeaseLost):
            lock.check()
        await lock.release()
        with pytest.raises(KvError):
            await client.get(b"k")
