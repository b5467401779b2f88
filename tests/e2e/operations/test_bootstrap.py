"""Bootstrapping from empty directories: wiped members never form a second cluster, and a new cluster waits for all."""

import shutil

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster, NotReady
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from tests.support.cluster.nodes import wait_for_log
from tests.support.steady import put_everywhere, wait_for


def lose_disks(cluster: Cluster, *names: str) -> None:
    """Kill these nodes and delete their data."""
    for name in names:
        cluster.kill(name)
    for name in names:
        shutil.rmtree(cluster.topology.data_dir(name))
        cluster.topology.log_path(name).unlink()  # the first start may have waited, too


def wait_until_not_ready(cluster: Cluster, names: list[str], reason: str) -> None:
    """Wait until `wait_ready` fails with this reason; a node that is starting or stalled gives another."""

    def reported() -> bool:
        with pytest.raises(NotReady) as error:
            cluster.wait_ready(names, timeout_s=1.0)
        return reason in str(error.value)

    wait_for(reported)


@pytest.mark.long
async def test_wiped_majority_waits_for_the_surviving_member(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    survivor = cluster.wait_leader()
    lost = [name for name in cluster.topology.names if name != survivor]
    async with AsyncClient(cluster.topology.endpoints) as client:
        await put_everywhere(client, b"kept", b"1")

    lose_disks(cluster, *lost)
    for name in lost:
        cluster.start(name)

    for name in lost:
        await wait_for_log(cluster, name, "first_election_waits")
        async with AsyncClient([cluster.topology.node(name).http]) as client:
            with pytest.raises((KvError, LocalError)):
                await client.put(b"kept", b"2", timeout_s=1.5)
    wait_until_not_ready(cluster, lost, "has lost its data")
    async with AsyncClient([cluster.topology.node(survivor).http]) as client:
        record = await client.get(b"kept", level="one")
        assert record is not None
        assert record.value == b"1"


@pytest.mark.long
async def test_new_cluster_names_missing_members_and_can_proceed_without_them(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    *present, missing = cluster.topology.names
    lose_disks(cluster, *cluster.topology.names)
    for name in present:
        cluster.start(name)
    for name in present:
        await wait_for_log(cluster, name, "first_election_waits")
    wait_until_not_ready(cluster, present, f"waits for {missing}")

    forced = Cluster.open(cluster.topology.directory, env={"KV_BOOTSTRAP_INCOMPLETE": "true"})
    for name in present:
        forced.kill(name)
        forced.start(name)
    forced.wait_ready(present, timeout_s=20.0)
    async with AsyncClient([cluster.topology.node(name).http for name in present]) as client:
        assert (await client.put(b"k", b"v")).outcome == "committed"

    cluster.start(missing)
    cluster.wait_ready([missing], timeout_s=20.0)
    async with AsyncClient([cluster.topology.node(missing).http]) as client:
        assert await client.get_value(b"k") == b"v"
        await put_everywhere(client, b"k", b"w")
