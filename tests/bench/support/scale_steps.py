"""The steps of `tests.bench.scale`. Each measures a running three-node cluster, and returns part of the results."""

import asyncio
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

import numpy

from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, NodeSpec, free_ports
from kvjepsen.run.connection import Connection
from kvstore.client import AsyncClient
from tests.bench.generators import native
from tests.bench.support import nodes
from tests.bench.support.processes import Meter, NotAvailable, peak_mib, rss_mib
from tests.bench.support.workloads import VALUE_BYTES, Workload

# Probes follow a fixed schedule, and their latency counts from the scheduled time.
PROBE_INTERVAL_S: Final = 0.005
PROBE_IDLE_S: Final = 2.0
NEW_MEMBER: Final = "n4"
RESTARTS: Final = 5

_TIMEOUT_S: Final = 900.0
_POLL_S: Final = 0.02


def preload(cluster: Cluster, keys: int) -> dict[str, Any]:
    """Writes `keys` keys of 100 bytes in batches."""
    result = native.preload(
        native.KV_CLIENT, [nodes.http_address(node) for node in cluster.topology.nodes], keys, _TIMEOUT_S
    )
    return {"load_seconds": round(result.seconds, 2), "load_per_second": round(keys / result.seconds, 1)}


def measure_memory(cluster: Cluster, empty_mib: list[float], keys: int) -> dict[str, Any]:
    """Each node's resident and peak memory, and the growth per key since it was empty."""
    now_mib = nodes.resident_mib(cluster)
    bytes_per_key = [(after - before) * 2**20 / keys for after, before in zip(now_mib, empty_mib, strict=True)]
    return {
        "rss_rest_mib": [round(each, 1) for each in empty_mib],
        "rss_mib": [round(each, 1) for each in now_mib],
        "rss_peak_mib": [round(peak_mib(pid), 1) for pid in nodes.pids(cluster)],
        "bytes_per_key": round(max(bytes_per_key), 1),
        "disk_mib": nodes.disk_mib(cluster),
    }


def measure_writes(cluster: Cluster, keys: int, seconds: float) -> dict[str, Any]:
    """Overwrites keys at the leader: with one HTTP client, and with 64 concurrent calls in batches."""
    leader = nodes.leader(cluster)
    single = native.run(
        [*native.KV_CLIENT, "--protocol", "http"],
        Workload("put", clients=1),
        [nodes.http_address(leader)],
        seconds,
        keys,
    )

    meter = Meter(nodes.pids(cluster))
    concurrent = native.run(
        [*native.KV_CLIENT, "--protocol", "batch"],
        Workload("put", clients=64),
        [nodes.http_address(leader)],
        seconds,
        keys,
    )
    usage = meter.read()

    if single.errors or concurrent.errors:
        raise NotAvailable(f"writes failed: {single.error or concurrent.error}")
    return {
        "write_p50_ms": round(single.p50_ms, 3),
        "write_p99_ms": round(single.p99_ms, 3),
        "writes_per_second_at_64": round(concurrent.operations / concurrent.seconds, 1),
        "write_cpu_us_at_64": round(1e6 * usage.servers_s / concurrent.total, 1),
    }


def measure_snapshot(cluster: Cluster) -> dict[str, Any]:
    """The time that the leader takes to write a snapshot, and the latency of reads before and during it.

    The snapshot is requested as for a backup, whose response begins once the file is on disk.
    """
    return asyncio.run(_snapshot(nodes.leader(cluster)))


async def _snapshot(leader: NodeSpec) -> dict[str, Any]:
    async with AsyncClient([leader.http]) as client:
        await client.put(b"key0", b"x" * VALUE_BYTES)

    connection = await Connection.open(leader.http_port)
    idle = asyncio.Event()
    asyncio.get_running_loop().call_later(PROBE_IDLE_S, idle.set)
    before_ms = await _probe(connection, idle)

    ended = asyncio.Event()
    probe = asyncio.create_task(_probe(connection, ended))
    started = time.monotonic()
    try:
        await _request_snapshot(leader)
        seconds = time.monotonic() - started
    finally:
        ended.set()
        during_ms = await probe
        connection.close()

    return {
        "snapshot_seconds": round(seconds, 3),
        "idle_probe_ms": _percentiles(before_ms),
        "snapshot_probe_ms": _percentiles(during_ms),
    }


async def _request_snapshot(leader: NodeSpec) -> None:
    """Returns when the response headers arrive, without reading the file."""
    reader, writer = await asyncio.open_connection(HOST, leader.http_port)
    try:
        timeout_ms = int(_TIMEOUT_S * 1_000 / 2)
        writer.write(f"GET /v1/snapshot?level=one&timeout_ms={timeout_ms} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        async with asyncio.timeout(_TIMEOUT_S):
            head = await reader.readuntil(b"\r\n\r\n")
        if b" 200 " not in head.split(b"\r\n", 1)[0]:
            raise NotAvailable(f"no snapshot: {head.decode(errors='replace').splitlines()[0]}")
    finally:
        writer.close()


async def _probe(connection: Connection, ended: asyncio.Event) -> list[float]:
    """Reads a key at regular intervals until `ended`, and at least once. Returns the latencies in milliseconds."""
    latencies_ms: list[float] = []
    due = time.monotonic()
    while not latencies_ms or not ended.is_set():
        await asyncio.sleep(max(0.0, due - time.monotonic()))
        response = await connection.request("GET", "/v1/kv/key0?level=one")
        if response.status != 200:
            raise NotAvailable(f"a read returned {response.status}")
        latencies_ms.append((time.monotonic() - due) * 1_000)
        due += PROBE_INTERVAL_S
    return latencies_ms


def _percentiles(latencies_ms: list[float]) -> dict[str, float]:
    """p50, p99 and the maximum, without interpolation."""
    p50, p99 = numpy.percentile(latencies_ms, [50, 99], method="inverted_cdf")
    return {"p50": round(float(p50), 3), "p99": round(float(p99), 3), "worst": round(max(latencies_ms), 3)}


def measure_restart(cluster: Cluster) -> dict[str, Any]:
    """The seconds that a killed follower takes from its start until it is ready: the median, and each round."""
    each_s = [round(_restart_s(cluster), 3) for _ in range(RESTARTS)]
    return {"restart_seconds": statistics.median(each_s), "restart_seconds_each": each_s}


def _restart_s(cluster: Cluster) -> float:
    leader = nodes.leader(cluster).name
    name = next(name for name in cluster.topology.names if name != leader)
    cluster.kill(name)
    started = time.monotonic()
    cluster.start(name)
    cluster.wait_ready([name], _TIMEOUT_S)
    return time.monotonic() - started


def measure_join(cluster: Cluster, directory: Path) -> dict[str, Any]:
    """The seconds that a new, empty member takes from its start until it is promoted to voter."""
    http, peer = (f"{HOST}:{port}" for port in free_ports(2))
    asyncio.run(_add_member(cluster, peer))

    command = [sys.executable, "-m", "kvcli", "serve", "--name", NEW_MEMBER, "--data-dir", str(directory / NEW_MEMBER)]
    command += ["--listen", http, "--listen-peer", peer, "--join", cluster.endpoints[0]]
    with (directory / "log").open("ab") as log:
        started = time.monotonic()
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        asyncio.run(_wait_until_voter(cluster, process))
        return {"join_seconds": round(time.monotonic() - started, 3), "join_rss_mib": round(rss_mib(process.pid), 1)}
    finally:
        process.kill()
        process.wait()


async def _add_member(cluster: Cluster, peer: str) -> None:
    async with AsyncClient(cluster.endpoints, timeout_s=30.0) as client:
        await client.add_member(NEW_MEMBER, peer)


async def _wait_until_voter(cluster: Cluster, process: "subprocess.Popen[bytes]") -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    async with AsyncClient(cluster.endpoints, timeout_s=30.0) as client:
        while True:
            view = await client.cluster()
            if any(member.name == NEW_MEMBER and member.voter for member in view.members):
                return
            if process.poll() is not None or time.monotonic() > deadline:
                raise NotAvailable("the new member exited or did not catch up in time")
            await asyncio.sleep(_POLL_S)
