"""The overlay holds, by key, the writes that this node has acknowledged at level ONE but not applied yet.

A read at level ONE returns such a write (a hint) if applying it now would take effect. It must not be superseded (SM8
of `kvstore.state.machine`). Its idempotency key must not be known to the state: another node may have accepted the same
write, and once that copy is applied, the local one has no effect. The result is a prediction and has no revision.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from sortedcontainers import SortedDict, SortedList

from kvstore.model.footprints import Footprint
from kvstore.model.primitives import Stamp
from kvstore.model.results import Record
from kvstore.state.machine import Machine
from kvstore.state.past import Overrides

_SCANNED_KEYS_MAX: Final = 256


class OverlayEntry(NamedTuple):
    """A write at level ONE (a hint) that is acknowledged but not applied yet. `value` is None for a delete."""

    position: int
    stamp: Stamp
    value: bytes | None
    idempotency_key: bytes | None = None


class OverlaySubscriber(Protocol):
    """A listener that mirrors the overlay of pending writes at level ONE."""

    def on_hint_added(self, key: bytes, hint: OverlayEntry) -> None:
        """Called when a write of `key` at level ONE has been added to the overlay."""

    def on_hints_removed(self, key: bytes, position: int) -> None:
        """Called when the writes of `key` up to the hint log position `position` have left the overlay."""


class Overlay:
    """This node's unapplied writes at level ONE (hints), by key and oldest first. Reads at level ONE see them."""

    def __init__(self) -> None:
        self._keys: dict[bytes, deque[OverlayEntry]] = {}
        self._sorted: SortedList[bytes] | None = None  # the keys, from the first range read until none is left
        self.subscribers: Sequence[OverlaySubscriber] = ()
        self.newest_position = 0
        """No hint has a higher position. It is 0 while the overlay is empty, which every request checks."""

    def __len__(self) -> int:
        return len(self._keys)

    def hints(self) -> list[tuple[bytes, OverlayEntry]]:
        """All pending hints as (key, hint) pairs, sorted by key and then from oldest to newest."""
        return [(key, pending) for key in sorted(self._keys) for pending in self._keys[key]]

    def add(self, key: bytes, pending: OverlayEntry) -> None:
        """Add a hint that has become durable. Hints arrive in the order of their stamps."""
        of_key = self._keys.get(key)
        if of_key is None:
            of_key = self._keys[key] = deque()
            if self._sorted is not None:
                self._sorted.add(key)
        of_key.append(pending)
        if pending.position > self.newest_position:
            self.newest_position = pending.position
        for subscriber in self.subscribers:
            subscriber.on_hint_added(key, pending)

    def remove(self, key: bytes, position: int) -> None:
        """Remove the hints of `key` up to the hint log position `position`, after they were applied or renumbered."""
        of_key = self._keys.get(key)
        if of_key is None:
            return
        while of_key and of_key[0].position <= position:
            of_key.popleft()
        if not of_key:
            del self._keys[key]
            if not self._keys:
                self.newest_position = 0
                self._sorted = None
            elif self._sorted is not None:
                self._sorted.remove(key)
        for subscriber in self.subscribers:
            subscriber.on_hints_removed(key, position)

    def last_position(self, footprint: Footprint) -> int:
        """The hint log position of the newest hint within `footprint`; 0 if there is none.

        To bound the work, ranges with many hints count as overlapping all hints.
        """
        position = scanned = 0
        for part in footprint:
            if isinstance(part, tuple):
                for key in self.keys(*part):
                    scanned += 1
                    if scanned > _SCANNED_KEYS_MAX:
                        return self.newest_position
                    position = max(position, self._keys[key][-1].position)
            elif part in self._keys:
                position = max(position, self._keys[part][-1].position)
        return position

    def record(self, machine: Machine, key: bytes) -> Record | None:
        """The record of `key` as a read at level ONE sees it."""
        pending = self.visible_entry(machine, key)
        return machine.get(key) if pending is None else to_record(pending)

    def visible_entry(self, machine: Machine, key: bytes) -> OverlayEntry | None:
        """The pending hint that a read of `key` shows instead of the applied state, or None."""
        for pending in reversed(self._keys.get(key, ())):
            if pending.idempotency_key is not None and machine.has_idempotency_key(pending.idempotency_key):
                continue  # another node's copy is applied, so this one will have no effect; an older hint still may
            if pending.stamp < machine.stamp_of(key):
                return None  # it will be superseded, as will all older hints; showing it would hide a newer write
            return pending
        return None

    def keys(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """The keys from `start` to before `end` that have pending hints, ascending."""
        if not self._keys:
            return iter(())
        if self._sorted is None:
            self._sorted = SortedList(self._keys)
        return iter(self._sorted.irange(start, end, inclusive=(True, False)))

    def overrides(self, machine: Machine, start: bytes, end: bytes | None) -> Overrides:
        """The records that replace the applied ones in a read of this range; see `Machine.range`."""
        records: Overrides = SortedDict()
        for key in self.keys(start, end):
            pending = self.visible_entry(machine, key)
            if pending is not None:
                records[key] = to_record(pending)
        return records


def to_record(pending: OverlayEntry) -> Record | None:
    """Convert a pending write to the record that a read returns, with its revisions set to 0; None for a delete."""
    return None if pending.value is None else Record(pending.value, 0, 0, 0, 0, pending.stamp)
