"""Checks the state of running nodes: after a write at level ALL, and after their wall clocks have jumped."""

import asyncio
import math
from typing import Final

from kvjepsen.simulator.checks.history import RecordedOperation, Violation
from kvjepsen.simulator.environment.clocks import STREAM_KEY, ClockJumps
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.invariants import NodeMonitor
from kvstore.testing.loop import EPOCH_MS

_CLOCK_TOLERANCE_MS: Final = 3_000


def check_level_all(cluster: SimCluster, voters: tuple[str, ...], recorded: RecordedOperation) -> None:
    """Check that every running voter has applied a write acknowledged at level ALL, and would after a power loss.

    A voter that was wiped during the request must have had the write on its old disk.
    """
    for name in voters:
        if (lost := _disk_lost_as_voter(cluster, name, recorded.began_s)) is not None:
            if _revision_after_restart(cluster, lost) < recorded.revision:
                raise InvariantBroken("level all", f"{name} was wiped before it had confirmed {recorded}")
            continue

        process = cluster.processes.get(name)
        if process is None or process.node is None:
            continue
        own = process.node.engine.configuration.member(name)
        if own is None or not own.voter or own.identity not in ("", process.node.membership.identity):
            continue  # just promoted or removed; a replacement's log may still list its predecessor as the voter

        # A node that has restarted since may still be applying what is durable.
        is_applying = process.node.engine.applied_index < process.node.engine.status().commit_index
        if process.node.machine.revision < recorded.revision and not is_applying:
            raise InvariantBroken("level all", f"{name} has not applied {recorded}")

        disk = cluster.monitors[name]
        if name not in disk.journal._durable.configuration.voters:
            continue  # promoted while the response was on its way
        if _revision_after_restart(cluster, disk) < recorded.revision:
            raise InvariantBroken("level all", f"{name} would restart after a power loss without {recorded}")


def _disk_lost_as_voter(cluster: SimCluster, name: str, since_s: float) -> NodeMonitor | None:
    """The disk that `name` has lost since `since_s`, unless a successor has taken its place among the members."""
    if cluster.wiped_at_s.get(name, -math.inf) <= since_s:
        return None

    lost = next((disk for disk in reversed(cluster.lost_disks) if disk.name == name), None)
    leader = cluster.node(cluster.leader() or "")
    member = None if leader is None else leader.engine.configuration.member(name)
    if lost is None or member is None:
        return None
    return lost if member.identity in ("", lost.identity) else None


def _revision_after_restart(cluster: SimCluster, disk: NodeMonitor) -> int:
    """The revision up to which `disk` durably knows the log to be committed."""
    log = disk.journal.log
    last_index = max(disk.journal.durable_commit, log.first_index)  # a snapshot covers the log's first entry
    for index in range(last_index, log.first_index - 1, -1):
        # An entry that no node has applied yet holds no acknowledged write.
        if (revision := cluster.revisions.get((index, log.term_at(index) or 0))) is not None:
            return revision
    return 0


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
