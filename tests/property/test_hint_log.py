"""The hint log matches a list model under disk faults and process crashes.

The model lists all records in queue order, each acknowledged or not, and counts those that were dropped because the
state covers them. A restart may bring back dropped records (drops are persisted lazily, and the state machine
deduplicates) and unacknowledged ones. It must lose and invent nothing.
"""

import contextlib
import errno
from typing import Any, NamedTuple
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from kvstore import limits
from kvstore.errors import IdempotencyConflict, Overloaded, StorageFull
from kvstore.node.hinted.numbering import Hint
from kvstore.storage.journal import JournalFailed
from kvstore.testing.cluster import silence_logs
from kvstore.testing.disk import KEPT, LOST, Fate, PowerLoss
from tests.support.examples import examples
from tests.support.store.hint_logs import HintLogFixture, ManualClock, key_and_value
from tests.support.store.journal_model import node_disk

UNLIMITED = 1 << 40


class ModelHint(NamedTuple):
    """A queued write in the model: its epoch and sequence number, its operation and its stamp."""

    epoch: int
    sequence: int
    key: bytes
    value: bytes | None
    stamp: tuple[int, int]
    idempotency_key: bytes | None

    @classmethod
    def from_hint(cls, hint: Hint) -> ModelHint:
        return cls(hint.epoch, hint.sequence, *key_and_value(hint.op), hint.stamp[:2], hint.idempotency_key)


KEYS = st.sampled_from([b"a", b"b", b"c"])
VALUES = st.none() | st.sampled_from([b"", b"1", b"x" * 120, b"y" * 700])
IDEMPOTENCY_KEYS = st.none() | st.none() | st.sampled_from([b"i", b"j"])
WRITES = st.tuples(KEYS, VALUES, IDEMPOTENCY_KEYS)
FAILURES = st.sampled_from([LOST, KEPT, None, None])


class HintLogCrashMachine(RuleBasedStateMachine):
    """Runs random operations and crashes against a hint log, and compares it with a list.

    The records `written[dropped:synced]` must be pending. Those after `synced` are waiting for an fsync.
    """

    steps = 0

    @initialize(
        segment_bytes=st.sampled_from([8192 + 300, 8192 + 900, 20_000]), compact=st.sampled_from([0, 300, 2_000])
    )
    def begin(self, segment_bytes: int, compact: int) -> None:
        silence_logs()
        self.patches = [
            mock.patch.object(limits, "HINT_SEGMENT_BYTES", compact),
            mock.patch.object(limits, "HINTS_PENDING_MAX", 25),
            mock.patch.object(limits, "HINTS_PENDING_BYTES_MAX", 6_000),
            mock.patch.object(limits, "ENTRY_OPS_MAX", 4),
        ]
        for patch in self.patches:
            patch.start()

        self.segment_bytes = segment_bytes
        self.disk = node_disk()
        self.wall = ManualClock(1_000)
        self.starts = 0

        self.written: list[ModelHint] = []
        self.waiting: list[Any] = []
        self.dropped = 0
        self.synced = 0
        self.marks = [(0, 0)]
        self.highest = (0, 0)
        self._open()

    def teardown(self) -> None:
        for patch in self.patches:
            patch.stop()

    # -- events while the process runs

    @rule(key=KEYS, value=VALUES, idempotency_key=IDEMPOTENCY_KEYS)
    def add(self, key: bytes, value: bytes | None, idempotency_key: bytes | None) -> None:
        pending = self.written[self.dropped : self.synced]
        known = [each for each in pending if idempotency_key is not None and each.idempotency_key == idempotency_key]
        count = len(self.log)

        try:
            future = self.opened.submit(key, value, idempotency_key)
        except IdempotencyConflict:
            assert known
            assert (known[-1].key, known[-1].value) != (key, value)
        except Overloaded:
            assert count >= 25 or self._size() > 4_000
        except StorageFull:
            assert self.disk.capacity_bytes < UNLIMITED
        else:
            if future.done():
                assert ModelHint.from_hint(future.result()) == known[-1]
                assert (known[-1].key, known[-1].value) == (key, value)
                return
            assert not known
            self._record_queued(key, value, idempotency_key)
            self.waiting.append(future)
            return
        assert len(self.log) == count, "what is refused is nowhere"

    @rule()
    def sync(self) -> None:
        wakes = self.opened.wakes
        self.opened.loop.turn()
        waiting = self.waiting
        self.waiting = []

        if waiting and waiting[0].exception() is not None:
            assert self.disk.capacity_bytes < UNLIMITED
            assert all(isinstance(future.exception(), StorageFull) for future in waiting)
            del self.written[self.synced :]
            return
        self._record_acknowledged(waiting)
        assert (self.opened.wakes > wakes) == bool(waiting)

    @rule(synced=st.lists(WRITES, min_size=1, max_size=8), unsynced=st.lists(WRITES, max_size=2))
    def burst(self, synced: list[Any], unsynced: list[Any]) -> None:
        """Add several writes and sync them, then add up to two more without a sync.

        The other rules seldom reach this state, because a restart usually comes first.
        """
        for write in synced:
            self.add(*write)
        self.sync()
        for write in unsynced:
            self.add(*write)

    @precondition(lambda self: self.dropped < self.synced)
    @rule(data=st.data())
    def settle(self, data: st.DataObject) -> None:
        covered = data.draw(st.integers(self.dropped, self.synced - 1))
        self._settle(self.written[covered].epoch, self.written[covered].sequence)

    @rule()
    def settle_again(self) -> None:
        """Report the same applied position again, as happens for every applied entry, even one from another node."""
        self._settle(*self.marks[-1])

    @rule(ms=st.integers(-500, 900))
    def wall_clock(self, ms: int) -> None:
        self.wall.wall = max(0, self.wall.wall + ms)

    @rule(ahead=st.integers(0, 2_000))
    def observe_stamp(self, ahead: int) -> None:
        self.opened.clock.resume(self.wall.wall + ahead, 0)

    @rule(full=st.booleans())
    def fill_or_empty_the_disk(self, full: bool) -> None:
        if not full:
            self.disk.capacity_bytes = UNLIMITED
        elif self.disk.capacity_bytes == UNLIMITED:
            self.disk.capacity_bytes -= self.disk.free_bytes("")

    @precondition(lambda self: self.disk.capacity_bytes == UNLIMITED)
    @rule(ahead=st.integers(1, 1 << 34), mark=st.integers(0, 3))
    def observe_higher_epoch(self, ahead: int, mark: int) -> None:
        """Simulate that another process has run as this node.

        This process's writes are renumbered in order, and the other process has handed off the older ones.
        """
        self._settle(self.log.epoch + ahead, mark)

    # -- crashes and restarts

    @rule(data=st.data(), fate=FAILURES, act=st.sampled_from(["nothing", "sync", "sync", "settle", "move"]))
    def lose_power(self, data: st.DataObject, fate: Fate | None, act: str) -> None:
        """Lose power at any disk operation. Unsynced data may be lost, kept, torn or reordered."""
        self.disk.crash_at = self.disk.operations + data.draw(st.integers(1, 8))
        moved: list[ModelHint] = []
        try:
            if act == "sync":
                self.opened.loop.turn()
            elif act == "settle" and self.dropped < self.synced:
                # Dropping everything makes a compaction likely.
                last = self.written[self.synced - 1]
                self.marks.append((last.epoch, last.sequence))
                self.opened.settle(last.epoch, last.sequence)
            elif act == "move" and self.disk.capacity_bytes == UNLIMITED:
                foreign = self.log.epoch + data.draw(st.integers(1, 1 << 34))
                moved = self._renumber_own_writes(foreign)
                self.marks.append((foreign, 1))
                self.opened.settle(foreign, 1)
        except PowerLoss:
            pass

        self.dropped = self._covered_count(self.dropped)
        self.written += moved
        acknowledged = [future for future in self.waiting if future.done() and future.exception() is None]
        self._record_acknowledged(acknowledged)
        self._restart(self.disk.after_crash(fate or data.draw(st.randoms()).randrange), data)

    @rule(data=st.data())
    def lose_power_while_starting(self, data: st.DataObject) -> None:
        disk = self.disk.after_crash(data.draw(st.randoms()).randrange)
        disk.capacity_bytes = UNLIMITED
        disk.crash_at = disk.operations + data.draw(st.integers(1, 12))
        with contextlib.suppress(PowerLoss):
            HintLogFixture(disk, self.wall, incarnation=self.starts + 1, segment_bytes=self.segment_bytes)
        self._restart(disk.after_crash(data.draw(st.randoms()).randrange), data)

    @rule(data=st.data())
    def kill(self, data: st.DataObject) -> None:
        self._restart(self.disk.after_crash(KEPT), data)

    @rule(data=st.data())
    def stop(self, data: st.DataObject) -> None:
        """Shut down cleanly; writes not acknowledged by then have no guarantee."""
        self.opened.close()
        self._restart(self.disk, data)

    @rule(data=st.data(), operation=st.sampled_from(["sync", "pwrite"]))
    def fail(self, data: st.DataObject, operation: str) -> None:
        """Fail a disk operation. The node acknowledges nothing more, stops, and is restarted."""
        try:
            future = self.opened.submit(b"a", b"1")
        except Overloaded, StorageFull:
            return
        self._record_queued(b"a", b"1", None)
        self.waiting.append(future)

        self.disk.failing[operation] = errno.EIO
        self.opened.loop.turn()
        self.disk.failing.clear()

        if not self.opened.failures:
            assert all(isinstance(each.exception(), StorageFull) for each in self.waiting)
        else:
            assert isinstance(self.opened.failures[0], JournalFailed)
            assert all(each.cancelled() for each in self.waiting)
        self._restart(self.disk.after_crash(data.draw(st.randoms()).randrange), data)

    # -- invariants

    @invariant()
    def matches_model(self) -> None:
        type(self).steps += 1
        if not hasattr(self, "opened"):
            return

        log = self.log
        pending = self.written[self.dropped : self.synced]
        assert [ModelHint.from_hint(hint) for hint in self.opened.pending()] == pending
        assert len(log) == len(self.written) - self.dropped
        positions = [hint.position for hint in self.opened.pending()]
        assert positions == sorted(set(positions))

        batch = log.batch()
        assert [ModelHint.from_hint(hint) for hint in batch] == pending[: len(batch)]
        assert bool(batch) == bool(pending)
        for place, each in enumerate(self.written[: self.synced][-30:], max(self.synced - 30, 0)):
            assert log.is_pending(each.epoch, each.sequence) == (place >= self.dropped)

        newest = {each.key: each for each in pending}
        shown = {key: (entries[-1].value, entries[-1].stamp[:2]) for key, entries in log.overlay._keys.items()}
        assert shown == {key: (each.value, each.stamp) for key, each in newest.items()}
        assert sum(map(len, log.overlay._keys.values())) == len(pending)

        assert self.opened.clock.highest()[:2] >= self.highest
        assert log.last_position <= log.drained_position or pending
        assert not self.opened.failures

    # -- helpers

    @property
    def log(self) -> Any:
        return self.opened.log

    def _size(self) -> int:
        return sum(len(each.key) + len(each.value or b"") + 64 for each in self.written[self.dropped :])

    def _record_queued(self, key: bytes, value: bytes | None, idempotency_key: bytes | None) -> None:
        in_epoch = [each for each in self.written if each.epoch == self.log.epoch]
        stamp = self.opened.clock.highest()[:2]
        assert stamp > self.highest
        assert stamp > max((each.stamp for each in self.written), default=(0, 0))

        sequence = in_epoch[-1].sequence + 1 if in_epoch else 1
        self.written.append(ModelHint(self.log.epoch, sequence, key, value, stamp, idempotency_key))

    def _record_acknowledged(self, waiting: list[Any]) -> None:
        results = [ModelHint.from_hint(future.result()) for future in waiting]
        assert results == self.written[self.synced : self.synced + len(results)]
        self.synced += len(results)
        self.highest = max([self.highest, *(each.stamp for each in results)])

    def _covered_count(self, start: int) -> int:
        """The index of the first record from `start` on that the state machine has not applied yet."""
        epoch, mark = self.marks[-1]
        while start < len(self.written):
            each = self.written[start]
            if not (each.epoch < epoch or (each.epoch == epoch and each.sequence <= mark)):
                break
            start += 1
        return start

    def _renumber_own_writes(self, foreign: int) -> list[ModelHint]:
        """This process's pending writes, as they are renumbered after the higher epoch `foreign` is seen.

        Their new epoch is not known yet, and is given as 0.
        """
        if foreign <= self.log.epoch:
            return []
        own = [each for each in self.written[self.dropped :] if each.epoch == self.log.epoch]
        return [each._replace(epoch=0, sequence=place) for place, each in enumerate(own, 1)]

    def _settle(self, epoch: int, mark: int) -> None:
        before = self.log.epoch
        moved = self._renumber_own_writes(epoch)
        self.marks.append((epoch, mark))
        self.opened.settle(epoch, mark)

        # Waiting writes are synced and acknowledged before a new epoch starts, and also by a compaction.
        if epoch > before or (self.waiting and self.waiting[0].done()):
            self._record_acknowledged(self.waiting)
            self.waiting = []

        if epoch > before:
            self.opened.loop.turn()
            assert self.log.epoch > epoch
            self.written += [each._replace(epoch=self.log.epoch) for each in moved]
            self.synced = len(self.written)
        self.dropped = self._covered_count(self.dropped)

    def _open(self) -> None:
        self.starts += 1
        self.opened = HintLogFixture(
            self.disk,
            self.wall,
            incarnation=self.starts,
            applied_epoch=self.recovered[0] if self.starts > 1 else 0,
            segment_bytes=self.segment_bytes,
        )
        self.opened.machine.origins.last_sequence = lambda _node, _epoch: UNLIMITED  # see `observe_higher_epoch`

    def _restart(self, disk: Any, data: st.DataObject) -> None:
        """Restart. The recovered state may be older than before, and catches up later."""
        self.disk = disk
        self.disk.capacity_bytes = UNLIMITED
        self.recovered = self.marks[data.draw(st.integers(max(len(self.marks) - 4, 0), len(self.marks) - 1))]
        self.waiting = []
        self._open()

        found = [ModelHint.from_hint(hint) for hint in self.opened.pending()]
        self._check_recovered(found)
        assert self.log.epoch > max([self.recovered[0], *(each.epoch for each in found)])

        self.opened.settle(*self.recovered)
        assert [ModelHint.from_hint(each) for each in self.opened.pending()] == [
            each for each in found if each[:2] > self.recovered
        ]

        # The state catches up with the rest of the Raft log.
        self.opened.settle(*self.marks[-1])
        self.dropped = self._covered_count(self.dropped)

    def _forget_renumbered(self, end: int) -> None:
        """Remove the records that a later one in `written[:end]` has renumbered: they must never be pending again."""
        last = {each.stamp: place for place, each in enumerate(self.written[:end])}
        for place in reversed(range(end)):
            if last[self.written[place].stamp] != place:
                del self.written[place]
                self.dropped -= place < self.dropped
                self.synced -= place < self.synced

    def _check_recovered(self, found: list[ModelHint]) -> None:
        """Assert that every acknowledged record was recovered, unless it had been dropped.

        Dropped records may precede them, and unsynced ones may follow.
        """
        if any(each.epoch == 0 for each in self.written):
            # Power was lost while these were renumbered, so only the disk knows their new epoch.
            new_epochs = {each.epoch for each in found} - {each.epoch for each in self.written}
            assert len(new_epochs) <= 1
            epoch = new_epochs.pop() if new_epochs else 0
            self.written = [each._replace(epoch=epoch) if each.epoch == 0 else each for each in self.written]

        if found:
            self._forget_renumbered(self.written.index(found[-1]) + 1)
            end = self.written.index(found[-1]) + 1
            first = end - len(found)
            assert first >= 0
            assert found == self.written[first:end], "in order, each once, with its stamp, and nothing else"
            assert first <= self.dropped, "nothing is missing in front"
        else:
            end = min(self.synced, self.dropped)
        assert end >= self.synced, "everything that was acknowledged is there"

        del self.written[end:]
        self.synced = end
        self.dropped = min(self.dropped, end)
        self.highest = max([self.highest, *(each.stamp for each in found)])


HintLogCrashMachine.TestCase.settings = settings(
    max_examples=examples(60), stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
TestHintLogCrashMachine = HintLogCrashMachine.TestCase


@pytest.mark.long
def test_hint_log_matches_the_model_for_fifty_thousand_steps() -> None:
    before = HintLogCrashMachine.steps
    run_state_machine_as_test(
        HintLogCrashMachine,
        settings=settings(max_examples=750, stateful_step_count=100, deadline=None, database=None),
    )
    assert HintLogCrashMachine.steps - before >= 50_000
