"""A watcher that is disconnected again and again, also by killed leaders, sees every event once, in order."""

import asyncio
import random

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient, AsyncWatch, Put, WatchEvent, WriteResult
from kvstore.client.txn import Put as PutStep

PATIENCE_S = 60.0
BATCH_SIZE = 100


async def write(client: AsyncClient, count: int) -> dict[int, int]:
    """Make `count` writes, some of them in one transaction. Returns the number of events at each revision."""
    expected: dict[int, int] = {}
    keys = [b"w/%d" % number for number in range(BATCH_SIZE)]
    written = 0
    while written < count:
        results = await client.batch([Put(key, b"%d" % written) for key in keys[:-3]])
        for each in results:
            assert isinstance(each, WriteResult), each
            assert each.revision is not None
            expected[each.revision] = expected.get(each.revision, 0) + 1

        several = await client.txn(then=[PutStep(key, b"%d" % written) for key in keys[-3:]])
        expected[several.revision] = 3
        written += BATCH_SIZE
    return expected


async def collect_events(watch: AsyncWatch, seen: list[WatchEvent]) -> None:
    async for event in watch:
        if event.key == b"w/end":
            return
        seen.append(event)


async def disconnect(watch: AsyncWatch, times: int, done: asyncio.Event) -> int:
    """Cut the connection of the watch at random moments, `times` times or until `done` is set."""
    rng = random.Random(7)
    cut = 0
    while cut < times and not done.is_set():
        await asyncio.sleep(rng.uniform(0.0, 0.1))
        stream = watch._connection.stream
        if stream is not None:
            stream.close()
            cut += 1
    return cut


async def kill_leaders(cluster: Cluster, times: int) -> None:
    for _ in range(times):
        leader = cluster.leader()
        if leader is not None:
            await asyncio.to_thread(cluster.kill, leader)
            await asyncio.to_thread(cluster.restart, leader)
        await asyncio.sleep(0.5)


async def check_watch(cluster: Cluster, writes: int, cuts: int, kills: int) -> None:
    endpoints = cluster.topology.endpoints
    async with (
        AsyncClient(endpoints, timeout_s=PATIENCE_S) as writer,
        AsyncClient(endpoints, timeout_s=PATIENCE_S, balance="round_robin") as reader,
    ):
        done = asyncio.Event()
        seen: list[WatchEvent] = []
        async with reader.watch(prefix=b"w/") as watch:
            following = asyncio.create_task(collect_events(watch, seen))
            cutting = asyncio.create_task(disconnect(watch, cuts, done))
            killing = asyncio.create_task(kill_leaders(cluster, kills))
            expected = await write(writer, writes)
            if not cutting.done():
                # The remaining disconnections hit an idle watch, which must survive them too.
                await asyncio.wait_for(cutting, PATIENCE_S)
            done.set()
            assert await cutting == cuts
            await killing

            await writer.put(b"w/end", b"")
            await asyncio.wait_for(following, PATIENCE_S)

    assert sum(expected.values()) == writes
    revisions = [event.revision for event in seen]
    assert revisions == sorted(revision for revision, count in expected.items() for _ in range(count))
    assert len({(event.revision, event.key) for event in seen}) == len(seen) == writes


async def test_watch_delivers_every_event_once_in_order(kv_cluster: ClusterFactory) -> None:
    await check_watch(kv_cluster(3), writes=2_000, cuts=10, kills=1)


@pytest.mark.long
async def test_watch_delivers_every_event_once_across_100_disconnections(kv_cluster: ClusterFactory) -> None:
    await check_watch(kv_cluster(3), writes=50_000, cuts=100, kills=5)
