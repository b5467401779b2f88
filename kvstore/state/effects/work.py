"""An estimate of the work of an atomic batch, made before any of its steps is applied (AB6 of `kvstore.model.steps`).

It depends only on the replicated state and the steps, so all replicas refuse the same batches. The weights are part of
the log's format. The unit is the comparison of two short elements.

An element is charged for its removal at most once. Elements that the batch itself writes are charged when they are
written; removing them again costs no more than that.

The functions at the end estimate how many elements a step changes. They only decide when the leader appends it.
"""

from typing import Final, assert_never

from msgspec.structs import replace

from kvstore import limits
from kvstore.model import commands, steps
from kvstore.model import stream_actions as actions
from kvstore.model.steps import EVENTS, HASH, LIST, SET, SORTED_SET
from kvstore.model.streams import LAST_ID
from kvstore.state.base.records import record_of, value_bytes
from kvstore.state.contents import Contents
from kvstore.state.datatypes.collection_types import Collection, List, SortedSet, index_range
from kvstore.state.datatypes.stream_types import Stream

COMPARE_COST: Final = 1
VISIT_COST: Final = 4
"""The cost of copying or examining an element in Python."""
CHANGE_COST: Final = 64
"""The cost of writing or removing an element."""

_SORTED_CHANGE_COST: Final = 3 * CHANGE_COST
_HASHED_BYTES_PER_UNIT: Final = 16
_HASHED_BYTES_PER_CHANGE: Final = 4_096
COMPARED_BYTES_PER_UNIT: Final = 256
_SHIFTED_ELEMENTS_PER_UNIT: Final = 16
_UNCOUNTED_MATCHES_MAX: Final = 16  # an LREM of up to this many elements is assumed to find them all
_EXAMINED_PER_CLAIM: Final = 10  # the pending entries that a ClaimIdle examines for each one that it may claim


class Budget:
    """Limits the total estimated work of several commands.

    The most expensive command is not counted, so a single command is never refused. Otherwise a very large queue could
    never be trimmed.
    """

    __slots__ = ("_largest", "_total")

    def __init__(self) -> None:
        self._total = 0
        self._largest = 0

    def spend(self, work: int) -> None:
        """Add the work of one command."""
        self._total += work
        if work > self._largest:
            self._largest = work

    @property
    def exceeded(self) -> bool:
        """Whether the commands have to be refused."""
        return self._total - self._largest > limits.ATOMIC_BATCH_WORK_UNITS_MAX


class _SizeBounds:
    """Upper bounds on the size that a collection or stream has after the batch's steps estimated so far.

    `stored` is the collection or stream as it is before the batch. `removable` counts the elements whose removal has
    not been charged yet, and `removal_work` is the work for each. `add`, `remove` and `search` return their work.
    """

    __slots__ = ("charged", "length", "removable", "removal_work", "renamed", "stored")

    def __init__(self, kind: int, stored: Collection | Stream | None) -> None:
        self.stored = stored
        self.length = 0 if stored is None else len(stored)
        self.removable = self.length

        self.removal_work = _SORTED_CHANGE_COST if kind == SORTED_SET else CHANGE_COST
        if isinstance(stored, Stream):
            self.length += sum(len(group.pending) + len(group.consumers) for group in stored.groups.values())
            self.removal_work += VISIT_COST * len(stored.groups)
        elif stored is not None:
            average_element_bytes = stored.size // len(stored)
            self.removal_work += average_element_bytes // _HASHED_BYTES_PER_UNIT

        self.charged = range(0)  # the positions in `stored` whose removal has been charged
        self.renamed = False  # whether a rename may have replaced `stored`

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
            return self.remove(self.removable)  # `positions` may be those of other elements, so assume the worst
        if not positions:
            return 0

        already_charged = self.charged
        if already_charged:
            # One range covers both, including any gap between them.
            self.charged = range(min(already_charged.start, positions.start), max(already_charged.stop, positions.stop))
        else:
            self.charged = positions
        return self.remove(len(self.charged) - len(already_charged))

    def search(self, element: bytes) -> int:
        return self.length * (COMPARE_COST + len(element) // COMPARED_BYTES_PER_UNIT)

    def include(self, other: _SizeBounds) -> None:
        """Widen these bounds to cover `other`, the source of a RENAME to this key. The rename may succeed or fail."""
        if other.length:
            self.length = max(self.length, other.length)
            self.removable = max(self.removable, other.removable)
            self.removal_work = max(self.removal_work, other.removal_work)
            self.renamed = True


class Estimator:
    """Estimates the work of the steps of one atomic batch, in order, without applying them to `contents`.

    Each public method returns the work of the next step; `kvstore.state.effects.steps` says which is for which kind.
    """

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._sizes: dict[tuple[int, bytes], _SizeBounds] = {}  # by (kind, name)
        self._added: dict[tuple[int, bytes], int] = {}  # the elements written to names that have no bounds yet

    def rewrite_string(self, step: steps.Expire | steps.StringIncrement) -> int:
        """The string is hashed again."""
        return self._rewrite_string(step.name)

    def rename(self, step: steps.Rename) -> int:
        """A string or a stream is hashed again under its new name."""
        return self._rename(*step.names)

    def push(self, step: steps.Push) -> int:
        """Each element is written."""
        return self._size_bounds(LIST, step.name).add(len(step.elements))

    def pop(self, step: steps.Pop) -> int:
        """Any of the names may be the one that is popped."""
        return sum(self._pop(self._size_bounds(step.kind, name), step.count) for name in step.names)

    def move(self, step: steps.Move) -> int:
        """One element is written."""
        _, target = step.names
        return self._size_bounds(LIST, target).add(1)

    def list_remove(self, step: steps.ListRemove) -> int:
        """The list is searched; twice if the matches have to be counted."""
        target = self._size_bounds(LIST, step.name)
        count = abs(step.count) or target.length  # as in LREM, the sign is the direction, and 0 removes all matches
        element = step.element
        if count > _UNCOUNTED_MATCHES_MAX and not target.renamed:
            matches = target.stored.elements.count(element) if isinstance(target.stored, List) else 0
            count = min(count, matches)
            return 2 * target.search(element) + target.remove(count)
        return target.search(element) + target.remove(count)

    def list_set(self, step: steps.ListSet) -> int:
        """One element is written, and the others may be shifted."""
        return CHANGE_COST + self._size_bounds(LIST, step.name).length // _SHIFTED_ELEMENTS_PER_UNIT

    def list_insert(self, step: steps.ListInsert) -> int:
        """The list is searched, and one element is written."""
        target = self._size_bounds(LIST, step.name)
        return target.search(step.pivot) + target.add(1)

    def list_trim(self, step: steps.ListTrim) -> int:
        """The elements outside the range are removed."""
        target = self._size_bounds(LIST, step.name)
        remaining = index_range(step.start, step.stop, target.removable)
        return target.remove(target.removable - len(remaining))

    def hash_set(self, step: steps.HashSet) -> int:
        """Each field is written."""
        return self._write(HASH, step.name, len(step.elements) // 2)  # fields and values alternate

    def hash_increment(self, step: steps.HashIncrement) -> int:
        """One field is written."""
        return self._write(HASH, step.name, 1)

    def set_add(self, step: steps.SetAdd) -> int:
        """Each member is written."""
        return self._write(SET, step.name, len(step.elements))

    def score(self, step: steps.Score) -> int:
        """Each member is written."""
        return self._write(SORTED_SET, step.name, len(step.elements) // 2)  # each member comes with its score

    def remove(self, step: steps.Remove) -> int:
        """Each member may be removed."""
        return self._size_bounds(step.kind, step.name).remove(len(step.elements))

    def remove_ranks(self, step: steps.RemoveRanks) -> int:
        """The members in the range are removed."""
        target = self._size_bounds(SORTED_SET, step.name)
        return target.remove(len(index_range(step.start, step.stop, target.removable)))

    def remove_scores(self, step: steps.RemoveScores) -> int:
        """The stored members in the interval are removed."""
        target = self._size_bounds(SORTED_SET, step.name)
        return target.stored_removal_work(_ranks(target.stored, step))

    def stream(self, step: steps.ChangeStream) -> int:
        """The events and pending entries that the action adds, removes or searches are charged."""
        return _stream_work(self._size_bounds(EVENTS, step.name), step.action)

    def consume(self, step: steps.Consume) -> int:
        """Pending entries may be searched, and one is written for each delivered event."""
        return _consume_work(self._size_bounds(EVENTS, step.name), step.action)

    def _size_bounds(self, kind: int, name: bytes) -> _SizeBounds:
        bounds = self._sizes.get((kind, name))
        if bounds is None:
            collection = self._contents.collections.get(name)
            same_kind = collection if collection is not None and collection.kind == kind else None
            stored = self._contents.streams.get(name) if kind == EVENTS else same_kind
            bounds = _SizeBounds(kind, stored)
            self._sizes[kind, name] = bounds
            bounds.add(self._added.pop((kind, name), 0))
        return bounds

    def _write(self, kind: int, name: bytes, count: int) -> int:
        """The work of writing `count` elements. It needs no `_SizeBounds`, so these are built only for a later step."""
        key = kind, name
        if key in self._sizes:
            self._sizes[key].add(count)
        else:
            self._added[key] = self._added.get(key, 0) + count
        return count * (_SORTED_CHANGE_COST if kind == SORTED_SET else CHANGE_COST)

    def _pop(self, source: _SizeBounds, count: int) -> int:
        # A pop whose result is too large removes nothing, but has visited its elements.
        return min(count, source.length) * VISIT_COST + source.remove(count)

    def _rewrite_string(self, name: bytes) -> int:
        packed = self._contents.records.get(name)
        return 0 if packed is None else len(record_of(packed).value) // _HASHED_BYTES_PER_UNIT

    def _rename(self, source: bytes, target: bytes) -> int:
        for kind in (LIST, HASH, SET, SORTED_SET, EVENTS):
            self._size_bounds(kind, target).include(self._size_bounds(kind, source))

        source_bounds = self._size_bounds(EVENTS, source)
        target_bounds = self._size_bounds(EVENTS, target)
        stream = source_bounds.stored
        if isinstance(stream, Stream) and len(stream):  # a stream is hashed again under its new name
            average_event_bytes = stream.bytes // len(stream)
            per_event = CHANGE_COST + average_event_bytes // _HASHED_BYTES_PER_UNIT
            target_bounds.removal_work = max(target_bounds.removal_work, per_event)
        return self._rewrite_string(source) + source_bounds.length * target_bounds.removal_work


def _ranks(stored: Collection | Stream | None, step: steps.RemoveScores) -> range:
    if not isinstance(stored, SortedSet):
        return range(0)
    return stored.ranks(step.low, step.low_open, step.high, step.high_open)


def _stream_work(target: _SizeBounds, action: actions.Change) -> int:
    match action:
        case actions.Add():
            return target.add(1) + target.removal_work + _trim_work(target, action.trim)
        case actions.Trim():
            return _trim_work(target, action.trim)
        case actions.Delete():
            return len(action.ids) * (target.removal_work + target.length // _SHIFTED_ELEMENTS_PER_UNIT)
        case actions.Ack():
            return len(action.ids) * CHANGE_COST
        case actions.DeleteConsumer():
            return target.length * CHANGE_COST
        case actions.Remove() | actions.SetBounds():
            return 0
        case actions.CreateGroup() | actions.SetGroupId() | actions.DestroyGroup() | actions.CreateConsumer():
            return 0
    assert_never(action)


def _trim_work(target: _SizeBounds, trim: actions.TrimRule | None) -> int:
    if trim is None:
        return 0

    unlimited_trim = replace(trim, limit=0)
    count = target.stored.count_to_trim(unlimited_trim) if isinstance(target.stored, Stream) else 0
    if trim.limit:  # the limit applies on top of what earlier steps have trimmed
        count = min(count, len(target.charged) + trim.limit)
    return target.stored_removal_work(range(count))


def _consume_work(target: _SizeBounds, request: actions.Request) -> int:
    match request:
        case actions.Claim():
            return len(request.ids) * _SORTED_CHANGE_COST
        case actions.ReadNew():
            examined = 0
        case actions.ReadOwn():
            examined = target.length
        case actions.ClaimIdle():
            examined = min(_EXAMINED_PER_CLAIM * request.count, target.length)
        case _:
            assert_never(request)
    return examined * VISIT_COST + min(request.count, target.length) * _SORTED_CHANGE_COST


# -- numbers of changes. Each step counts as at least 1, even if it changes nothing.


def named_elements(_: Contents, step: steps.Push | steps.HashSet | steps.SetAdd | steps.Score | steps.Remove) -> int:
    """The changes of a step that lists its elements."""
    return len(step.elements) or 1


def rehashed(contents: Contents, step: steps.Expire | steps.Rename) -> int:
    """Hashing a string or a renamed stream again, as a number of changes that would take as long."""
    name = step.names[0]  # for a rename, the source
    record = contents.records.get(name)
    if record is not None:
        return 1 + value_bytes(record) // _HASHED_BYTES_PER_CHANGE
    if type(step) is steps.Rename:
        return 1 + len(contents.streams.get(name) or ())
    return 1


def delivered_events(contents: Contents, request: steps.Consume | commands.Consume) -> int:
    """The changes of a step or an operation that delivers or claims events."""
    action = request.action
    stream = contents.streams.get(request.name if isinstance(request, steps.Consume) else request.stream)
    if stream is None or (group := stream.groups.get(action.group)) is None:
        return 1
    if isinstance(action, actions.Claim):
        return 1 + len(action.ids)
    available = stream.count(group.last_id, LAST_ID) if isinstance(action, actions.ReadNew) else len(group.pending)
    return 1 + min(action.count, available)


def settled_handouts(_: Contents, step: steps.Release | steps.Return) -> int:
    """The changes of a step that ends hand-outs."""
    return len(step.handouts) or 1


def popped_elements(contents: Contents, step: steps.Pop) -> int:
    """The changes of a pop from the longest of its names."""
    longest = max(len(contents.collections.get(name) or ()) for name in step.names)
    return 1 + min(step.count, longest)


def searched_elements(contents: Contents, step: steps.ListRemove | steps.ListSet | steps.ListInsert) -> int:
    """A pass over a list, as a number of changes that would take as long."""
    return 1 + len(contents.collections.get(step.name) or ()) // CHANGE_COST


def elements_by_position(contents: Contents, step: steps.ListTrim | steps.RemoveRanks) -> int:
    """The changes of a step that keeps or removes a range of positions."""
    length = len(contents.collections.get(step.name) or ())
    selected = len(index_range(step.start, step.stop, length))
    removed = length - selected if isinstance(step, steps.ListTrim) else selected
    return 1 + removed


def elements_by_score(contents: Contents, step: steps.RemoveScores) -> int:
    """The changes of a step that removes an interval of scores."""
    return 1 + len(_ranks(contents.collections.get(step.name), step))


def stream_changes(contents: Contents, name: bytes, action: actions.Change) -> int:
    """How many events a change of the stream `name` may remove or acknowledge."""
    match action:
        case actions.Add() | actions.Trim():
            stream = contents.streams.get(name)
            return 0 if action.trim is None or stream is None else stream.count_to_trim(action.trim)
        case actions.Delete() | actions.Ack():
            return len(action.ids)
        case actions.Remove() | actions.SetBounds() | actions.CreateConsumer() | actions.DeleteConsumer():
            return 0
        case actions.CreateGroup() | actions.SetGroupId() | actions.DestroyGroup():
            return 0
    assert_never(action)
