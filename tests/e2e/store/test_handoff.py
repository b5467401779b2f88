"""Writes at level ONE survive the faults they are promised to survive, and are superseded only by newer writes."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from kvcluster.faults import heal, partition
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.nodes import NODE_ENV
from kvjepsen.run.observer import wait_converged, wait_for_leader
from kvstore.client import AsyncClient
from tests.support.store.hint_ledger import HintLedger

PATIENCE_S = 30.0


class LastNodeScenario:
    """Repeatedly kills the last live node of three right after it acknowledges a write at level ONE.

    Every few kills the other nodes return. They accept QUORUM writes to the same keys while the last node is down with
    pending hints, and it is then killed again during its handoff.
    """

    WRITERS = 4
    KEYS_PER_WRITER = 8
    DELETE_SHARE = 0.1
    REJOIN_EVERY_KILLS = 3
    ACKNOWLEDGED_BETWEEN_KILLS = (1, 1, 10, 50)
    # A writer retries until its write is acknowledged, because the ledger cannot record unknown outcomes.
    WRITE_S_MAX = 120.0

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.ledger = HintLedger()
        self.kills = 0
        self.kills_during_handoff = 0
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._last = self._rng.choice(cluster.topology.names)
        self._others = [name for name in cluster.topology.names if name != self._last]
        self._acknowledged = asyncio.Condition()
        self._stop = False
        self._locks: dict[bytes, asyncio.Lock] = {}

    async def run(self, kills: int) -> None:
        """Kill the node `kills` times. All nodes are running again afterwards."""
        for name in self._others:
            await asyncio.to_thread(self._cluster.kill, name)

        async with AsyncExitStack() as stack:
            endpoint = self._cluster.topology.node(self._last).http
            clients = [
                await stack.enter_async_context(AsyncClient([endpoint], timeout_s=self.WRITE_S_MAX))
                for _ in range(self.WRITERS)
            ]
            writers = [asyncio.create_task(self._write(number, client)) for number, client in enumerate(clients)]
            try:
                while self.kills < kills:
                    await self._kill_after_a_202()
                    if self.kills % self.REJOIN_EVERY_KILLS == 0:
                        await self._kill_while_the_others_come_back()
                    await asyncio.to_thread(self._cluster.start, self._last)
            finally:
                self._stop = True
                await asyncio.to_thread(self._cluster.up)
                await asyncio.gather(*writers)

    async def _kill_after_a_202(self) -> None:
        for _ in range(self._rng.choice(self.ACKNOWLEDGED_BETWEEN_KILLS)):
            await self._wait_for_202()
        await asyncio.to_thread(self._cluster.kill, self._last)
        self.kills += 1

    async def _wait_for_202(self) -> None:
        async with self._acknowledged:
            await self._acknowledged.wait()

    async def _kill_while_the_others_come_back(self) -> None:
        """Write newer values through the others while this node is down with hints. Then kill it during its handoff."""
        for name in self._others:
            await asyncio.to_thread(self._cluster.start, name)
        await asyncio.to_thread(self._cluster.wait_ready, self._others, PATIENCE_S)
        await self._write_newer()

        await asyncio.to_thread(self._cluster.start, self._last)
        await self._wait_for_202()
        await asyncio.sleep(self._rng.uniform(0, 0.3))
        await self._kill_after_a_202()
        self.kills_during_handoff += 1

        for name in self._others:
            await asyncio.to_thread(self._cluster.kill, name)

    async def _write_newer(self) -> None:
        """Write at QUORUM through the other nodes, to keys with no write in flight."""
        free = [key for key, lock in self._locks.items() if not lock.locked()]
        endpoints = [self._cluster.topology.node(name).http for name in self._others]
        async with AsyncClient(endpoints, timeout_s=self.WRITE_S_MAX) as client:
            for key in self._rng.sample(free, min(len(free), 4)):
                async with self._locks[key]:
                    await self.ledger.write(client, key, b"newer " + key + b" %d" % self.kills, "quorum")

    async def _write(self, number: int, client: AsyncClient) -> None:
        rng = random.Random(f"{number}/{self._last}")
        written = 0
        keys = [b"handoff/%d/%d" % (number, index) for index in range(self.KEYS_PER_WRITER)]
        self._locks |= {key: asyncio.Lock() for key in keys}
        while not self._stop:
            key = rng.choice(keys)
            written += 1
            async with self._locks[key]:
                value = None if rng.random() < self.DELETE_SHARE else b"%d/%d" % (number, written)
                await self.ledger.write(client, key, value)
            async with self._acknowledged:
                self._acknowledged.notify_all()


@pytest.mark.parametrize("kills", [3, pytest.param(100, marks=pytest.mark.long)])
async def test_killing_the_last_node_after_202_loses_and_duplicates_nothing(
    kv_cluster: ClusterFactory, kills: int
) -> None:
    cluster = kv_cluster(3, env=NODE_ENV)
    scenario = LastNodeScenario(cluster, seed=kills)

    await scenario.run(kills)
    await wait_converged(cluster)

    assert await scenario.ledger.findings(cluster) == []
    assert sum(1 for _ in scenario.ledger.level_one_writes()) >= 2 * scenario.kills
    assert scenario.kills_during_handoff > 0


# For each key: the writes in order, at ONE on the isolated node and at QUORUM on the majority; and how many of those at
# ONE are superseded. Timestamps decide, so the later write wins.
ONE = "one"
QUORUM = "quorum"
CONFLICTING_WRITES = {
    b"older": ([(ONE, b"late"), (QUORUM, b"other")], 1),
    b"deleted": ([(ONE, b"late"), (QUORUM, None)], 1),  # it is not resurrected
    b"newer": ([(QUORUM, b"other"), (ONE, b"last")], 0),
    b"again": ([(ONE, b"late"), (QUORUM, b"other"), (ONE, b"last")], 1),
    b"undone": ([(QUORUM, b"other"), (ONE, None)], 0),
    b"alone": ([(ONE, b"late")], 0),
}


@pytest.mark.long
@pytest.mark.parametrize("times", [2, 30])
async def test_later_write_wins_after_a_partition(steady_cluster: ClusterFactory, times: int) -> None:
    cluster = steady_cluster(3, proxy=True)
    topology = cluster.topology
    rng = random.Random(times)

    for number in range(times):
        leader = cluster.wait_leader()
        isolated = leader if number % 2 else rng.choice([name for name in topology.names if name != leader])
        others = [name for name in topology.names if name != isolated]
        ledger = HintLedger()

        async with (
            AsyncClient([topology.node(isolated).http], timeout_s=PATIENCE_S) as minority,
            AsyncClient([topology.node(name).http for name in others], timeout_s=PATIENCE_S) as majority,
        ):
            for kind in CONFLICTING_WRITES:
                await ledger.write(majority, kind + b"/%d" % number, b"before", "all")

            await asyncio.to_thread(partition, topology, f"{isolated}|{','.join(others)}", reset=rng.random() < 0.5)
            await wait_for_leader(majority, others)
            for turn in range(3):
                for kind, (writes, _) in CONFLICTING_WRITES.items():
                    if turn < len(writes):
                        level, value = writes[turn]
                        client = minority if level == ONE else majority
                        await ledger.write(client, kind + b"/%d" % number, value, level)
                # All nodes share this machine's clock, so a short pause orders the timestamps.
                await asyncio.sleep(0.005)

            await asyncio.to_thread(heal, topology)
            assert await ledger.settle(majority) == []
        await wait_converged(cluster)  # the findings come from reads at ONE on every node
        assert await ledger.findings(cluster) == []
        for kind, (_, superseded) in CONFLICTING_WRITES.items():
            assert sum(write.superseded for write in ledger.writes_of(kind + b"/%d" % number)) == superseded, kind
