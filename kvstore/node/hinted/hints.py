"""The hint log: writes at level ONE that this node has acknowledged, whether or not they are replicated yet.

It is a journal of its own (checksums, group commit, preallocated room, torn tails: `kvstore.storage.journal`), and
nothing durable is ever truncated in it. A write is acknowledged once its record is synced; all that arrive in one
turn of the loop share a sync. Its position is its index in that journal.

A hint belongs to an *epoch*, a number made at each start of the process, and has a sequence in it. The cluster
applies the hints of one epoch in their order, and each once (rules O1 to O5 of `kvstore.state.applied_hints`). An
epoch is a rising counter followed by 32 random bits: the counter orders this node's epochs, and the random bits
distinguish them from those of other nodes and of copies of this directory.

A hint is dropped from memory only once this node has applied it (`settle`), and from disk only once it would still be
applied after a restart. Dropping it earlier would hide it from this node's reads.

**A copy of the directory** that was started elsewhere, or restored from a backup, appears in the state as an epoch
higher than any in this log. The writes acknowledged since the start then move to a new, higher epoch. Older ones were
applied before that epoch began, or belong to the other copy.

Records: `[epoch, sequence, op]` with an operation of `commands.KIND_HINTS`, or `[ms, counter, retired, 0]`: the
clock's value, because the records that held the last ones are about to be dropped, and whether this member has
retired (`retirement`), which a restart must not forget.
"""

import asyncio
import os
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgpack
import msgspec
import structlog

from kvstore import limits
from kvstore.errors import CorruptData, IdempotencyConflict, Overloaded, StorageFull
from kvstore.model import operations
from kvstore.model.commands import HintedDelete, HintedPut, HintedWrite, UnknownCommand, hints_from_wire
from kvstore.model.operations import hint_bytes
from kvstore.model.primitives import HybridClock, Stamp
from kvstore.node.hinted.overlay import Overlay, OverlayEntry
from kvstore.node.quota import Quota
from kvstore.state.machine import Machine, MachineOwner
from kvstore.storage.disk import DiskExecutor
from kvstore.storage.journal import Journal, JournalFailed
from kvstore.storage.segments import last_index_before_key
from kvstore.storage.sync_latency import SyncLatency

log = structlog.get_logger()


DIRECTORY: Final = "intents"
_EPOCH_RANDOM_BITS: Final = 32
_APPLIED_POSITIONS_KEPT_MAX: Final = 1_024
_NUMBERS_PER_EPOCH: Final = 10**12
_NUMBERS: Final = 10**18  # a field of a stamp has at most 18 digits


def hint_number(epoch: int, sequence: int) -> int:
    """One number for a hint, which rises across the epochs of its node. Clients receive it in a stamp."""
    return ((epoch >> _EPOCH_RANDOM_BITS) * _NUMBERS_PER_EPOCH + sequence) % _NUMBERS


class Hint(NamedTuple):
    """A write that this node has acknowledged at level ONE.

    `position` is its index in the hint log. `epoch` identifies the run of the process that accepted it, and `sequence`
    numbers the writes of that run. Together they identify the write across the cluster.
    """

    position: int
    epoch: int
    sequence: int
    op: HintedWrite
    stamp: Stamp

    @property
    def idempotency_key(self) -> bytes | None:
        """The write's idempotency key, or None."""
        return self.op.idempotency_key


class HintLog:
    """The durable queue of this node's hints. Use it only on the event loop."""

    def __init__(
        self,
        *,
        journal: Journal,
        node: str,
        incarnation: int,
        rng: random.Random,
        loop: asyncio.AbstractEventLoop,
        clock: HybridClock,
        state: MachineOwner,
        wake: Callable[[], None],
        on_failure: Callable[[Exception], None],
        executor: DiskExecutor,
        monotonic: Callable[[], float] = lambda: 0.0,
        synced: Callable[[float], None] = lambda _seconds: None,
        quota: Quota | None = None,
    ) -> None:
        """Load the hints from `journal`. Raises CorruptData.

        `on_failure` is called when the log can no longer be written. `wake` is called when there are new hints to
        forward. `synced` gets the duration of each sync. `executor` runs the syncs.
        """
        self._journal = journal
        self._node = node
        self._term = incarnation
        self._rng = rng
        self._loop = loop
        self._clock = clock
        self._state = state
        self._wake = wake
        self._on_failure = on_failure
        self._monotonic = monotonic
        self._synced = synced
        self._executor = executor
        self._quota = quota
        self.syncs = SyncLatency()
        self.overlay = Overlay()
        self._pending: deque[Hint] = deque()
        self._bytes = 0
        self._unsynced: list[tuple[Hint, asyncio.Future[Hint]]] = []
        self._unsynced_states: deque[tuple[int, Callable[[], None]]] = deque()  # position and callback of each record
        self._by_idempotency_key: dict[bytes, Hint] = {}
        self._spans: dict[int, tuple[int, int]] = {}  # epoch -> (first, last sequence that is pending)
        self._moved: dict[tuple[int, int], tuple[int, int]] = {}
        self._dropped_bytes = 0
        self.due = True
        """Whether `settle` may have work to do."""
        self.retired = False
        self.drained_position = self._durable_position = max(journal.commit_index, journal.entries[0].index)
        # (log index applied, position settled by then), until a restart would find that index applied too.
        self._settled: deque[tuple[int, int]] = deque()
        highest = self._recover()
        self.epoch = self._new_epoch(max(highest, state.machine.hint_progress(node)[0]), incarnation)
        self._first_own_epoch = self.epoch
        self._sequence = 0

    def _recover(self) -> int:
        """Reload the hints from the journal, and return its highest epoch.

        A hint that was moved to a new epoch has several records with the same operation. Only the last one is pending.
        """
        highest = 0
        hints: dict[HintedWrite, Hint] = {}  # in the order of their last records
        for command, position, _ in self._journal.entries[1:]:
            epoch, sequence, op, ms, counter = _read_record(command, position)
            if op is None:
                self.retired = bool(sequence)
            else:
                if (before := hints.pop(op, None)) is not None:
                    self._moved[before.epoch, before.sequence] = epoch, sequence
                hints[op] = Hint(position, epoch, sequence, op, Stamp(ms, counter, self._node, sequence))
            highest = max(highest, epoch)
            self._clock.resume(ms, counter)
        for hint in hints.values():
            if hint.position > self.drained_position:
                self._add_pending(hint)
        return highest

    def _new_epoch(self, above: int, incarnation: int = 0) -> int:
        counter = max(incarnation, (above >> _EPOCH_RANDOM_BITS) + 1)
        return counter << _EPOCH_RANDOM_BITS | self._rng.getrandbits(_EPOCH_RANDOM_BITS)

    # -- accepting writes

    def __len__(self) -> int:
        return len(self._pending) + len(self._unsynced)

    @property
    def oldest(self) -> Hint | None:
        """The write that has been pending longest."""
        return self._pending[0] if self._pending else None

    @property
    def last_position(self) -> int:
        """The position of the newest pending write; `drained_position` if none is pending."""
        return self._pending[-1].position if self._pending else self.drained_position

    @property
    def last_number(self) -> int:
        """The `hint_number` of the newest pending write; 0 if none is pending."""
        return hint_number(self._pending[-1].epoch, self._pending[-1].sequence) if self._pending else 0

    def append_write(self, key: bytes, value: bytes | None, idempotency_key: bytes | None) -> "asyncio.Future[Hint]":
        """Append a write to the hint log, and return a future that yields its `Hint` once it is durable.

        `value` is None for a delete.

        Overloaded, StorageFull or IdempotencyConflict may be raised at once or through the future. In either case
        nothing is stored.
        """
        if idempotency_key is not None and (known := self._by_idempotency_key.get(idempotency_key)) is not None:
            done: asyncio.Future[Hint] = self._loop.create_future()
            done.set_result(self._check_retry_matches(known, key, value))
            return done
        if idempotency_key is not None and self._state.machine.hint_idempotency_keys_full:
            full = Overloaded("too many idempotency keys of writes at level one are remembered", retry_after_s=5.0)
            full.names_full = True
            raise full
        return self._append(key, value, idempotency_key)

    def _check_retry_matches(self, known: Hint, key: bytes, value: bytes | None) -> Hint:
        if (known.op.key, _value_of(known.op)) != (key, value):
            raise IdempotencyConflict("this idempotency key was already used for a different request")
        return known

    def _append(self, key: bytes, value: bytes | None, idempotency_key: bytes | None) -> "asyncio.Future[Hint]":
        size = limits.HINT_OVERHEAD_BYTES + len(key) + len(value or b"")
        if len(self) >= limits.HINTS_PENDING_MAX:
            raise Overloaded(f"{len(self)} writes at level one wait for a leader already")
        if self._bytes + size > limits.HINTS_PENDING_BYTES_MAX:
            raise Overloaded(f"{self._bytes:,} bytes of writes at level one wait for a leader already")
        if not self._journal.has_room(size):
            raise StorageFull("this node has no room on disk for another write at level one")
        if (
            value is not None
            and self._quota is not None
            and (full := self._quota.level_one_put_refusal(key, self._bytes))
        ):
            raise full
        sequence = self._sequence + 1
        stamp = self._clock.next(sequence)
        if value is not None:
            op: HintedWrite = HintedPut(key, value, stamp.ms, stamp.counter, idempotency_key)
        else:
            op = HintedDelete(key, stamp.ms, stamp.counter, idempotency_key)
        hint = Hint(self._journal.last_index + 1, self.epoch, sequence, op, stamp)
        self._journal.append(msgspec.msgpack.encode((self.epoch, sequence, op)), hint.position, self._term)
        self._sequence = sequence
        future: asyncio.Future[Hint] = self._loop.create_future()
        if not self._unsynced:
            self._loop.call_soon(self._flush)
        self._unsynced.append((hint, future))
        self.due = True
        self._bytes += hint_bytes(op)
        return future

    def _flush(self, *, reserve: bool = False) -> None:
        """Start a sync of the buffered records, unless one is running.

        With `reserve`, and for state records, it may use the disk space that is reserved for a full disk.
        """
        journal = self._journal
        if journal.background_sync or not journal.dirty or journal.failed:
            return
        reserve = reserve or bool(self._unsynced_states) or not self._unsynced
        began = self._monotonic()
        try:
            journal.sync_in_background(self._executor, partial(self._on_flushed, began), reserve=reserve)
            if journal.background_sync:
                self.syncs.begin(began)
        except StorageFull as full:
            if reserve:
                self._fail(full)
            else:
                self._roll_back(full)
        except JournalFailed as error:
            self._fail(error)

    def _on_flushed(self, began: float) -> None:
        journal, states = self._journal, self._unsynced_states
        try:
            journal.check()
            self.syncs.end(began, self._monotonic())
            self._synced(self.syncs.last_s)
            durable = sum(hint.position <= journal.durable_index for hint, _ in self._unsynced)
            done, self._unsynced = self._unsynced[:durable], self._unsynced[durable:]
            self._acknowledge(done)
            while states and states[0][0] <= journal.durable_index:
                states.popleft()[1]()
        except JournalFailed as error:
            self._fail(error)
        if journal.dirty:
            self._loop.call_soon(self._flush)

    def _fail(self, error: Exception) -> None:
        unsynced, self._unsynced = self._unsynced, []
        for _, future in unsynced:
            future.cancel()  # their outcome is unknown, and the node is about to stop
        self._on_failure(error)

    def _flush_and_wait(self, *, reserve: bool = False) -> None:
        """Block the event loop until the accepted writes are durable and acknowledged."""
        self._executor.finish()
        self._flush(reserve=reserve)
        self._executor.finish()

    def _acknowledge(self, durable: list[tuple[Hint, "asyncio.Future[Hint]"]]) -> None:
        for hint, future in durable:
            self._bytes -= hint_bytes(hint.op)
            self._add_pending(hint)
            if not future.done():
                future.set_result(hint)
        self._wake()

    def _roll_back(self, full: StorageFull) -> None:
        """Undo writes for which the disk had no room after all. None of them was written."""
        unsynced, self._unsynced = self._unsynced, []
        self._journal.truncate(unsynced[0][0].position)
        self._sequence = unsynced[0][0].sequence - 1
        for hint, future in unsynced:
            self._bytes -= hint_bytes(hint.op)
            if not future.done():
                future.set_exception(StorageFull(full.detail))

    def _add_pending(self, hint: Hint) -> None:
        self._pending.append(hint)
        self.due = True
        self._bytes += hint_bytes(hint.op)
        first, _ = self._spans.get(hint.epoch, (hint.sequence, 0))
        self._spans[hint.epoch] = (first, hint.sequence)
        op, idempotency_key = hint.op, hint.idempotency_key
        self.overlay.add(op.key, OverlayEntry(hint.position, hint.stamp, _value_of(op), idempotency_key))
        if idempotency_key is not None:
            self._by_idempotency_key[idempotency_key] = hint

    # -- handoff

    def batch(self) -> list[Hint]:
        """The next batch of hints to forward to the leader: in order, all from one epoch, and of limited size."""
        taken: list[Hint] = []
        size = 0
        for hint in islice(self._pending, limits.ENTRY_OPS_MAX):
            size += hint_bytes(hint.op)
            if taken and (hint.epoch != taken[0].epoch or size > limits.HINTS_BATCH_BYTES_MAX):
                break
            taken.append(hint)
        return taken

    @property
    def unsettled(self) -> bool:
        """Whether any hint is still pending, or is applied but cannot be dropped from disk yet."""
        return bool(self._pending or self._unsynced or self._settled)

    def settle(self, applied_index: int, durable_index: int) -> None:
        """Drop the hints that this node has applied.

        `applied_index` is the node's current applied index. `durable_index` is the applied index that the node would
        recover after a restart. A hint is dropped from disk only if it was applied at or before `durable_index`.
        """
        epoch, mark = self._state.machine.hint_progress(self._node)
        # Another directory's epoch with the same counter would share its hint numbers with this one.
        if epoch != self.epoch and epoch >> _EPOCH_RANDOM_BITS >= self.epoch >> _EPOCH_RANDOM_BITS:
            self._start_new_epoch(epoch, since=self._first_own_epoch)
        pending, before = self._pending, self.drained_position
        while pending and (pending[0].epoch < epoch or (pending[0].epoch == epoch and pending[0].sequence <= mark)):
            self._drop_hint(pending.popleft())
        if self.drained_position > before:
            if len(self._settled) >= _APPLIED_POSITIONS_KEPT_MAX:
                self._settled.pop()
            self._settled.append((applied_index, self.drained_position))
        while self._settled and self._settled[0][0] <= durable_index:
            self._durable_position = self._settled.popleft()[1]
        self._journal.set_commit(self._durable_position)
        self.due = self.unsettled
        if self._dropped_bytes > limits.HINT_SEGMENT_BYTES:
            self._compact()

    def on_refused(self) -> None:
        """Handle a forwarded batch that the cluster did not apply.

        If the cluster has lost earlier hints, or has forgotten this node (rule O5), the pending ones are renumbered in
        a new epoch. Call it only once this node has applied the refused batch: an older state may lack applied hints.
        """
        if not self._pending:
            return
        first, (epoch, mark) = self._pending[0], self._state.machine.hint_progress(self._node)
        if first.sequence > (mark if first.epoch == epoch else 0) + 1:
            self._start_new_epoch(max(self.epoch, epoch), since=0)

    def _drop_hint(self, hint: Hint) -> None:
        """Remove an applied or renumbered hint from the overlay and from the in-memory indexes."""
        self.drained_position = hint.position
        self._bytes -= hint_bytes(hint.op)
        self._dropped_bytes += hint_bytes(hint.op)
        self.overlay.remove(hint.op.key, hint.position)
        if hint.idempotency_key is not None and self._by_idempotency_key.get(hint.idempotency_key) is hint:
            del self._by_idempotency_key[hint.idempotency_key]
        last = self._spans[hint.epoch][1]
        if hint.sequence == last:
            del self._spans[hint.epoch]
        else:
            self._spans[hint.epoch] = (hint.sequence + 1, last)

    def _compact(self) -> None:
        """Drop the records of applied hints from disk and memory. The hybrid clock's value is saved first."""
        self._dropped_bytes = 0
        if self._journal.has_room(limits.HINT_OVERHEAD_BYTES):
            self._write_state_record(partial(self._journal.compact, self._durable_position, 0))

    def _write_state_record(self, on_durable: Callable[[], None]) -> None:
        """Write a record with the hybrid clock's value and the `retired` flag, and then call `on_durable`.

        Raises JournalFailed, or StorageFull, in which case nothing was written.
        """
        highest = self._clock.highest()
        record = msgpack.packb((highest.ms, highest.counter, int(self.retired), 0))
        if not (self._journal.has_room(len(record)) or self._journal.fits_with_reserve(len(record), kept=True)):
            raise StorageFull("this node has no room on disk for its hint log")
        position = self._journal.last_index + 1
        self._journal.append(record, position, self._term)
        self._unsynced_states.append((position, on_durable))
        self._flush()

    @property
    def key_ids(self) -> list[int]:
        """The encryption key of each file of the log."""
        return self._journal.key_ids

    def switch_to_active_key(self, key_id: int) -> None:
        """Start a new segment that is encrypted with the active key `key_id`, and drop unneeded older segments.

        Raises StorageFull and JournalFailed.
        """
        self._journal.switch_to_active_key()
        self._flush()
        behind = last_index_before_key(self._journal.segments, key_id)
        if behind and not self._unsynced_states and (self._durable_position >= behind or not self.unsettled):
            self._durable_position = max(self._durable_position, behind)
            self._journal.set_commit(self._durable_position)
            # The clock's value may be stored nowhere else.
            self._write_state_record(partial(self._journal.compact, behind, 0))

    def retire(self, retired: bool, on_durable: Callable[[], None] = lambda: None) -> None:
        """Set the `retired` flag. While it is true, this node accepts no writes at level ONE.

        When `on_durable` is called, all earlier writes are acknowledged too. Raises StorageFull and JournalFailed.
        """
        self.retired = retired
        self._write_state_record(on_durable)

    def _start_new_epoch(self, above: int, since: int) -> None:
        """Start an epoch (a new series of sequence numbers) greater than `above`, and move pending writes into it.

        Only unapplied writes whose epoch is at least `since` are moved. Writes of older epochs were applied, or belong
        to another copy of this data directory. It waits for the disk, so that no hint is pending under two numbers.
        Only a restored directory or a cluster that has lost hints leads here.
        """
        self._flush_and_wait()
        applied = self._state.machine.hint_result
        own = [
            hint
            for hint in self._pending
            if hint.epoch >= since and applied(self._node, hint.epoch, hint.sequence) is None
        ]
        log.error("writes_get_a_new_epoch", above=f"{above:x}", mine=f"{self.epoch:x}", moved=len(own))
        self.epoch = self._first_own_epoch = self._new_epoch(above)
        self._sequence = 0
        for hint in own:
            self._sequence += 1
            position = self._journal.last_index + 1
            moved = Hint(position, self.epoch, self._sequence, hint.op, hint.stamp._replace(sequence=self._sequence))
            self._journal.append(msgspec.msgpack.encode((self.epoch, self._sequence, hint.op)), position, self._term)
            self._moved[hint.epoch, hint.sequence] = (self.epoch, self._sequence)
            self._unsynced.append((moved, self._loop.create_future()))
            self._bytes += hint_bytes(moved.op)
        self._flush_and_wait(reserve=True)
        while self._pending and self._pending[0].epoch != self.epoch:
            self._drop_hint(self._pending.popleft())
        while len(self._moved) > limits.HINTS_PENDING_MAX:
            del self._moved[next(iter(self._moved))]

    # -- receipts

    def is_pending(self, epoch: int, sequence: int) -> bool:
        """Whether this node has acknowledged the write with this epoch and sequence number, but not applied it yet."""
        first, last = self._spans.get(epoch, (1, 0))
        return first <= sequence <= last

    def current_id(self, epoch: int, sequence: int) -> tuple[int, int]:
        """The current (epoch, sequence number) of the hint that was acknowledged with the given ones.

        They differ from the arguments if the hint has since been moved to a new epoch.
        """
        name = (epoch, sequence)
        while (moved := self._moved.get(name)) is not None:
            name = moved
        return name

    def close(self) -> None:
        """Release the files."""
        self._journal.close()


def count_unapplied_hints(journal: Journal, machine: Machine, node: str) -> int:
    """The number of writes in the hint log of `node` that are not applied yet. Raises CorruptData."""
    epoch, mark = machine.hint_progress(node)
    records = (_read_record(command, position) for command, position, _ in journal.entries[1:])
    return len({record[2] for record in records if record[2] is not None and record[:2] > (epoch, mark)})


def _value_of(op: HintedWrite) -> bytes | None:
    return op.value if isinstance(op, HintedPut) else None


def _read_record(command: bytes, position: int) -> tuple[int, int, HintedWrite | None, int, int]:
    try:
        return _decode_record(command)
    except (ValueError, TypeError, msgpack.UnpackException, UnknownCommand) as error:
        raise CorruptData(
            os.path.join(DIRECTORY, f"record {position}"),
            0,
            f"a write at level ONE in a format that this version does not know ({error})",
            "Start the version that wrote it, and let it hand its writes over first.",
        ) from error


def _decode_record(command: bytes) -> tuple[int, int, HintedWrite | None, int, int]:
    """Decode a record of the hint log into (epoch, sequence number, operation, clock milliseconds, clock counter).

    For a record that holds no write, the operation is None and the second field is the `retired` flag. Raises
    ValueError, TypeError, UnknownCommand or msgpack.UnpackException if the record is malformed.
    """
    record = msgpack.unpackb(command, use_list=False)
    if len(record) == 4:
        ms, counter, retired, reserved = record
        epoch, sequence, op, clock = 0, retired, None, (ms, counter)
        if reserved != 0 or retired not in (0, 1):
            raise ValueError(f"{str(record)[:200]}")
    else:
        epoch, sequence, wire = record
        (op,) = hints_from_wire([wire])
        if not (operations.is_well_formed_hint(op) and min(epoch, sequence) > 0):
            raise ValueError(f"{str(record)[:200]}")
        clock = op.ms, op.counter
    numbers = (epoch, sequence, *clock)
    if any(type(number) is not int or number < 0 for number in numbers):
        raise ValueError(f"{str(record)[:200]}")
    return epoch, sequence, op, *clock
