"""A sorted map from keys to values, and a copy-on-write iteration over it.

A `FrozenIteration` reads the map as it was at one moment, a chunk at a time, while the map keeps changing.

It has a cursor. Keys below the cursor have been visited, and may change freely. The first change of any other key saves
its old value, or the fact that it was absent. A chunk merges the current keys with the removed ones, and uses the saved
value where there is one. So no call takes longer than one chunk, and memory grows only with the keys that change during
the iteration.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import filterfalse, islice
from typing import Final

from sortedcontainers import SortedList

from kvstore.model.primitives import successor
from kvstore.util.shrinkage import shrink

_CHUNK_KEYS: Final = 128


class _Absent:
    """The type of the marker for keys that did not exist when the iteration began."""


_ABSENT: Final = _Absent()


class FrozenIteration[V]:
    """A copy-on-write iteration over a `Keyspace`. `done` turns true once every key has been delivered."""

    __slots__ = ("_cursor", "_ended", "_keys", "_removed", "_saved", "_values", "done")

    def __init__(self, keys: SortedList[bytes], values: Mapping[bytes, V], ended: Callable[[], None]) -> None:
        self._keys = keys
        self._values = values
        self._ended: Callable[[], None] | None = ended  # None once the iteration is closed
        self._cursor = b""
        self._saved: dict[bytes, V | _Absent] = {}  # the original values of the unvisited keys that have changed
        self._removed: SortedList[bytes] = SortedList()  # the keys of `_saved` that were removed; `_keys` may lack them
        self.done = False

    @property
    def saved_count(self) -> int:
        """The number of old values and removed keys that are saved for this iteration."""
        return len(self._saved) + len(self._removed)

    def before_put(self, key: bytes) -> None:
        """Save the old value of `key`, which is about to be overwritten, if the iteration still needs it."""
        if key >= self._cursor and key not in self._saved:
            self._saved[key] = self._values.get(key, _ABSENT)

    def before_remove(self, key: bytes) -> None:
        """Save `key` and its value, which are about to be removed, if the iteration still needs them."""
        if key < self._cursor or key not in self._values:
            return
        original = self._saved.setdefault(key, self._values[key])
        if original is _ABSENT:
            del self._saved[key]  # it was created after the iteration began
        elif key not in self._removed:
            self._removed.add(key)

    def chunk(self, count_max: int, bytes_max: int, size: Callable[[bytes, V], int]) -> list[tuple[bytes, V]]:
        """The next keys and values in order: at most `count_max` items and `bytes_max` bytes, as measured by `size`.

        A single larger item is returned alone. A chunk may be short or empty before the end, because keys created after
        the iteration began are skipped but count against the limit.
        """
        present = list(islice(self._keys.irange(self._cursor), count_max))
        removed = list(islice(self._removed.irange(self._cursor), count_max)) if self._removed else []
        candidates = sorted({*present, *removed}) if removed else present

        entries: list[tuple[bytes, V]] = []
        bytes_left = bytes_max
        visited_count = 0
        # Both lists may be cut off, but the first `count_max` keys of their union cannot lie beyond either cut.
        for key in candidates[:count_max]:
            value = self._saved[key] if key in self._saved else self._values[key]
            if not isinstance(value, _Absent):
                bytes_left -= size(key, value)
                if bytes_left < 0 and entries:
                    break
                entries.append((key, value))
            visited_count += 1

        may_be_cut_off = max(len(present), len(removed)) >= count_max
        self.done = visited_count == len(candidates) and not may_be_cut_off
        self._advance_past(candidates[:visited_count])
        return entries

    def close(self) -> None:
        """Release all saved values. Idempotent."""
        if self._ended is not None:
            ended = self._ended
            self._ended = None
            self._saved.clear()
            self._removed.clear()
            ended()

    def _advance_past(self, keys: list[bytes]) -> None:
        if keys:
            self._cursor = successor(keys[-1])
        if self._saved:
            for key in keys:
                original = self._saved.pop(key, _ABSENT)
                if original is not _ABSENT:
                    self._removed.discard(key)


class Keyspace[V]:
    """A sorted map from keys to values: a dict for lookups, and a sorted list of keys for ranges.

    With `by_age` it also keeps the order of insertion, for `oldest`. At most one `FrozenIteration` is open at a time;
    every change goes through `put` and `remove`, which save the values that it has not visited yet.
    """

    __slots__ = ("_iteration", "_keys", "_values", "get")

    def __init__(self, *, by_age: bool = False) -> None:
        # Finding the first key of a plain dict is slow once many before it were removed; an OrderedDict has no holes.
        self._values: dict[bytes, V] = OrderedDict() if by_age else {}
        self._keys: SortedList[bytes] = SortedList()
        self._iteration: FrozenIteration[V] | None = None
        self.get = self._values.get

    def __len__(self) -> int:
        return len(self._values)

    def put(self, key: bytes, value: V) -> None:
        """Set `key` to `value`."""
        if self._iteration is not None:
            self._iteration.before_put(key)
        if key not in self._values:
            self._keys.add(key)
        self._values[key] = value

    def load(self, items: Iterable[tuple[bytes, V]]) -> None:
        """Add new keys in bulk, while a snapshot is loaded.

        Until `finish_loading` is called, only `get` and `len` see these keys.
        """
        self._values.update(items)

    def finish_loading(self) -> None:
        """Build the sorted index of the keys that `load` has added."""
        self._keys = SortedList(self._values)

    def remove(self, key: bytes) -> V:
        """Remove `key` and return its value. Raises KeyError if it is absent."""
        if self._iteration is not None:
            self._iteration.before_remove(key)
        value = self._values.pop(key)
        shrink(self._values)
        self._keys.remove(key)
        return value

    def interned(self, key: bytes) -> bytes:
        """The stored `bytes` object that equals `key`. Other indexes use it to avoid a second copy of the key.

        Raises KeyError if `key` is absent.
        """
        if key not in self._values:
            raise KeyError(key)
        return next(self._keys.irange(key))

    def oldest(self) -> bytes:
        """The existing key that was inserted first. Raises StopIteration if there is none."""
        return next(iter(self._values))

    def count(self, start: bytes, end: bytes | None) -> int:
        """The number of keys from `start` up to `end` (exclusive; None: no upper bound). Logarithmic."""
        return count_between(self._keys, start, end)

    def keys(
        self, start: bytes, end: bytes | None, *, after: bytes | None = None, reverse: bool = False
    ) -> Iterator[bytes]:
        """Iterate over the keys from `start` up to `end` (exclusive; None: no upper bound).

        With `after`, the iteration resumes after that key, or before it if `reverse`. The iterator is invalid after any
        change.
        """
        start, end = span(start, end, after=after, reverse=reverse)
        return self._keys.irange(start, end, inclusive=(True, False), reverse=reverse)

    def keys_except(
        self,
        excluded: SortedList[bytes],
        is_excluded: Callable[[bytes], bool],
        start: bytes,
        end: bytes | None,
        *,
        reverse: bool,
    ) -> Iterator[bytes]:
        """Like `keys`, but skips the keys in `excluded`, which must all exist.

        `is_excluded` is a faster test for the same keys. Long runs of them are skipped by bisection.
        """
        keys = self._keys
        step = -1 if reverse else 1
        low = keys.bisect_left(start)
        positions = range(low, low + self.count(start, end))[::step]  # those still to visit, in the order of the visit

        while chunk := positions[:_CHUNK_KEYS]:
            lowest, highest = sorted((chunk[0], chunk[-1]))
            chunk_keys = keys[lowest : highest + 1][::step]
            included = list(filterfalse(is_excluded, chunk_keys))
            yield from included

            # A chunk of only excluded keys may be the start of a long run of them.
            visited_count = len(chunk) if included else _run_length(keys, positions, excluded)
            positions = positions[visited_count:]

    def iterate_frozen(self) -> FrozenIteration[V]:
        """Start an iteration over the map as it is now. Close it when done: until then, changes save the old values."""
        if self._iteration is not None:
            raise RuntimeError("a walk over this map is already open")
        self._iteration = FrozenIteration(self._keys, self._values, self._on_iteration_closed)
        return self._iteration

    @property
    def has_open_iteration(self) -> bool:
        """Whether an iteration from `iterate_frozen` is still open."""
        return self._iteration is not None

    def _on_iteration_closed(self) -> None:
        self._iteration = None


def count_between(keys: SortedList[bytes], start: bytes, end: bytes | None) -> int:
    """The number of `keys` from `start` up to `end` (exclusive; None: no upper bound). Logarithmic."""
    high = len(keys) if end is None else keys.bisect_left(end)
    return max(0, high - keys.bisect_left(start))


def _run_length(keys: SortedList[bytes], positions: range, subset: SortedList[bytes]) -> int:
    """Count the leading `positions` whose keys in `keys` are all in `subset`.

    The key at the first position must be in `subset`.
    """
    # Within the run, each key's positions in the two lists differ by the same offset.
    offset = subset.bisect_left(keys[positions[0]]) - positions[0]

    def is_beyond_run(position: int) -> bool:
        subset_position = position + offset
        return not (0 <= subset_position < len(subset) and subset[subset_position] == keys[position])

    return bisect_left(positions, True, key=is_beyond_run)  # the first position beyond the run, as False < True


def span(start: bytes, end: bytes | None, *, after: bytes | None, reverse: bool) -> tuple[bytes, bytes | None]:
    """The (start, end) of the range that is left to scan after the key `after`, or before it if `reverse`."""
    if after is not None:
        if reverse:
            end = after if end is None else min(after, end)
        else:
            start = max(start, successor(after))
    return start, end
