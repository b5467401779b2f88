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
READS = 8
DEAF_S = 0.15
ANSWER_S_MAX = 15.0


@pytest.mark.parametrize("times", [2, pytest.param(200, marks=pytest.mark.long)])
async def test_a_woken_leader_answers_no_stale_read(kv_cluster: ClusterFactory, times: int) -> None:
    cluster, ledger, rng = kv_cluster(3, proxy=True), Ledger(), random.Random(times)
    answers, replaced = Counter[bytes | int | None](), 0
    async with load(cluster.topology.endpoints, ledger, times, writers=6, keys_per_writer=20):
        for number in range(times):
            await asyncio.sleep(rng.uniform(0, 0.3))
            new, replies, deposed = await reads_of_a_woken_leader(cluster, number, "quorum", deaf=number % 2 == 0)
            assert {value for value in replies if isinstance(value, bytes)} <= {new}
            answers += Counter(replies)
            replaced += deposed
        # The same instrument does find stale reads where they are allowed.
        new, replies, _ = await reads_of_a_woken_leader(cluster, times, "one", deaf=True)
        assert b"old %d" % times in replies
    await wait_converged(cluster)
    assert ledger.findings == []
    assert replaced >= int(0.9 * times)  # a woken node may win the next election
    assert any(isinstance(answer, bytes) for answer in answers), answers


async def reads_of_a_woken_leader(
    cluster: Cluster, number: int, level: str, *, deaf: bool
) -> tuple[bytes, list[bytes | int | None], bool]:
    """The value that was acknowledged while the leader slept, what it answered to each read that began after that (a
    value, a status that is no 200, None for nothing), and whether another one leads now.
    """
    topology, new = cluster.topology, b"new %d" % number
    async with AsyncClient(topology.endpoints) as client:
        await put_everywhere(client, KEY.encode(), b"old %d" % number)  # whichever node leads next has it
        sleeper = await wait_for_leader(client, topology.names)
    awake = [name for name in topology.names if name != sleeper]
    port, request = topology.node(sleeper).http_port, f"/v1/kv/{KEY}?level={level}"
    async with AsyncClient([topology.node(name).http for name in awake]) as client:
        # Connections from before the pause are kept by the sleeper's loop, those of the pause by its kernel.
        reads = [await Connection.open(port) for _ in range(READS // 2)]
        await asyncio.to_thread(cluster.pause, sleeper)
        try:
            if deaf:
                await asyncio.to_thread(partition, topology, f"{','.join(awake)}|{sleeper}", one_way=True)
            await wait_for_leader(client, awake)
            await put_until_acknowledged(client, new)
            reads += [await Connection.open(port) for _ in range(READS // 2)]
            for read in reads:
                read.send("GET", request)
        finally:
            await asyncio.to_thread(cluster.resume, sleeper)
        answers = [asyncio.create_task(answer(read)) for read in reads]
        for _ in range(READS):
            read = await Connection.open(port)
            read.send("GET", request)
            answers.append(asyncio.create_task(answer(read)))
            await asyncio.sleep(0.002)
        if deaf:
            await asyncio.sleep(DEAF_S)
            await asyncio.to_thread(heal, topology)
        return new, await asyncio.gather(*answers), await wait_for_leader(client, topology.names) != sleeper


async def answer(read: Connection) -> bytes | int | None:
    try:
        async with asyncio.timeout(ANSWER_S_MAX):
            reply = await read.read_response()
    except (OSError, EOFError, TimeoutError):
        return None
    finally:
        read.close()
    return reply.body if reply.status == 200 else reply.status


async def put_until_acknowledged(client: AsyncClient, value: bytes) -> None:
    """A repetition changes nothing: it is the same value."""
    deadline = time.monotonic() + ELECTION_S_MAX
    while True:
        try:
            await client.put(KEY, value)
            return
        except (KvError, LocalError):
            assert time.monotonic() < deadline
            await asyncio.sleep(0.02)
