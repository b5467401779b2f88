"""Streams: events in the order in which they were appended, and groups of consumers that share them.

E1. An event's id is above every id that its stream ever had. A generated id takes its milliseconds from its entry's log
    time, or from the last id if that is later, and then the next sequence number.
E2. A group has a cursor, the id up to which events were delivered. A delivered, unacknowledged event is pending, with
    one consumer, a delivery time and a delivery count. So each event is acknowledged, or pending, or still ahead of the
    cursor.
E3. All times are log time, the milliseconds of the entry's stamp: all replicas agree on trimming and on idle times.
E4. A stream may have bounds on its number of events, their bytes and their age. Beyond them the oldest events are
    dropped, unless a group still needs them: then a new event is refused. With `discard`, they are dropped anyway, as
    are events that a client trims or deletes. A group counts removed events that it had not acknowledged as `missed`.
E5. The ages of events are checked at the first entry, of any kind, in each second of log time.
E6. There are limits on the total bytes of all streams, on the numbers of streams, groups and consumers, and on a
    group's pending events. An operation that would exceed a bound is refused. For forced claims the nodes check this
    (kvstore.node.datatypes.streams).
E7. From feature level 10 on, a group at its limit of consumers makes room for a new one: it deletes the least recently
    seen consumers that have no pending events. Nothing is lost, because a consumer's next read creates it again.
"""

from __future__ import annotations  # the attribute `bytes` would hide the type

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, assert_never

import msgpack
from sortedcontainers import SortedDict

from kvstore.model import stream_actions as actions
from kvstore.model.features import CONSUMER_EVICTION, FEATURE_LEVEL
from kvstore.model.results import (
    APPLIED,
    EVENT_ID_LOW,
    EVENT_NOT_PENDING,
    GROUP_EXISTS,
    NOT_FOUND,
    STREAM_BOUNDS,
    STREAM_FULL,
    STREAM_NOT_FOUND,
    TOO_LARGE,
    OpResult,
    bound_reached,
)
from kvstore.model.settings import stream_bound
from kvstore.model.streams import FIRST_ID, EventId, event_id, id_after, id_parts, pack_delivered
from kvstore.state.base.databases import DatabaseSizes
from kvstore.state.base.digest import DIGEST_MASK
from kvstore.state.datatypes.stream_types import EVENT_BYTES, STREAM_BYTES, UNKNOWN, Bounds, Group, PendingEntry, Stream
from kvstore.util.shrinkage import shrink

_ID_BYTES: Final = 16
_SEQUENCE_MAX: Final = (1 << 64) - 1
_AGE_CHECK_MS: Final = 1_000
# Part of the format. Finding idle consumers takes a pass over the whole group, so one pass deletes many.
_CONSUMERS_EVICTED_AT_ONCE_MAX: Final = 1_000
# For each requested event, at most this many pending ones are examined.
_SCANNED_PER_CLAIM_MAX: Final = 10

_NEEDED_BY_GROUP: Final = bound_reached(STREAM_BOUNDS, STREAM_FULL)
_ID_TOO_LOW: Final = OpResult(EVENT_ID_LOW, revision=0, version=0)
_NO_STREAM: Final = OpResult(STREAM_NOT_FOUND, revision=0, version=0)
_NO_GROUP: Final = OpResult(STREAM_NOT_FOUND, revision=0, version=1)  # see `OpResult.is_group_missing`
_NOTHING_TO_CHANGE: Final = OpResult(NOT_FOUND, revision=0, version=0)  # the stream is absent, which is no error

# The types of snapshot rows.
_STREAM_ROW: Final = 0
_EVENT_ROW: Final = 1
_GROUP_ROW: Final = 2
_CONSUMER_ROW: Final = 3
_PENDING_ROW: Final = 4


class StreamContext(NamedTuple):
    """The context of a stream operation: its entry's log time, the store's revision, and the settings."""

    now_ms: int
    revision: int
    settings: Mapping[str, int]


class Streams:
    """All streams by name. `bytes` is the accounted size of their events.

    `appended` names the streams that may have new events for a waiting reader. It is not replicated state; the node
    clears it.
    """

    __slots__ = ("_age_bounded", "_changed", "_databases", "_digest", "_digests", "_streams", "appended", "bytes")

    def __init__(self, databases: DatabaseSizes) -> None:
        self._databases = databases
        self._streams: SortedDict[bytes, Stream] = SortedDict()
        self._age_bounded: set[bytes] = set()  # the streams that have an age limit
        self.bytes = 0
        self.appended: set[bytes] = set()

        self._digest = 0  # the sum of `_digests`
        self._digests: dict[bytes, int] = {}
        self._changed: set[bytes] = set()  # the streams whose entry in `_digests` is missing or outdated

    def __len__(self) -> int:
        return len(self._streams)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._streams)

    def get(self, name: bytes) -> Stream | None:
        """The stream of that name; read-only."""
        return self._streams.get(name)

    def names(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """The names from `start` up to `end` (exclusive; None: no upper bound), ascending."""
        return self._streams.irange(start, end, inclusive=(True, False))

    def count(self, start: bytes, end: bytes | None) -> int:
        """The number of streams with names from `start` up to `end`. Takes logarithmic time."""
        high = len(self._streams) if end is None else self._streams.bisect_left(end)
        return max(0, high - self._streams.bisect_left(start))

    def is_pending(self, name: bytes, group: bytes, event: EventId) -> bool:
        """Whether the stream `name` has this group, and `event` is pending in it."""
        stream = self._streams.get(name)
        return stream is not None and group in stream.groups and event in stream.groups[group].pending

    def rename_cost(self, name: bytes) -> int:
        """The cost of renaming a stream: the number of its events, consumers and pending events."""
        stream = self._streams[name]
        cost = len(stream)
        for group in stream.groups.values():
            cost += len(group.consumers) + len(group.pending)
        return cost

    def summaries(self, prefix: bytes) -> list[tuple[bytes, int, int]]:
        """(name, events, bytes) of each stream whose name begins with `prefix`, sorted by name."""
        summaries = []
        for name, stream in self._streams.items():
            if name.startswith(prefix):
                summaries.append((name, len(stream), stream.bytes))
        return summaries

    @property
    def events(self) -> int:
        """The number of events in all streams."""
        return sum(map(len, self._streams.values()))

    @property
    def pending(self) -> int:
        """The number of delivered but unacknowledged events, summed over all consumer groups."""
        return sum(len(group.pending) for stream in self._streams.values() for group in stream.groups.values())

    @property
    def lag(self) -> int:
        """The largest known lag of any consumer group. The lag is the number of events not yet delivered to it."""
        largest = 0
        for stream in self._streams.values():
            for group in stream.groups.values():
                if group.last_id < stream.last_id:
                    largest = max(largest, stream.lag(group) or 0)
        return largest

    @property
    def digest(self) -> int:
        """A 64-bit hash of all streams, 0 if there are none. Streams that have changed are hashed on demand."""
        for name in self._changed:
            digest = _digest_of(name, self._streams[name])
            self._digest = (self._digest + digest - self._digests.get(name, 0)) & DIGEST_MASK
            self._digests[name] = digest
        self._changed.clear()
        return self._digest

    # -- applying the log

    def expire(self, last_ms: int, now_ms: int) -> int:
        """Drop the events that are past their stream's age limit, and return the log time of the next check.

        The check runs only if `now_ms` is in a different second than `last_ms` (E5).
        """
        if self._age_bounded and now_ms // _AGE_CHECK_MS != last_ms // _AGE_CHECK_MS:
            # Sorted, because the order of a set of bytes differs between processes.
            for name in sorted(self._age_bounded):
                stream = self._streams[name]
                if count := stream.expired_count(now_ms):
                    self._drop(name, stream, count)
        return (now_ms // _AGE_CHECK_MS + 1) * _AGE_CHECK_MS

    def has_expired_events(self, now_ms: int) -> bool:
        """Whether the next check of `expire`, at `now_ms` or later, will drop events."""
        return any(self._streams[name].expired_count(now_ms) for name in self._age_bounded)

    def cap_times_at(self, now_ms: int) -> None:
        """Cap delivery times at `now_ms` after log time has stepped back, so that events can still become idle."""
        for name, stream in self._streams.items():
            for group in stream.groups.values():
                group.cap_times_at(now_ms)
            self._changed.add(name)

    def change(self, context: StreamContext, name: bytes, action: actions.Change) -> OpResult:
        """Apply OP_STREAM: a change of the stream `name` or of its consumer groups."""
        match action:
            case actions.Add():
                return self._add(context, name, action)
            case actions.Ack():
                return self._ack(context, name, action)
            case actions.Trim():
                return self._trim(context, name, action)
            case actions.Delete():
                return self._delete(context, name, action)
            case actions.SetBounds():
                return self._set_bounds(context, name, action)
            case actions.CreateGroup():
                return self._create_group(context, name, action)
            case actions.SetGroupId():
                return self._set_group_id(context, name, action)
            case actions.DestroyGroup():
                return self._destroy_group(context, name, action)
            case actions.CreateConsumer():
                return self._create_consumer(context, name, action)
            case actions.DeleteConsumer():
                return self._delete_consumer(context, name, action)
            case actions.Remove():
                return self._remove(context, name)
        assert_never(action)

    def consume(self, context: StreamContext, name: bytes, request: actions.Request) -> OpResult:
        """Apply OP_CONSUME: a consumer reads or claims events of the stream `name`."""
        stream = self._streams.get(name)
        group = None if stream is None else stream.groups.get(request.group)
        if stream is None or group is None:
            return _NO_GROUP
        if request.consumer not in group.consumers and not _make_room_for_consumer(group, context):
            return _bound_reached("stream_consumers_max")

        match request:
            case actions.ReadNew():
                self.appended.add(name)  # wakes the next consumer for any remaining events
                result = _consume_new(context, stream, group, request)
            case actions.ReadOwn():
                result = _reread_pending(context, stream, group, request)
            case actions.Claim():
                result = _claim_events(context, stream, group, request)
            case actions.ClaimIdle():
                result = _claim_idle_events(context, stream, group, request)
            case _:
                assert_never(request)

        self._on_group_changed(name, group)
        return result

    def rename(self, context: StreamContext, source: bytes, target: bytes) -> None:
        """Move a stream to an unused name. The stream is rebuilt, because its hashes include its name."""
        copied = _copy_stream(target, self._streams[source])
        add_row = self.loader()
        self._remove(context, source)
        for row in _flatten_rows([copied]):
            add_row(row)
        self.appended.add(target)

    def adopt(self, name: bytes, stream: Stream) -> None:
        """Add an existing stream object under an unused name. Used for dry runs (`kvstore.state.views.draft`)."""
        self._streams[name] = stream

    def refusal(self, context: StreamContext, steps: Sequence[tuple[bytes, actions.Change]]) -> OpResult | None:
        """The error result if the stream steps of one transaction cannot all be applied; None if they can."""
        added_sizes: dict[bytes, list[int]] = {}
        for name, action in steps:
            if type(action) is actions.Add:
                added_sizes.setdefault(name, []).append(len(action.event) + EVENT_BYTES)
                continue
            assert type(action) is actions.Ack  # a transaction holds nothing else
            stream = self._streams.get(name)
            group = None if stream is None else stream.groups.get(action.group)
            if group is None:
                return _NO_GROUP
            if not all(event in group.pending for event in action.ids):
                return OpResult(EVENT_NOT_PENDING, revision=0, version=0)
        return self._refusal_of_events(context, added_sizes)

    def _refusal_of_events(self, context: StreamContext, added: Mapping[bytes, list[int]]) -> OpResult | None:
        """Like `refusal`, for new events. `added` has their sizes, by stream."""
        new_streams = sum(name not in self._streams for name in added)
        if new_streams and len(self._streams) + new_streams > stream_bound(context.settings, "streams_max"):
            return _bound_reached("streams_max")
        added_bytes = sum(sum(sizes) for sizes in added.values())
        if self.bytes + added_bytes > stream_bound(context.settings, "streams_bytes_max"):
            return _bound_reached("streams_bytes_max")

        for name, sizes in added.items():
            stream = self._streams.get(name)
            if stream is None:
                continue
            if stream.count_to_drop(len(sizes), sum(sizes)) is None:
                return _NEEDED_BY_GROUP
            if _ids_exhausted(stream.last_id, len(sizes)):
                return _ID_TOO_LOW
        return None

    # -- one function for each action

    def _add(self, context: StreamContext, name: bytes, action: actions.Add) -> OpResult:
        stream = self._streams.get(name)
        if stream is None and action.must_exist:
            return _NOTHING_TO_CHANGE
        last_id = FIRST_ID if stream is None else stream.last_id
        new_id = _next_id(last_id, action.id, context.now_ms)
        if new_id is None:
            return _ID_TOO_LOW

        size = len(action.event) + EVENT_BYTES
        if stream is not None and 0 < stream.bounds.bytes < size:  # the event alone exceeds the stream's bound
            return OpResult(TOO_LARGE, revision=0, version=size)
        excess = 0 if stream is None else stream.count_to_drop(count=1, size=size)
        if excess is None:
            return _NEEDED_BY_GROUP
        if self.bytes + size > stream_bound(context.settings, "streams_bytes_max"):
            return _bound_reached("streams_bytes_max")
        stream = self._get_or_create(context, name)
        if stream is None:
            return _bound_reached("streams_max")

        if excess:
            self._drop(name, stream, excess)
        self._add_bytes(name, stream.append(new_id, context.revision, action.event))
        stream.added += 1
        self._changed.add(name)
        self.appended.add(name)
        if action.trim is not None:
            self._drop(name, stream, stream.count_to_trim(action.trim))
        return _applied(context, detail=new_id)

    def _get_or_create(self, context: StreamContext, name: bytes) -> Stream | None:
        """The stream of that name, created if it is absent; None if there are too many."""
        stream = self._streams.get(name)
        if stream is None and not _at_bound(self._streams, context, "streams_max"):
            stream = self._create(name)
        return stream

    def _create(self, name: bytes) -> Stream:
        stream = Stream(name)
        self._streams[name] = stream
        self._add_overhead(name, STREAM_BYTES + len(name))
        self._changed.add(name)
        return stream

    def _on_group_changed(self, name: bytes, group: Group) -> None:
        self._add_overhead(name, group.memory_bytes - group.counted_bytes)
        group.counted_bytes = group.memory_bytes
        self._changed.add(name)

    def _add_overhead(self, name: bytes, size: int) -> None:
        self._streams[name].overhead_bytes += size
        self._databases.add_overhead(name, size)

    def _add_bytes(self, name: bytes, size: int) -> None:
        self.bytes += self._databases.add(name, size)

    def _drop(self, name: bytes, stream: Stream, count: int) -> None:
        if count:
            stream.record_missed_events(count)
            self._add_bytes(name, -stream.drop(count))
            self._changed.add(name)

    def _trim(self, context: StreamContext, name: bytes, action: actions.Trim) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _applied(context, count=0)
        count = stream.count_to_trim(action.trim)
        self._drop(name, stream, count)
        return _applied(context, count)

    def _delete(self, context: StreamContext, name: bytes, action: actions.Delete) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _applied(context, count=0)

        freed = stream.delete(action.ids)
        if freed:
            self._add_bytes(name, -sum(freed.values()))
            for group in stream.groups.values():
                group.missed += sum(map(group.needs, freed))
            self._changed.add(name)
        return _applied(context, count=len(freed))

    def _remove(self, context: StreamContext, name: bytes) -> OpResult:
        stream = self._streams.pop(name, None)
        if stream is None:
            return _NOTHING_TO_CHANGE

        self._add_bytes(name, -stream.bytes)
        self._databases.add_overhead(name, -stream.overhead_bytes)
        self._age_bounded.discard(name)
        self._changed.discard(name)
        self._digest = (self._digest - self._digests.pop(name, 0)) & DIGEST_MASK

        for table in (self._streams, self._age_bounded, self._changed, self._digests):
            shrink(table)
        self.appended.add(name)  # wakes its blocked readers
        return _applied(context, count=len(stream))

    def _set_bounds(self, context: StreamContext, name: bytes, action: actions.SetBounds) -> OpResult:
        stream = self._get_or_create(context, name)
        if stream is None:
            return _bound_reached("streams_max")

        stream.bounds = Bounds(action.events, action.size, action.ms, action.discard)
        if action.ms:
            self._age_bounded.add(name)
        else:
            self._age_bounded.discard(name)
        self._changed.add(name)
        return _applied(context)

    def _create_group(self, context: StreamContext, name: bytes, action: actions.CreateGroup) -> OpResult:
        if name not in self._streams and not action.create_stream:
            return _NO_STREAM
        stream = self._get_or_create(context, name)
        if stream is None:
            return _bound_reached("streams_max")
        if action.group in stream.groups:
            return OpResult(GROUP_EXISTS, revision=0, version=0)
        if _at_bound(stream.groups, context, "stream_groups_max"):
            return _bound_reached("stream_groups_max")

        cursor = action.after or stream.last_id  # an empty id stands for the end of the stream
        group = Group(name, action.group, cursor, action.read)
        stream.groups[action.group] = group
        self._on_group_changed(name, group)
        return _applied(context)

    def _set_group_id(self, context: StreamContext, name: bytes, action: actions.SetGroupId) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _NO_STREAM
        group = stream.groups.get(action.group)
        if group is None:
            return _NO_GROUP

        group.last_id = action.after or stream.last_id
        group.read = action.read
        self.appended.add(name)  # a cursor that has moved back gives blocked consumers events to read
        self._changed.add(name)
        return _applied(context)

    def _destroy_group(self, context: StreamContext, name: bytes, action: actions.DestroyGroup) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _NO_STREAM

        removed = stream.groups.pop(action.group, None)
        if removed is not None:
            shrink(stream.groups)
            self._add_overhead(name, -removed.counted_bytes)
            self._changed.add(name)
        self.appended.add(name)  # wakes the group's blocked consumers
        return _applied(context, count=0 if removed is None else 1)

    def _ack(self, context: StreamContext, name: bytes, action: actions.Ack) -> OpResult:
        stream = self._streams.get(name)
        group = None if stream is None else stream.groups.get(action.group)
        if group is None:
            return _applied(context, count=0)
        count = sum(map(group.unassign, action.ids))  # counts the events that were pending
        self._on_group_changed(name, group)
        return _applied(context, count)

    def _create_consumer(self, context: StreamContext, name: bytes, action: actions.CreateConsumer) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _NO_STREAM
        group = stream.groups.get(action.group)
        if group is None:
            return _NO_GROUP
        if action.consumer in group.consumers:
            return _applied(context, count=0)
        if not _make_room_for_consumer(group, context):
            return _bound_reached("stream_consumers_max")

        group.consumer(action.consumer, context.now_ms)  # creates it
        self._on_group_changed(name, group)
        return _applied(context, count=1)

    def _delete_consumer(self, context: StreamContext, name: bytes, action: actions.DeleteConsumer) -> OpResult:
        stream = self._streams.get(name)
        if stream is None:
            return _NO_STREAM
        group = stream.groups.get(action.group)
        if group is None:
            return _NO_GROUP
        count = group.delete_consumer(action.consumer)
        self._on_group_changed(name, group)
        return _applied(context, count)

    # -- snapshots

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Snapshot rows of the current streams.

        The first field of a row is its type. An event or group row belongs to the stream row before it, and a consumer
        or pending row to the group row before it.
        """
        return _flatten_rows([_copy_stream(name, stream) for name, stream in self._streams.items()])

    def loader(self) -> Callable[[Any], None]:
        """Return a function that loads one snapshot row.

        It raises ValueError, TypeError or KeyError for a malformed row.
        """
        return _Loader(self).add


_Row = tuple[Any, ...]


class _GroupCopy(NamedTuple):
    row: _Row
    consumers: list[_Row]
    pending: list[tuple[EventId, PendingEntry]]


class _StreamCopy(NamedTuple):
    """A stream at one moment. Later changes do not affect it, so its rows can be produced gradually."""

    row: _Row
    events: Iterable[_Row]
    groups: list[_GroupCopy]


def _copy_stream(name: bytes, stream: Stream) -> _StreamCopy:
    row = (_STREAM_ROW, name, stream.last_id, stream.deleted_id, stream.added, stream.bounds)
    groups = [_copy_group(group_name, group) for group_name, group in sorted(stream.groups.items())]
    return _StreamCopy(row, stream.rows(), groups)


def _copy_group(name: bytes, group: Group) -> _GroupCopy:
    row = (_GROUP_ROW, name, group.last_id, group.read, group.missed)
    consumers = [
        (_CONSUMER_ROW, consumer_name, consumer.seen_ms, consumer.active_ms)
        for consumer_name, consumer in group.consumers.items()
    ]
    return _GroupCopy(row, consumers, list(group.pending.items()))


def _flatten_rows(streams: list[_StreamCopy]) -> Iterator[_Row]:
    for stream in streams:
        yield stream.row
        for event in stream.events:
            yield (_EVENT_ROW, *event)
        for group in stream.groups:
            yield group.row
            yield from group.consumers
            for pending_id, entry in group.pending:
                yield (_PENDING_ROW, pending_id, *entry)


class _Loader:
    """Builds `Streams` from snapshot rows."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        # The stream and the group that the next rows belong to; placeholders until the first ones are read.
        self._name = b""
        self._stream = Stream(b"")
        self._group = Group(stream=b"", name=b"", last_id=FIRST_ID, read=0)

    def add(self, row: Any) -> None:
        kind, *parts = row
        _ROW_LOADERS[kind](self, *parts)

    def _add_stream(self, name: bytes, last_id: bytes, deleted_id: bytes, added: int, bounds: Any) -> None:
        _check_row(type(name) is bytes and name > self._name)
        _check_row(_is_id(last_id) and _is_id(deleted_id) and added >= 0)

        self._name = name
        stream = self._streams._create(name)
        self._stream = stream
        stream.last_id = last_id
        stream.deleted_id = deleted_id
        stream.added = added
        stream.bounds = Bounds(*bounds)
        _check_row(min(stream.bounds) >= 0)
        if stream.bounds.ms:
            self._streams._age_bounded.add(name)

    def _add_event(self, event: bytes, revision: int, packed: bytes) -> None:
        stream = self._stream
        last_id = stream.last_id
        _check_row(_is_id(event) and stream.newest_id < event <= last_id)
        _check_row(type(packed) is bytes and revision >= 0)
        self._streams._add_bytes(self._name, stream.append(event, revision, packed))
        stream.last_id = last_id  # `append` has lowered it, but later events may have been deleted

    def _add_group(self, name: bytes, last_id: bytes, read: int, missed: int) -> None:
        _check_row(type(name) is bytes and name not in self._stream.groups)
        _check_row(_is_id(last_id) and read >= UNKNOWN)
        self._group = Group(self._name, name, last_id, read, missed)
        self._stream.groups[name] = self._group
        self._streams._on_group_changed(self._name, self._group)

    def _add_consumer(self, name: bytes, seen_ms: int, active_ms: int) -> None:
        _check_row(type(name) is bytes and name not in self._group.consumers)
        _check_row(seen_ms >= 0 and active_ms >= -1)
        self._group.consumer(name, seen_ms).active_ms = active_ms
        self._streams._on_group_changed(self._name, self._group)

    def _add_pending(self, event: bytes, consumer: bytes, ms: int, times: int) -> None:
        _check_row(_is_id(event) and event not in self._group.pending)
        _check_row(type(ms) is int and type(times) is int)
        self._group.assign(event, consumer, ms, times)
        self._streams._on_group_changed(self._name, self._group)


_ROW_LOADERS: Final[dict[int, Callable[..., None]]] = {
    _STREAM_ROW: _Loader._add_stream,
    _EVENT_ROW: _Loader._add_event,
    _GROUP_ROW: _Loader._add_group,
    _CONSUMER_ROW: _Loader._add_consumer,
    _PENDING_ROW: _Loader._add_pending,
}


def _check_row(holds: bool) -> None:
    if not holds:
        raise ValueError("a row of a stream is malformed")


def _is_id(event: Any) -> bool:
    return type(event) is bytes and len(event) == _ID_BYTES


def _digest_of(name: bytes, stream: Stream) -> int:
    """The digest of a stream.

    The stream keeps running hashes of its events and pending lists. Only its other fields are hashed here.
    """
    own_fields = (stream.last_id, stream.deleted_id, stream.added, stream.bounds)
    groups = [_hashed_fields(group_name, group) for group_name, group in sorted(stream.groups.items())]
    packed = msgpack.packb((name, own_fields, groups))
    digest = int.from_bytes(blake2b(packed, digest_size=8).digest(), "big")
    return (digest + stream.digest + sum(group.digest for group in stream.groups.values())) & DIGEST_MASK


def _hashed_fields(name: bytes, group: Group) -> tuple[Any, ...]:
    consumers = [
        (consumer_name, consumer.seen_ms, consumer.active_ms)
        for consumer_name, consumer in sorted(group.consumers.items(), key=itemgetter(0))
    ]
    return name, group.last_id, group.read, group.missed, consumers


def _applied(context: StreamContext, count: int = 0, detail: bytes = b"") -> OpResult:
    """The result of a successful action. `count` is the number that it returns, such as that of deleted events."""
    return OpResult(APPLIED, context.revision, count, detail)


def _bound_reached(setting: str) -> OpResult:
    return bound_reached(setting, STREAM_FULL)


def _at_bound(existing: Any, context: StreamContext, bound: str) -> bool:
    return len(existing) >= stream_bound(context.settings, bound)


def _make_room_for_consumer(group: Group, context: StreamContext) -> bool:
    """Whether `group` can take a new consumer, if necessary after deleting idle ones (E7)."""
    if not _at_bound(group.consumers, context, "stream_consumers_max"):
        return True
    if context.settings.get(FEATURE_LEVEL, 1) < CONSUMER_EVICTION:
        return False

    idle = sorted((consumer.seen_ms, name) for name, consumer in group.consumers.items() if not consumer.pending)
    for _, name in idle[:_CONSUMERS_EVICTED_AT_ONCE_MAX]:
        group.delete_consumer(name)
    return bool(idle)


def _ids_exhausted(last_id: EventId, count: int) -> bool:
    """Whether fewer than `count` ids are left above `last_id`."""
    return int.from_bytes(last_id, "big") + count >= 1 << (8 * _ID_BYTES)


def _next_id(last_id: EventId, wanted: bytes, now_ms: int) -> EventId | None:
    """The id for a new event (E1); None if `wanted` is not above `last_id`, or the ids are exhausted.

    `wanted` is a whole id, only its milliseconds, or empty.
    """
    if len(wanted) == _ID_BYTES:
        return wanted if wanted > last_id else None

    ms = int.from_bytes(wanted, "big") if wanted else now_ms
    last_ms, sequence = id_parts(last_id)
    if ms > last_ms:
        return event_id(ms, 0)
    if ms < last_ms and wanted:
        return None
    # An exhausted sequence carries into the next millisecond, unless the writer specified this one.
    if wanted and sequence == _SEQUENCE_MAX:
        return None
    return id_after(last_id)


# -- requests of consumers


def _consume_new(context: StreamContext, stream: Stream, group: Group, request: actions.ReadNew) -> OpResult:
    consumer = group.consumer(request.consumer, context.now_ms)
    room = stream_bound(context.settings, "stream_pending_max") - len(group.pending)
    if room <= 0 and not request.no_ack:
        return _bound_reached("stream_pending_max")

    start = id_after(group.last_id)
    count = request.count if request.no_ack else min(request.count, room)
    events = list(stream.packed_events(start, count, request.bytes_max)) if start is not None else []

    for event, _, _ in events:
        # Adding one is exact only if the cursor cannot have skipped a deleted event.
        if group.read != UNKNOWN and not stream.has_deletions_from(event):
            group.read += 1
        else:
            group.read = stream.events_added_up_to(event)
        group.last_id = event
        if not request.no_ack:
            group.assign(event, request.consumer, context.now_ms, times=1)

    if events:
        consumer.active_ms = context.now_ms
    return _applied(context, len(events), pack_delivered(events))


def _reread_pending(context: StreamContext, stream: Stream, group: Group, request: actions.ReadOwn) -> OpResult:
    consumer = group.consumer(request.consumer, context.now_ms)
    delivery = _Delivery(stream, request.bytes_max)
    for event in consumer.after(request.after, request.count):
        _, _, deliveries = group.pending[event]
        if event not in stream:
            delivery.add_id(event, deliveries)
        elif delivery.add(event, deliveries + 1):
            group.assign(event, request.consumer, context.now_ms, deliveries + 1)
        else:
            break
    return delivery.result(context)


def _claim_events(context: StreamContext, stream: Stream, group: Group, request: actions.Claim) -> OpResult:
    """XCLAIM: give the named events to a consumer, as far as they have been idle for long enough."""
    options = request.options
    group.last_id = max(group.last_id, options.last_id)
    if options.delivered_ms >= 0:  # the option TIME
        delivered_ms = options.delivered_ms
    else:
        delivered_ms = context.now_ms - options.idle_ms
    delivered_ms = min(max(delivered_ms, 0), context.now_ms)

    delivery = _Delivery(stream, request.bytes_max, ids_only=options.ids_only)
    for event in request.ids:
        if event not in stream:  # it was deleted or trimmed
            group.unassign(event)
            continue

        if event in group.pending:
            _, last_delivered_ms, deliveries = group.pending[event]
            if context.now_ms - last_delivered_ms < request.idle_ms:
                continue
        elif options.force:
            deliveries = 1
        else:
            continue

        if options.times >= 0:  # the option RETRYCOUNT
            deliveries = options.times
        elif not options.ids_only:  # as in Redis, JUSTID does not count as a delivery
            deliveries += 1
        if not delivery.add(event, deliveries):
            break

        consumer = group.consumer(request.consumer, context.now_ms)
        group.assign(event, request.consumer, delivered_ms, deliveries)
        consumer.active_ms = context.now_ms
    return delivery.result(context)


def _claim_idle_events(context: StreamContext, stream: Stream, group: Group, request: actions.ClaimIdle) -> OpResult:
    """XAUTOCLAIM: scan the pending events, and claim the idle ones. The result has the id at which to continue."""
    delivery = _Delivery(stream, request.bytes_max, ids_only=request.ids_only)
    removed: list[EventId] = []
    scanned_max = _SCANNED_PER_CLAIM_MAX * request.count
    # A copy, because the loop changes the group. It has one more event, at which the next scan begins.
    candidates = list(islice(group.pending.irange(request.start), scanned_max + 1))

    for scanned, event in enumerate(candidates):
        if scanned == scanned_max or len(delivery.events) + len(removed) == request.count:
            return delivery.result(context, event, removed)

        _, delivered_ms, deliveries = group.pending[event]
        if event not in stream:
            group.unassign(event)
            removed.append(event)
        elif context.now_ms - delivered_ms >= request.idle_ms:
            if not request.ids_only:
                deliveries += 1
            if not delivery.add(event, deliveries):
                return delivery.result(context, event, removed)
            consumer = group.consumer(request.consumer, context.now_ms)
            consumer.active_ms = context.now_ms
            group.assign(event, request.consumer, context.now_ms, deliveries)
    return delivery.result(context, FIRST_ID, removed)  # the scan is complete


class _Delivery:
    """Collects the events for a consumer, up to a limit in bytes; one event always fits."""

    def __init__(self, stream: Stream, bytes_max: int, *, ids_only: int = 0) -> None:
        self._stream = stream
        self._room = bytes_max
        self._ids_only = ids_only
        self.events: list[Any] = []
        self._times: list[int] = []

    def add(self, event: EventId, times: int) -> bool:
        """Add an event; False if it does not fit. `times` is its delivery count, including this delivery."""
        if self._ids_only:
            self.add_id(event, times)
            return True

        # The first event is returned whatever `bytes_max` is.
        _, revision, packed = next(self._stream.packed_events(event, limit=1, bytes_max=0))
        self._room -= len(packed)
        if self._room < 0 and self.events:
            return False
        self.events.append((event, revision, packed))
        self._times.append(times)
        return True

    def add_id(self, event: EventId, times: int) -> None:
        """Add an event's id without its fields, for example because the event was deleted while it was pending."""
        self.events.append(event)
        self._times.append(times)

    def result(
        self, context: StreamContext, next_id: EventId = FIRST_ID, removed: list[EventId] | None = None
    ) -> OpResult:
        """The operation's result, which holds the collected events."""
        detail = pack_delivered(self.events, next_id, removed or (), self._times)
        return _applied(context, len(self.events), detail)
