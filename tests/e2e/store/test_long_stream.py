"""A million keys are streamed as ndjson during writes: at one revision, and in constant memory."""

import asyncio
import itertools
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore.client import AsyncClient, Put, WriteResult

KEYS = 1_000_000
BATCH_SIZE = 5_000
PATIENCE_S = 120.0
GROWTH_KIB_MAX = 64 << 10


def peak_kib(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1])
    raise AssertionError("no VmHWM")


@pytest.mark.long
async def test_a_million_keys_are_streamed_in_constant_memory(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    node = next(node for node in cluster.topology.nodes if node.name != cluster.leader())
    process = cluster.process(node.name)
    assert process is not None
    pid = process.pid

    async with AsyncClient([node.http], timeout_s=PATIENCE_S) as client:
        for first in range(0, KEYS, BATCH_SIZE):
            results = await client.batch([Put(b"%08d" % n, b"x" * 100) for n in range(first, first + BATCH_SIZE)])
            assert all(isinstance(each, WriteResult) for each in results)

        host, port = node.http.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 20)
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # reset the peak
        before_kib = peak_kib(pid)
        writer.write(
            b"GET /v1/kv?prefix=0&timeout_ms=600000 HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\n\r\n"
        )
        await reader.readuntil(b"\r\n\r\n")
        # The revision is fixed now, so these writes must not appear.
        writing = asyncio.create_task(_overwrite_last_keys(client))

        expected = b'{"key":"%08d","value":"' + b"x" * 100 + b'"}'
        count = 0
        size = 0
        rest = b""
        while length := int(await asyncio.wait_for(reader.readline(), PATIENCE_S), 16):
            *lines, rest = (rest + (await reader.readexactly(length + 2))[:-2]).split(b"\n")
            size += length
            for line in lines:
                assert line == expected % count
                count += 1
        await reader.readline()
        writing.cancel()
        growth_kib = peak_kib(pid) - before_kib
        writer.close()

    print(f"{count:,} keys, {size:,} bytes, the node's peak rose by {growth_kib:,} KiB from {before_kib:,} KiB")
    assert (count, rest) == (KEYS, b"")
    assert growth_kib < GROWTH_KIB_MAX < size >> 10


async def _overwrite_last_keys(client: AsyncClient) -> None:
    """Change keys that the stream has not reached yet; the stream must not show the changes."""
    for n in itertools.count(1):
        await client.put(b"%08d" % (KEYS - 1 - n % 1_000), b"later")
