"""Checks the state of running nodes: after a write at level ALL, and after their wall clocks have jumped."""

import asyncio
import math
from typing import Final

from kvjepsen.simulator.checks import RecordedOperation, Violation
from kvjepsen.simulator.clocks import STREAM_KEY, ClockJumps
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.loop import EPOCH_MS

_CLOCK_TOLERANCE_MS: Final = 3_000


def check_level_all(cluster: SimCluster, voters: tuple[str, ...], recorded: RecordedOperation) -> None:
    """Check that every running voter has applied a write acknowledged at level ALL."""
    for name, process in cluster.processes.items():
        if process.node is None or name not in voters:
            continue
        if cluster.wiped_at_s.get(name, -math.inf) > recorded.began_s:
            continue  # the disk that has confirmed the write may be gone
        own = process.node.engine.configuration.member(name)
        if own is None or not own.voter or own.identity not in ("", process.node.membership.identity):
            continue  # just promoted or removed; a replacement's log may still list its predecessor as the voter
        if process.node.machine.revision < recorded.revision:
            if process.node.engine.applied_index < process.node.engine.status().commit_index:
                continue  # it restarted since, and is still applying what is durable
            raise InvariantBroken("level all", f"{name} has not applied {recorded}")


async def check_clock_jumps(cluster: SimCluster, clocks: ClockJumps, name: str, until_s: float) -> None:
    """Check through the voter `name` that clock jumps expired neither an event nor an idempotency key.

    Log time must also return to the wall clocks by `until_s`. Call it after all faults. Raises Violation.
    """
    node = cluster.node(name)
    if node is None:
        return
    while True:
        repeated = await clocks.repeat_append(name)
        await asyncio.sleep(0.3)
        off_ms = node.machine.last_stamp.ms - EPOCH_MS - int(cluster.time.now * 1000)
        if repeated and abs(off_ms) < _CLOCK_TOLERANCE_MS:
            break
        if cluster.time.now > until_s:
            raise Violation(f"log time stays {off_ms} ms from the wall clocks")
    stream = node.machine.streams.get(STREAM_KEY)
    if stream is None or len(stream) != stream.added:
        raise Violation("an event was dropped for its age after a clock jump")
    if stream.added != 1:
        raise Violation("a repetition was applied again after a clock jump")
