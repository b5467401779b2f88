"""Starts kvstore clusters for benchmarks, and reads their nodes' addresses and resource usage."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from kvcluster import lifecycle
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec
from kvstore.client import Client, Put
from tests.bench.support.processes import rss_mib, wait_for
from tests.bench.support.workloads import KEYS, VALUE

_KEYS_PER_BATCH: Final = 1_000


@contextmanager
def running_cluster(directory: Path, size: int, **options: Any) -> Iterator[Cluster]:
    """A cluster that is stopped and deleted on exit. `options` are those of `kvcluster.lifecycle.bring_up`."""
    try:
        yield lifecycle.bring_up(directory, size, **options)
    finally:
        lifecycle.destroy(directory, keep=False)


def preload(cluster: Cluster) -> None:
    """Writes the keys that workloads use: `key0`, `key1`, and so on."""
    with Client(cluster.endpoints, tls=cluster.tls) as client:
        for first in range(0, KEYS, _KEYS_PER_BATCH):
            client.batch([Put(f"key{number}", VALUE) for number in range(first, first + _KEYS_PER_BATCH)])


def leader(cluster: Cluster) -> NodeSpec:
    """Waits for a leader. Raises NotAvailable."""
    return cluster.topology.node(wait_for("an election", cluster.leader))


def http_address(node: NodeSpec) -> str:
    """`host:port` of the node's HTTP API."""
    return node.http.partition("://")[2]


def pids(cluster: Cluster) -> list[int]:
    """The process IDs of the running nodes."""
    processes = [cluster.process(name) for name in cluster.topology.names]
    return [process.pid for process in processes if process is not None]


def resident_mib(cluster: Cluster) -> list[float]:
    """The resident memory of each node."""
    return [rss_mib(pid) for pid in pids(cluster)]


def disk_mib(cluster: Cluster) -> list[float]:
    """The disk space of each node's data directory."""
    return [round(_allocated_mib(cluster.topology.data_dir(name)), 1) for name in cluster.topology.names]


def _allocated_mib(directory: Path) -> float:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file()) / 2**20
