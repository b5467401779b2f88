"""Decides which deletions in the log the store has forgotten, and was allowed to forget.

The manual promises to remember the last `tombstones_max` removals of any cause, and as many deletes of clients,
whether or not they found their key.

A deletion counts as forgotten only if enough others have followed it in the log, and the replayed state has dropped it.
The count alone is too generous, because a delete may not have been executed. The drop alone may be the store's fault.
"""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from kvjepsen.simulator.invariants.replay import AppliedEntry
from kvstore.model import commands, steps, txn_steps
from kvstore.model.primitives import successor
from kvstore.model.results import APPLIED, NOT_FOUND
from kvstore.model.transactions import Transaction
from kvstore.state.base.records import RawTombstone
from kvstore.state.contents import Contents
from kvstore.state.ordering.delete_marks import DeleteMarks, Target
from kvstore.state.ordering.tombstones import Tombstones


class _Deletion(NamedTuple):
    """A removal of `key`, or a delete that found nothing. The latter lies half-way between two revisions."""

    key: bytes
    revision: float
    log_index: int
    is_removal: bool
    is_marked: bool


class _ObservedTombstones(Tombstones):
    """Reports each tombstone that is dropped for lack of room, but none that a write of its key replaces."""

    def __init__(self, count_max: float, on_drop: Callable[[Target], None]) -> None:
        super().__init__()
        self._count_max = count_max
        self._on_drop = on_drop

    def remove(self, key: bytes) -> RawTombstone:
        if len(self) > self._count_max:
            self._on_drop(key)
        return super().remove(key)


class _ObservedMarks(DeleteMarks):
    """Reports each mark of a key that is dropped."""

    def __init__(self, on_drop: Callable[[Target], None]) -> None:
        super().__init__()
        self._on_drop = on_drop

    def trim(self, keys_max: int) -> None:
        before = dict(self.rows())
        super().trim(keys_max)
        for target in before.keys() - dict(self.rows()).keys():
            self._on_drop(target)


class _Drops:
    """The revisions of `contents` at which one of its tables has dropped each key."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._revisions: dict[Target, list[int]] = {}

    def record(self, key: Target) -> None:
        self._revisions.setdefault(key, []).append(self._contents.revision)

    def include(self, key: bytes, since: float, until: float) -> bool:
        return any(math.floor(since) <= revision <= until for revision in self._revisions.get(key, ()))


class Deletions:
    """The deletions of a log so far. `contents` is the empty state on which the log will be replayed."""

    def __init__(self, contents: Contents, tombstones_max: float) -> None:
        self._tombstones_max = tombstones_max
        self._deletions: list[_Deletion] = []
        self._requests: list[tuple[int, int, int]] = []  # log index, revision before it, deletes of keys at most

        self._dropped_tombstones = _Drops(contents)
        self._dropped_marks = _Drops(contents)
        if tombstones_max < math.inf:
            # One entry can drop a key and then write it, so the state between two entries does not show every drop.
            contents.tombstones = _ObservedTombstones(tombstones_max, self._dropped_tombstones.record)
            contents.delete_marks = _ObservedMarks(self._dropped_marks.record)

    def record(self, entry: AppliedEntry) -> None:
        """Add the next entry."""
        marked = set(_marked_deletes(entry, APPLIED))
        for revision, key, record, _ in entry.changes:
            if record is None:
                is_marked = (key, revision) in marked
                self._deletions.append(_Deletion(key, revision, entry.log_index, is_removal=True, is_marked=is_marked))
        for key, place in deletes_of_nothing(entry):
            self._deletions.append(_Deletion(key, place, entry.log_index, is_removal=False, is_marked=True))

        if count := _count_deletes(entry):
            self._requests.append((entry.log_index, entry.revision_before, count))

    def is_forgotten(self, key: bytes, since: float, until: float) -> bool:
        """Whether `key` was deleted at the revision `since` or later, and that was rightly forgotten by `until`."""
        return any(
            not self._has_tombstone(deletion, until) and not self._has_mark(deletion, until)
            for deletion in self._deletions
            if deletion.key == key and since <= deletion.revision < until
        )

    def _has_tombstone(self, deletion: _Deletion, until: float) -> bool:
        """Whether the store must still know `deletion` by its tombstone, at the revision `until`."""
        removals = (other for other in self._deletions if other.is_removal)
        keys_removed_since = {other.key for other in removals if deletion.revision <= other.revision <= until}
        is_dropped = self._dropped_tombstones.include(deletion.key, deletion.revision, until)
        is_rightly_dropped = is_dropped and len(keys_removed_since) > self._tombstones_max
        return deletion.is_removal and not is_rightly_dropped

    def _has_mark(self, deletion: _Deletion, until: float) -> bool:
        """Whether the store must still know `deletion` by its delete mark, at the revision `until`."""
        deletes_since = (
            count for index, before, count in self._requests if index >= deletion.log_index and before <= until
        )
        is_dropped = self._dropped_marks.include(deletion.key, deletion.revision, until)
        return deletion.is_marked and not (is_dropped and sum(deletes_since) > self._tombstones_max)


def _marked_deletes(entry: AppliedEntry, status: int) -> Iterator[tuple[bytes, int]]:
    """The key and the revision of each plain delete in `entry` that had `status`."""
    for op, result in entry.operations():
        if isinstance(op, commands.Delete | commands.HintedDelete) and result.status == status:
            yield op.key, result.revision


def deletes_of_nothing(entry: AppliedEntry) -> list[tuple[bytes, float]]:
    """The key of each delete that counts as a write although it found nothing, and its place between two revisions."""
    return [(key, revision + 0.5) for key, revision in _marked_deletes(entry, NOT_FOUND)]


def _count_deletes(entry: AppliedEntry) -> int:
    """At most how many single keys the clients of `entry` have deleted."""
    count = sum(isinstance(hint, commands.HintedDelete) for hint in entry.command.hints)
    count += sum(isinstance(step, steps.Delete) for step in entry.steps)
    for op in map(commands.plain, entry.command.ops):
        match op:
            case commands.Delete():
                count += 1
            case commands.DeleteRange():
                count += op.end == successor(op.start)  # only a range of one key counts
            case commands.DeleteKeys():
                count += op.keys_max
            case commands.Txn() | commands.LargeTxn():
                count += _count_in_transaction(op)
    return count


def _count_in_transaction(transaction: Transaction) -> int:
    count = 0
    for step in (*transaction.then, *transaction.otherwise):
        match step:
            case txn_steps.Delete():
                count += 1
            case txn_steps.DeleteRange():
                count += step.end == successor(step.start)
            case txn_steps.Nested():
                count += _count_in_transaction(step)
    return count
