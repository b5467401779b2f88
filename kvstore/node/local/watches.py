"""Watches: every change of a key or a prefix, once and in order, from a given revision.

W1. A watch delivers the changes from its start revision, as the local state machine applied them: ordered by revision,
    and by key within a revision.
W2. No change is repeated or skipped. If the history no longer reaches the position of a watch, it ends: as `lagged` if
    its reader was too slow, otherwise as `compacted`.
W3. A watch is synced, unsynced or paused. A synced one is offered the changes of its keys as they are applied, so other
    watches add nothing to the cost of a write. Unsynced ones start in the past, and share one scan of the history. One
    whose queue is full is paused; once its reader has emptied the queue, it continues from the history.
W4. Dispatching changes and waking readers is sliced (`kvstore.util.slices`). A watch reports progress only up to a
    revision whose changes it has returned.
W5. Watches that are offered a change together share one `Event`, which is encoded once for each format.
W6. Beyond a small amount, queues count against the memory budget, and grow only while most of that is free. An evicted
    queue loses nothing: its watch is paused before the first event that was dropped.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final, Literal, NamedTuple
from weakref import WeakKeyDictionary

from kvstore import limits
from kvstore.errors import Compacted, Overloaded
from kvstore.model.footprints import KeyRange
from kvstore.model.primitives import prefix_end, successor
from kvstore.model.results import Change, Record
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.state.base.records import record_of
from kvstore.state.machine import MachineOwner
from kvstore.state.ordering.history import RawChange
from kvstore.util import slices
from kvstore.util.memory_budget import Account, MemoryBudget
from kvstore.util.tasks import Tasks

WATCH_BUFFER_SHARE: Final = 0.25  # of `buffer_bytes_max`: while more is in use, queues stay small
# The backlog holds applied changes until they are dispatched.
WATCH_BACKLOG_CHANGES_MAX: Final = 16_384

# Costs in items of `kvstore.util.slices`: running a reader up to its next wait, offering it changes, making an event,
# and encoding one.
_READER_COST_ITEMS: Final = 16
_OFFER_COST_ITEMS: Final = 2
_EVENT_COST_ITEMS: Final = 2
ENCODING_COST_ITEMS: Final = 2
# The number of dictionary lookups or comparisons that cost one item.
_LOOKUPS_PER_COST_ITEM: Final = 8
# The changes that a step of the scan reads for each watch, beyond `WATCH_SLICE_CHANGES_MAX`.
_SCANNED_CHANGES_PER_WATCH: Final = 8
_SCAN_DELAY_ITERATIONS_MAX: Final = 512

_Range = tuple[bytes, bytes | None]

_revision_of: Final = itemgetter(0)  # of a `RawChange` or an `Event`


class WatchTarget(NamedTuple):
    """The keys that a watch covers: `key` itself or, if `prefix` is true, all keys that begin with it.

    `within` optionally restricts them to the range [start, end). An end of None means no upper bound.
    """

    key: bytes
    prefix: bool
    within: _Range | None = None

    @property
    def key_range(self) -> KeyRange:
        """The range that contains the watched keys."""
        if self.within:
            return self.within
        end = prefix_end(self.key) if self.prefix else successor(self.key)
        return self.key, end

    def simplified(self) -> WatchTarget:
        """Return this target without its range restriction `within`, if that restriction is redundant.

        It is redundant if it equals the range of the watched key or prefix. Otherwise return the target unchanged.
        """
        whole = self._replace(within=None)
        return whole if self.within == whole.key_range else self


class WatchEnd(NamedTuple):
    """Why a watch ended, and the revision to resume from."""

    why: Literal["lagged", "compacted", "closed"]
    revision: int


class Event(Change):
    """A change, with a cache of its encodings that all watches share (W5)."""

    size: int
    """The bytes of its key and of both values."""
    _encodings: dict[Callable[[Change], bytes], bytes]

    @classmethod
    def create(cls, revision: int, key: bytes, record: Record | None, previous: Record | None) -> Event:
        """A new event, not yet encoded."""
        event = cls(revision, key, record, previous)
        event.size = len(key) + (len(record.value) if record else 0) + (len(previous.value) if previous else 0)
        event._encodings = {}
        return event

    def has_encoding(self, encode: Callable[[Change], bytes]) -> bool:
        """Whether the result of `encode` for this event is already cached."""
        return encode in self._encodings

    def size_of(self) -> int:
        """Return `size`. This method exists to be passed as a function to `slices.split`."""
        return self.size

    def encoded(self, encode: Callable[[Change], bytes]) -> bytes:
        """Return `encode(self)`, which is computed once and then cached.

        The function `encode` is the cache key, so pass the same function object each time.
        """
        encoding = self._encodings.get(encode)
        if encoding is None:
            encoding = encode(self)
            self._encodings[encode] = encoding
        return encoding


class Batch:
    """The events for one watched key or prefix, from a run of consecutive revisions.

    `offsets[n]` is the total size in bytes of the first n events.
    """

    __slots__ = ("events", "offsets")

    def __init__(self, events: list[Event]) -> None:
        self.events = events
        self.offsets = list(accumulate([event.size for event in events], initial=0))


class _WaitingReader:
    """A call of `Watch.changes` that is waiting for events.

    Thousands of such calls may become ready at once, so they are resumed a few at a time. The methods `done` and
    `set_exception` imitate a future, so that `RequestTimeouts` can end the wait.
    """

    __slots__ = ("_woken", "future")

    def __init__(self, future: asyncio.Future[None]) -> None:
        self.future = future
        self._woken = False

    def wake(self) -> None:
        if not self._woken:
            self._woken = True
            slices.call(self._resume, _READER_COST_ITEMS)

    def _resume(self) -> None:
        if not self.future.done():
            self.future.set_result(None)

    def done(self) -> bool:
        return self._woken

    def set_exception(self, _expired: Exception) -> None:
        self.wake()


class Watch:
    """One watch, created by `Watches.open`. It queues no events until it is first read."""

    def __init__(self, watches: Watches, deadlines: RequestTimeouts, watched: WatchTarget, start: int) -> None:
        self.watched = watched
        self.revision = start - 1
        """All changes up to this revision have been delivered."""
        self.position = start - 1
        """All changes up to this revision have been queued. Stale while the watch is synced: see `offered_revision`."""
        self.state: Literal["synced", "unsynced", "paused"] = "paused"
        self.overflowed = False
        """Whether its queue has been full since it was last synced."""
        self.ended: WatchEnd | None = None

        self._watches = watches
        self._deadlines = deadlines
        self._queue: list[Event] = []
        self._queue_bytes = 0
        self._account: Account | None = None
        """The queue's share of the memory budget; None while the queue is small (W6)."""
        self._reader: _WaitingReader | None = None
        self._progress_at: int | None = None
        """The revision for which a progress notification was requested."""

    async def changes(self, deadline: float) -> list[Event] | WatchEnd:
        """Wait for the next changes and return them, or a `WatchEnd` if the watch has ended.

        The changes of one revision are never split across calls. An empty list is returned at `deadline`, or after
        a call of `wake`. It means that all changes up to `self.revision` have been delivered.
        """
        if not self._queue and self.ended is None:
            self._resume()
            if not self.progress_due:
                await self._wait(deadline)

        if self._queue:
            events = self._take_queue()
            self.revision = events[-1].revision
            self._resume()
            return events
        if self.ended is not None:
            # The reader may have received queued changes since the watch ended, and must resume after those.
            return self.ended._replace(revision=max(self.ended.revision, self.revision + 1))

        if self.progress_due:
            self._progress_at = None
            self._watches.awaiting_progress.pop(self, None)
        self.revision = max(self.revision, self.offered_revision)
        return []

    def wake(self) -> None:
        """Request a progress notification for the present revision; see kvstore.node.store.Watch."""
        self._progress_at = self._watches.state.machine.revision
        if self.progress_due:
            self.wake_reader()
        elif self.ended is None:
            self._watches.awaiting_progress[self] = None

    def close(self) -> None:
        """Close the watch, and drop its queue. Idempotent."""
        _, delivered = self.queue_length_and_revision
        dropped = self._take_queue()
        closed = WatchEnd("closed", delivered + 1)
        if self.ended is None:
            self.end(closed)
        elif dropped:
            self.ended = closed  # the earlier end assumed that the queue would be delivered

    def _resume(self) -> None:
        if self.state == "paused" and self.ended is None:
            self._watches.register(self)

    def _take_queue(self) -> list[Event]:
        events = self._queue
        self._queue = []
        self._queue_bytes = 0
        if self._account is not None:
            self._account.close()
            self._account = None
        return events

    def _on_evicted(self, _error: Overloaded) -> None:
        """Give the queue's memory back to the budget. The dropped events are read from the history again (W6)."""
        first_dropped = self._take_queue()[0].revision
        self._pause(first_dropped - 1)
        if self.ended is not None:
            self.ended = WatchEnd("lagged", first_dropped)

    def _pause(self, position: int) -> None:
        self._watches.unregister(self)
        self.position = position
        self.overflowed = True

    async def _wait(self, deadline: float) -> None:
        reader = _WaitingReader(self._deadlines.loop.create_future())
        self._reader = reader
        bucket = self._deadlines.add_waiter(reader, deadline)
        try:
            await reader.future
        finally:
            bucket.pop(reader, None)
            self._reader = None

    # -- called by Watches

    @property
    def offered_revision(self) -> int:
        """The revision up to which every change has been queued for this watch or delivered."""
        return max(self.position, self._watches.dispatched) if self.state == "synced" else self.position

    @property
    def progress_due(self) -> bool:
        """Whether a progress notification was requested, and the watch has reached the revision of that request."""
        return self._progress_at is not None and self.offered_revision >= self._progress_at

    @property
    def queue_length_and_revision(self) -> tuple[int, int]:
        """The number of queued changes, and the revision up to which the reader has received all changes."""
        delivered = self._queue[0].revision - 1 if self._queue else self.offered_revision
        return len(self._queue), delivered

    def offer(self, batch: Batch) -> None:
        """Queue the events of `batch` that are newer than this watch's `position`.

        If the queue fills up, the watch is paused before the first revision that does not fit.
        """
        events = batch.events
        offsets = batch.offsets
        first = bisect_right(events, self.position, key=_revision_of)
        if first == len(events):
            return

        end = first  # `events[first:end]` fit in the queue
        room = limits.WATCH_QUEUE_CHANGES_MAX - len(self._queue)
        room_bytes = self._watches.queue_bytes_max() - self._queue_bytes
        if room > 0 and room_bytes > 0:
            end_by_bytes = bisect_left(offsets, offsets[first] + room_bytes)
            end = min(first + room, end_by_bytes, len(events))
            # A revision is never split, even if it exceeds the room.
            end = bisect_right(events, events[end - 1].revision, lo=end, key=_revision_of)
            self._queue += events[first:end]
            self._queue_bytes += offsets[end] - offsets[first]

        if end < len(events):
            self._pause(events[end].revision - 1)
        # A watch that is catching up collects more first: one large response costs less than many small ones.
        if self.state != "unsynced":
            self.wake_reader()

        # A single event is not charged, however large, because all watches share it (W5).
        if self._queue_bytes > limits.BUFFER_SMALL_BYTES and len(self._queue) > 1:
            if self._account is None:
                self._account = self._watches.budget.account("watches", self._on_evicted)
            self._account.set(self._queue_bytes - limits.BUFFER_SMALL_BYTES)

    def end(self, ended: WatchEnd) -> None:
        """End the watch. Its reader still gets the queued changes."""
        if self.ended is None:
            self.ended = ended
            self._watches.forget(self)
            self.wake_reader()

    def mark_synced(self) -> None:
        """Mark the watch as caught up with the dispatched changes."""
        self.state = "synced"
        self.overflowed = False
        if self._queue:
            self.wake_reader()

    def wake_reader(self) -> None:
        """Wake the call of `changes` that is waiting, if there is one."""
        if self._reader is not None:
            self._reader.wake()


class _WatchIndex:
    """An index of watches by watched key or prefix, to find those that match a change in a few lookups."""

    def __init__(self) -> None:
        self.watches: dict[Watch, None] = {}
        self._targets: dict[tuple[bytes, bool], dict[_Range | None, dict[Watch, None]]] = {}
        """(key, whether it is a prefix) -> `WatchTarget.within` -> the watches of exactly those keys."""
        self._prefix_lengths: dict[int, int] = {}
        """How many of the prefixes have each length."""

    def add(self, watch: Watch) -> None:
        key, prefix, within = watch.watched
        if prefix and (key, prefix) not in self._targets:
            self._prefix_lengths[len(key)] = self._prefix_lengths.get(len(key), 0) + 1
        ranges = self._targets.setdefault((key, prefix), {})
        ranges.setdefault(within, {})[watch] = None
        self.watches[watch] = None

    def remove(self, watch: Watch) -> None:
        key, prefix, within = watch.watched
        ranges = self._targets[key, prefix]
        del self.watches[watch]
        del ranges[within][watch]

        if not ranges[within]:
            del ranges[within]
        if not ranges:
            del self._targets[key, prefix]
            if prefix:
                self._prefix_lengths[len(key)] -= 1
                if not self._prefix_lengths[len(key)]:
                    del self._prefix_lengths[len(key)]

    async def dispatch(self, changes: Sequence[RawChange], eligible: Container[Watch]) -> None:
        """Offer `changes` to each matching watch that is in `eligible`. `changes` must consist of whole revisions."""
        events = _LazyEvents(changes)
        positions_by_target = await self._positions_by_target(changes)
        for target, positions in positions_by_target.items():
            by_key: list[int] = []  # sorted only if a range needs it
            for within, candidates in list(self._targets.get(target, {}).items()):
                selected = positions
                if within is not None:
                    if not by_key:
                        by_key = sorted(positions, key=events.key_at)
                    selected = events.positions_in_range(by_key, within)

                watches = [watch for watch in candidates if watch in eligible] if selected else []
                # This pays for the first slice of offers. `_offer_batch` pays for the others.
                offers_cost = min(_OFFER_COST_ITEMS * len(watches), limits.SLICE_ITEMS_MAX)
                lookups_cost = (len(candidates) + len(selected)) // _LOOKUPS_PER_COST_ITEM
                await slices.take(1 + offers_cost + lookups_cost)
                if watches:
                    batch = Batch(await events.events_at(selected))
                    await _offer_batch(batch, watches, eligible)

    async def _positions_by_target(self, changes: Sequence[RawChange]) -> dict[tuple[bytes, bool], list[int]]:
        """A map from each watched (key, is prefix) pair to the indexes of the matching items in `changes`."""
        matched: defaultdict[tuple[bytes, bool], list[int]] = defaultdict(list)
        targets = self._targets
        lengths = self._prefix_lengths
        cost_per_change = 1 + len(lengths) // _LOOKUPS_PER_COST_ITEM
        async for part in slices.split(range(len(changes)), weight=cost_per_change):
            for position in part:
                _, key, _, _, _ = changes[position]
                if (exact_target := (key, False)) in targets:
                    matched[exact_target].append(position)
                for length in lengths:
                    if length <= len(key) and (prefix_target := (key[:length], True)) in targets:
                        matched[prefix_target].append(position)
        return matched


class _LazyEvents(dict[int, Event]):
    """Maps an index into `changes` to the `Event` for that change, which is created on first access."""

    def __init__(self, changes: Sequence[RawChange]) -> None:
        self._changes = changes

    def __missing__(self, position: int) -> Event:
        revision, key, after, before, _ = self._changes[position]
        record = None if after is None else record_of(after)
        previous = None if before is None else record_of(before)
        event = Event.create(revision, key, record, previous)
        self[position] = event
        return event

    async def events_at(self, positions: list[int]) -> list[Event]:
        """The events of the changes at `positions`. If there are many, they are created in slices."""
        if len(positions) > limits.SLICE_SMALL_ITEMS_MAX:
            return await slices.each(self.__getitem__, positions, weight=_EVENT_COST_ITEMS)
        slices.spend(_EVENT_COST_ITEMS * len(positions))
        return [self[position] for position in positions]

    def key_at(self, position: int) -> bytes:
        _, key, _, _, _ = self._changes[position]
        return key

    def positions_in_range(self, by_key: list[int], within: _Range) -> list[int]:
        """The indexes of the changes whose keys are in the range `within`, in ascending order.

        `by_key` lists the indexes to choose from, sorted by the keys of their changes.
        """
        start, end = within
        low = bisect_left(by_key, start, key=self.key_at)
        high = len(by_key) if end is None else bisect_left(by_key, end, key=self.key_at)
        return sorted(by_key[low:high])


async def _offer_batch(batch: Batch, watches: list[Watch], eligible: Container[Watch]) -> None:
    cost_per_watch = _OFFER_COST_ITEMS + len(batch.events) // limits.SLICE_ITEMS_MAX
    watches_per_slice = max(1, limits.SLICE_ITEMS_MAX // cost_per_watch)
    for first in range(0, len(watches), watches_per_slice):
        if first:  # the caller has paid for the first slice
            await slices.take(limits.SLICE_ITEMS_MAX)
        for watch in watches[first : first + watches_per_slice]:
            if watch in eligible:  # it may have been paused or closed meanwhile
                watch.offer(batch)


class Watches:
    """All watches of this process. A background task dispatches changes to them, and ends when it has no work."""

    def __init__(self, deadlines: RequestTimeouts, budget: MemoryBudget, state: MachineOwner) -> None:
        self._loop = deadlines.loop
        self.budget = budget
        self._deadlines = deadlines
        self.state = state
        self.active = 0
        """The number of watches that are not paused. `on_applied` need not be called while it is 0."""
        self.lagged_total = 0
        self.awaiting_progress: dict[Watch, None] = {}
        # Weak references: a client may disconnect before its watch is first read.
        self._all: WeakKeyDictionary[Watch, None] = WeakKeyDictionary()
        self._tasks = Tasks("watches", self._loop, essential=True)

        # The synced watches. An applied change is first captured in the backlog, and then dispatched from there.
        self._synced = _WatchIndex()
        self.dispatched = 0
        """Changes up to this revision have been offered to the synced watches."""
        self._dispatching = 0
        """Changes up to this revision are being offered. A watch that is behind it cannot be synced."""
        self._captured = 0
        """Changes up to this revision are in the backlog, where compaction cannot remove them."""
        self._backlog: list[RawChange] = []

        # The unsynced watches, which read the history.
        self._unsynced = _WatchIndex()
        self._scanned = limits.REVISION_MAX
        """The revision that the current pass over the history has reached; REVISION_MAX while there is no pass."""
        self._scanning: dict[Watch, None] = {}
        """The unsynced watches that take part in its present step."""

    def __len__(self) -> int:
        return len(self._all)

    def open(self, watched: WatchTarget, start: int) -> Watch:
        """A watch of the changes at revision `start` and above. Raises Compacted, or Overloaded."""
        if len(self._all) >= limits.WATCHES_MAX:
            raise Overloaded(f"{len(self._all)} watches are open on this node", read=True, retry_after_s=5.0)
        compacted = self.state.machine.history.compacted
        if start <= compacted:
            raise Compacted.at(compacted + 1, f"the history begins at revision {compacted + 1}")

        watch = Watch(self, self._deadlines, watched.simplified(), start)
        self._all[watch] = None
        return watch

    def queued_changes_and_lag(self) -> tuple[int, int]:
        """The number of queued changes, and the lag in revisions of the slowest watch."""
        changes = 0
        lag = 0
        revision = self.state.machine.revision
        for watch in list(self._all):
            queued, delivered = watch.queue_length_and_revision
            changes += queued
            lag = max(lag, revision - delivered)
        return changes, lag

    def on_applied(self) -> None:
        """Capture the changes that were applied since the last call, and have them dispatched."""
        if self.active and self._captured < self.state.machine.revision:
            self._copy_changes_to_backlog()
            self._tasks.start_unless_running(self._run)

    def close(self) -> None:
        """End all watches. Each resumes after the last revision that it was offered, even if none had its keys."""
        for watch in list(self._all):
            watch.end(WatchEnd("closed", watch.offered_revision + 1))

    # -- called by a watch

    def queue_bytes_max(self) -> int:
        """The current byte limit of a watch's queue: small while the memory budget is tight (W6)."""
        tight = self.budget.used > self.budget.bytes_max * WATCH_BUFFER_SHARE
        return limits.BUFFER_SMALL_BYTES if tight else limits.WATCH_QUEUE_BYTES_MAX

    def register(self, watch: Watch) -> None:
        """Activate a paused watch.

        If it is up to date it gets new changes directly; otherwise it first reads the history.
        """
        if not self.active:
            self._skip_to_current_revision()
        self.active += 1
        self._insert(watch)

    def unregister(self, watch: Watch) -> None:
        """Pause a watch."""
        if watch.state != "paused":
            self._remove(watch)
            self.active -= 1
            if not self.active:
                self._backlog = []

    def forget(self, watch: Watch) -> None:
        """Remove a watch that has ended."""
        if watch.overflowed:
            self.lagged_total += 1
        self.unregister(watch)
        self._all.pop(watch, None)
        self.awaiting_progress.pop(watch, None)

    def _insert(self, watch: Watch) -> None:
        if watch.position >= self._dispatching:
            watch.mark_synced()
            self._synced.add(watch)
        else:
            watch.state = "unsynced"
            self._unsynced.add(watch)
            self._tasks.start_unless_running(self._run)

    def _remove(self, watch: Watch) -> None:
        index = self._synced if watch.state == "synced" else self._unsynced
        index.remove(watch)
        self._scanning.pop(watch, None)
        watch.position = watch.offered_revision
        watch.state = "paused"

    # -- dispatching

    async def _run(self) -> None:
        try:
            # There is work while a watch catches up, or while active watches have not been offered every change.
            while self._unsynced.watches or (self.active and self.dispatched < self.state.machine.revision):
                await self._dispatch_backlog()
                if self._unsynced.watches:
                    await self._scan_history()
                if self.awaiting_progress:
                    await self._report_progress()
        finally:
            self._scanned = limits.REVISION_MAX

    def _skip_to_current_revision(self) -> None:
        revision = self.state.machine.revision
        self.dispatched = revision
        self._dispatching = revision
        self._captured = revision

    def _copy_changes_to_backlog(self) -> None:
        """Copy newly applied changes from the history to the backlog of changes to dispatch.

        If the backlog is full, the rest is copied by a later call, unless the history has been compacted by then.
        """
        machine = self.state.machine
        room = WATCH_BACKLOG_CHANGES_MAX - len(self._backlog)
        if room > 0 and self._captured < machine.history.compacted:
            # An entry that is too large for the history is compacted at once. Its changes are set aside, so that it
            # does not end the watches that are up to date.
            set_aside = machine.history.set_aside
            if set_aside and _revision_of(set_aside[0]) == self._captured + 1:
                self._backlog += set_aside
                self._captured = _revision_of(set_aside[-1])

        if room > 0 and self._captured >= machine.history.compacted:
            changes = machine.changes(self._captured, room)
            self._backlog += changes
            may_have_more = len(changes) >= room
            self._captured = _revision_of(changes[-1]) if may_have_more else machine.revision

    async def _dispatch_backlog(self) -> None:
        self._copy_changes_to_backlog()
        if not self._backlog and self._captured < self.state.machine.history.compacted:
            # A snapshot or a compaction has removed changes. The scan ends the watches that needed them.
            synced = list(self._synced.watches)
            for watch in synced:
                self._remove(watch)
            self._skip_to_current_revision()
            for watch in synced:
                self._insert(watch)  # as unsynced, if it is behind now

        changes = self._backlog
        self._backlog = []
        self._dispatching = self._captured
        if changes and self._synced.watches:
            await self._synced.dispatch(changes, eligible=self._synced.watches)
        self.dispatched = self._dispatching

    async def _scan_history(self) -> None:
        """Read the next part of the history, and offer it to the watches that are catching up (rule W3).

        These watches share one scan. A watch that needs revisions that the scan has already passed waits for the next
        scan, so that new watches cannot keep the others from catching up.
        """
        await slices.take(1 + len(self._unsynced.watches) // _LOOKUPS_PER_COST_ITEM)
        machine = self.state.machine
        waiting = self._unsynced.watches
        if not waiting:
            return

        in_pass = [watch for watch in waiting if watch.position >= self._scanned]
        if not in_pass:
            await self._start_scan_pass()
            return
        begin = min(watch.position for watch in in_pass)
        if begin < machine.history.compacted:
            await self._end_compacted_watches(
                [watch for watch in in_pass if watch.position < machine.history.compacted]
            )
            return

        # Each step has a fixed cost per watch, so with more watches a step reads more changes.
        step = min(
            limits.WATCH_SLICE_CHANGES_MAX + _SCANNED_CHANGES_PER_WATCH * len(in_pass), WATCH_BACKLOG_CHANGES_MAX
        )
        changes = machine.changes(begin, step)
        may_have_more = len(changes) >= step
        end = _revision_of(changes[-1]) if may_have_more else machine.revision
        self._scanned = end
        self._scanning = {watch: None for watch in in_pass if watch.position <= end}
        await self._unsynced.dispatch(changes, eligible=self._scanning)
        await self._finish_scan_step(end)

    async def _finish_scan_step(self, end: int) -> None:
        """Advance the watches of this step to the revision `end`."""
        async for part in slices.split(list(self._scanning)):
            for watch in part:
                if watch in self._scanning:  # it may have been paused or closed meanwhile
                    watch.position = end
                    if end >= self._dispatching:  # it has caught up, and moves to the synced watches
                        self._remove(watch)
                        self._insert(watch)
        self._scanning = {}

    async def _start_scan_pass(self) -> None:
        """Start a new scan of the history.

        Watches tend to resume in bursts, so first wait briefly while more arrive.
        """
        for _ in range(_SCAN_DELAY_ITERATIONS_MAX):
            count_before = len(self._unsynced.watches)
            await asyncio.sleep(0)
            await slices.take(limits.SLICE_ITEMS_MAX)
            if len(self._unsynced.watches) <= count_before:
                break
            await self._dispatch_backlog()
        self._scanned = 0  # every unsynced watch takes part in the new pass

    async def _end_compacted_watches(self, watches: list[Watch]) -> None:
        async for part in slices.split(watches, weight=_OFFER_COST_ITEMS):
            for watch in part:
                if watch.overflowed:
                    watch.end(WatchEnd("lagged", watch.position + 1))
                else:
                    watch.end(WatchEnd("compacted", self.state.machine.history.compacted + 1))

    async def _report_progress(self) -> None:
        async for part in slices.split(list(self.awaiting_progress)):
            for watch in part:
                if watch.progress_due:
                    self.awaiting_progress.pop(watch, None)
                    watch.wake_reader()
