"""Short helpers for directed tests of deadlines and leases on a simulated cluster."""

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.model import steps
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.testing import SimCluster
from tests.support.store.sim_levels import running


def call(cluster: SimCluster, request: Callable[[Any], Any], name: str | None = None) -> Any:
    """Run `request` at the node `name`, by default the leader, and return its result."""
    return cluster.run(cluster.call(name or _leader(cluster), request))


def set_keys(cluster: SimCluster, ttl_ms: int, *keys: bytes, name: str | None = None) -> float:
    """Write keys with a deadline, and return the virtual time at which they are due."""
    puts = [steps.Put((key,), b"v", ttl_ms) for key in keys]
    call(
        cluster,
        lambda node: AtomicBatchWriter(node, asyncio.get_running_loop()).write((), puts, auth_revision=0, timeout_s=5),
        name,
    )
    return cluster.time.now + ttl_ms / 1000


def remaining_s(cluster: SimCluster, key: bytes, name: str | None = None) -> float:
    """The time to live of `key` according to the node `name`, by default the leader."""
    node = running(cluster, name or _leader(cluster))
    remaining_ms = node.machine.remaining_ms(key, node.clock_ms())
    assert remaining_ms is not None
    return remaining_ms / 1000


def lease_remaining_s(cluster: SimCluster, lease: int) -> float:
    """The remaining time of `lease` according to the leader."""
    return float(call(cluster, lambda node: node.lease(lease, timeout_s=2.0)).left_ms / 1000)


def _leader(cluster: SimCluster) -> str:
    leader = cluster.leader()
    assert leader is not None
    return leader
