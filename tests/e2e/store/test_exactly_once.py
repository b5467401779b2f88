"""Writes at level ONE apply once, despite lost batches, a restored data directory, or a repeated idempotency key."""

import asyncio
import random
import shutil
import time
from contextlib import suppress

import pytest

from kvcluster import probe
from kvcluster.faults import heal, partition
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.observer import wait_converged, wait_for_leader
from kvstore.client import AsyncClient
from kvstore.errors import IdempotencyConflict, KvError, LocalError
from tests.support.store.hint_ledger import HintLedger

PATIENCE_S = 30.0


class LostBatchScenario:
    """Clients write at one follower. Its batches to the leader, or the replies, are delayed and then dropped."""

    WRITERS = 6
    KEYS_PER_WRITER = 5
    HANG_S_MAX = 1.0

    def __init__(self, cluster: Cluster, follower: str, seed: int) -> None:
        self.ledger = HintLedger()
        self.lost = 0
        self._cluster = cluster
        self._follower = cluster.topology.node(follower)
        self._rng = random.Random(seed)
        self._stop = asyncio.Event()

    async def run(self, times: int) -> None:
        writers = [asyncio.create_task(self._write(number)) for number in range(self.WRITERS)]
        async with AsyncClient(self._cluster.topology.endpoints, timeout_s=PATIENCE_S) as client:
            for number in range(times):
                await asyncio.sleep(self._rng.uniform(0, 0.2))
                self.lost += await self._drop_in_flight(await self._leader(client, another=number % 10 == 1))
        self._stop.set()
        await asyncio.gather(*writers)

    async def _write(self, number: int) -> None:
        written = 0
        async with AsyncClient([self._follower.http], timeout_s=PATIENCE_S) as client:
            while not self._stop.is_set():
                written += 1
                await self.ledger.write(
                    client, b"lost/%d/%d" % (number, written % self.KEYS_PER_WRITER), b"%d" % written
                )

    async def _leader(self, client: AsyncClient, *, another: bool) -> str:
        """Return the leader, after moving leadership away from the follower under test if necessary.

        With `another`, first try to transfer leadership to a different node.
        """
        names = [name for name in self._cluster.topology.names if name != self._follower.name]
        leader = await wait_for_leader(client, self._cluster.topology.names)
        async with asyncio.timeout(PATIENCE_S):
            while another or leader == self._follower.name:
                with suppress(KvError, LocalError):
                    await client.transfer_leader(next(name for name in names if name != leader))
                another = False
                leader = await wait_for_leader(client, self._cluster.topology.names)
        return leader

    async def _drop_in_flight(self, leader: str) -> bool:
        """Stall the link to the leader, then reset it. Returns whether writes were waiting behind the dropped data."""
        topology = self._cluster.topology
        direction = self._rng.choice(("there", "back", "both"))
        groups = f"{leader}|{self._follower.name}" if direction == "back" else f"{self._follower.name}|{leader}"
        await asyncio.to_thread(partition, topology, groups, one_way=direction != "both")
        stalled = await self._handoff_is_stalled()
        await asyncio.to_thread(partition, topology, groups, one_way=direction != "both", reset=True)
        await asyncio.to_thread(heal, topology)
        return stalled

    async def _handoff_is_stalled(self) -> bool:
        """Whether writes wait at the follower while no batch gets through; checked twice, a moment apart."""
        deadline = time.monotonic() + self.HANG_S_MAX
        before = None
        while time.monotonic() < deadline:
            pending = await asyncio.to_thread(probe.metric, self._follower, "kv_intents_pending") or 0
            applied = await asyncio.to_thread(probe.metric, self._follower, "kv_raft_applied_index")
            if pending and applied == before:
                return True
            before = applied
            await asyncio.sleep(0.01)
        return False


@pytest.mark.parametrize("times", [4, pytest.param(200, marks=pytest.mark.long)])
async def test_lost_batch_or_reply_is_retried_and_applied_once(kv_cluster: ClusterFactory, times: int) -> None:
    cluster = kv_cluster(3, proxy=True)
    leader = cluster.wait_leader()
    follower = next(name for name in cluster.topology.names if name != leader)
    scenario = LostBatchScenario(cluster, follower, seed=times)

    await scenario.run(times)
    await wait_converged(cluster)

    assert await scenario.ledger.findings(cluster) == []
    assert 2 * scenario.lost >= times
    assert sum(1 for _ in scenario.ledger.level_one_writes()) > times


async def write_at_one(cluster: Cluster, name: str, ledger: HintLedger, prefix: str, count: int) -> None:
    """Write at level ONE through one node, alternating between a shared key and new ones."""
    async with AsyncClient([cluster.topology.node(name).http], timeout_s=PATIENCE_S) as client:
        for number in range(count):
            for key in (b"shared", f"{prefix}/{number}".encode()):
                await ledger.write(client, key, f"{prefix} {number}".encode())


async def wait_for_handoff(cluster: Cluster, key: bytes) -> None:
    """Return once every voter has handed over the writes it acknowledged; a read at ALL waits for that."""
    async with AsyncClient(cluster.topology.endpoints, timeout_s=PATIENCE_S) as client:
        await client.get(key, level="all")


@pytest.mark.long
@pytest.mark.parametrize("times", [2, 20])
async def test_restored_data_directory_duplicates_nothing_and_accepts_new_writes(
    steady_cluster: ClusterFactory, times: int
) -> None:
    """The restored node starts a new epoch of hints. Its random number may be above or below the forgotten one's."""
    cluster = steady_cluster(3)
    ledger = HintLedger()
    name = next(each for each in cluster.topology.names if each != cluster.leader())
    directory = cluster.topology.data_dir(name)
    copy = directory.with_name("copy")

    for number in range(times):
        await write_at_one(cluster, name, ledger, f"before {number}", count=5)
        await wait_for_handoff(cluster, b"shared")
        await asyncio.to_thread(cluster.kill, name)
        shutil.copytree(directory, copy)
        await asyncio.to_thread(cluster.restart, name)

        await write_at_one(cluster, name, ledger, f"after {number}", count=5)
        await wait_for_handoff(cluster, b"shared")
        await asyncio.to_thread(cluster.kill, name)
        shutil.rmtree(directory)
        copy.rename(directory)

        await asyncio.to_thread(cluster.start, name)
        # Write immediately, before the node learns what it did after the copy was made.
        await write_at_one(cluster, name, ledger, f"restored {number}", count=5)
        await asyncio.to_thread(cluster.wait_ready, [name], PATIENCE_S)
        await write_at_one(cluster, name, ledger, f"caught up {number}", count=5)

        # Settle now: a restored node maps old receipts to its new epoch only until it exits.
        async with AsyncClient(cluster.topology.endpoints) as client:
            assert await ledger.settle(client, PATIENCE_S) == []

    await wait_converged(cluster)
    assert await ledger.findings(cluster) == []


async def test_one_idempotency_key_given_to_two_nodes_has_one_effect(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3, proxy=True)
    first, second, third = cluster.topology.names
    async with (
        AsyncClient([cluster.topology.node(first).http], timeout_s=PATIENCE_S) as one,
        AsyncClient([cluster.topology.node(second).http], timeout_s=PATIENCE_S) as two,
        AsyncClient([cluster.topology.node(third).http], timeout_s=PATIENCE_S) as three,
    ):
        partition(cluster.topology, f"{first}|{second}|{third}")
        # No node can know which writes the others have accepted.
        same = [await each.put(b"same", b"v", level="one", idempotency_key="same") for each in (one, two)]
        differs = [
            await one.put(b"differs", b"1", level="one", idempotency_key="differs"),
            await two.put(b"differs", b"2", level="one", idempotency_key="differs"),
        ]

        # The node that accepted the write recognizes a repetition and a conflict at once.
        again = await one.put(b"same", b"v", level="one", idempotency_key="same")
        assert again.receipt == same[0].receipt
        with pytest.raises(IdempotencyConflict) as refused:
            await one.put(b"same", b"other", level="one", idempotency_key="same")
        assert refused.value.outcome == "not_applied"
        heal(cluster.topology)

        receipts = [await three.wait_receipt(each.receipt or "", PATIENCE_S) for each in same]
        assert [each.state for each in receipts] == ["committed"] * 2
        assert receipts[0].revision == receipts[1].revision
        record = await three.get(b"same")
        assert record is not None
        first_revision = receipts[0].revision
        assert (record.value, record.version, record.mod_revision) == (b"v", 1, first_revision)

        receipts = [await three.wait_receipt(each.receipt or "", PATIENCE_S) for each in differs]
        assert sorted((each.state, each.reason) for each in receipts) == [
            ("committed", None),
            ("superseded", "conflict"),
        ]
        winner = 0 if receipts[0].state == "committed" else 1
        record = await three.get(b"differs")
        assert record is not None
        assert (record.value, record.version) == ((b"1", b"2")[winner], 1)

        # At QUORUM the key means the same: the first answer, or a conflict.
        repeated = await three.put(b"same", b"v", idempotency_key="same")
        assert (repeated.revision, repeated.version) == (first_revision, 1)
        with pytest.raises(IdempotencyConflict):
            await three.put(b"same", b"other", idempotency_key="same")
    await wait_converged(cluster)
