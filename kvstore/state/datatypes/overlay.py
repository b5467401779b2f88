"""Overlays: collections that record their changes on top of a read-only base collection.

Dry runs (`draft`) use them to avoid copying large collections. An overlay is an ordinary collection whose containers
are replaced by the classes of this module. It behaves like a copy, including the order of its elements, but is valid
only while its base is unchanged.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, MutableMapping, Sequence
from heapq import merge
from itertools import chain, filterfalse, islice
from typing import Any, Final, cast
from zlib import crc32

from sortedcontainers import SortedList

from kvstore.state.datatypes.collection_types import Collection, Hash, List, Scannable, SortedSet
from kvstore.state.datatypes.scan_index import CRC_END

ScoredMember = tuple[float, bytes]

_READ_AHEAD: Final = 64


def overlay(base: Collection) -> Collection:
    """Create, in constant time, a writable view of `base` whose changes do not affect `base`."""
    view = type(base)()
    for name in Collection.__slots__:
        setattr(view, name, getattr(base, name))

    containers = cast(Any, view)  # the overlays only imitate the declared types of these attributes
    if isinstance(base, List):
        containers.elements = _DequeOverlay(base.elements)
    elif isinstance(base, Hash):
        containers.fields = _DictOverlay(base.fields)
        containers._index = _ScanIndexOverlay(base, containers.fields)
    elif isinstance(base, SortedSet):
        containers.scores = _DictOverlay(base.scores)
        containers.order = _SortedListOverlay(base.order)
        containers._index = _ScanIndexOverlay(base, containers.scores)
    return view


class _DictOverlay[V](MutableMapping[bytes, V]):
    """A dict that records its changes on top of a base dict.

    A key that is removed and set again is in both `removed` and `added`, so it comes last in iteration order.
    """

    def __init__(self, base: dict[bytes, V]) -> None:
        self._base = base
        self._updated: dict[bytes, V] = {}
        self.removed: dict[bytes, None] = {}
        self.added: dict[bytes, V] = {}

    def __len__(self) -> int:
        return len(self._base) - len(self.removed) + len(self.added)

    def __iter__(self) -> Iterator[bytes]:
        return chain(filterfalse(self.removed.__contains__, self._base), self.added)

    def _is_inherited(self, key: bytes) -> bool:
        return key in self._base and key not in self.removed

    def __getitem__(self, key: bytes) -> V:
        if self._is_inherited(key):
            return self._updated.get(key, self._base[key])
        return self.added[key]

    def __setitem__(self, key: bytes, value: V) -> None:
        if self._is_inherited(key):
            self._updated[key] = value
        else:
            self.added[key] = value

    def __delitem__(self, key: bytes) -> None:
        if self._is_inherited(key):
            self.removed[key] = None
        else:
            del self.added[key]


class _ScanIndexOverlay:
    """A `ScanIndex` for an overlay: it returns the pages of `base`, adjusted for the changes in `members`."""

    def __init__(self, base: Scannable, members: _DictOverlay[Any]) -> None:
        self._base = base
        self._members = members

    def add(self, member: bytes) -> None:
        """No-op: `members` has already recorded the change."""

    def remove_all(self, members: Sequence[bytes]) -> None:
        """No-op, like `add`."""

    def page(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        next_cursor, page = self._base.scan(cursor, count)
        end_crc = next_cursor or CRC_END  # the cursor is 0 after the last page
        added = (member for member in self._members.added if cursor <= crc32(member) < end_crc)
        inherited = [member for member in page if member not in self._members.removed]
        return next_cursor, [*inherited, *added]


class _DequeOverlay:
    """A deque that records its changes on top of a read-only base deque.

    Its elements are those of `_left`, then the base's elements at the positions `_window`, then those of `_right`. To
    change an element inside the window, the window is shrunk past it: the elements that leave the window are copied
    into `_left` or `_right`.
    """

    def __init__(self, base: deque[bytes]) -> None:
        self._base = base
        self._window = range(len(base))
        self._forward = iter(base)  # yields the first element of the window next
        self._backward = reversed(base)  # yields its last element next
        self._left: deque[bytes] = deque()
        self._right: deque[bytes] = deque()

    def __len__(self) -> int:
        return len(self._left) + len(self._window) + len(self._right)

    def _grow_left(self, length: int) -> None:
        """Move elements from the window into `_left`, until that has `length` of them or the window is empty."""
        count = min(length - len(self._left), len(self._window))
        if count > 0:
            self._left.extend(islice(self._forward, count))
            self._window = self._window[count:]

    def _grow_right(self, length: int) -> None:
        """Like `_grow_left`, for `_right`."""
        count = min(length - len(self._right), len(self._window))
        if count > 0:
            self._right.extendleft(islice(self._backward, count))
            self._window = self._window[:-count]

    def __iter__(self) -> Iterator[bytes]:
        # To reach the window, `islice` walks over all elements before it. A short read, as of a pop, ends in `_left`.
        self._grow_left(_READ_AHEAD)
        return chain(self._left, islice(self._base, self._window.start, self._window.stop), self._right)

    def __reversed__(self) -> Iterator[bytes]:
        self._grow_right(_READ_AHEAD)
        skipped = len(self._base) - self._window.stop
        window = islice(reversed(self._base), skipped, skipped + len(self._window)) if self._window else ()
        return chain(reversed(self._right), window, reversed(self._left))

    def __getitem__(self, position: int) -> bytes:
        position = range(len(self))[position]  # resolves a negative position, and raises IndexError
        if position < len(self._left):
            return self._left[position]
        position -= len(self._left)
        if position < len(self._window):
            return self._base[self._window[position]]
        return self._right[position - len(self._window)]

    def _end_containing(self, start: int, stop: int) -> tuple[deque[bytes], int]:
        """Make the positions `start` to `stop` writable, by extending the nearer of `_left` and `_right` over them.

        Returns the extended deque and the offset of `start` in it.
        """
        if start < len(self) - stop:
            self._grow_left(stop)
        else:
            self._grow_right(len(self) - start)

        if stop <= len(self._left):
            return self._left, start
        return self._right, start - len(self._left) - len(self._window)

    def insert(self, position: int, element: bytes) -> None:
        end, position = self._end_containing(position, position)
        end.insert(position, element)

    def extend(self, elements: Sequence[bytes]) -> None:
        self._right.extend(elements)

    def extendleft(self, elements: Sequence[bytes]) -> None:
        self._left.extendleft(elements)

    def __delitem__(self, position: int) -> None:
        end, position = self._end_containing(position, position + 1)
        del end[position]

    def count(self, element: bytes) -> int:
        return list(self).count(element)

    def clear(self) -> None:
        self._left = deque()
        self._window = range(0)
        self._right = deque()


class _SortedListOverlay:
    """A SortedList that records its changes on top of a base list.

    Its entries are the base without `_removed`, merged with `_added`.
    """

    def __init__(self, base: SortedList[ScoredMember]) -> None:
        self._base = base
        self._removed: SortedList[ScoredMember] = SortedList()
        self._added: SortedList[ScoredMember] = SortedList()

    def __len__(self) -> int:
        return len(self._base) - len(self._removed) + len(self._added)

    def add(self, entry: ScoredMember) -> None:
        self._added.add(entry)

    def take(self, entry: ScoredMember) -> bytes:
        if entry in self._added:
            self._added.remove(entry)
        else:
            self._removed.add(entry)
        _, member = entry
        return member

    def bisect_left(self, entry: ScoredMember) -> int:
        return self._base.bisect_left(entry) - self._removed.bisect_left(entry) + self._added.bisect_left(entry)

    def bisect_right(self, entry: ScoredMember) -> int:
        return self._base.bisect_right(entry) - self._removed.bisect_right(entry) + self._added.bisect_right(entry)

    def _iterate_from(self, rank: int) -> Iterator[ScoredMember]:
        """Iterate over the entries from `rank` on.

        The merge starts at the last base entry whose rank is at most `rank`.
        """
        base = self._base
        # An entry's rank here differs from its position in the base by at most the added or removed entries.
        low = min(max(rank - len(self._added), 0), len(base))
        high = min(rank + len(self._removed) + 1, len(base))

        def rank_of(base_position: int) -> int:
            return self.bisect_left(base[base_position])

        count_up_to_rank = bisect_right(range(len(base)), rank, low, high, key=rank_of)
        first = base[count_up_to_rank - 1] if count_up_to_rank else None  # None: start at the very beginning

        inherited = filterfalse(self._removed.__contains__, base.irange(first))
        entries = merge(inherited, self._added.irange(first))
        first_rank = 0 if first is None else self.bisect_left(first)
        return islice(entries, rank - first_rank, None)

    def __iter__(self) -> Iterator[ScoredMember]:
        return self._iterate_from(0)

    def __getitem__(self, ranks: int | slice) -> Any:
        chosen = range(len(self))[ranks]  # resolves negative and omitted bounds
        if isinstance(chosen, int):
            return next(self._iterate_from(chosen))
        return list(islice(self._iterate_from(chosen.start), len(chosen))) if chosen else []

    def __delitem__(self, ranks: slice) -> None:
        chosen = range(len(self))[ranks]
        if 2 * len(chosen) > len(self):  # copying what remains is cheaper than recording each removal
            remaining = self[: chosen.start] + self[chosen.stop :]
            self._base = SortedList(remaining)
            self._removed = SortedList()
            self._added = SortedList()
            return

        for entry in self[ranks]:
            self.take(entry)
