"""Injects the faults of `plan` into a simulated cluster."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvjepsen.odds.combinations import plan
from kvjepsen.odds.write import ATTEMPT_ERRORS
from kvstore.model.primitives import Level
from kvstore.testing.cluster import SimCluster, SimNode

# A full disk has no effect until the journal has used up its segments. So they are small, and filled at once.
SEGMENT_BYTES: Final = 128 << 10
_FILLER: Final = bytes(SEGMENT_BYTES // 8)
_FILLER_COUNT: Final = 24
_TIMEOUT_S: Final = 5.0
_RETRY_PAUSE_S: Final = 0.1


def inject(cluster: SimCluster, kind: str, names: Sequence[str], *, disk_fault_s: float) -> None:
    """Begin a fault of one node, or of the link between two. After FULL, run `use_up_segments`."""
    name, *others = names
    match kind:
        case plan.KILLED:
            cluster.kill(name)
        case plan.FROZEN:
            cluster.pause(name)
        case plan.BEHIND:
            cluster.network.fall_behind(name)
        case plan.SLOW | plan.CRAWLING:
            cluster.slow_disk(name, disk_fault_s, delay_s=plan.SYNC_S[kind])
        case plan.HUNG:
            cluster.hang_disk(name, disk_fault_s)
        case plan.FULL:
            cluster.disks[name].capacity_bytes = 0
        case plan.CUT:
            cluster.partition([name], others)
        case plan.ONE_WAY:
            # A member sends only on connections that it has opened.
            cluster.network.block_dialing(others[0], name)


async def use_up_segments(cluster: SimCluster, fallback: str) -> None:
    """Write until a full disk takes effect: at the leader or, while there is none, at the node `fallback`."""
    put = partial(SimNode.put, key=b"filler", value=_FILLER, level=Level.QUORUM, timeout_s=_TIMEOUT_S)
    for _ in range(_FILLER_COUNT):
        try:
            await cluster.call(cluster.leader() or fallback, put)
        except ATTEMPT_ERRORS:
            await asyncio.sleep(_RETRY_PAUSE_S)
