"""One collection: a list, hash, set or sorted set, with its size and checksum kept up to date.

Python's `set` never holds elements: its order differs between processes. Hashes and sets keep the order of insertion,
and so do snapshots.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import chain, islice
from operator import indexOf
from struct import Struct, unpack
from typing import Any, ClassVar, Final, Self
from zlib import crc32

from kvstore.model.steps import HASH, LIST, SET, SORTED_SET
from kvstore.state.datatypes.ranking import Ranking
from kvstore.state.datatypes.scan_index import UNINDEXED_MEMBERS_MAX, ScanIndex
from kvstore.util.shrinkage import shrink

_pack_score: Final = Struct("<d").pack
_new_hash: Final = blake2b(digest_size=8).copy  # faster than the constructor
_HASHED_PREFIX_BYTES: Final = 512
# Deleting in the middle of a deque takes linear time: beyond this many, rebuilding it is faster.
_SINGLE_DELETES_MAX: Final = 8


def _require_bytes(values: Sequence[Any]) -> Sequence[bytes]:
    """Return `values`, which come from a snapshot. Raises TypeError unless all are bytes."""
    if set(map(type, values)) - {bytes}:
        raise TypeError("an element is not bytes")
    return values


def _hash_pair(first: bytes, second: bytes) -> int:
    hasher = _new_hash()
    hasher.update(b"%d:%b%b" % (len(first), first, second))
    return int.from_bytes(hasher.digest(), "little")


def _hash_sum(firsts: Iterable[bytes], seconds: Iterable[bytes]) -> int:
    """`sum(map(_hash_pair, firsts, seconds))`, in half the time."""
    digests = []
    for first, second in zip(firsts, seconds, strict=False):
        hasher = _new_hash()
        hasher.update(b"%d:%b%b" % (len(first), first, second))
        digests.append(hasher.digest())
    return sum(unpack(f"<{len(digests)}Q", b"".join(digests)))  # converts all digests to numbers in one call


def _neighbour_hash(left: bytes, right: bytes) -> int:
    """The hash of two adjacent list elements. Only a prefix of each is hashed, which bounds the cost."""
    return _hash_pair(left[:_HASHED_PREFIX_BYTES], right[:_HASHED_PREFIX_BYTES])


def _element_checksum(left: bytes | None, element: bytes, right: bytes | None) -> int:
    """The amount by which a list's checksum grows when `element` is inserted between `left` and `right`."""
    share = 0
    if len(element) > _HASHED_PREFIX_BYTES:  # the hashes of its pairs do not cover all of it
        share += _hash_pair(b"", element)
    if left is not None:
        share += _neighbour_hash(left, element)
    if right is not None:
        share += _neighbour_hash(element, right)
        if left is not None:
            share -= _neighbour_hash(left, right)  # they are no longer adjacent
    return share


def _end_elements_checksum(neighbour: bytes | None, elements: Sequence[bytes], *, left: bool) -> int:
    """The amount by which a list's checksum grows when `elements` are added at its left or right end.

    `elements` are in list order. `neighbour` is the element that was at that end before, None if the list was empty.
    """
    long_elements = [element for element in elements if len(element) > _HASHED_PREFIX_BYTES]
    prefixes = [element[:_HASHED_PREFIX_BYTES] for element in elements] if long_elements else list(elements)
    if neighbour is not None:
        position = len(prefixes) if left else 0  # the neighbour follows elements that are added on the left
        prefixes.insert(position, neighbour[:_HASHED_PREFIX_BYTES])

    checksum = _hash_sum(prefixes, islice(prefixes, 1, None))  # over all adjacent pairs
    for element in long_elements:
        checksum += _hash_pair(b"", element)
    return checksum


def index_range(start: int, stop: int, length: int) -> range:
    """The positions that Redis means by `start` and `stop`: both inclusive, negative ones counted from the end."""
    if start < 0:
        start = max(start + length, 0)
    if stop < 0:
        stop += length
    start = min(start, length)
    end = min(stop + 1, length)
    return range(start, max(end, start))


class Collection:
    """The base class of lists, hashes, sets and sorted sets.

    `size` estimates the elements' memory in bytes, and `checksum` is the sum of their hashes.

    The class `Collections` maintains the other attributes. `lease` is the lease that expires the collection, `changed`
    the version of its last change, and `generation` the number of snapshots begun before this object was created.
    `counted_digest`, `counted_size` and `counted_overhead` are its share of the totals (`DatabaseSizes`).
    """

    __slots__ = (
        "changed",
        "checksum",
        "counted_digest",
        "counted_overhead",
        "counted_size",
        "generation",
        "lease",
        "size",
    )

    kind: ClassVar[int]
    # The parts of `overhead_bytes`, which `size` leaves out. Part of the format: sizes decide what is evicted.
    _CONTAINER_OVERHEAD_BYTES: ClassVar[int] = 0
    _ELEMENT_OVERHEAD_BYTES: ClassVar[int] = 0

    def __init__(self) -> None:
        self.size = 0
        self.checksum = 0

        self.lease = 0
        self.changed = 0
        self.generation = 0
        self.counted_digest = 0
        self.counted_size = 0
        self.counted_overhead = 0

    def __len__(self) -> int:
        raise NotImplementedError

    @property
    def overhead_bytes(self) -> int:
        """The memory that counts only from feature level 9 on."""
        return self._CONTAINER_OVERHEAD_BYTES + self._ELEMENT_OVERHEAD_BYTES * len(self)

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of a stored collection, with its name."""
        return self.counted_size + self.counted_overhead

    def flat(self) -> Iterator[Any]:
        """The content as a flat sequence: elements, or pairs of a member and its value or score."""
        raise NotImplementedError

    def load(self, flat: Sequence[Any]) -> None:
        """Append elements in the format that the method `flat` returns.

        Raises ValueError or TypeError if they are malformed.
        """
        raise NotImplementedError

    def copy(self) -> Self:
        """A copy that shares only the immutable elements."""
        copied = type(self)()
        for name in Collection.__slots__:
            setattr(copied, name, getattr(self, name))
        return copied

    def content_digest(self) -> int:
        """A hash of the elements; equal for equal contents."""
        return self.checksum


class List(Collection):
    """A Redis list.

    Its checksum sums a hash of each pair of adjacent elements. So it depends on their order, and is cheap to update
    after a change in the middle.
    """

    __slots__ = ("elements",)

    kind = LIST
    _ELEMENT_BYTES: Final = 53
    _CONTAINER_OVERHEAD_BYTES = 700

    def __init__(self) -> None:
        super().__init__()
        self.elements: deque[bytes] = deque()

    def __len__(self) -> int:
        return len(self.elements)

    def flat(self) -> Iterator[Any]:
        return iter(self.elements)

    def load(self, flat: Sequence[Any]) -> None:
        self.push(_require_bytes(flat), left=False)

    def copy(self) -> Self:
        copied = super().copy()
        copied.elements = self.elements.copy()
        return copied

    def content_digest(self) -> int:
        # The pairs alone do not identify a list: one of a single element has none.
        return self.checksum + crc32(self.elements[0][:_HASHED_PREFIX_BYTES])

    def slice(self, positions: range) -> list[bytes]:
        """The elements at `positions`. The list is traversed from whichever end is nearer."""
        length = len(self.elements)
        if positions.start <= length - positions.stop:
            return list(islice(self.elements, positions.start, positions.stop))
        backwards = islice(reversed(self.elements), length - positions.stop, length - positions.start)
        return list(backwards)[::-1]

    def push(self, elements: Sequence[bytes], *, left: bool) -> None:
        """Add elements at one end, one after the other."""
        if left:
            self._account_for_end_elements(elements[::-1], sign=1, left=True)
            self.elements.extendleft(elements)
        else:
            self._account_for_end_elements(elements, sign=1, left=False)
            self.elements.extend(elements)

    def pop(self, count: int, *, left: bool) -> list[bytes]:
        """Remove `count` elements at one end, one after the other."""
        length = len(self.elements)
        positions = range(count) if left else range(length - count, length)
        removed = self.slice(positions)
        for position in reversed(positions):
            del self.elements[0 if left else position]  # always the outermost element
        self._account_for_end_elements(removed, sign=-1, left=left)
        return removed if left else removed[::-1]

    def _account_for_end_elements(self, elements: Sequence[bytes], sign: int, *, left: bool) -> None:
        """Update the list's checksum and size for `elements` that are pushed (`sign` 1) or popped (-1) at one end.

        The elements must not be in the list during the call.
        """
        end = 0 if left else -1
        neighbour = self.elements[end] if self.elements else None
        self.checksum += sign * _end_elements_checksum(neighbour, elements, left=left)
        self.size += sign * (sum(map(len, elements)) + self._ELEMENT_BYTES * len(elements))

    def insert(self, position: int, element: bytes) -> None:
        """Add an element in front of `position`."""
        self.elements.insert(position, element)
        self.checksum += self._checksum_at(position)
        self.size += len(element) + self._ELEMENT_BYTES

    def delete(self, position: int) -> bytes:
        """Remove the element at `position`."""
        element = self.elements[position]
        self.checksum -= self._checksum_at(position)
        self.size -= len(element) + self._ELEMENT_BYTES
        del self.elements[position]
        return element

    def trim(self, kept: range) -> None:
        """Keep only the elements at the positions `kept`."""
        if 2 * len(kept) < len(self):  # hashing the kept elements is cheaper than hashing the removed ones
            elements = self.slice(kept)
            self.elements.clear()
            self.size = 0
            self.checksum = 0
            self.load(elements)
            return

        self.pop(len(self) - kept.stop, left=False)
        self.pop(kept.start, left=True)

    def positions(self, element: bytes, *, reverse: bool) -> Iterator[int]:
        """The positions of `element`, searched from the left or, with `reverse`, from the right."""
        rest = reversed(self.elements) if reverse else iter(self.elements)
        offset = -1  # the distance of the last match from where the search began
        with suppress(ValueError):  # `indexOf` finds no further match
            while True:
                offset += indexOf(rest, element) + 1  # consumes `rest` up to the match
                yield len(self.elements) - 1 - offset if reverse else offset

    def delete_all(self, positions: Sequence[int]) -> None:
        """Remove the elements at `positions`, which are ascending."""
        if len(positions) <= _SINGLE_DELETES_MAX:
            for position in reversed(positions):
                self.delete(position)
            return

        old = list(self.elements)
        remaining: deque[bytes] = deque()
        start = 0
        for position in positions:
            remaining.extend(old[start:position])
            start = position + 1
            left = remaining[-1] if remaining else None
            right = old[start] if start < len(old) else None
            self.checksum -= _element_checksum(left, old[position], right)
            self.size -= len(old[position]) + self._ELEMENT_BYTES
        remaining.extend(old[start:])
        self.elements = remaining

    def _checksum_at(self, position: int) -> int:
        elements = self.elements
        left = elements[position - 1] if position else None
        right = elements[position + 1] if position + 1 < len(elements) else None
        return _element_checksum(left, elements[position], right)


class Scannable(Collection):
    """A hash, set or sorted set: a collection of distinct members that can be scanned with a cursor.

    Large collections keep a `ScanIndex` for that.
    """

    __slots__ = ("_index",)

    def __init__(self) -> None:
        super().__init__()
        self._index: ScanIndex | None = None

    def members(self) -> Mapping[bytes, Any]:
        """A mapping whose keys are the collection's members. For a hash or set, it is in insertion order."""
        raise NotImplementedError

    def copy(self) -> Self:
        copied = super().copy()
        copied._index = None if self._index is None else self._index.copy()
        return copied

    def scan(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor and about `count` members, starting at `cursor`.

        A small collection is returned whole, as in Redis.
        """
        if self._index is None or len(self) <= UNINDEXED_MEMBERS_MAX:
            # A cursor is a CRC-32. It is above 0 here if the collection has shrunk during the scan.
            return 0, [member for member in self.members() if crc32(member) >= cursor]
        return self._index.page(cursor, count)

    def _on_added(self, members: Sequence[bytes]) -> None:
        length = len(self)
        is_mostly_new = 2 * len(members) > length  # then a new index is cheaper than an update
        if length > UNINDEXED_MEMBERS_MAX and (self._index is None or is_mostly_new):
            self._index = ScanIndex(self.members())
        elif self._index is not None:
            for member in members:
                self._index.add(member)

    def _on_removed(self, members: Sequence[bytes]) -> None:
        shrink(self.members())
        if len(self) <= UNINDEXED_MEMBERS_MAX // 2:  # a lower threshold, so that the index is not rebuilt often
            self._index = None
        elif self._index is not None:
            self._index.remove_all(members)


class Hash(Scannable):
    """A Redis hash: fields and their values."""

    __slots__ = ("fields",)

    kind = HASH
    _ELEMENT_BYTES: ClassVar[int] = 110
    _ELEMENT_OVERHEAD_BYTES = 40

    def __init__(self) -> None:
        super().__init__()
        self.fields: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self.fields)

    def members(self) -> Mapping[bytes, Any]:
        return self.fields

    def flat(self) -> Iterator[Any]:
        return chain.from_iterable(self.fields.items())

    def load(self, flat: Sequence[Any]) -> None:
        fields = _require_bytes(flat[::2])
        values = _require_bytes(flat[1::2])
        self.put_all(dict(zip(fields, values, strict=True)))

    def copy(self) -> Self:
        copied = super().copy()
        copied.fields = self.fields.copy()
        return copied

    def put_all(self, fields: Mapping[bytes, bytes]) -> None:
        """Set each of `fields` to its value."""
        self.checksum += _hash_sum(fields, fields.values())
        added = []
        for field, value in fields.items():
            old = self.fields.get(field)
            self.fields[field] = value
            if old is None:
                added.append(field)
                self.size += self._ELEMENT_BYTES + len(field) + len(value)
            else:
                self.checksum -= _hash_pair(field, old)
                self.size += len(value) - len(old)
        if added:
            self._on_added(added)

    def discard_all(self, members: Iterable[bytes]) -> int:
        """Remove fields. Returns how many of them existed."""
        fields = self.fields
        removed = {field: fields.pop(field) for field in members if field in fields}
        self.checksum -= _hash_sum(removed, removed.values())
        self.size -= self._ELEMENT_BYTES * len(removed) + sum(map(len, removed)) + sum(map(len, removed.values()))
        self._on_removed(list(removed))
        return len(removed)


class Set(Hash):
    """A Redis set, stored as a hash with empty values."""

    __slots__ = ()

    kind = SET
    _ELEMENT_BYTES = 75


class SortedSet(Scannable):
    """Members and their scores; `order` has (score, member) in ascending order. No score is NaN."""

    __slots__ = ("order", "scores")

    kind = SORTED_SET
    _ELEMENT_BYTES: Final = 165
    _CONTAINER_OVERHEAD_BYTES = 600
    _ELEMENT_OVERHEAD_BYTES = 40

    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[bytes, float] = {}
        self.order = Ranking()

    def __len__(self) -> int:
        return len(self.scores)

    def members(self) -> Mapping[bytes, Any]:
        return self.scores

    def flat(self) -> Iterator[Any]:
        return (part for score, member in self.order for part in (member, score))

    def load(self, flat: Sequence[Any]) -> None:
        scores = flat[1::2]
        if any(type(score) is not float or math.isnan(score) for score in scores):
            raise ValueError("a score is not a number")
        members = _require_bytes(flat[::2])
        self.put_all(dict(zip(members, scores, strict=True)))

    def copy(self) -> Self:
        copied = super().copy()
        copied.scores = self.scores.copy()
        copied.order = self.order.copy()
        return copied

    def put_all(self, scores: Mapping[bytes, float]) -> None:
        """Set the scores of members."""
        stored = self.scores
        replaced = {member: stored[member] for member in scores if member in stored}
        stored.update(scores)
        added = [member for member in scores if member not in replaced]

        # A member that moves keeps its stored object; otherwise `scores` and `order` would each hold a copy.
        moved = self._remove_from_order(replaced) if replaced else ()
        for member in chain(moved, added):
            self.order.add((scores[member], member))

        self._update_size_and_checksum(list(scores), scores.values(), sign=1)
        self._on_added(added)

    def discard_all(self, members: Iterable[bytes]) -> int:
        """Remove members. Returns how many of them existed."""
        stored = self.scores
        removed = {member: stored.pop(member) for member in members if member in stored}
        self._remove_from_order(removed)
        self._on_removed(list(removed))
        return len(removed)

    def _remove_from_order(self, scores: Mapping[bytes, float]) -> list[bytes]:
        """Remove members from `order` and from the totals. Returns the objects that `order` had stored for them."""
        members = [self.order.take((score, member)) for member, score in scores.items()]
        self._update_size_and_checksum(members, scores.values(), sign=-1)
        return members

    def delete_range(self, ranks: range) -> None:
        """Remove the members at `ranks`."""
        if 2 * len(ranks) > len(self):
            self._rebuild_without(ranks)
            return

        entries = self.slice(ranks)
        members = [member for _, member in entries]
        del self.order[ranks.start : ranks.stop]
        for member in members:
            del self.scores[member]
        self._update_size_and_checksum(members, [score for score, _ in entries], sign=-1)
        self._on_removed(members)

    def _rebuild_without(self, ranks: range) -> None:
        """Remove most of the members. Recomputing the checksum from those that remain is cheaper then."""
        remaining = self.order[: ranks.start] + self.order[ranks.stop :]
        del self.order[ranks.start : ranks.stop]
        self.scores = {member: score for score, member in remaining}

        self.size = 0
        self.checksum = 0
        self._index = None
        members = list(self.scores)
        self._update_size_and_checksum(members, self.scores.values(), sign=1)
        self._on_added(members)

    def slice(self, ranks: range) -> list[tuple[float, bytes]]:
        """(score, member) at `ranks`, ascending."""
        return self.order[ranks.start : ranks.stop]

    def ranks(self, low: float, low_open: int, high: float, high_open: int) -> range:
        """The ranks of the members whose scores lie in an interval. An open end excludes its score."""
        start = self._rank_above(low) if low_open else self._rank_from(low)
        stop = self._rank_from(high) if high_open else self._rank_above(high)
        return range(start, max(start, stop))

    def _rank_from(self, score: float) -> int:
        """The rank of the first member with at least `score`."""
        return self.order.bisect_left((score, b""))  # b"" sorts before every other member

    def _rank_above(self, score: float) -> int:
        if score == math.inf:
            return len(self.order)
        return self._rank_from(math.nextafter(score, math.inf))

    def _update_size_and_checksum(self, members: Sequence[bytes], scores: Iterable[float], sign: int) -> None:
        self.checksum += sign * _hash_sum(members, map(_pack_score, scores))
        self.size += sign * (sum(map(len, members)) + self._ELEMENT_BYTES * len(members))


TYPES: Final[dict[int, type[Collection]]] = {LIST: List, HASH: Hash, SET: Set, SORTED_SET: SortedSet}
