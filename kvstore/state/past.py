"""Reads of past revisions.

Such a read sees the current state, overlaid with the old records of the keys that have changed since the revision.

Each change stores the key's previous record. So a key's record at a past revision is found in the first change to that
key after the revision. A paging reader requests the same revision repeatedly, so the last few overlays are cached and
extended with newer changes only. Such a reader can continue after a compaction, because the overlay already holds the
records that it needs.
"""

from collections import OrderedDict
from collections.abc import Iterator
from heapq import merge
from typing import Final, Protocol

from sortedcontainers import SortedList

from kvstore.limits import PAST_KEYS_MAX
from kvstore.model.results import Record
from kvstore.state.base.keyspace import Keyspace, count_between
from kvstore.state.base.records import PackedRecord, metadata, record_of
from kvstore.state.contents import Contents

_CACHED_OVERLAYS_MAX: Final = 8
_OVERLAY_TOO_LARGE: Final = -1  # as `upto`: below every compacted revision


class Overrides(Protocol):
    """How the strings that a read sees differ from the current ones. It is false if they do not."""

    def get(self, key: bytes, /) -> Record | None:
        """The record that replaces the current one of `key`, if any."""

    def key_count_difference(self, start: bytes, end: bytes | None) -> int:
        """The number of keys that the read sees in the range, minus the current number."""

    def visible_keys(
        self, records: Keyspace[PackedRecord], start: bytes, end: bytes | None, *, reverse: bool
    ) -> Iterator[bytes]:
        """The keys that the read sees in the range, given the current `records`."""


class PastOverrides(dict[bytes, Record | None]):
    """Maps each key that has changed since a past revision to its record at that revision, or to None if absent.

    There may be half a million such keys, too many to scan in a range read. So two sorted lists are kept as well:
    `created` has the keys that exist only now, and `removed` the keys that existed only then. `expiries` has the log
    time at which an old record would have expired, if it had a deadline or has lost its lease (H7 of `history`).
    """

    __slots__ = ("created", "expiries", "removed")

    def __init__(self) -> None:
        self.created: SortedList[bytes] = SortedList()
        self.removed: SortedList[bytes] = SortedList()
        self.expiries: dict[bytes, int] = {}

    def note(self, key: bytes, before: PackedRecord | None, after: PackedRecord | None, expires_ms: int) -> None:
        """Account for a change of `key` from `before` to `after`. Changes must be passed in revision order."""
        if key not in self:
            self[key] = None if before is None else record_of(before)
            if expires_ms:
                self.expiries[key] = expires_ms
        elif expires_ms and key not in self.expiries and _has_kept_lease(self[key], before):
            self.expiries[key] = expires_ms

        exists_now = after is not None
        if exists_now == (before is not None):
            return  # neither a creation nor a deletion

        existed_then = self[key] is not None
        differing = self.removed if existed_then else self.created
        if exists_now == existed_then:
            differing.remove(key)
        else:
            differing.add(key)

    def key_count_difference(self, start: bytes, end: bytes | None) -> int:
        """The number of keys in the range at the past revision, minus the number now."""
        return count_between(self.removed, start, end) - count_between(self.created, start, end)

    def visible_keys(
        self, records: Keyspace[PackedRecord], start: bytes, end: bytes | None, *, reverse: bool
    ) -> Iterator[bytes]:
        """The keys that were in the range at the past revision, given the current `records`."""
        # Only a key that was created since maps to None. The default stands for an unchanged key.
        still_present = records.keys_except(
            self.created, lambda key: self.get(key, True) is None, start, end, reverse=reverse
        )
        removed = self.removed.irange(start, end, inclusive=(True, False), reverse=reverse)
        return merge(still_present, removed, reverse=reverse)


def _has_kept_lease(then: Record | None, later: PackedRecord | None) -> bool:
    """Whether a key had a lease, and has been neither deleted nor removed from that lease up to its `later` record."""
    if then is None or later is None or not then.lease:
        return False
    create_revision, _, _, lease, _ = metadata(later)
    return (create_revision, lease) == (then.create_revision, then.lease)


NO_OVERRIDES: Final[Overrides] = PastOverrides()


class PastRevisions:
    """A least-recently-used cache for reads of past revisions.

    For each of a few revisions it holds an overlay: the old records of the keys that have changed since.
    """

    __slots__ = ("_overlays", "_preparing")

    def __init__(self) -> None:
        self._overlays: OrderedDict[int, _Overlay] = OrderedDict()
        self._preparing: tuple[int, _Overlay] | None = None  # the unfinished overlay, with its revision

    def prepare(self, contents: Contents, revision: int, limit: int) -> bool:
        """Process up to `limit` changes in preparation for `at(revision)`. Returns True once at most `limit` are left.

        Only one overlay is built at a time: while that of another revision is unfinished, the call works on that
        overlay instead.
        """
        overlay = self._overlays.get(revision)
        upto = revision if overlay is None else overlay.upto
        if _is_nearly_complete(contents, upto, limit):
            return True

        if self._preparing is None:
            self._preparing = revision, overlay or _Overlay(revision)
        preparing_revision, overlay = self._preparing
        if overlay.upto >= contents.history.compacted:
            overlay.extend(contents, limit)
        if _is_nearly_complete(contents, overlay.upto, limit):
            self._preparing = None
            self._cache(preparing_revision, overlay)
        return False

    def _cache(self, revision: int, overlay: _Overlay) -> None:
        self._overlays.pop(revision, None)
        if len(self._overlays) >= _CACHED_OVERLAYS_MAX:
            self._overlays.popitem(last=False)
        self._overlays[revision] = overlay

    def at(self, contents: Contents, revision: int) -> PastOverrides | None:
        """The records at `revision` of all keys that have changed since; None if the history no longer has them."""
        overlay = self._overlays.pop(revision, None) or _Overlay(revision)
        if overlay.upto < contents.history.compacted:
            return None
        overlay.extend(contents, len(contents.history))
        if overlay.upto == _OVERLAY_TOO_LARGE:
            return None
        self._cache(revision, overlay)
        return overlay.overrides


def _is_nearly_complete(contents: Contents, upto: int, limit: int) -> bool:
    """Whether an overlay built up to revision `upto` lacks at most `limit` changes, or can never be completed."""
    return upto < contents.history.compacted or contents.history.count_after(upto) <= limit


class _Overlay:
    """The old records of the keys that changed after one revision, collected up to the revision `upto`."""

    __slots__ = ("overrides", "upto")

    def __init__(self, revision: int) -> None:
        self.upto = revision
        self.overrides = PastOverrides()

    def extend(self, contents: Contents, limit: int) -> None:
        """Add the next `limit` changes, in whole revisions."""
        changes = contents.history.after(self.upto, limit)
        expiries = contents.history.expiries_after(self.upto, len(changes))
        for (_, key, after, before, _), expires_ms in zip(changes, expiries, strict=True):
            self.overrides.note(key, before, after, expires_ms)
        if changes:
            self.upto, *_ = changes[-1]
        else:
            self.upto = max(self.upto, contents.revision)

        if len(self.overrides) > PAST_KEYS_MAX:
            self.upto = _OVERLAY_TOO_LARGE
            self.overrides = PastOverrides()
