"""Delete marks: when clients last deleted a key or a range. An older hint is superseded (SM8 of `machine`).

A tombstone records that a string was removed, for whatever reason. A mark records the request, even if it found
nothing. It takes no revision, and neither watches nor the history see it. Only the marks of later deletes displace it.

A put leaves the mark of its key in place, so that it costs no lookup here.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from itertools import chain
from typing import Final, Generic, TypeVar

from msgspec import msgpack

from kvstore.model.footprints import KeyRange
from kvstore.state.base.digest import DIGEST_MASK, LOWEST_STAMP, RawStamp, hash_bytes

# Part of the format. Keys may take so much for each mark that `tombstones_max` allows, and at least this in all.
_KEY_BYTES_PER_MARK: Final = 256
_MARKED_KEYS_BYTES_MIN: Final = 32 << 20
_RANGE_MARKS_MAX: Final = 1_000
_MARKS_DROPPED_AT_ONCE_MAX: Final = 16  # after `tombstones_max` is lowered, one entry must not drop millions

_MARK_OVERHEAD_BYTES: Final = 220

Target = bytes | KeyRange
T = TypeVar("T", bytes, KeyRange)


class DeleteMarks:
    """The marks of the most recent deletes. Keys and ranges are bounded separately."""

    def __init__(self) -> None:
        self._keys: _Table[bytes] = _Table()
        self._ranges: _Table[KeyRange] = _Table()
        self._range_index: _RangeIndex | None = None  # built when a hint needs it

    def __len__(self) -> int:
        return len(self._keys.stamps) + len(self._ranges.stamps)

    @property
    def digest(self) -> int:
        """The sum of their hashes."""
        return self._keys.digest + self._ranges.digest

    @property
    def memory_bytes(self) -> int:
        """Their estimated memory."""
        return self._keys.memory_bytes + self._ranges.memory_bytes

    def add(self, target: Target, stamp: RawStamp) -> None:
        """Set the mark of `target`. The stamps of ranges must not decrease from call to call."""
        if isinstance(target, bytes):
            self._keys.put(target, stamp)
            return

        self._ranges.put(target, stamp)
        if len(self._ranges.stamps) > _RANGE_MARKS_MAX:
            self._ranges.drop_oldest()
        self._range_index = None

    def trim(self, keys_max: int) -> None:
        """Drop a few of the oldest marks of keys, if they exceed their bounds."""
        keys = self._keys
        bytes_max = max(_KEY_BYTES_PER_MARK * keys_max, _MARKED_KEYS_BYTES_MIN)
        for _ in range(_MARKS_DROPPED_AT_ONCE_MAX):
            if len(keys.stamps) <= keys_max and keys.key_bytes <= bytes_max:
                return
            keys.drop_oldest()

    def is_deleted_after(self, key: bytes, stamp: RawStamp) -> bool:
        """Whether a mark above `stamp` covers `key`."""
        if self._keys.stamps.get(key, stamp) > stamp:
            return True

        ranges = self._ranges.stamps
        if not ranges or next(reversed(ranges.values())) <= stamp:
            return False
        if self._range_index is None:
            self._range_index = _RangeIndex(ranges)
        return self._range_index.stamp_of(key) > stamp

    def cap_stamps(self, highest: RawStamp) -> None:
        """Lower all stamps to at most `highest`, after log time was set back (CS4 of `clock_steps`)."""
        self._keys.cap_stamps(highest)
        self._ranges.cap_stamps(highest)
        self._range_index = None

    def rows(self) -> Iterator[tuple[Target, RawStamp]]:
        """A copy for a snapshot: the keys and then the ranges, each oldest first."""
        return chain(self._keys.rows(), self._ranges.rows())


class _Table(Generic[T]):
    """Stamps by key or by range, oldest first, with their size and digest."""

    def __init__(self) -> None:
        self.stamps: OrderedDict[T, RawStamp] = OrderedDict()
        self.key_bytes = 0
        self.digest = 0

    @property
    def memory_bytes(self) -> int:
        return _MARK_OVERHEAD_BYTES * len(self.stamps) + self.key_bytes

    def put(self, target: T, stamp: RawStamp) -> None:
        if target in self.stamps:
            self._count(target, self.stamps.pop(target), sign=-1)
        self.stamps[target] = stamp
        self._count(target, stamp, sign=1)

    def drop_oldest(self) -> None:
        self._count(*self.stamps.popitem(last=False), sign=-1)

    def cap_stamps(self, highest: RawStamp) -> None:
        for target, stamp in self.rows():
            if stamp > highest:
                self.put(target, highest)

    def rows(self) -> Iterator[tuple[T, RawStamp]]:
        # The views of `dict` are much faster to copy. They have the same order, because `move_to_end` is never used.
        return zip(list(dict.keys(self.stamps)), list(dict.values(self.stamps)), strict=True)

    def _count(self, target: Target, stamp: RawStamp, sign: int) -> None:
        self.key_bytes += sign * _key_bytes(target)
        self.digest = (self.digest + sign * _hash(target, stamp)) & DIGEST_MASK


class _RangeIndex:
    """Finds the newest of many overlapping ranges by bisection. Their bounds split the keys into disjoint intervals."""

    def __init__(self, oldest_first: dict[KeyRange, RawStamp]) -> None:
        self._starts = sorted({b"", *filter(None, chain.from_iterable(oldest_first))})
        self._stamps = [LOWEST_STAMP] * len(self._starts)
        for (start, end), stamp in oldest_first.items():
            low = bisect_left(self._starts, start)
            high = len(self._starts) if end is None else bisect_left(self._starts, end)
            self._stamps[low:high] = [stamp] * (high - low)

    def stamp_of(self, key: bytes) -> RawStamp:
        return self._stamps[bisect_right(self._starts, key) - 1]


def _hash(target: Target, stamp: RawStamp) -> int:
    return hash_bytes(msgpack.encode((target, stamp)))


def _key_bytes(target: Target) -> int:
    if isinstance(target, bytes):
        return len(target)
    start, end = target
    return len(start) + len(end or b"")
