"""A leader that was replaced while paused never answers a QUORUM read with a stale value.

Each round runs while other clients write. A key gets an old value, and the leader is stopped with SIGSTOP. A new leader
is elected and acknowledges a new value. Only then are reads of the key sent to the stopped node, whose kernel queues
them. The node is resumed with SIGCONT and immediately gets more reads. All these reads began after the new value was
acknowledged, so none may return the old one, even if the node still believes that it leads. An error is allowed.

A resumed node usually learns of its successor before it sees the reads. So in every second round, peer messages are
held back until it has had the reads for a while, still believing that it leads.
"""

import asyncio
import random
import time
from collections import Counter

import pytest

from kvcluster.faults import heal, partition
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.connection import Connection
from kvjepsen.run.ledger import Ledger
from kvjepsen.run.observer import ELECTION_S_MAX, wait_converged, wait_for_leader
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from tests.support.cluster.load import load
from tests.support.steady import put_everywhere

KEY = "paused"
READ_COUNT = 8
ISOLATION_S = 0.15
RESPONSE_S_MAX = 15.0


@pytest.mark.long
@pytest.mark.parametrize("times", [2, 200])
async def test_resumed_leader_serves_no_stale_read(kv_cluster: ClusterFactory, times: int) -> None:
    cluster = kv_cluster(3, proxy=True)
    ledger = Ledger()
    rng = random.Random(times)
    responses = Counter[bytes | int | None]()
    replaced = 0

    async with load(cluster.topology.endpoints, ledger, seed=times, writers=6, keys_per_writer=20):
        for number in range(times):
            await asyncio.sleep(rng.uniform(0, 0.3))
            new_value, replies, deposed = await read_from_resumed_leader(
                cluster, number, "quorum", isolated=number % 2 == 0
            )
            assert {value for value in replies if isinstance(value, bytes)} <= {new_value}
            responses += Counter(replies)
            replaced += deposed

        # Control: the same procedure does find stale reads at level ONE, where they are allowed.
        new_value, replies, _ = await read_from_resumed_leader(cluster, times, "one", isolated=True)
        assert b"old %d" % times in replies

    await wait_converged(cluster)
    assert ledger.findings == []
    assert replaced >= int(0.9 * times)  # a resumed node may win the next election
    assert any(isinstance(response, bytes) for response in responses), responses


async def read_from_resumed_leader(
    cluster: Cluster, number: int, level: str, *, isolated: bool
) -> tuple[bytes, list[bytes | int | None], bool]:
    """Pause the leader, write a new value through its successor, then read from the old leader as it resumes.

    Returns the new value, the result of each read (a value, an error status, or None without a response), and whether
    another node leads now.
    """
    topology = cluster.topology
    new_value = b"new %d" % number
    async with AsyncClient(topology.endpoints) as client:
        await put_everywhere(client, KEY.encode(), b"old %d" % number)  # whichever node leads next has it
        paused = await wait_for_leader(client, topology.names)
    others = [name for name in topology.names if name != paused]
    port = topology.node(paused).http_port
    request = f"/v1/kv/{KEY}?level={level}"

    async with AsyncClient([topology.node(name).http for name in others]) as client:
        # Half of the connections were accepted before the pause; the others wait in the kernel's backlog.
        reads = [await Connection.open(port) for _ in range(READ_COUNT // 2)]
        await asyncio.to_thread(cluster.pause, paused)
        try:
            if isolated:
                await asyncio.to_thread(partition, topology, f"{','.join(others)}|{paused}", one_way=True)
            await wait_for_leader(client, others)
            await put_until_acknowledged(client, new_value)
            reads += [await Connection.open(port) for _ in range(READ_COUNT // 2)]
            for read in reads:
                read.send("GET", request)
        finally:
            await asyncio.to_thread(cluster.resume, paused)

        responses = [asyncio.create_task(read_response(read)) for read in reads]
        for _ in range(READ_COUNT):
            read = await Connection.open(port)
            read.send("GET", request)
            responses.append(asyncio.create_task(read_response(read)))
            await asyncio.sleep(0.002)
        if isolated:
            await asyncio.sleep(ISOLATION_S)
            await asyncio.to_thread(heal, topology)
        return new_value, await asyncio.gather(*responses), await wait_for_leader(client, topology.names) != paused


async def read_response(read: Connection) -> bytes | int | None:
    try:
        async with asyncio.timeout(RESPONSE_S_MAX):
            reply = await read.read_response()
    except OSError, EOFError, TimeoutError:
        return None
    finally:
        read.close()
    return reply.body if reply.status == 200 else reply.status


async def put_until_acknowledged(client: AsyncClient, value: bytes) -> None:
    """Retry a put until it is acknowledged. It is idempotent, since the value is the same."""
    deadline = time.monotonic() + ELECTION_S_MAX
    while True:
        try:
            await client.put(KEY, value)
            return
        except KvError, LocalError:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.02)
