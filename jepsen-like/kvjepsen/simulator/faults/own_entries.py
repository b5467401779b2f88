"""Notices when a leader appends an entry of its own, so that a fault or a request can race with its commit."""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvstore.model import commands
from kvstore.model.features import FEATURE_LEVEL
from kvstore.storage.entry import CONFIGURATION, REGULAR_ENTRY, LogEntry
from kvstore.testing.cluster import SimProcess

NEW_TERM: Final = "no-op of a new term"
PREFLIGHT: Final = "test of the disks"
"""The no-op before a removal, a promotion or a transfer."""
MEMBER_CHANGE: Final = "change of members"
LEASE_EXPIRY: Final = "expiry of leases"
KEY_EXPIRY: Final = "expiry of keys"
"""It also continues an eviction, and ends sessions and idempotency keys while nobody writes."""
CHECKPOINT: Final = "checkpoint of leases"
LEVEL_RISE: Final = "rise of the feature level"
CLOCK_STEP: Final = "step of log time"
HANDOFF: Final = "handoff"


class OwnEntry(NamedTuple):
    """What the leader on `host` has just appended at `log_index`, and the `leases`, `keys` or `level` that it names."""

    kind: str
    host: str
    log_index: int
    leases: tuple[int, ...] = ()
    keys: tuple[bytes, ...] = ()
    level: int = 0


def follow_own_entries(process: SimProcess, listener: Callable[[OwnEntry], object]) -> None:
    """Call `listener` right after each step in which `process` has appended such an entry. It must have booted."""
    monitor = process.monitor
    assert monitor is not None
    journal = monitor.journal
    seen_index = journal.last_index

    def on_change() -> None:
        nonlocal seen_index
        log = journal.log
        new_indexes = range(max(seen_index, log.first_index) + 1, journal.last_index + 1)
        seen_index = journal.last_index
        if not monitor.engine.leads:
            return

        for index in new_indexes:
            entry = log[index - log.first_index]
            if entry.term == monitor.engine.term:
                for own in _own_parts(process.name, entry, begins_term=log.term_at(index - 1) != entry.term):
                    listener(own)

    monitor.on_change.append(on_change)


def _own_parts(host: str, entry: LogEntry, *, begins_term: bool) -> Iterator[OwnEntry]:
    """The leader's operations may share an entry with each other, and with those of clients."""
    data, index, _ = entry
    if data[:1] == CONFIGURATION:
        yield OwnEntry(MEMBER_CHANGE, host, index)
        return
    if data[:1] != REGULAR_ENTRY:
        yield OwnEntry(NEW_TERM if begins_term else PREFLIGHT, host, index)
        return

    command = commands.decode(data[1:])
    if command.kind == commands.KIND_CLOCK:
        yield OwnEntry(CLOCK_STEP, host, index)
    if command.hints:
        yield OwnEntry(HANDOFF, host, index, keys=tuple(hint.key for hint in command.hints))
    for op in command.ops:
        match op:
            case commands.ExpireLeases():
                yield OwnEntry(LEASE_EXPIRY, host, index, leases=op.leases)
            case commands.ExpireKeys():
                yield OwnEntry(KEY_EXPIRY, host, index)
            case commands.Checkpoint():
                yield OwnEntry(CHECKPOINT, host, index, leases=tuple(lease for lease, _ in op.leases))
            case commands.SetSetting() if op.name == FEATURE_LEVEL:
                yield OwnEntry(LEVEL_RISE, host, index, level=op.value)
