"""With more writers than slow disks can serve, memory stays bounded and every response reports the true outcome.

Every fsync takes 50 to 200 ms longer. Each connection writes its own key as fast as it can, half of them through the
leader. A 429 must report `not_applied` and a Retry-After; an admitted write ends with 200 or an unknown outcome. In the
end every node has every acknowledged write, and no refused one.
"""

import asyncio
import random
import time
from collections import Counter
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec
from kvjepsen.programs.fault_agent import PROGRAM, send_command
from kvjepsen.run.connection import Connection, HttpResponse
from kvjepsen.run.ledger import Ledger, audit_by_range
from kvjepsen.run.observer import wait_converged
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.errors import KvError

DEADLINE_S = 3.0
# The time allowed for each phase on a busy machine.
PATIENCE_S = 240.0

# An idle node's memory, plus its log in memory and the copies in its queues.
RSS_BYTES_MAX = (
    (256 << 20)
    + limits.BUFFER_BYTES_MAX // 2
    + 2 * limits.PROPOSALS_PENDING_BYTES_MAX
    + 2 * limits.PEER_BUFFER_BYTES_MAX
)


@pytest.mark.long
async def test_overloaded_cluster_reports_true_outcomes_and_recovers(kv_cluster: ClusterFactory) -> None:
    await overload(kv_cluster(3, program=PROGRAM), connections=160, value_bytes=1 << 20, seconds=0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("connections", "value_bytes", "seconds"), [(2_000, 10 << 10, 20), (300, 1 << 20, 20), (100, 1 << 20, 60)]
)
async def test_memory_does_not_grow_with_the_duration_of_an_overload(
    kv_cluster: ClusterFactory, connections: int, value_bytes: int, seconds: int
) -> None:
    rss_max = await overload(kv_cluster(3, program=PROGRAM), connections, value_bytes, seconds)
    # The data counts twice, because a snapshot keeps the old values of keys that change.
    assert rss_max <= RSS_BYTES_MAX + 2 * connections * value_bytes


async def overload(cluster: Cluster, connections: int, value_bytes: int, seconds: int) -> int:
    """Overload `cluster` for at least `seconds`, and check every response. Returns the peak memory of any node.

    Each phase lasts until its expected result has been observed, however slow the machine is.
    """
    ledger = Ledger()
    leader = cluster.leader()

    await delay_syncs(cluster, range_ms=(50, 200))
    rss_max = await write_until_overloaded(
        cluster, leader, ledger, connections=connections, value_bytes=value_bytes, seconds=seconds
    )

    await delay_syncs(cluster, range_ms=(0, 0))
    await wait_until_recovered(cluster)

    addresses = {node.name: node.http for node in cluster.topology.nodes}
    report = await audit_by_range(ledger, addresses, [b"admission/"], ["one"])
    assert report.findings == []
    return rss_max


async def delay_syncs(cluster: Cluster, range_ms: tuple[int, int]) -> None:
    for node in cluster.topology.nodes:
        await asyncio.to_thread(send_command, cluster, node.name, slow_sync_ms=range_ms)


async def write_until_overloaded(
    cluster: Cluster, leader: str | None, ledger: Ledger, *, connections: int, value_bytes: int, seconds: int
) -> int:
    """Write for `seconds`, and with large values until one is refused. Returns the peak memory of any node."""
    nodes = cluster.topology.nodes
    leader_node, first_follower, second_follower = sorted(nodes, key=lambda node: node.name != leader)
    targets = cycle([leader_node, first_follower, leader_node, second_follower])
    pids = [process.pid for node in nodes if (process := cluster.process(node.name)) is not None]

    responses = Counter[str]()
    filler = random.Random(1).randbytes(value_bytes)
    stop = asyncio.Event()
    writers = [Writer(number, next(targets), filler, ledger, responses) for number in range(connections)]
    tasks = [asyncio.create_task(writer.run(stop)) for writer in writers]

    started_at = time.monotonic()
    rss_max = 0
    while not all(task.done() for task in tasks):
        elapsed = time.monotonic() - started_at
        # A megabyte on each connection is more than the queues hold.
        overloaded = value_bytes < 1 << 20 or responses["429 not_applied"] > 0
        if elapsed >= (seconds if overloaded else PATIENCE_S):
            stop.set()
        rss_max = max(rss_max, *map(rss_bytes, pids))
        await asyncio.sleep(0.05)

    await asyncio.gather(*tasks)
    assert overloaded, responses
    return rss_max


async def wait_until_recovered(cluster: Cluster) -> None:
    """Wait until a write at ALL succeeds, and the nodes have the same state."""
    async with AsyncClient(cluster.topology.endpoints, timeout_s=PATIENCE_S) as client, asyncio.timeout(PATIENCE_S):
        while True:
            with suppress(KvError):
                await client.put(b"after the overload", b"1", level="all")
                break
    await wait_converged(cluster, PATIENCE_S)


def rss_bytes(pid: int) -> int:
    """The resident memory of a process."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmRSS"].split()[0]) << 10


class Writer:
    """Writes one key over one connection, and reconnects when that breaks."""

    def __init__(self, number: int, node: NodeSpec, filler: bytes, ledger: Ledger, responses: Counter[str]) -> None:
        self._key = b"admission/%d" % number
        self._node = node
        self._filler = filler
        self._ledger = ledger
        self._responses = responses
        self._connection: Connection | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Writes until it is stopped. The write in flight is completed first."""
        written = 0
        while not stop.is_set():
            written += 1
            head = b"%d " % written
            if not await self._write(head + self._filler[len(head) :]):
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), random.uniform(0.2, 1.0))
        self._disconnect()

    async def _write(self, value: bytes) -> bool:
        """Write `value`; return whether it was acknowledged."""
        attempt = self._ledger.attempt(self._key, value)
        try:
            if self._connection is None:
                self._connection = await Connection.open(self._node.http_port)
            target = f"/v1/kv/{self._key.decode()}?timeout_ms={int(DEADLINE_S * 1000)}"
            response = await self._connection.request("PUT", target, value)
        except OSError, EOFError:
            self._disconnect()
            return False

        if response.headers.get("connection", "").lower() == "close":
            self._disconnect()
        payload = response.json()
        self._responses[f"{response.status} {payload['outcome']}"] += 1
        if response.status == 200:
            self._ledger.acknowledge(attempt, payload["revision"], "quorum")
        elif payload["outcome"] == "not_applied":
            self._ledger.refuse(attempt)
        assert_consistent_response(response, payload["outcome"])
        return response.status == 200

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def assert_consistent_response(response: HttpResponse, outcome: str) -> None:
    assert response.status in (200, 429, 503, 504), response.body[:200]
    if response.status == 429:
        assert outcome == "not_applied"
        assert int(response.headers["retry-after"]) >= 1
    if response.status == 504:
        assert outcome == "unknown"
