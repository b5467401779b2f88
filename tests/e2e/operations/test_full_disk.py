"""When the disks of a majority are full, writes get status 507, while reads and deletes continue.

Recovery needs no restart.
"""

import asyncio
import resource
import time

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient
from kvstore.errors import StorageFull
from kvstore.limits import SEGMENT_BYTES, VALUE_BYTES_MAX

PATIENCE_S = 30.0
VALUE = b"v" * VALUE_BYTES_MAX


def limit_file_size(cluster: Cluster, names: list[str], size: int = SEGMENT_BYTES - 1) -> None:
    """Simulate a full disk without privileges: these nodes can write to their journal segments, but allocate none."""
    for name in names:
        process = cluster.process(name)
        assert process is not None
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


async def test_majority_with_full_disks_refuses_only_puts_and_recovers_without_restart(
    steady_cluster: ClusterFactory,
) -> None:
    cluster = steady_cluster(3)
    leader = cluster.wait_leader()
    full = [name for name in cluster.topology.names if name != leader]
    acknowledged = []

    async with AsyncClient(cluster.topology.endpoints, timeout_s=20) as client:
        limit_file_size(cluster, full)
        refused: StorageFull | None = None
        for number in range(4 * SEGMENT_BYTES // VALUE_BYTES_MAX):
            key = b"key%d" % number
            try:
                await client.put(key, VALUE)
                acknowledged.append(key)
            except StorageFull as error:
                refused = error
                break

        assert refused is not None, "the disks never filled up: the test shows nothing"
        assert refused.outcome == "not_applied"
        assert len(acknowledged) * VALUE_BYTES_MAX > SEGMENT_BYTES // 2
        assert await client.get_value(acknowledged[0]) == VALUE
        deleted_key = acknowledged.pop()
        assert (await client.delete(deleted_key)).outcome == "committed"

        limit_file_size(cluster, full, resource.RLIM_INFINITY)
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                await client.put(b"after", b"room", level="all")
                break
            except StorageFull:
                assert time.monotonic() < deadline
                await asyncio.sleep(0.05)  # free space is noticed at a heartbeat, which cannot be observed

        for name in cluster.topology.names:
            async with AsyncClient([cluster.topology.node(name).http], timeout_s=PATIENCE_S) as node_client:
                for key in acknowledged:
                    assert await node_client.get_value(key) == VALUE
                assert await node_client.get(deleted_key) is None


@pytest.mark.long
@pytest.mark.parametrize("victim_leads", [True, False])
async def test_one_full_disk_does_not_stop_the_cluster(kv_cluster: ClusterFactory, victim_leads: bool) -> None:
    cluster = kv_cluster(3)
    leader = cluster.wait_leader()
    victim = next(name for name in cluster.topology.names if (name == leader) is victim_leads)

    async with AsyncClient(cluster.topology.endpoints, timeout_s=20) as client:
        limit_file_size(cluster, [victim])
        for number in range(4 * SEGMENT_BYTES // VALUE_BYTES_MAX):
            await client.put(b"key%d" % number, VALUE)
        limit_file_size(cluster, [victim], resource.RLIM_INFINITY)
        await client.put(b"after", b"room", timeout_s=PATIENCE_S)

    async with AsyncClient([cluster.topology.node(victim).http], timeout_s=PATIENCE_S) as node_client:
        assert await node_client.get_value(b"after") == b"room"
