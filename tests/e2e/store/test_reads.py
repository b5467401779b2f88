"""Linearizable reads on a live cluster write nothing to the log, and concurrent reads share ReadIndex rounds."""

import asyncio

from kvcluster import probe
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.connection import Connection
from kvstore.client import AsyncClient


def metric(cluster: Cluster, node: str, name: str) -> float:
    value = probe.metric(cluster.topology.node(node), name)
    assert value is not None
    return value


async def read_concurrently(cluster: Cluster, name: str, count: int) -> None:
    """Send `count` reads, each over its own connection. The node is paused meanwhile, so they arrive together."""
    connections = [await Connection.open(cluster.topology.node(name).http_port) for _ in range(count)]
    for _ in range(5):
        cluster.pause(name)
        for connection in connections:
            connection.send("GET", "/v1/kv/key")
        cluster.resume(name)
        for connection in connections:
            response = await asyncio.wait_for(connection.read_response(), 30)
            assert (response.status, response.body) == (200, b"value")
    for connection in connections:
        connection.close()


async def test_follower_quorum_reads_share_read_index_rounds_and_append_nothing(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    leader = cluster.leader()
    assert leader is not None
    follower = next(name for name in cluster.topology.names if name != leader)
    # Without a session, whose end would be another entry.
    async with AsyncClient(cluster.topology.endpoints, sessions=False) as client:
        await client.put(b"key", b"value", level="all")
    before = metric(cluster, leader, "kv_raft_last_index"), metric(cluster, leader, "kv_raft_term")

    await read_concurrently(cluster, follower, count=64)

    assert (metric(cluster, leader, "kv_raft_last_index"), metric(cluster, leader, "kv_raft_term")) == before
    reads = metric(cluster, follower, "kv_read_index_forwarded_total")
    questions = metric(cluster, follower, "kv_read_index_questions_total")
    assert reads >= 320
    assert questions < reads / 2
    rounds = metric(cluster, leader, "kv_raft_read_rounds_total")
    assert rounds < metric(cluster, leader, "kv_raft_reads_total")  # with three voters, they need no round
