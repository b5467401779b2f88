"""The order of a sorted set: a `SortedList` that copies and deletes whole sublists instead of single elements."""

from bisect import bisect_left
from typing import TYPE_CHECKING, Any, Self

from sortedcontainers import SortedList

if TYPE_CHECKING:
    _ScoredMembers = SortedList[tuple[float, bytes]]
else:
    _ScoredMembers = SortedList


class Ranking(_ScoredMembers):
    """The (score, member) pairs of a sorted set, in ascending order."""

    def copy(self) -> Self:
        """An independent copy, without comparing the entries again."""
        own: Any = self
        copied: Any = type(self)()
        copied._lists, copied._maxes, copied._len = list(map(list.copy, own._lists)), own._maxes.copy(), own._len
        return copied  # type: ignore[no-any-return]

    def take(self, entry: tuple[float, bytes]) -> bytes:
        """Remove `entry`, which must be present, and return the stored object of its member."""
        own: Any = self
        part = bisect_left(own._maxes, entry)
        position = bisect_left(own._lists[part], entry)
        member: bytes = own._lists[part][position][1]
        own._delete(part, position)
        return member

    def __delitem__(self, ranks: int | slice) -> None:
        own: Any = self
        chosen = range(len(self))[ranks]
        if isinstance(chosen, int) or chosen.step != 1 or len(chosen) < own._load:
            super().__delitem__(ranks)
            return
        (first, start), (last, end) = own._pos(chosen[0]), own._pos(chosen[-1])
        kept = [part for part in (own._lists[first][:start], own._lists[last][end + 1 :]) if part]
        own._lists[first : last + 1] = kept
        own._maxes[first : last + 1] = [part[-1] for part in kept]
        own._len -= len(chosen)
        own._index.clear()
