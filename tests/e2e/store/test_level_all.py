"""Level ALL with a paused voter, and with a voter whose data has diverged.

While a voter is paused, a write is refused or reported as committed without that voter; it is never acknowledged. In
half of the rounds the voter, leader or not, is paused before the write is sent: the status must not be 200. In the
others it is paused at a random moment while the write is in flight over slow links, so the pause falls anywhere between
the handoff of pending hints and the last confirmation. Then 200 is correct if and only if the voter has the write: it
must return it at level ONE as soon as it resumes.
"""

import asyncio
import random
from typing import Any

import pytest

from kvcluster import probe
from kvcluster.faults import delay, heal
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.programs.fault_agent import PROGRAM, send_command
from kvjepsen.run.connection import Connection
from kvjepsen.run.observer import wait_converged, wait_for_leader
from kvstore.client import AsyncClient
from kvstore.errors import Divergence
from tests.support.steady import put_everywhere

PAUSE_LEADER_SHARE = 0.3
LINK_DELAY_MS = 20
PAUSE_DELAY_S_MAX = 0.25
WRITE_MS = 2_500
PATIENCE_S = 30.0

# The values that the nodes may have in the end, by the reported outcome.
POSSIBLE_VALUES = {"committed": {b"after"}, "not_applied": {b"before"}, "unknown": {b"before", b"after"}}


@pytest.mark.parametrize("times", [2, pytest.param(100, marks=pytest.mark.long)])
async def test_level_all_write_is_not_acknowledged_while_a_voter_is_paused(
    kv_cluster: ClusterFactory, times: int
) -> None:
    cluster = kv_cluster(3, proxy=True)
    rng = random.Random(times)
    topology = cluster.topology

    for number in range(times):
        key = b"paused/%d" % number
        async with AsyncClient(topology.endpoints, timeout_s=PATIENCE_S) as client:
            leader = await wait_for_leader(client, topology.names)
            await put_everywhere(client, key, b"before")

        followers = [name for name in topology.names if name != leader]
        paused = leader if rng.random() < PAUSE_LEADER_SHARE else rng.choice(followers)
        port = topology.node(rng.choice([name for name in topology.names if name != paused])).http_port
        if number % 2:
            status, body = await put_and_pause(cluster, paused, port, key, rng.uniform(0, PAUSE_DELAY_S_MAX))
        else:
            await asyncio.to_thread(cluster.pause, paused)
            status, body = await put_at_all(port, key)
            assert status != 200
        assert status == 200 or body["outcome"] != "committed" or paused in body["missing"], body

        await asyncio.to_thread(cluster.resume, paused)
        if status == 200:
            assert await value_at(cluster, paused, key, "one") == b"after"
        await asyncio.to_thread(heal, topology)
        await asyncio.to_thread(cluster.wait_ready, topology.names, PATIENCE_S)

        values = {await value_at(cluster, name, key, "quorum") for name in topology.names}
        assert len(values) == 1, (body, values)
        assert values <= POSSIBLE_VALUES[body["outcome"]], (body, values)
    await wait_converged(cluster)


async def put_and_pause(cluster: Cluster, paused: str, port: int, key: bytes, delay_s: float) -> tuple[int, Any]:
    await asyncio.to_thread(delay, cluster.topology, None, LINK_DELAY_MS)
    writing = asyncio.create_task(put_at_all(port, key))
    await asyncio.wait([writing], timeout=delay_s)
    await asyncio.to_thread(cluster.pause, paused)
    return await writing


async def put_at_all(port: int, key: bytes) -> tuple[int, Any]:
    """Status and body of one write over plain HTTP, so that no library retries it."""
    connection = await Connection.open(port)
    try:
        response = await connection.request("PUT", f"/v1/kv/{key.decode()}?level=all&timeout_ms={WRITE_MS}", b"after")
    finally:
        connection.close()
    return response.status, response.json()


async def value_at(cluster: Cluster, name: str, key: bytes, level: str) -> bytes | None:
    async with AsyncClient([cluster.topology.node(name).http], timeout_s=PATIENCE_S) as client:
        return await client.get_value(key, level=level)


async def test_altered_replica_raises_an_alarm_and_is_never_served(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3, program=PROGRAM)
    leader = cluster.leader()
    follower = next(name for name in cluster.topology.names if name != leader)

    async with AsyncClient(cluster.topology.endpoints) as client:
        await client.put(b"good", b"value", level="all")
        for bad, altered in ((b"bad", follower), (b"worse", leader)):
            assert altered is not None
            await client.put(bad, b"value", level="all")
            await asyncio.to_thread(send_command, cluster, altered, alter=bad.decode())

            for node in cluster.topology.nodes:
                async with AsyncClient([node.http]) as node_client:
                    assert await node_client.get_value(b"good", level="all") == b"value"
                    with pytest.raises(Divergence) as raised:
                        await node_client.get(bad, level="all")
                    assert (raised.value.status, raised.value.code) == (500, "divergence")
                    assert altered in raised.value.detail
                    # A read at level ONE does not compare replicas, so it may return either value.
                    assert (await node_client.get_value(bad, level="one")) in (b"value", b"walue")

            for node in cluster.topology.nodes:
                async with AsyncClient([node.http]) as node_client:
                    alarms = (await node_client.cluster()).alarms
                assert {alarm["code"] for alarm in alarms} == {"divergence"}, node
                assert any(bad.decode() in alarm["detail"] for alarm in alarms)
                assert (probe.metric(node, 'kv_alarms{code="divergence"}') or 0) >= 1

            # Overwriting the key repairs the replica, but the alarm stays for an operator to see.
            await client.put(bad, b"value again", level="all")
            assert await client.get_value(bad, level="all") == b"value again"
            assert (await client.cluster()).alarms
