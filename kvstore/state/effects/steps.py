"""Applies atomic batches, as `kvstore.model.steps` defines them.

Each step checks everything that can fail before it changes anything. Changes of strings are collected and written at
the end, in the order of their keys, at one revision (rule H4 of `history`).
"""

import math
import re
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, cast

from msgspec import Struct, structs

from kvstore.model import steps, stream_actions
from kvstore.model.commands import NO_LEASE, AtomicBatch
from kvstore.model.features import (
    ABSENT_STREAM_NEEDS_NO_ROOM,
    REQUEUE_KEEPS_DEADLINE,
    STREAM_STEPS_CHECK_TYPE,
    STREAM_STEPS_NAME_BOUND,
    VALUE_STAMPS,
)
from kvstore.model.results import APPLIED, STREAM_FULL, TOO_LARGE, WRONG_TYPE, OpResult, bound_reached
from kvstore.model.settings import LEASES_MAX
from kvstore.model.steps import EVENTS, LIST, STRING, Guard, Step, StepResult
from kvstore.state.base.digest import STAMP_MS, RawStamp
from kvstore.state.base.records import PackedRecord, record_of, record_packer
from kvstore.state.contents import Contents
from kvstore.state.datatypes.collection_store import Handout
from kvstore.state.datatypes.collection_types import TYPES, Collection, Hash, List, Set, SortedSet, index_range
from kvstore.state.effects import changes, pins, work
from kvstore.state.effects.guards import holds
from kvstore.state.effects.work import Estimator
from kvstore.state.lifetimes.expiry_deadlines import for_renamed_key, is_pinned
from kvstore.util.tuples import new_tuple

# Part of the format: these decide what applying a batch does.
ELEMENTS_MAX: Final = 1_000_000
RESULTS_BYTES_MAX: Final = 2 << 20
RENAMED_EVENTS_MAX: Final = 10_000

_RESULT_ITEM_OVERHEAD_BYTES: Final = 10
_INTEGER_PATTERN: Final = re.compile(rb"-?[1-9][0-9]{0,18}|0")
_INT64_RANGE: Final = range(-(1 << 63), 1 << 63)


class _StepError(Exception):
    """Raised when a step of an atomic batch fails. `code` is an error code of `kvstore.model.steps`."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class _PendingString(Struct, frozen=True):
    """A string value that the batch will write at its end.

    It expires with an existing `lease`, at a `deadline`, with a new lease of `ttl_ms`, or never if none of them is set.
    """

    value: bytes
    lease: int = NO_LEASE
    ttl_ms: int = 0
    deadline: int | None = None

    @property
    def has_ttl(self) -> bool:
        return self.lease != NO_LEASE or self.ttl_ms != 0 or self.deadline is not None


def kind_of(contents: Contents, name: bytes) -> int | None:
    """The type that `name` holds (AB3); None if it is absent."""
    return STRING if contents.records.get(name) is not None else _non_string_kind(contents, name)


def _non_string_kind(contents: Contents, name: bytes) -> int | None:
    collection = contents.collections.get(name)
    if collection is not None:
        return collection.kind
    return None if contents.streams.get(name) is None else EVENTS


def apply_batch(contents: Contents, stamp: RawStamp, guards: Sequence[Guard], to_apply: Sequence[Step]) -> OpResult:
    """Apply OP_ATOMIC_BATCH: all steps in order if every guard holds, otherwise none.

    The third field of an APPLIED result is 1 if the steps were applied, and 0 if a guard has failed (AB1).
    """
    if not all(holds(contents, guard) for guard in guards):
        return OpResult(APPLIED, contents.revision, 0)
    if _exceeds_budget(contents, to_apply):
        return OpResult(TOO_LARGE, 0, len(to_apply))
    refusal = _capacity_refusal(contents, stamp[STAMP_MS], to_apply)
    if refusal is not None:
        return refusal

    executor = _BatchExecutor(contents, stamp, {guard.name for guard in guards})
    if guards:
        executor.possible_locks = pins.pinned_by_guards(contents, guards)
    results = _apply(executor, to_apply)
    if executor.possible_locks:
        pins.pin(contents, sorted(executor.possible_locks))
    return new_tuple(OpResult, (APPLIED, contents.revision, 1, steps.pack_results(results)))


def estimate_changes(contents: Contents, batch: AtomicBatch) -> int:
    """About how many keys or elements the batch changes, plus 1."""
    return 1 + sum([STEP_EFFECTS[type(step)].changes(contents, step) for step in batch.steps])


def estimate_work(estimator: Estimator, step: Step) -> int:
    """The estimated work of the next step of a batch, excluding the cost of decoding it."""
    return STEP_EFFECTS[type(step)].work(estimator, step)


def _exceeds_budget(contents: Contents, to_apply: Sequence[Step]) -> bool:
    """Whether the steps are too much work for one atomic batch (AB6)."""
    if len(to_apply) < 2:
        return False  # the most expensive step is never counted

    budget = work.Budget()
    estimator = Estimator(contents)
    for step in to_apply:
        work_of = STEP_EFFECTS[type(step)].work
        if work_of is not _free:  # saves two calls for each put or delete, of which there may be tens of thousands
            budget.spend(work_of(estimator, step))
            if budget.exceeded:
                return True
    return False


def _capacity_refusal(contents: Contents, now_ms: int, to_apply: Sequence[Step]) -> OpResult | None:
    """The result that refuses the whole batch if its new leases or events would exceed a bound, else None."""
    if not contents.deadlines.running:  # each time to live takes a lease
        new_leases = sum(steps.ttl_ms_of(step) > 0 for step in to_apply)
        if new_leases and len(contents.leases) + new_leases > contents.settings[LEASES_MAX]:
            return bound_reached(LEASES_MAX)

    events = _new_events(contents, to_apply)
    if not events:
        return None
    refusal = contents.streams.refusal(contents.stream_context(now_ms), events)
    if refusal is not None and refusal.status == STREAM_FULL:
        return refusal
    return None  # any other failure affects only its own step


def _new_events(contents: Contents, to_apply: Sequence[Step]) -> list[tuple[bytes, stream_actions.Add]]:
    """The events for which the batch needs room, with the names of their streams."""
    events = []
    created: set[bytes] = set()
    for step in to_apply:
        if type(step) is steps.ChangeStream and type(step.action) is stream_actions.Add:
            name = step.name
            if not step.action.must_exist:
                created.add(name)
            has_stream = name in created or contents.streams.get(name) is not None
            # At lower feature levels, even an event that will find no stream needs room.
            if has_stream or contents.feature_level < ABSENT_STREAM_NEEDS_NO_ROOM:
                events.append((name, step.action))
    return events


def step_applier(contents: Contents, stamp: RawStamp) -> Callable[[Step], StepResult]:
    """Return a function that applies one step to `contents` and returns its result.

    All results of that function count against one size limit, like the results of one atomic batch.
    """
    executor = _BatchExecutor(contents, stamp)
    return lambda step: _apply(executor, (step,))[0]


def _apply(executor: _BatchExecutor, to_apply: Sequence[Step]) -> list[StepResult]:
    """Apply the steps in order, and return the (error code, value) of each. One that fails does not stop the rest."""
    results: list[StepResult] = []
    for step in to_apply:
        try:
            results.append((steps.NO_ERROR, STEP_EFFECTS[type(step)].apply(executor, step)))
        except _StepError as error:
            results.append((error.code, None))
    executor.write_strings()
    return results


def change_stream(contents: Contents, now_ms: int, name: bytes, action: stream_actions.Change) -> OpResult:
    """Apply OP_STREAM, a change of the stream `name`.

    Returns WRONG_TYPE if a collection has that name. Removing the stream also removes its time to live.
    """
    if contents.collections.get(name) is not None:
        return OpResult(WRONG_TYPE, 0, 0)
    if type(action) is stream_actions.Remove and contents.collections.has_ttl(name):
        contents.collections.expire(name)
    return contents.streams.change(contents.stream_context(now_ms), name, action)


def delete_non_string(contents: Contents, name: bytes, now_ms: int) -> None:
    """Delete a collection or a stream."""
    contents.collections.delete(name)
    if contents.streams.get(name) is not None:
        change_stream(contents, now_ms, name, stream_actions.Remove())
        contents.collections.touch(name)


def end_lease(contents: Contents, lease: int, stamp: RawStamp) -> int:
    """End `lease`, and return the number of keys that this deletes.

    The strings attached to the lease are deleted, and so is a collection or stream that expires with it. If the lease
    holds popped elements that await delivery, they are put back into their queue (C3).
    """
    deleted_count = changes.end_lease(contents, lease, stamp)
    name = contents.collections.name_of(lease)
    if name is None:
        return deleted_count
    if lease in contents.collections.handouts:
        _BatchExecutor(contents, stamp).return_handouts(steps.Return(names=(), handouts=(lease,)))
        return deleted_count
    delete_non_string(contents, name, stamp[STAMP_MS])
    return deleted_count + 1


class _BatchExecutor:
    """Applies the steps of one atomic batch.

    There is one method for each kind of step. It returns the step's value, which the step's class documents.
    """

    def __init__(self, contents: Contents, stamp: RawStamp, guarded: Container[bytes] = ()) -> None:
        self._guarded = guarded  # the names that the batch has guards for
        self._contents = contents
        self._collections = contents.collections
        self._deadlines = contents.deadlines
        self._stamp = stamp

        self._strings: dict[bytes, _PendingString | None] = {}  # the changes for `write_strings`; None deletes
        self._overwritten: set[bytes] = set()  # the strings whose value a step has set, changed or deleted
        self._result_bytes_left = RESULTS_BYTES_MAX
        self.possible_locks: set[bytes] = set()
        """The names to pin after the last step, when they have their deadlines."""

    def write_strings(self) -> None:
        """Write all collected string changes at one revision, in key order (AB4)."""
        if not self._strings:
            return

        contents = self._contents
        for key, string in self._strings.items():
            if string is not None and string.lease:
                # Attach before anything is deleted, so that a key's own lease does not end while RENAME moves it.
                contents.leases.attach(string.lease, key)

        revision = contents.revision + 1
        pack = record_packer(self._stamp)
        deadlines = self._deadlines.strings
        for key in sorted(self._strings):
            string = self._strings[key]
            old = contents.records.get(key)
            if string is None:
                self._delete_string(revision, key, old)
                continue

            lease = contents.leases.grant(string.ttl_ms, own=True) if string.ttl_ms else string.lease
            # Replacing a deadline costs less than removing it and adding another.
            renews = string.deadline is not None and deadlines.get(key) is not None
            sets_value = key in self._overwritten
            changes.write(
                contents, revision, key, string.value, old, pack, lease, sets_value=sets_value, keeps_deadline=renews
            )
            if string.deadline is not None:
                # The index shares the key object of an existing record, to save memory.
                stored_key = key if old is None or renews else contents.records.interned(key)
                deadlines.put(stored_key, string.deadline)

        self._strings.clear()
        self._overwritten.clear()

    def _delete_string(self, revision: int, key: bytes, old: PackedRecord | None) -> None:
        if old is None:
            return  # the batch has both created and deleted the string
        if key in self._overwritten or not self._has_feature(VALUE_STAMPS):
            changes.write_tombstone(self._contents, revision, key, old, self._stamp)
        else:  # the source of a rename: its tombstone keeps the stamp of its value (SM7 of `machine`)
            changes.expire(self._contents, revision, key, self._stamp)

    def _string(self, name: bytes) -> _PendingString | None:
        """The string `name` after the steps so far; None if there is none."""
        if name in self._strings:
            return self._strings[name]
        packed = self._contents.records.get(name)
        if packed is None:
            return None
        record = record_of(packed)
        return _PendingString(record.value, record.lease, deadline=self._deadlines.strings.get(name))

    def _string_with_ttl(self, name: bytes, value: bytes, ttl_ms: int, *, pinned: bool) -> _PendingString:
        """A pending write of `value` that expires after `ttl_ms`, or never if `ttl_ms` is 0."""
        if ttl_ms and self._deadlines.running:
            return _PendingString(value, deadline=self._deadlines.after(ttl_ms, name, pinned=pinned))
        return _PendingString(value, ttl_ms=ttl_ms)

    def _kind(self, name: bytes) -> int | None:
        """Like `kind_of`, but including the changes of strings that are not written yet."""
        if name in self._strings:
            return _non_string_kind(self._contents, name) if self._strings[name] is None else STRING
        return kind_of(self._contents, name)

    def _existing_collection[C: Collection](self, name: bytes, cls: type[C]) -> C | None:
        """The collection `name`, ready to be changed; None if it is absent. Raises _StepError if it is not a `cls`."""
        if self._kind(name) not in (None, cls.kind):
            raise _StepError(steps.WRONG_KIND)
        collection = self._collections.get(name)
        return None if collection is None else cast(C, self._collections.writable(collection, name))

    def _get_or_create[C: Collection](self, name: bytes, cls: type[C]) -> C:
        """Like `_existing_collection`, but an absent one is returned empty. It exists only after `_store`."""
        collection = self._existing_collection(name, cls)
        return cls() if collection is None else collection

    def _store(self, name: bytes, collection: Collection, *, filled: bool = False) -> None:
        """Record a change of `collection`. With `filled`, clients that are blocked on it are woken."""
        if not len(collection):
            self._leave_deadline_to_handouts(name)
        self._collections.store(name, collection)
        if filled:
            self._collections.filled[name] = None

    def _leave_deadline_to_handouts(self, name: bytes) -> None:
        if self._has_feature(REQUEUE_KEEPS_DEADLINE):
            self._collections.leave_deadline_to_handouts(name, self._deadlines)

    def _has_feature(self, level: int) -> bool:
        return self._contents.feature_level >= level

    def _count_result_bytes(self, parts: Sequence[Any]) -> None:
        """Count the bytes of `parts` against the size limit for the batch's results."""
        size = _RESULT_ITEM_OVERHEAD_BYTES * len(parts)
        size += sum([len(part) for part in parts if type(part) is bytes])
        if size > self._result_bytes_left:
            raise _StepError(steps.RESULT_TOO_LARGE)
        self._result_bytes_left -= size

    # -- names of any type

    def put(self, step: steps.Put | steps.Replace) -> int:
        (name,) = step.names
        pinned = name in self._guarded and self._may_be_lock(name)
        self._collections.delete(name)
        # A Put with KEEP_TTL is an edit, such as APPEND, which may leave the value as it is.
        if step.ttl_ms != steps.KEEP_TTL or type(step) is steps.Replace:
            self._overwritten.add(name)

        if step.ttl_ms == steps.KEEP_TTL:
            old = self._string(name) or _PendingString(b"")
            self._strings[name] = structs.replace(old, value=step.value)
        else:
            pins.cancel_pending_pin(self._contents, name)
            self._strings[name] = self._string_with_ttl(name, step.value, max(step.ttl_ms, 0), pinned=pinned)
        return 1

    def _may_be_lock(self, name: bytes) -> bool:
        """Whether a guarded put of `name` may take or renew a lock, which eviction must spare."""
        return self._kind(name) is None or is_pinned(self._deadlines.strings.get(name))

    def replace(self, step: steps.Replace) -> int:
        (name,) = step.names
        if self._kind(name) in (None, STRING):
            return self.put(step)

        # The name holds a collection or a stream, whose deadline the string inherits with KEEP_TTL.
        deadline = self._deadlines.others.get(name)
        self.put(step)
        delete_non_string(self._contents, name, self._stamp[STAMP_MS])
        if step.ttl_ms == steps.KEEP_TTL:
            self._strings[name] = _PendingString(step.value, deadline=deadline)
        return 1

    def string_increment(self, step: steps.StringIncrement) -> int | None:
        (name,) = step.names
        kind = self._kind(name)
        if kind not in (None, STRING):
            raise _StepError(steps.WRONG_KIND)
        if kind is None and step.only_if_present:
            return None

        old = self._string(name) or _PendingString(b"0")
        value = _parse_and_increment(old.value, step.amount, steps.NOT_A_COUNTER)
        self._strings[name] = structs.replace(old, value=b"%d" % value)
        if step.amount:
            self._overwritten.add(name)
        return value

    def delete(self, step: steps.Delete) -> int:
        (name,) = step.names
        self._contents.mark_deleted(name, self._stamp)
        return self._remove_key(name)

    def _remove_key(self, name: bytes) -> int:
        """Remove the key `name`, of any type. Returns 1 if it existed, otherwise 0."""
        kind = self._kind(name)
        if kind == STRING:
            self._strings[name] = None
            self._overwritten.add(name)
        else:
            delete_non_string(self._contents, name, self._stamp[STAMP_MS])
        pins.cancel_pending_pin(self._contents, name)
        return int(kind is not None)

    def mark_deleted(self, step: steps.MarkDeleted) -> int:
        self._contents.mark_deleted((step.start, step.end), self._stamp)
        return 0

    def expire(self, step: steps.Expire) -> int:
        (name,) = step.names
        if self._kind(name) is None:
            return 0

        string = self._string(name)
        has_ttl = self._collections.has_ttl(name) if string is None else string.has_ttl
        if step.condition == steps.IF_PERSISTENT and has_ttl:
            return 0
        if step.condition == steps.IF_VOLATILE and not has_ttl:
            return 0

        if string is None:
            self._expire_non_string(name, step.ttl_ms)
            return 1
        if string.lease and step.ttl_ms:  # the deadline replaces a lease, which may have been a lock's
            self.possible_locks.add(name)
        self._strings[name] = self._string_with_ttl(name, string.value, step.ttl_ms, pinned=is_pinned(string.deadline))
        return 1

    def _expire_non_string(self, name: bytes, ttl_ms: int) -> None:
        """Set the time to live of a collection or stream; 0 removes it."""
        if not ttl_ms:
            self._collections.expire(name)
        elif self._deadlines.running:
            pinned = is_pinned(self._deadlines.others.get(name))
            deadline = self._deadlines.after(ttl_ms, name, pinned=pinned)
            self._collections.expire(self._contents.interned(name), deadline=deadline)
        else:  # below feature level 8, a time to live is a lease
            self._collections.expire(name, self._contents.leases.grant(ttl_ms))

    def rename(self, step: steps.Rename) -> int:
        source, target = step.names
        kind = self._kind(source)
        if kind is None:
            raise _StepError(steps.NO_SUCH_KEY)
        if source == target:
            return 0
        if step.only_if_absent and self._kind(target) is not None:
            return 0
        if kind == EVENTS and self._contents.streams.rename_cost(source) > RENAMED_EVENTS_MAX:
            raise _StepError(steps.RESULT_TOO_LARGE)

        # RENAMENX can take a lock, and a possible lock stays one under its new name.
        if step.only_if_absent or source in self.possible_locks or pins.has_pending_pin(self._contents, source):
            self.possible_locks.add(target)
        string = self._string(source)
        self._remove_key(target)
        if string is None:
            self._rename_non_string(source, target, kind)
        else:
            self._strings[target] = structs.replace(string, deadline=for_renamed_key(string.deadline, target))
            self._strings[source] = None
        return 1

    def _rename_non_string(self, source: bytes, target: bytes, kind: int) -> None:
        collections = self._collections
        # The caller has removed only the string, if a string and a stream shared the name `target`.
        delete_non_string(self._contents, target, self._stamp[STAMP_MS])
        self._leave_deadline_to_handouts(source)
        deadline = for_renamed_key(self._deadlines.others.pop(source), target)

        if kind == EVENTS:
            self._contents.streams.rename(self._contents.stream_context(self._stamp[STAMP_MS]), source, target)
            collections.expire(target, collections.detach_stream_lease(source), deadline)
            collections.touch(source)
        else:
            # An open snapshot may still need the collection under its old name, so this copies it if necessary.
            collections.writable(cast(Collection, collections.get(source)), source)
            self._store(target, collections.detach(source), filled=True)
            if deadline is not None:
                self._deadlines.others.put(target, deadline)

    def next_revision(self, _step: steps.NextRevision) -> int:
        self.write_strings()
        return 0

    def pin(self, step: steps.Pin) -> int:
        self.possible_locks.add(step.name)
        return 0

    def touch(self, step: steps.Touch) -> int:
        for cache in self._contents.caches.values():
            cache.touch(step.names, self._contents.interned)
        return 0

    # -- lists

    def push(self, step: steps.Push) -> int:
        (name,) = step.names
        target = self._get_or_create(name, List)
        if not step.elements or (step.only_if_present and not len(target)):
            return len(target)

        _check_capacity(target, len(step.elements))
        target.push(step.elements, left=bool(step.left))
        self._store(name, target, filled=True)
        return len(target)

    def pop(self, step: steps.Pop) -> tuple[Any, ...] | None:
        """Pop from the first collection that exists. Returns its name, the elements, and the lease that holds them."""
        for name in step.names:
            source = self._existing_collection(name, TYPES[step.kind])
            if source is None:
                continue
            elements = self._pop(source, min(step.count, len(source)), left=bool(step.left))
            if not elements:
                return name, elements, NO_LEASE

            lease = NO_LEASE
            if step.hold_ms:
                # Not bounded by `leases_max`: a full table of leases must not keep queues from draining.
                lease = self._contents.leases.grant(step.hold_ms)
                self._collections.add_handout(lease, Handout(name, step.kind, step.left, elements))
            self._store(name, source)
            return name, elements, lease
        return None

    def _pop(self, source: Collection, count: int, *, left: bool) -> tuple[Any, ...]:
        """Remove `count` elements from one end. Those of a sorted set are returned as (member, score, member, ...)."""
        positions = range(count) if left else range(len(source) - count, len(source))
        if isinstance(source, List):
            self._count_result_bytes(source.slice(positions))
            return tuple(source.pop(count, left=left))

        assert isinstance(source, SortedSet)
        entries = source.slice(positions)
        if not left:
            entries = entries[::-1]
        flat = tuple(part for score, member in entries for part in (member, score))
        self._count_result_bytes(flat)
        source.delete_range(positions)
        return flat

    def release_handouts(self, step: steps.Release) -> int:
        return sum(self._collections.take_handout(lease) is not None for lease in step.handouts)

    def return_handouts(self, step: steps.Return) -> int:
        # In reverse, so that the element popped first is next again.
        return sum([self._return_handout(lease) for lease in sorted(step.handouts, reverse=True)])

    def _return_handout(self, lease: int) -> bool:
        """Put popped elements back, unless their name holds another type by now, or their collection has expired."""
        handout = self._collections.handouts.get(lease)
        if handout is None:
            return False

        kind = self._kind(handout.name)
        deadline = self._deadlines.emptied.get(handout.name) if kind is None else None
        self._collections.take_handout(lease)
        if kind not in (None, handout.kind):
            return False
        if deadline is not None and self._deadlines.has_passed(deadline):
            return False

        self._put_back(handout.name, handout.kind, handout.left, handout.elements)
        if deadline is not None:
            self._deadlines.restore(handout.name, deadline)
        return True

    def _put_back(self, name: bytes, kind: int, left: int, elements: tuple[Any, ...]) -> None:
        if kind == LIST:
            queue = self._get_or_create(name, List)
            queue.push(elements[::-1], left=bool(left))
            self._store(name, queue, filled=True)
            return

        ranking = self._get_or_create(name, SortedSet)
        returned = zip(elements[::2], elements[1::2], strict=True)
        ranking.put_all({member: score for member, score in returned if member not in ranking.scores})
        self._store(name, ranking, filled=True)

    def move(self, step: steps.Move) -> bytes | None:
        source_name, target_name = step.names
        source = self._existing_collection(source_name, List)
        if source is None:
            return None
        target = self._get_or_create(target_name, List)
        if target is not source:
            _check_capacity(target, 1)

        (element,) = self._pop(source, 1, left=bool(step.from_left))
        target.push((element,), left=bool(step.to_left))
        self._store(source_name, source)
        self._store(target_name, target, filled=True)
        return cast(bytes, element)

    def list_remove(self, step: steps.ListRemove) -> int:
        (name,) = step.names
        target = self._get_or_create(name, List)
        # As in LREM, a negative count searches from the right, and 0 removes all matches.
        matches = target.positions(step.element, reverse=step.count < 0)
        if step.count:
            matches = islice(matches, min(abs(step.count), len(target)))
        positions = sorted(matches)
        if positions:
            target.delete_all(positions)
            self._store(name, target)
        return len(positions)

    def list_set(self, step: steps.ListSet) -> int:
        (name,) = step.names
        target = self._existing_collection(name, List)
        if target is None:
            raise _StepError(steps.NO_SUCH_KEY)
        if not -len(target) <= step.index < len(target):
            raise _StepError(steps.OUT_OF_RANGE)

        position = step.index % len(target)
        target.delete(position)
        target.insert(position, step.element)
        self._store(name, target)
        return 1

    def list_insert(self, step: steps.ListInsert) -> int:
        (name,) = step.names
        target = self._existing_collection(name, List)
        if target is None:
            return 0
        position = next(target.positions(step.pivot, reverse=False), None)
        if position is None:
            return -1

        _check_capacity(target, 1)
        target.insert(position if step.before else position + 1, step.element)
        self._store(name, target, filled=True)
        return len(target)

    def list_trim(self, step: steps.ListTrim) -> int:
        (name,) = step.names
        target = self._get_or_create(name, List)
        length = len(target)
        remaining = index_range(step.start, step.stop, length)
        if len(remaining) < length:
            target.trim(remaining)
            self._store(name, target)
        return length - len(remaining)

    # -- hashes, sets and sorted sets

    def hash_set(self, step: steps.HashSet) -> int:
        if step.only_new and self._kind(step.name) is None:
            self.possible_locks.add(step.name)  # HSETNX on an absent key can take a lock
        fields = zip(step.elements[::2], step.elements[1::2], strict=True)
        return self._put_fields(step.name, Hash, dict(fields), only_new=step.only_new)

    def set_add(self, step: steps.SetAdd) -> int:
        return self._put_fields(step.name, Set, dict.fromkeys(step.elements, b""), only_new=True)

    def _put_fields(self, name: bytes, cls: type[Hash], fields: dict[bytes, bytes], only_new: int) -> int:
        """Write into a hash, or a set (a hash with empty values). Returns the number of new fields."""
        target = self._get_or_create(name, cls)
        new = {field: value for field, value in fields.items() if field not in target.fields}
        _check_capacity(target, len(new))
        written = new if only_new else fields
        if written:
            target.put_all(written)
            self._store(name, target)
        return len(new)

    def hash_increment(self, step: steps.HashIncrement) -> int:
        (name,) = step.names
        old = self._get_or_create(name, Hash).fields.get(step.field, b"0")
        value = _parse_and_increment(old, step.amount, steps.NOT_AN_INTEGER)
        self._put_fields(name, Hash, {step.field: b"%d" % value}, only_new=False)
        return value

    def score(self, step: steps.Score) -> tuple[int, int, float | None]:
        """Returns the numbers of added and of updated members, and the last member's new score."""
        (name,) = step.names
        target = self._get_or_create(name, SortedSet)
        if step.flags & steps.ONLY_NEW and not len(target):
            self.possible_locks.add(name)  # ZADD NX on an absent key can take a lock

        planned: dict[bytes, float] = {}
        added = 0
        updated = 0
        new_score = None
        for member, operand in zip(steps.members_of(step), steps.scores_of(step), strict=True):
            old_score = planned.get(member, target.scores.get(member))
            new_score = _new_score(old_score, operand, step.flags)
            if new_score is not None and new_score != old_score:
                planned[member] = new_score
                if old_score is None:
                    added += 1
                else:
                    updated += 1

        _check_capacity(target, added)
        if planned:
            target.put_all(planned)
            self._store(name, target, filled=True)
        return added, updated, new_score

    def remove(self, step: steps.Remove) -> int:
        (name,) = step.names
        target = self._get_or_create(name, TYPES[step.kind])
        assert isinstance(target, Hash | SortedSet)
        removed = target.discard_all(step.elements)
        if removed:
            self._store(name, target)
        return removed

    def remove_ranks(self, step: steps.RemoveRanks) -> int:
        (name,) = step.names
        target = self._get_or_create(name, SortedSet)
        return self._remove_range(target, index_range(step.start, step.stop, len(target)), name)

    def remove_scores(self, step: steps.RemoveScores) -> int:
        (name,) = step.names
        target = self._get_or_create(name, SortedSet)
        return self._remove_range(target, target.ranks(step.low, step.low_open, step.high, step.high_open), name)

    def _remove_range(self, target: SortedSet, ranks: range, name: bytes) -> int:
        if ranks:
            target.delete_range(ranks)
            self._store(name, target)
        return len(ranks)

    # -- streams and channels

    def stream(self, step: steps.ChangeStream) -> OpResult:
        (name,) = step.names
        only_string = self._contents.streams.get(name) is None and self._kind(name) == STRING
        if only_string and self._has_feature(STREAM_STEPS_CHECK_TYPE):
            return OpResult(WRONG_TYPE, 0, 0)
        return self._step_result(change_stream(self._contents, self._stamp[STAMP_MS], name, step.action))

    def consume(self, step: steps.Consume) -> OpResult:
        # The size of a result is known only after the change, so one step may overdraw the limit, and the next fails.
        if self._result_bytes_left < 0:
            raise _StepError(steps.RESULT_TOO_LARGE)
        context = self._contents.stream_context(self._stamp[STAMP_MS])
        result = self._step_result(self._contents.streams.consume(context, step.name, step.action))
        self._result_bytes_left -= len(result.detail)
        return result

    def _step_result(self, result: OpResult) -> OpResult:
        """`result`, but below feature level 9 without the name of a limit that was reached.

        Sessions store it in the replicated state, so it must be the same on older versions, which omit the name.
        """
        if result.status == STREAM_FULL and not self._has_feature(STREAM_STEPS_NAME_BOUND):
            return result._replace(detail=b"")
        return result

    def publish(self, step: steps.Publish) -> int:
        self._collections.published.append((step.name, step.message))
        return 0


def _parse_and_increment(old: bytes, amount: int, parse_error_code: int) -> int:
    if _INTEGER_PATTERN.fullmatch(old) is None or int(old) not in _INT64_RANGE:
        raise _StepError(parse_error_code)
    if int(old) + amount not in _INT64_RANGE:
        raise _StepError(steps.OVERFLOW)
    return int(old) + amount


def _check_capacity(collection: Collection, added: int) -> None:
    if added and len(collection) + added > ELEMENTS_MAX:
        raise _StepError(steps.COLLECTION_FULL)


def _new_score(old: float | None, operand: float, flags: int) -> float | None:
    """The score that a member gets; None if `flags` exclude it."""
    if old is None:
        return None if flags & steps.ONLY_EXISTING else operand
    if flags & steps.ONLY_NEW:
        return None

    new = old + operand if flags & steps.INCREMENT else operand
    if math.isnan(new):
        raise _StepError(steps.NOT_A_NUMBER)
    if flags & steps.ONLY_GREATER and new <= old:
        return None
    if flags & steps.ONLY_LESS and new >= old:
        return None
    return new


@dataclass(frozen=True, slots=True)
class StepEffect[S: Step]:
    """What one kind of step does to the state, and what that costs (`kvstore.state.effects.work`)."""

    kind: type[S]
    apply: Callable[[_BatchExecutor, S], object]

    work: Callable[[Estimator, S], int]
    """Its share of the batch's budget (AB6). Part of the log format."""

    changes: Callable[[Contents, S], int]
    """About how many keys or elements the step changes. This only affects when the leader appends the batch."""


def _free(_estimator: Estimator, _step: Step) -> int:
    return 0


def _one(_contents: Contents, _step: Step) -> int:
    return 1


# Not annotated, so that the type checker infers the kind of each row and checks its functions against it.
_ROWS: Final = (
    StepEffect(steps.Put, _BatchExecutor.put, _free, _one),
    StepEffect(steps.Replace, _BatchExecutor.replace, _free, _one),
    StepEffect(steps.Delete, _BatchExecutor.delete, _free, _one),
    StepEffect(steps.Expire, _BatchExecutor.expire, Estimator.rewrite_string, work.rehashed),
    StepEffect(steps.Rename, _BatchExecutor.rename, Estimator.rename, work.rehashed),
    StepEffect(steps.StringIncrement, _BatchExecutor.string_increment, Estimator.rewrite_string, _one),
    StepEffect(steps.MarkDeleted, _BatchExecutor.mark_deleted, _free, _one),
    StepEffect(steps.NextRevision, _BatchExecutor.next_revision, _free, _one),
    StepEffect(steps.Pin, _BatchExecutor.pin, _free, _one),
    StepEffect(steps.Touch, _BatchExecutor.touch, _free, lambda _, step: len(step.names)),
    StepEffect(steps.Push, _BatchExecutor.push, Estimator.push, work.named_elements),
    StepEffect(steps.Pop, _BatchExecutor.pop, Estimator.pop, work.popped_elements),
    StepEffect(steps.Move, _BatchExecutor.move, Estimator.move, _one),
    StepEffect(steps.ListRemove, _BatchExecutor.list_remove, Estimator.list_remove, work.searched_elements),
    StepEffect(steps.ListSet, _BatchExecutor.list_set, Estimator.list_set, work.searched_elements),
    StepEffect(steps.ListInsert, _BatchExecutor.list_insert, Estimator.list_insert, work.searched_elements),
    StepEffect(steps.ListTrim, _BatchExecutor.list_trim, Estimator.list_trim, work.elements_by_position),
    StepEffect(steps.HashSet, _BatchExecutor.hash_set, Estimator.hash_set, work.named_elements),
    StepEffect(steps.HashIncrement, _BatchExecutor.hash_increment, Estimator.hash_increment, _one),
    StepEffect(steps.SetAdd, _BatchExecutor.set_add, Estimator.set_add, work.named_elements),
    StepEffect(steps.Score, _BatchExecutor.score, Estimator.score, work.named_elements),
    StepEffect(steps.Remove, _BatchExecutor.remove, Estimator.remove, work.named_elements),
    StepEffect(steps.RemoveRanks, _BatchExecutor.remove_ranks, Estimator.remove_ranks, work.elements_by_position),
    StepEffect(steps.RemoveScores, _BatchExecutor.remove_scores, Estimator.remove_scores, work.elements_by_score),
    StepEffect(
        steps.ChangeStream,
        _BatchExecutor.stream,
        Estimator.stream,
        lambda contents, step: 1 + work.stream_changes(contents, step.name, step.action),
    ),
    StepEffect(steps.Consume, _BatchExecutor.consume, Estimator.consume, work.delivered_events),
    StepEffect(steps.Publish, _BatchExecutor.publish, _free, _one),
    StepEffect(steps.Release, _BatchExecutor.release_handouts, _free, work.settled_handouts),
    StepEffect(steps.Return, _BatchExecutor.return_handouts, _free, work.settled_handouts),
)
STEP_EFFECTS: Final[dict[type[Step], StepEffect[Any]]] = {row.kind: row for row in _ROWS}
