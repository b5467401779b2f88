"""Resuming a node's hybrid clock after a restart."""

from kvstore.model import commands
from kvstore.model.primitives import HybridClock
from kvstore.node.base.directory import DataDirectory
from kvstore.storage.entry import REGULAR_ENTRY


def resume_clock(clock: HybridClock, opened: DataDirectory) -> None:
    """Advance `clock` past every timestamp that this node may have applied before it stopped.

    The commit index is written to disk lazily, so the node may have applied entries beyond the stored one. This
    function therefore considers every entry after the snapshot, and computes its timestamp as the state machine does
    (rules SM5 and SM8 of `kvstore.state.machine`).
    """
    machine = opened.machine
    last = machine.last_stamp[:2]
    for command, _, _ in opened.journal.log.entries_after(machine.applied_index):
        if command[:1] != REGULAR_ENTRY:
            continue
        entry = commands.decode_envelope(command[1:])
        last = max(entry.stamp[:2], (last[0], last[1] + 1))
        if entry.origin is not None:
            bound = max((entry.origin.wall_ms + machine.clock_drift_ms_max, 0), last)
            hints = commands.decode(command[1:]).hints
            last = max([last, *(min((hint.ms, hint.counter), bound) for hint in hints)])
    clock.resume(*last)
