"""The order of a sorted set: a `SortedList` that copies and deletes whole sublists instead of single elements."""

from bisect import bisect_left
from typing import TYPE_CHECKING, Any, Self

from sortedcontainers import SortedList

if TYPE_CHECKING:
    _ScoredMembers = SortedList[tuple[float, bytes]]
else:
    _ScoredMembers = SortedList


class Ranking(_ScoredMembers):
    """The (score, member) pairs of a sorted set, in ascending order.

    It uses internals of `SortedList`: `_lists` has the sorted sublists of about `_load` entries, and `_maxes` the last
    entry of each. `_pos` turns a rank into (sublist, offset), and caches what it needs for that in `_index`.
    """

    def copy(self) -> Self:
        """An independent copy, without comparing the entries again."""
        internals: Any = self
        copied: Any = type(self)()
        copied._lists = list(map(list.copy, internals._lists))
        copied._maxes = internals._maxes.copy()
        copied._len = internals._len
        return copied  # type: ignore[no-any-return]

    def take(self, entry: tuple[float, bytes]) -> bytes:
        """Remove `entry`, which must be present, and return the stored object of its member."""
        internals: Any = self
        sublist = bisect_left(internals._maxes, entry)
        position = bisect_left(internals._lists[sublist], entry)
        member: bytes = internals._lists[sublist][position][1]
        internals._delete(sublist, position)
        return member

    def __delitem__(self, ranks: int | slice) -> None:
        internals: Any = self
        chosen = range(len(self))[ranks]
        if isinstance(chosen, int) or chosen.step != 1 or len(chosen) < internals._load:
            super().__delitem__(ranks)
            return

        first, start = internals._pos(chosen[0])
        last, end = internals._pos(chosen[-1])

        # Of the sublists from `first` to `last`, only the head of the first and the tail of the last remain.
        remainders = [
            sublist for sublist in (internals._lists[first][:start], internals._lists[last][end + 1 :]) if sublist
        ]
        internals._lists[first : last + 1] = remainders
        internals._maxes[first : last + 1] = [sublist[-1] for sublist in remainders]
        internals._len -= len(chosen)
        internals._index.clear()
