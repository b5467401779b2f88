"""Blocking reads of streams: readers and consumers wait until new events are applied on this node.

The waiting consumers of a group are woken one at a time, the next one only if events are left. If all were woken, each
new event would cost as many log entries as there are consumers.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvstore import limits
from kvstore.errors import BadRequest, KvError, NotAVoter, Overloaded, StreamFull, StreamNotFound
from kvstore.model import stream_actions
from kvstore.model.commands import ChangeStream, Consume, Op, consume, plain
from kvstore.model.primitives import Level
from kvstore.model.settings import stream_bound
from kvstore.model.streams import FIRST_ID, Delivered, EventId, unpack_delivered
from kvstore.node import queries
from kvstore.node.base.request_timeouts import Expired, RequestTimeouts
from kvstore.node.datatypes.blocking import Interruptible, uninterrupted
from kvstore.node.health.health import fail_wait
from kvstore.node.store import DataStore
from kvstore.state.datatypes.stream_types import Stream
from kvstore.state.machine import Machine, MachineOwner

_WAKE_NEXT_CONSUMER_S: Final = 1.0
_UNUSED_ID: Final = b""  # a consumer waits for events after its group's position, and not after an id of its own


def check_group_names(machine: Machine, op: Op) -> BadRequest | None:
    """Return an error if `op` has too long a name for a group or a consumer.

    Leaders before 0.15 accepted such names. Those that exist pass, so that they can be drained and deleted.
    """
    op = plain(op)
    if type(op) is not Consume and type(op) is not ChangeStream:
        return None

    stream = machine.streams.get(op.stream)
    # Some kinds of action have no group, or no consumer.
    group_name = getattr(op.action, "group", b"")
    consumer_name = getattr(op.action, "consumer", b"")
    group = None if stream is None else stream.groups.get(group_name)

    if len(group_name) > limits.GROUP_NAME_BYTES_MAX and group is None:
        return BadRequest(f"a group name may have at most {limits.GROUP_NAME_BYTES_MAX} bytes")
    if len(consumer_name) > limits.GROUP_NAME_BYTES_MAX and (group is None or consumer_name not in group.consumers):
        return BadRequest(f"a consumer name may have at most {limits.GROUP_NAME_BYTES_MAX} bytes")
    return None


def check_claim_bound(machine: Machine, op: Op) -> StreamFull | None:
    """Return an error if `op` is a forced claim that would give its consumer group too many pending events.

    The check uses this node's applied state, so several concurrent claims may together exceed the limit.
    """
    op = plain(op)
    if type(op) is not Consume or type(op.action) is not stream_actions.Claim:
        return None

    stream = machine.streams.get(op.stream)
    group = None if stream is None else stream.groups.get(op.action.group)
    if stream is None or group is None or not op.action.options.force:
        return None

    added = len({event for event in op.action.ids if event not in group.pending and event in stream})
    bound = stream_bound(machine.settings, "stream_pending_max")
    if added and len(group.pending) + added > bound:
        return StreamFull(f"a group has at most {bound:,} events pending")
    return None


class StreamWaits:
    """The readers and consumers that wait for events on this node."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deadlines: RequestTimeouts,
        state: MachineOwner,
        on_unavailable: Callable[[Callable[[str], object]], AbstractContextManager[object]],
    ) -> None:
        self._on_unavailable = on_unavailable
        self._loop = loop
        self._deadlines = deadlines
        self._state = state
        # (stream, group or None) -> its waiters, in order of arrival.
        self._waiting: dict[tuple[bytes, bytes | None], dict[asyncio.Future[None], None]] = {}
        self.waits = 0

    async def wait(
        self,
        after: Mapping[bytes, EventId],
        *,
        group: bytes | None = None,
        level: Level = Level.QUORUM,
        timeout_s: float,
    ) -> bool:
        """See `kvstore.node.store.DataStore.wait_for_events`."""
        if any(self._has_undelivered_events(name, group, event) for name, event in after.items()):
            return True
        if self.waits >= limits.STREAM_WAITS_MAX:
            raise Overloaded(f"{self.waits} readers of streams are waiting already", read=True)

        woken: asyncio.Future[None] = self._loop.create_future()
        for name in after:
            self._waiting.setdefault((name, group), {})[woken] = None
        self.waits += 1

        try:
            # At level ONE, a reader keeps waiting on a node that cannot serve.
            failing_if_unavailable = (
                nullcontext() if level is Level.ONE else self._on_unavailable(partial(fail_wait, woken))
            )
            with failing_if_unavailable:
                if math.isinf(timeout_s):
                    await woken
                else:
                    await self._deadlines.wait(woken, self._loop.time() + timeout_s)
        except Expired:
            return False
        finally:
            self.waits -= 1
            for name in after:
                self._remove_waiter((name, group), woken)
        return True

    def _remove_waiter(self, key: tuple[bytes, bytes | None], woken: asyncio.Future[None]) -> None:
        waiting = self._waiting.get(key)
        if waiting is not None:
            waiting.pop(woken, None)
            if not waiting:
                del self._waiting[key]

    def _has_undelivered_events(self, name: bytes, group: bytes | None, after: EventId) -> bool:
        """Whether a waiting reader should wake up.

        That is so if there is an event after `after`, if `group` has an undelivered event, or if the group does not
        exist.
        """
        stream = self._state.machine.streams.get(name)
        if group is None:
            return stream is not None and stream.newest_id > after
        if stream is None or group not in stream.groups:
            return True
        return stream.newest_id > stream.groups[group].last_id

    def on_applied(self) -> None:
        """Wakes the waiters of the streams that the last entry has appended to."""
        appended = self._state.machine.streams.appended
        if not appended:
            return
        if self._waiting:
            affected = [(name, group) for name, group in self._waiting if name in appended]
            for name, group in affected:
                if group is None:
                    for woken in self._waiting[name, group]:
                        _wake(woken)
                else:
                    self._wake_next_consumer((name, group))
        appended.clear()

    def _wake_next_consumer(self, key: tuple[bytes, bytes | None]) -> None:
        """Wake the longest-waiting consumer of the (stream, consumer group) `key`, if there is an event for it.

        If the stream or the group no longer exists, wake all of the group's consumers.
        """
        name, group = key
        waiters = self._waiting.get(key, ())
        stream = self._state.machine.streams.get(name)
        if stream is None or group not in stream.groups:
            for waiter in waiters:
                _wake(waiter)
            return

        longest_waiting = next((waiter for waiter in waiters if not waiter.done()), None)
        if longest_waiting is not None and self._has_undelivered_events(name, group, _UNUSED_ID):
            longest_waiting.set_result(None)
            # That consumer may have disconnected, or its request may fail. Then the next one gets its turn.
            self._loop.call_later(_WAKE_NEXT_CONSUMER_S, self._wake_next_consumer, key)

    def wake_all(self) -> None:
        """Wake all waiters. Called when a snapshot has replaced the state, and when the node stops."""
        for waiting in self._waiting.values():
            for woken in waiting:
                _wake(woken)


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


async def view_applied[T](store: DataStore, query: queries.Query[T], timeout_s: float) -> T:
    """Run a query of streams on the applied state, if possible without a round trip. Raises KvError."""
    try:
        return await store.view(query, level=Level.ONE, timeout_s=timeout_s)
    except NotAVoter:  # a new node refuses that level, which the client has not requested
        return await store.view(query, timeout_s=timeout_s)


# Deliveries to a consumer. Each is a log entry, so it is proposed only if there is something to deliver.


async def deliver_next_events(
    store: DataStore,
    names: Sequence[bytes],
    group: bytes,
    consumer: bytes,
    *,
    count: int,
    no_ack: bool = False,
    write_level: Level = Level.QUORUM,
    wait_s: float | None,
    timeout_s: float,
    interruptible: Interruptible = uninterrupted,
) -> dict[bytes, Delivered]:
    """Deliver the next events of the consumer group `group` to `consumer`, and return them by stream name.

    If there are none, wait up to `wait_s` seconds; with None, do not wait. Raises StreamNotFound.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + (wait_s or 0.0)
    read = _GroupRead(store, names, group, consumer, count, no_ack, write_level, timeout_s)

    # Look at the local state first, which needs no round trip. `level` is that of the last look.
    level = Level.ONE
    sizes = await read.next_sizes(level)
    while not (by_stream := await read.deliver(sizes)):
        left_s = deadline - loop.time()
        if level is Level.QUORUM and left_s <= 0:
            break  # only a linearizable read may conclude that there is nothing
        if wait_s is None:
            level, sizes = await read.wait(left_s=0.0)  # only looks again, at QUORUM
        else:
            level, sizes = await interruptible(read.wait(left_s))
    return by_stream


@dataclass(slots=True)
class _GroupRead:
    """The arguments and the steps of one call of `deliver_next_events`."""

    store: DataStore
    names: Sequence[bytes]
    group: bytes
    consumer: bytes
    count: int
    no_ack: bool
    write_level: Level
    timeout_s: float

    async def next_sizes(self, level: Level) -> dict[bytes, int]:
        """The streams that have events for the group, with the bytes to deliver from each."""
        sizes: dict[bytes, int] = {}
        is_fresh_enough = level is Level.ONE
        for name in self.names:
            query = queries.stream(name, self._undelivered_bytes, as_consumer=True)
            size = None
            if is_fresh_enough:
                size = await view_applied(self.store, query, self.timeout_s)
            if size is None:  # at level ONE too, because the group may have been created just now
                size = await self.store.view(query, timeout_s=self.timeout_s)
                is_fresh_enough = True  # one quorum read serves the other streams too

            if size is None:
                raise _group_not_found(name, self.group)
            if size:
                sizes[name] = min(size, limits.EVENTS_BYTES_AT_ONCE_MAX)
        return sizes

    def _undelivered_bytes(self, stream: Stream | None) -> int | None:
        """How many bytes the next events of the group have; None if there is no such group."""
        if stream is None or self.group not in stream.groups:
            return None
        return stream.bytes_of_events_after(stream.groups[self.group].last_id, self.count)

    async def wait(self, left_s: float) -> tuple[Level, dict[bytes, int]]:
        """Wait for events. Returns the level at which `next_sizes` was then read, and its result."""
        woken = False
        if left_s > 0:
            after = dict.fromkeys(self.names, _UNUSED_ID)
            woken = await self.store.wait_for_events(after, group=self.group, timeout_s=left_s)
        level = Level.ONE if woken else Level.QUORUM
        return level, await self.next_sizes(level)

    async def deliver(self, sizes: dict[bytes, int]) -> dict[bytes, Delivered]:
        """Commit a delivery from each stream in `sizes`. Another consumer may have taken its events meanwhile."""
        by_stream: dict[bytes, Delivered] = {}
        for name, size in sizes.items():
            op = consume(name, stream_actions.ReadNew(self.group, self.consumer, self.count, size, int(self.no_ack)))
            try:
                written = await self.store.write(op, level=self.write_level, timeout_s=self.timeout_s)
                delivered = unpack_delivered(written.result.detail)
            except KvError as error:
                if by_stream and error.outcome == "not_applied":
                    break  # the error would hide the events of the earlier streams
                raise
            if delivered.events:
                by_stream[name] = delivered
        return by_stream


def _group_not_found(stream: bytes, group: bytes) -> StreamNotFound:
    stream_name = stream[:64].decode(errors="backslashreplace")
    group_name = group[:64].decode(errors="backslashreplace")
    return StreamNotFound(f"stream {stream_name!r} does not exist, or has no group {group_name!r}")


async def claim_idle_events(
    store: DataStore,
    name: bytes,
    group: bytes,
    consumer: bytes,
    *,
    idle_ms: int,
    count: int,
    timeout_s: float,
) -> Delivered:
    """Reassign to `consumer` the group's events that have been unacknowledged for at least `idle_ms`, and return them.

    Raises StreamNotFound.
    """
    now_ms = store.host_clock.wall_ms()

    def has_idle_events(stream: Stream | None) -> bool | None:
        """Whether the group has an event that is idle for long enough; None if there is no such group."""
        group_state = None if stream is None else stream.groups.get(group)
        if group_state is None:
            return None
        if not idle_ms:
            return bool(group_state.pending)  # no comparison, because log time may be ahead of this clock
        return any(now_ms - delivered_ms >= idle_ms for _, delivered_ms, _ in group_state.pending.values())

    any_idle = await store.view(queries.stream(name, has_idle_events, as_consumer=True), timeout_s=timeout_s)
    if any_idle is None:
        raise _group_not_found(name, group)
    if not any_idle:
        return Delivered(())

    # One claim may scan only a part of the pending events, so continue until one finds any.
    bytes_max = limits.EVENTS_BYTES_AT_ONCE_MAX
    cursor = FIRST_ID
    delivered = Delivered(())
    while not delivered.events:
        claim = stream_actions.ClaimIdle(group, consumer, idle_ms, cursor, count, ids_only=0, bytes_max=bytes_max)
        written = await store.write(consume(name, claim), timeout_s=timeout_s)
        delivered = unpack_delivered(written.result.detail)
        cursor = delivered.next_id
        if cursor == FIRST_ID:
            break  # the whole pending list has been scanned
    return delivered
