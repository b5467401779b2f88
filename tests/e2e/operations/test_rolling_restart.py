"""Every node of a live cluster is restarted in turn, with SIGTERM, under load: no write fails."""

import asyncio
import time

from kvcluster.pytest_plugin import ClusterFactory
from kvjepsen.run.ledger import Ledger, RecordingClient, audit_by_range
from tests.support.steady import eventually

WRITERS = 8
GAP_S_MAX = 5.0  # a client's whole deadline; the usual gap is well below a second


async def test_a_rolling_restart_fails_no_write(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    ledger = Ledger()
    stop = asyncio.Event()
    longest_s = 0.0
    written = [0] * WRITERS

    async def write(number: int) -> int:
        nonlocal longest_s
        count = 0
        async with RecordingClient(cluster.topology.endpoints, ledger) as client:
            while not stop.is_set():
                started_at = time.monotonic()
                await client.put(b"writer%d/%d" % (number, count), b"value")
                longest_s = max(longest_s, time.monotonic() - started_at)
                count += 1
                written[number] = count
        return count

    writers = [asyncio.create_task(write(number)) for number in range(WRITERS)]
    for name in cluster.topology.names:
        await asyncio.to_thread(cluster.restart, name)
    await eventually(lambda: min(written) > 20 or any(writer.done() for writer in writers))
    stop.set()
    counts = await asyncio.gather(*writers)  # an error of any write would be raised here

    assert min(counts) > 20
    assert longest_s < GAP_S_MAX
    report = await audit_by_range(ledger, {node.name: node.http for node in cluster.topology.nodes}, [b"writer"])
    assert report.findings == []
