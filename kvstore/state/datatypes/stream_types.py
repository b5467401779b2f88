"""One stream: its events, oldest first, and its groups of consumers (rules E1 to E4 of `stream_store`)."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from copy import copy
from hashlib import blake2b
from itertools import islice, pairwise
from typing import Final, NamedTuple

from sortedcontainers import SortedDict, SortedList

from kvstore.model import stream_actions
from kvstore.model.streams import FIRST_ID, LAST_ID, Event, EventId, event_id, id_after, unpack_fields
from kvstore.state.base.digest import DIGEST_MASK
from kvstore.util.shrinkage import shrink

UNKNOWN: Final = -1
"""Stands for a number of events that cannot be known, as in `Group.read`."""
_ABOVE_ALL_IDS: Final = LAST_ID + LAST_ID  # as bytes, this sorts after every id

# An event is kept as one `bytes`: id, hash, revision, packed fields. So a list of them is in the order of their ids.
_ID_SLICE: Final = slice(0, 16)
_HASH_SLICE: Final = slice(16, 24)
_REVISION_SLICE: Final = slice(24, 32)
_FIELDS_SLICE: Final = slice(32, None)
_HEAD_BYTES: Final = 32

EVENT_BYTES: Final = 64
"""The bytes that an event counts for in addition to its fields."""

# The memory of the other parts, without their names. Part of the format: sizes decide what is evicted.
STREAM_BYTES: Final = 1_200
GROUP_BYTES: Final = 2_000
CONSUMER_BYTES: Final = 600
PENDING_EVENT_BYTES: Final = 200

PendingEntry = tuple[bytes, int, int]
"""(consumer, log time of the last delivery in milliseconds, delivery count)"""


class Bounds(NamedTuple):
    """The retention limits of one stream (E4); 0 for none. With `discard`, even events that a group needs go."""

    events: int = 0
    bytes: int = 0
    ms: int = 0
    discard: int = 0


class Consumer:
    """A consumer in a group.

    `seen_ms` is the time of its last request, `active_ms` of its last delivery (-1: never).
    """

    __slots__ = ("active_ms", "name", "pending", "seen_ms")

    def __init__(self, name: bytes, seen_ms: int) -> None:
        self.name = name
        self.seen_ms = seen_ms
        self.active_ms = -1
        self.pending: SortedList[EventId] = SortedList()

    def after(self, event: EventId, count: int) -> list[EventId]:
        """The ids of this consumer's first `count` pending (delivered but unacknowledged) events after `event`."""
        return list(islice(self.pending.irange(event, inclusive=(False, True)), count))


class Group:
    """A consumer group of a stream.

    `last_id` is the id of the last event delivered to it. `read` is the number of events up to that id, -1 if unknown.
    `memory_bytes` includes its consumers and pending events; `counted_bytes` of them are in its stream's total.
    """

    __slots__ = (
        "_hashes",
        "consumers",
        "counted_bytes",
        "digest",
        "last_id",
        "memory_bytes",
        "missed",
        "pending",
        "read",
    )

    def __init__(self, stream: bytes, name: bytes, last_id: EventId, read: int, missed: int = 0) -> None:
        self.last_id = last_id
        self.read = read
        self.missed = missed  # how many events were removed before it had acknowledged them
        self.consumers: dict[bytes, Consumer] = {}
        self.pending: SortedDict[EventId, PendingEntry] = SortedDict()
        self.digest = 0  # the sum of the hashes of `pending`
        self.memory_bytes = GROUP_BYTES + len(name)
        self.counted_bytes = 0
        self._hashes = seeded_hasher(b"pending", stream, name)

    def copy(self) -> Group:
        """A copy that can be changed independently."""
        copied = copy(self)
        copied.pending = self.pending.copy()
        copied.consumers = {name: copy(consumer) for name, consumer in self.consumers.items()}
        for consumer in copied.consumers.values():
            consumer.pending = SortedList(consumer.pending)
        return copied

    def consumer(self, name: bytes, now_ms: int) -> Consumer:
        """The consumer `name`, created if it is new, and marked as seen at `now_ms`."""
        consumer = self.consumers.get(name)
        if consumer is None:
            consumer = Consumer(name, now_ms)
            self.consumers[name] = consumer
            self.memory_bytes += CONSUMER_BYTES + len(name)
        consumer.seen_ms = now_ms
        return consumer

    def delete_consumer(self, name: bytes) -> int:
        """Remove the consumer `name`, if it exists, and its pending events. Returns the number of those."""
        if name not in self.consumers:
            return 0
        pending_events = list(self.consumers[name].pending)
        for event in pending_events:
            self.unassign(event)
        del self.consumers[name]
        shrink(self.consumers)
        self.memory_bytes -= CONSUMER_BYTES + len(name)
        return len(pending_events)

    def assign(self, event: EventId, to: bytes, ms: int, times: int) -> None:
        """Record `event` as delivered to the consumer `to` and not yet acknowledged, replacing any earlier consumer.

        `ms` is the time of the delivery, and `times` the event's delivery count.
        """
        self.unassign(event)
        consumer = self.consumers[to]
        self.pending[event] = (consumer.name, ms, times)  # storing `to` would keep one more copy of the name
        consumer.pending.add(event)
        self.memory_bytes += PENDING_EVENT_BYTES
        self.digest = (self.digest + self._hash(event, (to, ms, times))) & DIGEST_MASK

    def unassign(self, event: EventId) -> bool:
        """Remove `event` from the pending list. False if it was not pending."""
        entry: PendingEntry | None = self.pending.pop(event, None)
        if entry is None:
            return False

        consumer, _, _ = entry
        self.consumers[consumer].pending.remove(event)
        shrink(self.pending)
        self.memory_bytes -= PENDING_EVENT_BYTES
        self.digest = (self.digest - self._hash(event, entry)) & DIGEST_MASK
        return True

    def cap_times_at(self, now_ms: int) -> None:
        """Cap all recorded times at `now_ms`, after log time has stepped back."""
        for event, (consumer_name, ms, times) in list(self.pending.items()):
            if ms > now_ms:
                self.assign(event, consumer_name, now_ms, times)

        for consumer in self.consumers.values():
            consumer.seen_ms = min(consumer.seen_ms, now_ms)
            consumer.active_ms = min(consumer.active_ms, now_ms)

    def needs(self, event: EventId) -> bool:
        """Whether the group has yet to acknowledge `event`."""
        return event > self.last_id or event in self.pending

    @property
    def lowest_needed_id(self) -> EventId | None:
        """A lower bound on the ids that the group has yet to acknowledge; None if there can be no such id."""
        if not self.pending:
            return id_after(self.last_id)
        oldest_pending: EventId = next(iter(self.pending))
        return oldest_pending

    def _hash(self, event: EventId, pending: PendingEntry) -> int:
        consumer, ms, times = pending
        hasher = self._hashes.copy()
        hasher.update(b"%b%d %d " % (event, ms, times) + consumer)
        return int.from_bytes(hasher.digest(), "big")


class Stream:
    """One stream: its events, oldest first, and its consumer groups.

    The events are stored in a list, as in `History`: a dropped event is freed at once, and its slot with a later batch.
    """

    __slots__ = (
        "_events",
        "_first",
        "_hashes",
        "added",
        "bounds",
        "bytes",
        "deleted_id",
        "digest",
        "groups",
        "last_id",
        "overhead_bytes",
    )

    def __init__(self, name: bytes) -> None:
        self._events: list[bytes] = []
        self._first = 0  # the position of the oldest event; the slots before it are those of dropped events
        self._hashes = seeded_hasher(b"event", name)
        self.last_id: EventId = FIRST_ID
        self.deleted_id: EventId = FIRST_ID
        """The highest id that was deleted explicitly."""
        self.added = 0
        """The number of events that were ever appended."""
        self.bytes = 0
        """The size of the events."""
        self.overhead_bytes = 0
        """The memory of the stream itself and of its groups; maintained by `Streams`."""
        self.digest = 0
        self.bounds = Bounds()
        self.groups: dict[bytes, Group] = {}

    def __len__(self) -> int:
        return len(self._events) - self._first

    def __contains__(self, event: EventId) -> bool:
        return self._position_of(event) is not None

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the whole stream."""
        return self.bytes + self.overhead_bytes

    def without_groups(self) -> Stream:
        """A copy of everything but the groups."""
        copied = copy(self)
        copied._events = self._events.copy()
        copied.groups = {}
        return copied

    @property
    def first_id(self) -> EventId:
        """The id of the oldest event, FIRST_ID if there is none."""
        return self._events[self._first][_ID_SLICE] if len(self) else FIRST_ID

    def get(self, event: EventId) -> Event | None:
        """The event with this id, or None."""
        position = self._position_of(event)
        return None if position is None else event_of(self._events[position])

    def at(self, index: int) -> Event:
        """The event at position `index`, counted from the oldest."""
        return event_of(self._events[self._first + index])

    def range(
        self, start: EventId = FIRST_ID, end: EventId = LAST_ID, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> list[Event]:
        """The events with ids from `start` to `end` inclusive, newest first if `reverse`.

        Returns at most `limit` events and `bytes_max` bytes, except that the first event may be larger.
        """
        return [*map(event_of, self.records(start, end, limit, bytes_max, reverse=reverse))]

    def count(self, start: EventId, end: EventId) -> int:
        """The number of events from `start` to `end`, both included."""
        return max(self._position_after(end) - self._position_from(start), 0)

    def bytes_of_events_after(self, event: EventId, count: int) -> int:
        """The total size in bytes of the first `count` events after the id `event`."""
        begin = self._position_after(event)
        return sum(map(len, self._events[begin : begin + count]))

    # -- a group's progress, computed by the rules of Redis

    def lag(self, group: Group) -> int | None:
        """The number of events not yet delivered to `group`; None if it cannot be known."""
        if not self.added:
            return 0
        if group.read != UNKNOWN and not self.has_deletions_from(group.last_id):
            return self.added - group.read
        read = self.events_added_up_to(group.last_id)
        return None if read == UNKNOWN else self.added - read

    def events_added_up_to(self, event: EventId) -> int:
        """The number of events ever appended with an id up to `event`, including removed ones; -1 if unknown."""
        if not self.added:
            return 0
        if event > self.last_id:
            return UNKNOWN
        if event == self.last_id or not len(self):
            return self.added

        first = self.first_id
        # Counting back from the stream's length is exact only if no event was deleted from its middle.
        if self.deleted_id == FIRST_ID or self.deleted_id < first:
            removed_count = self.added - len(self)
            if event < first:
                return removed_count
            if event == first:
                return removed_count + 1
        return UNKNOWN

    def has_deletions_from(self, event: EventId) -> bool:
        """Whether an event with the id `event` or a later id may have been deleted explicitly.

        If so, the lag of a consumer group at that id cannot be computed from its counters.
        """
        return len(self) > 0 and self.deleted_id != FIRST_ID and event <= self.deleted_id

    # -- changes

    def append(self, event: EventId, revision: int, packed: bytes) -> int:
        """Append an event whose id is above all others. Returns its accounted size in bytes."""
        hasher = self._hashes.copy()
        hasher.update(event + revision.to_bytes(8, "big"))
        hasher.update(packed)
        digest = hasher.digest()

        self._events.append(b"".join((event, digest, revision.to_bytes(8, "big"), packed)))
        self.digest = (self.digest + int.from_bytes(digest, "big")) & DIGEST_MASK
        self.last_id = event
        size = len(packed) + EVENT_BYTES
        self.bytes += size
        return size

    def drop(self, count: int) -> int:
        """Drop the `count` oldest events. Returns the bytes that this frees."""
        end = self._first + count
        freed = 0
        for record in self._events[self._first : end]:
            freed += self._subtract_from_totals(record)

        self._events[self._first : end] = [b""] * count
        self._first = end
        self._free_slots()
        return freed

    def _free_slots(self) -> None:
        """Remove the slots of dropped events once they are an eighth of the list, since that moves all others."""
        if 8 * self._first > len(self._events):
            del self._events[: self._first]
            self._first = 0

    def delete(self, events: Iterable[EventId]) -> dict[EventId, int]:
        """Remove the events with the given ids. Returns {id: bytes freed} for the events that existed."""
        positions: dict[EventId, int] = {}
        for event in events:
            position = self._position_of(event)
            if position is not None:
                positions[event] = position
        if not positions:
            return {}

        freed = {event: self._subtract_from_totals(self._events[position]) for event, position in positions.items()}
        self.deleted_id = max(self.deleted_id, *positions)
        self._remove_positions(sorted(positions.values()))
        return freed

    def _remove_positions(self, positions: list[int]) -> None:
        """Remove the records at the ascending `positions` in one assignment, since each would move all later ones."""
        survivors = []
        for position, next_position in pairwise(positions):
            survivors += self._events[position + 1 : next_position]
        self._events[positions[0] : positions[-1] + 1] = survivors
        self._free_slots()

    def _subtract_from_totals(self, record: bytes) -> int:
        self.digest = (self.digest - int.from_bytes(record[_HASH_SLICE], "big")) & DIGEST_MASK
        size = len(record) - _HEAD_BYTES + EVENT_BYTES
        self.bytes -= size
        return size

    def count_to_drop(self, count: int, size: int) -> int | None:
        """How many old events must be dropped so that `count` new events, of `size` bytes in total, fit (E4).

        None if they cannot fit, for example because a consumer group has yet to acknowledge one of the old events.
        """
        bounds = self.bounds
        excess_events = len(self) + count - bounds.events if bounds.events else 0
        excess_bytes = self.bytes + size - bounds.bytes if bounds.bytes else 0
        if excess_events <= 0 and excess_bytes <= 0:
            return 0

        lowest_needed_id = self._lowest_needed_id()
        for dropped, position in enumerate(range(self._first, len(self._events)), start=1):
            record = self._events[position]
            if record >= lowest_needed_id:  # a record begins with its id
                return None
            excess_bytes -= len(record) - _HEAD_BYTES + EVENT_BYTES
            if dropped >= excess_events and excess_bytes <= 0:
                return dropped
        return None  # the new events alone exceed a bound

    def expired_count(self, now_ms: int) -> int:
        """How many events at the start of the stream are past its age limit and are needed by no consumer group."""
        if not self.bounds.ms or not len(self):
            return 0
        cutoff_id = event_id(max(now_ms - self.bounds.ms, 0), 0)
        if self._events[self._first] >= cutoff_id:
            return 0
        first_kept_id = min(cutoff_id, self._lowest_needed_id())
        return self._position_from(first_kept_id) - self._first

    def count_to_trim(self, trim: stream_actions.TrimRule) -> int:
        """The number of oldest events that `trim` removes."""
        if type(trim) is stream_actions.KeepNewest:
            dropped = len(self) - trim.length
        else:
            dropped = self._position_from(trim.id) - self._first
        if trim.limit:
            dropped = min(dropped, trim.limit)
        return max(dropped, 0)

    def record_missed_events(self, count: int) -> None:
        """Call this before dropping the `count` oldest events.

        For each consumer group, it adds the number of those events that the group has not acknowledged to
        `group.missed`.
        """
        end = self._first + count
        for group in self.groups.values():
            first_undelivered = min(self._position_after(group.last_id), end)
            group.missed += end - first_undelivered
            if group.pending:
                delivered = self._events[self._first : first_undelivered]
                group.missed += sum(record[_ID_SLICE] in group.pending for record in delivered)

    def _lowest_needed_id(self) -> bytes:
        """The lowest id that a group may still need; a value above LAST_ID if there is none."""
        if self.bounds.discard or not self.groups:
            return _ABOVE_ALL_IDS
        return min(group.lowest_needed_id or _ABOVE_ALL_IDS for group in self.groups.values())

    # -- positions

    def _position_from(self, event: EventId) -> int:
        """The position of the first event whose id is at least `event`.

        Records sort by id, because they begin with it.
        """
        return bisect_left(self._events, event, lo=self._first)

    def _position_after(self, event: EventId) -> int:
        following = id_after(event)
        return len(self._events) if following is None else self._position_from(following)

    def _position_of(self, event: EventId) -> int | None:
        position = self._position_from(event)
        is_present = position < len(self._events) and self._events[position][_ID_SLICE] == event
        return position if is_present else None

    def records(
        self, start: EventId, end: EventId, limit: int, bytes_max: int, *, reverse: bool = False
    ) -> Iterator[bytes]:
        """Like `range`, but yields the stored records, which `event_of` decodes."""
        positions = range(self._position_from(start), self._position_after(end))
        if reverse:
            positions = positions[::-1]

        room = bytes_max
        is_first = True
        for position in islice(positions, limit):
            record = self._events[position]
            room -= len(record)
            if room < 0 and not is_first:
                return
            is_first = False
            yield record

    def copy_records(self, start: EventId, end: EventId, limit: int, *, reverse: bool = False) -> list[bytes]:
        """Like `records` without a bound on bytes, and much faster for many events."""
        begin = self._position_from(start)
        stop = self._position_after(end)
        if reverse:
            return self._events[max(begin, stop - limit) : stop][::-1]
        return self._events[begin : min(stop, begin + limit)]

    @property
    def newest_id(self) -> EventId:
        """The id of the last existing event, FIRST_ID if there is none."""
        return self._events[-1][_ID_SLICE] if len(self) else FIRST_ID

    def packed_events(self, start: EventId, limit: int, bytes_max: int) -> Iterator[tuple[EventId, int, bytes]]:
        """Yield the events from `start` on as (id, revision, packed fields), the form that `pack_delivered` takes."""
        for record in self.records(start, LAST_ID, limit, bytes_max):
            yield _snapshot_row(record)

    def rows(self) -> Iterator[tuple[EventId, int, bytes]]:
        """A copy of all events as (id, revision, packed fields), for a snapshot."""
        copied = self._events[self._first :]
        return map(_snapshot_row, copied)


def _snapshot_row(record: bytes) -> tuple[EventId, int, bytes]:
    return record[_ID_SLICE], int.from_bytes(record[_REVISION_SLICE], "big"), record[_FIELDS_SLICE]


def event_of(record: bytes) -> Event:
    """Decode a stored record of a stream into an `Event`."""
    return Event(
        record[_ID_SLICE], int.from_bytes(record[_REVISION_SLICE], "big"), unpack_fields(record[_FIELDS_SLICE])
    )


def seeded_hasher(*names: bytes) -> blake2b:
    """A BLAKE2b object that has already hashed `names`. Callers copy it for each item that they hash."""
    hasher = blake2b(digest_size=8)
    for name in names:
        hasher.update(b"%d:" % len(name) + name)
    return hasher
