"""An estimate of the work of an atomic batch, made before any of its steps is applied (AB6 of `kvstore.model.steps`).

It depends only on the replicated state and the steps, so all replicas refuse the same batches. The weights are part of
the log's format. The unit is the comparison of two short elements.

An element is charged for its removal at most once. Elements that the batch itself writes are charged when they are
written; removing them again costs no more than that.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore import limits
from kvstore.model import steps, streams
from kvstore.model.steps import EVENTS, HASH, LIST, SET, SORTED_SET, Step
from kvstore.state.collection_types import Collection, List, SortedSet, index_range
from kvstore.state.contents import Contents
from kvstore.state.records import record_of
from kvstore.state.stream_types import Stream

COMPARE_COST: Final = 1
VISIT_COST: Final = 4
"""The cost of copying or examining an element in Python."""
CHANGE_COST: Final = 64
"""The cost of writing or removing an element."""

_SORTED_CHANGE_COST: Final = 3 * CHANGE_COST
_HASHED_BYTES_PER_UNIT: Final = 16
COMPARED_BYTES_PER_UNIT: Final = 256
_SHIFTED_ELEMENTS_PER_UNIT: Final = 16
_UNCOUNTED_MATCHES_MAX: Final = 16
_EXAMINED_PER_CLAIM: Final = 10
_UNCOUNTED_STEPS: Final = (*steps.PUTS, steps.DELETE)  # a batch has tens of thousands of these


class Budget:
    """Limits the total estimated work of several commands.

    The most expensive command is not counted, so a single command is never refused. Otherwise a very large queue could
    never be trimmed.
    """

    __slots__ = ("_largest", "_total")

    def __init__(self) -> None:
        self._total = self._largest = 0

    def spend(self, work: int) -> None:
        """Add the work of one command."""
        self._total += work
        self._largest = max(self._largest, work)

    @property
    def exceeded(self) -> bool:
        """Whether the commands have to be refused."""
        return self._total - self._largest > limits.ATOMIC_BATCH_WORK_UNITS_MAX


def exceeds_budget(contents: Contents, to_apply: Sequence[Step]) -> bool:
    """Whether the steps are too much work for one atomic batch."""
    if len(to_apply) < 2:
        return False
    budget, estimator = Budget(), Estimator(contents)
    for step in to_apply:
        if step[0] in _UNCOUNTED_STEPS:
            continue
        budget.spend(estimator.work(step))
        if budget.exceeded:
            return True
    return False


class _SizeBounds:
    """Upper bounds on the size that a collection or stream has after the batch's steps estimated so far.

    `stored` is the collection or stream as it is before the batch.
    """

    __slots__ = ("charged", "length", "removable", "removal_work", "renamed", "stored")

    def __init__(self, kind: int, stored: Collection | Stream | None) -> None:
        self.stored = stored
        self.length = self.removable = 0 if stored is None else len(stored)
        self.removal_work = _SORTED_CHANGE_COST if kind == SORTED_SET else CHANGE_COST
        if isinstance(stored, Stream):
            self.length += sum(len(group.pending) + len(group.consumers) for group in stored.groups.values())
            self.removal_work += VISIT_COST * len(stored.groups)
        elif stored is not None:
            self.removal_work += stored.size // len(stored) // _HASHED_BYTES_PER_UNIT
        self.charged = range(0)
        self.renamed = False

    def add(self, count: int) -> int:
        self.length += count
        self.removable += count
        return count * CHANGE_COST

    def remove(self, count: int) -> int:
        count = min(max(count, 0), self.removable)
        self.removable -= count
        return count * self.removal_work

    def stored_removal_work(self, positions: range) -> int:
        """Return the estimated work of removing the stored elements at `positions`.

        Positions that an earlier call has counted are not counted again.
        """
        if self.renamed:
            return self.remove(self.removable)
        if not positions:
            return 0
        before = self.charged
        known = before or positions
        self.charged = range(min(known.start, positions.start), max(known.stop, positions.stop))
        return self.remove(len(self.charged) - len(before))

    def search(self, element: bytes) -> int:
        return self.length * (COMPARE_COST + len(element) // COMPARED_BYTES_PER_UNIT)

    def include(self, other: "_SizeBounds") -> None:
        """Widen these bounds to cover `other`, the source of a RENAME to this key. The rename may succeed or fail."""
        if other.length:
            self.length, self.removable = max(self.length, other.length), max(self.removable, other.removable)
            self.removal_work, self.renamed = max(self.removal_work, other.removal_work), True


class Estimator:
    """Estimates the work of the steps of one atomic batch, in order, without applying them to `contents`."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._sizes: dict[tuple[int, bytes], _SizeBounds] = {}

    def work(self, step: Step) -> int:
        """The estimated work of the next step, excluding the cost of decoding it."""
        action, names, *arguments = step
        match action:
            case steps.HASH_SET:
                return self._write(HASH, names[0], len(arguments[0]) // 2)
            case steps.HASH_INCREMENT:
                return self._write(HASH, names[0], 1)
            case steps.SET_ADD:
                return self._write(SET, names[0], len(arguments[0]))
            case steps.SCORE:
                return self._write(SORTED_SET, names[0], len(arguments[0]) // 2)
            case steps.REMOVE:
                return self._size_bounds(arguments[0], names[0]).remove(len(arguments[1]))
            case steps.POP:
                return sum(self._pop(self._size_bounds(arguments[0], name), arguments[2]) for name in names)
            case steps.REMOVE_RANKS | steps.REMOVE_SCORES:
                return _sorted_set_work(self._size_bounds(SORTED_SET, names[0]), action, arguments)
            case steps.PUSH | steps.LIST_REMOVE | steps.LIST_SET | steps.LIST_INSERT | steps.LIST_TRIM:
                return _list_work(self._size_bounds(LIST, names[0]), action, arguments)
            case steps.MOVE:
                return self._size_bounds(LIST, names[1]).add(1)
            case steps.STREAM:
                return _stream_work(self._size_bounds(EVENTS, names[0]), *arguments)
            case steps.CONSUME:
                return _consume_work(self._size_bounds(EVENTS, names[0]), *arguments)
            case steps.RENAME:
                return self._rename(*names)
            case steps.EXPIRE | steps.STRING_INCREMENT:
                return self._rewrite_string(names[0])
        return 0

    def _size_bounds(self, kind: int, name: bytes) -> _SizeBounds:
        extent = self._sizes.get((kind, name))
        if extent is None:
            collection = self._contents.collections.get(name)
            own = collection if collection is not None and collection.kind == kind else None
            stored = self._contents.streams.get(name) if kind == EVENTS else own
            extent = self._sizes[kind, name] = _SizeBounds(kind, stored)
        return extent

    def _write(self, kind: int, name: bytes, count: int) -> int:
        return self._size_bounds(kind, name).add(count) * (
            _SORTED_CHANGE_COST // CHANGE_COST if kind == SORTED_SET else 1
        )

    def _pop(self, source: _SizeBounds, count: int) -> int:
        # A pop whose result is too large removes nothing, but has visited its elements.
        return min(count, source.length) * VISIT_COST + source.remove(count)

    def _rewrite_string(self, name: bytes) -> int:
        packed = self._contents.records.get(name)
        return 0 if packed is None else len(record_of(packed).value) // _HASHED_BYTES_PER_UNIT

    def _rename(self, source: bytes, target: bytes) -> int:
        for kind in (LIST, HASH, SET, SORTED_SET, EVENTS):
            self._size_bounds(kind, target).include(self._size_bounds(kind, source))
        stream, renamed = self._size_bounds(EVENTS, source), self._size_bounds(EVENTS, target)
        if isinstance(stream.stored, Stream) and len(stream.stored):  # a stream is hashed again under its new name
            per_event = CHANGE_COST + stream.stored.bytes // len(stream.stored) // _HASHED_BYTES_PER_UNIT
            renamed.removal_work = max(renamed.removal_work, per_event)
        return self._rewrite_string(source) + stream.length * renamed.removal_work


def _list_work(target: _SizeBounds, action: int, arguments: list[Any]) -> int:
    if action == steps.PUSH:
        return target.add(len(arguments[1]))
    if action == steps.LIST_SET:
        return CHANGE_COST + target.length // _SHIFTED_ELEMENTS_PER_UNIT
    if action == steps.LIST_INSERT:
        return target.search(arguments[1]) + target.add(1)
    if action == steps.LIST_TRIM:
        return target.remove(target.removable - len(index_range(arguments[0], arguments[1], target.removable)))
    count, element = abs(arguments[0]) or target.length, arguments[1]
    if count > _UNCOUNTED_MATCHES_MAX and not target.renamed:
        count = min(count, target.stored.elements.count(element)) if isinstance(target.stored, List) else 0
        return 2 * target.search(element) + target.remove(count)
    return target.search(element) + target.remove(count)


def _sorted_set_work(target: _SizeBounds, action: int, arguments: list[Any]) -> int:
    if action == steps.REMOVE_RANKS:
        return target.remove(len(index_range(arguments[0], arguments[1], target.removable)))
    return target.stored_removal_work(
        target.stored.ranks(*arguments) if isinstance(target.stored, SortedSet) else range(0)
    )


def _stream_work(target: _SizeBounds, action: int, arguments: tuple[Any, ...]) -> int:
    if action == streams.STREAM_ADD:
        return target.add(1) + target.removal_work + _trim_work(target, arguments[2])
    if action == streams.STREAM_TRIM:
        return _trim_work(target, arguments[0])
    if action == streams.STREAM_DELETE:
        return len(arguments[0]) * (target.removal_work + target.length // _SHIFTED_ELEMENTS_PER_UNIT)
    if action == streams.GROUP_ACK:
        return len(arguments[1]) * CHANGE_COST
    return target.length * CHANGE_COST if action == streams.CONSUMER_DELETE else 0


def _trim_work(target: _SizeBounds, trim: streams.Trim | None) -> int:
    if trim is None:
        return 0
    kind, threshold, limit = trim
    count = target.stored.count_to_trim((kind, threshold, 0)) if isinstance(target.stored, Stream) else 0
    return target.stored_removal_work(range(min(count, len(target.charged) + limit) if limit else count))


def _consume_work(target: _SizeBounds, action: int, arguments: tuple[Any, ...]) -> int:
    if action == streams.CONSUME_CLAIM:
        return len(arguments[3]) * _SORTED_CHANGE_COST
    count: int = arguments[4 if action == streams.CONSUME_IDLE else 2]
    if action == streams.CONSUME_IDLE:
        return (
            min(_EXAMINED_PER_CLAIM * count, target.length) * VISIT_COST
            + min(count, target.length) * _SORTED_CHANGE_COST
        )
    examined = target.length * VISIT_COST if action == streams.CONSUME_OWN else 0
    return examined + min(count, target.length) * _SORTED_CHANGE_COST


def _count_elements(arguments: Sequence[Any]) -> int:
    return sum(len(argument) for argument in arguments if type(argument) is tuple)


def step_changes(contents: Contents, step: Step) -> int:
    """How many keys or elements `step` may change."""
    action, names, *arguments = step
    if action == steps.STREAM:
        return 1 + stream_changes(contents, arguments[0], names[0], arguments[1])
    if action == steps.POP:
        return 1 + min(int(arguments[2]), max(len(contents.collections.get(name) or ()) for name in names))
    collection = contents.collections.get(names[0]) if names else None
    if collection is not None:
        if action in (steps.LIST_REMOVE, steps.LIST_INSERT, steps.LIST_SET):
            return 1 + len(collection) // CHANGE_COST
        if action == steps.REMOVE_SCORES and isinstance(collection, SortedSet):
            return 1 + len(collection.ranks(*arguments))
        if action in (steps.LIST_TRIM, steps.REMOVE_RANKS):
            length = len(collection)
            selected = len(index_range(arguments[0], arguments[1], length))
            return 1 + (length - selected if action == steps.LIST_TRIM else selected)
    return max(1, _count_elements(arguments))


def stream_changes(contents: Contents, action: int, name: bytes, arguments: Sequence[Any]) -> int:
    """How many events a change of a stream may remove or acknowledge."""
    if action not in (streams.STREAM_ADD, streams.STREAM_TRIM):
        return _count_elements(arguments)
    trim, stream = arguments[2 if action == streams.STREAM_ADD else 0], contents.streams.get(name)
    return 0 if trim is None or stream is None else stream.count_to_trim(trim)
