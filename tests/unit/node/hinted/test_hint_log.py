"""The hint log: acknowledged writes are durable, refused ones leave no trace, and only applied ones are dropped."""

import errno

import msgpack
import pytest

from kvstore import limits
from kvstore.errors import CorruptData, IdempotencyConflict, Overloaded, StorageFull
from kvstore.model.commands import OP_PUT
from kvstore.model.idempotency import user_scoped_key
from kvstore.model.operations import hint_bytes
from kvstore.model.primitives import Stamp
from kvstore.node.hinted.numbering import hint_number
from kvstore.node.hinted.records import WriteRecord
from kvstore.storage.journal import Journal, JournalFailed
from kvstore.testing.disk import KEPT, LOST, SimDisk
from tests.support.store.hint_logs import (
    DIRECTORY,
    SEGMENT_BYTES,
    DeferredDisk,
    HintLogFixture,
    ManualClock,
    key_and_value,
)
from tests.support.store.journal_model import node_disk


def used_bytes(disk: SimDisk) -> int:
    return (1 << 40) - disk.free_bytes("")


def fill_disk(disk: SimDisk) -> None:
    disk.capacity_bytes -= disk.free_bytes("")


def positions(journal: Journal) -> list[int]:
    return [position for _, position, _ in journal.entries]


def time_of(stamp: Stamp) -> tuple[int, int]:
    return stamp.ms, stamp.counter


def settle_through(node: HintLogFixture, last_hint) -> None:
    node.settle(last_hint.epoch, last_hint.sequence)


# -- acknowledging


def test_acknowledgements_share_one_fsync_per_loop_iteration() -> None:
    disk = node_disk()
    node = HintLogFixture(disk, segment_bytes=64_000)
    node.add(b"first")
    node.settle_all()
    operations_before = disk.operations

    futures = [node.submit(b"k%d" % number, b"v") for number in range(10)]
    assert disk.operations == operations_before, "nothing was written yet"
    assert not any(future.done() for future in futures)
    assert (len(node.log), node.log.batch(), len(node.log.overlay)) == (10, [], 0)

    node.loop.turn()
    assert disk.operations - operations_before == 2, "one write, one sync"
    assert [future.result().sequence for future in futures] == list(range(2, 12))
    assert node.wakes == 2


@pytest.mark.parametrize("fate", [LOST, KEPT])
def test_restart_recovers_acknowledged_hints_with_order_and_stamps(fate) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    acknowledged = [first.add(b"k%d" % (number % 3), b"%d" % number, b"once%d" % number) for number in range(8)]
    acknowledged.append(first.add(b"k0", None))
    first.submit(b"never synced", b"v")

    restarted = HintLogFixture(disk.after_crash(fate), incarnation=2)
    assert restarted.pending() == acknowledged
    assert restarted.log.overlay._keys[b"k0"][-1].value is None
    assert restarted.log.overlay._keys[b"k1"][-1].value == b"7"
    assert restarted.log.is_pending(acknowledged[3].epoch, acknowledged[3].sequence)


def test_epoch_rises_at_every_start_even_after_a_directory_restore() -> None:
    disk = node_disk()
    epochs = []
    for start in range(1, 6):
        node = HintLogFixture(disk, incarnation=start)
        epochs.append(node.add(b"k").epoch)
        node.close()
    assert epochs == sorted(set(epochs))

    restored = HintLogFixture(disk.copy(), incarnation=2, seed="another process")
    assert restored.log.epoch > epochs[-1], "its number of starts is from before"

    empty = HintLogFixture(node_disk(), incarnation=1, applied_epoch=epochs[-1])
    assert empty.log.epoch > epochs[-1], "the cluster knows higher ones than this directory"


def test_two_copies_of_a_directory_take_different_epochs() -> None:
    disk = node_disk()
    HintLogFixture(disk).close()
    one, other = (HintLogFixture(disk.copy(), incarnation=2, seed=seed).log.epoch for seed in ("one", "other"))
    assert one != other
    assert one >> 32 == other >> 32


def test_clock_stays_above_the_last_stamp_after_wall_clock_regression() -> None:
    disk = node_disk()
    last = HintLogFixture(disk, ManualClock(5_000)).add(b"k")
    restarted = HintLogFixture(disk.after_crash(LOST), ManualClock(10), incarnation=2)
    assert restarted.add(b"k").stamp > last.stamp


# -- refusing


def test_hints_beyond_the_count_limit_get_429_and_are_dropped(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINTS_PENDING_MAX", 3)
    disk = node_disk()
    node = HintLogFixture(disk)
    futures = [node.submit(b"k", b"v") for _ in range(3)]

    with pytest.raises(Overloaded) as raised:
        node.submit(b"k", b"one too many")
    assert (raised.value.status, raised.value.outcome) == (429, "not_applied")
    assert raised.value.retry_after_s > 0

    node.loop.turn()
    with pytest.raises(Overloaded):
        node.submit(b"k", b"one too many")
    assert [future.result().sequence for future in futures] == [1, 2, 3]
    assert len(HintLogFixture(disk.after_crash(KEPT), incarnation=2).pending()) == 3

    node.settle_all()
    assert node.add(b"k").sequence == 4, "no number was used up"


def test_hints_beyond_the_byte_limit_are_refused_until_some_settle(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINTS_PENDING_BYTES_MAX", 3_000)
    node = HintLogFixture(node_disk())
    node.add(b"k", bytes(2_000))
    node.submit(b"k", bytes(100))
    with pytest.raises(Overloaded):
        node.submit(b"k", bytes(1_000))

    node.loop.turn()
    node.settle_all()
    assert node.log._bytes == 0
    assert node.add(b"k", bytes(2_000)).sequence == 3


def test_a_disk_without_room_gives_507_and_nothing_is_kept() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    node.add(b"k")
    fill_disk(disk)

    taken = 1
    while node.journal.has_room(limits.HINT_OVERHEAD_BYTES + 51):
        node.add(b"k", bytes(50))
        taken += 1

    with pytest.raises(StorageFull) as raised:
        node.add(b"k", bytes(50))
    assert (raised.value.status, raised.value.outcome) == (507, "not_applied")
    assert taken > 1
    assert len(HintLogFixture(disk.after_crash(KEPT), incarnation=2).pending()) == taken

    disk.capacity_bytes = 1 << 40
    assert node.add(b"k").sequence == taken + 1


def test_disk_full_at_fsync_gives_507_to_all_waiters(monkeypatch) -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    kept = node.add(b"kept")
    monkeypatch.setattr(node.journal, "has_room", lambda _size=0: True)
    fill_disk(disk)

    futures = [node.submit(b"k", bytes(SEGMENT_BYTES)) for _ in range(3)]
    node.loop.turn()
    for future in futures:
        assert isinstance(future.exception(), StorageFull)
    assert node.pending() == [kept]
    assert node.log._bytes == hint_bytes(kept.op)
    assert node.failures == []

    disk.capacity_bytes = 1 << 40
    assert node.add(b"k").sequence == 2, "their numbers are free again"
    assert [hint.sequence for hint in HintLogFixture(disk.after_crash(LOST), incarnation=2).pending()] == [1, 2]


def test_a_failed_fsync_acknowledges_nothing_and_stops_the_node() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    future = node.submit(b"k", b"v")

    disk.failing["sync"] = errno.EIO
    node.loop.turn()
    assert future.cancelled()
    assert [type(failure) for failure in node.failures] == [JournalFailed]
    with pytest.raises(JournalFailed):
        node.submit(b"k", b"v")


# -- idempotency keys


def test_pending_idempotency_key_returns_its_receipt_or_a_conflict() -> None:
    node = HintLogFixture(node_disk())
    first = node.add(b"k", b"v", idempotency_key=b"once")
    assert node.submit(b"k", b"v", idempotency_key=b"once").result() is first

    for key, value in ((b"k", b"other"), (b"other", b"v"), (b"k", None), (b"k", b"")):
        with pytest.raises(IdempotencyConflict):
            node.submit(key, value, idempotency_key=b"once")
    assert node.pending() == [first]
    assert node.add(b"k", b"v", idempotency_key=b"another").sequence == 2


def test_pending_idempotency_key_survives_restart_and_is_forgotten_once_applied() -> None:
    disk = node_disk()
    deleted = HintLogFixture(disk).add(b"k", None, idempotency_key=b"once")
    restarted = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert restarted.submit(b"k", None, idempotency_key=b"once").result() == deleted

    restarted.settle_all()
    assert restarted.add(b"k", b"v", idempotency_key=b"once").sequence == 1, (
        "from now on the state machine knows the key"
    )


# -- handing over


def test_handoff_batch_is_ordered_bounded_and_from_a_single_epoch(monkeypatch) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    older = [first.add(b"%d" % number) for number in range(4)]
    first.close()
    node = HintLogFixture(disk, incarnation=2)
    newer = [node.add(b"%d" % number) for number in range(3)]
    assert node.log.batch() == older

    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 3)
    assert node.log.batch() == older[:3]

    settle_through(node, older[1])
    assert node.log.batch() == older[2:]
    settle_through(node, older[3])
    assert node.log.batch() == newer

    monkeypatch.setattr(limits, "HINTS_BATCH_BYTES_MAX", 2 * hint_bytes(newer[0].op))
    assert node.log.batch() == newer[:2]
    monkeypatch.setattr(limits, "HINTS_BATCH_BYTES_MAX", 1)
    assert node.log.batch() == newer[:1], "never none, or it would never go on"


@pytest.mark.parametrize("covered", range(8))
def test_applied_hints_are_dropped_from_the_log_and_the_overlay(covered) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    for number in range(4):
        first.add(b"%d" % (number % 2), b"old %d" % number, b"once %d" % number)
    first.close()
    node = HintLogFixture(disk, incarnation=2)
    for number in range(3):
        node.add(b"%d" % (number % 2), b"new %d" % number)
    everything = node.pending()

    if covered:
        node.settle(everything[covered - 1].epoch, everything[covered - 1].sequence)
    else:
        node.settle(everything[0].epoch, mark=0)

    left = everything[covered:]
    assert node.pending() == left
    assert len(node.log) == len(left)
    for index, hint in enumerate(everything):
        assert node.log.is_pending(hint.epoch, hint.sequence) == (index >= covered)

    newest = {key_and_value(hint.op)[0]: hint for hint in left}
    visible = {key: of_key[-1].position for key, of_key in node.log.overlay._keys.items()}
    assert visible == {key: hint.position for key, hint in newest.items()}
    kept = sorted(pending.position for of_key in node.log.overlay._keys.values() for pending in of_key)
    assert kept == [hint.position for hint in left]

    assert set(node.log._by_idempotency_key) == {
        hint.idempotency_key for hint in left if hint.idempotency_key is not None
    }
    assert node.log.drained_position == (everything[covered - 1].position if covered else 1)

    # Settling the same mark again, as every applied entry does, changes nothing; nor does an older mark.
    if covered:
        node.settle(everything[covered - 1].epoch, everything[covered - 1].sequence)
    node.settle(everything[0].epoch, mark=0)
    assert node.pending() == left


def test_settled_hints_are_not_pending_after_a_clean_restart() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    hints = [node.add(b"k%d" % number) for number in range(6)]
    settle_through(node, hints[3])
    node.close()
    assert HintLogFixture(disk, incarnation=2).pending() == hints[4:]


def test_waiting_for_handoff_ignores_a_trailing_clock_record(monkeypatch) -> None:
    """A clock record is not a write, so a wait for it to be applied would never end."""
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 500)
    node = HintLogFixture(node_disk())
    hints = [node.add(b"k", bytes(250)) for _ in range(3)]
    settle_through(node, hints[1])
    assert positions(node.journal)[-1] > hints[2].position, "the clock was noted behind it"

    waited_for = node.log.last_position
    node.settle_all()
    assert node.log.drained_position >= waited_for


# -- compaction


def test_files_and_memory_stay_bounded_under_sustained_writes(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 8_000)
    disk = node_disk()
    node = HintLogFixture(disk, segment_bytes=32_000)
    peak_bytes = 0
    peak_entries = 0

    for number in range(3_000):
        node.add(b"k%d" % (number % 7), bytes(100))
        if number % 3 == 2:
            node.settle_all()
        peak_bytes = max(peak_bytes, used_bytes(disk))
        peak_entries = max(peak_entries, len(node.journal.entries))

    assert peak_bytes <= 5 * 32_000, "of 600,000 that were written"
    assert peak_entries < 600, "of 3,000"
    assert len(disk.list(DIRECTORY)) <= 5
    assert (node.log._bytes, len(node.log), node.log._by_idempotency_key, len(node.log.sync_waiters)) == (0, 0, {}, 0)


def test_the_clock_survives_the_compaction_of_all_records_that_held_it(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 4_000)
    disk = node_disk()
    node = HintLogFixture(disk, ManualClock(70_000))
    last = node.add(b"k")

    node.wall.wall = 3  # from now on only the counter advances
    for _ in range(300):
        last = node.add(b"k", bytes(100))
        node.settle_all()
    assert positions(node.journal)[0] > 1, "something was dropped"

    for fate in (LOST, KEPT):
        restarted = HintLogFixture(disk.after_crash(fate), ManualClock(1), incarnation=2)
        assert time_of(restarted.clock.highest()) >= time_of(last.stamp)
        assert restarted.add(b"k").stamp > last.stamp


def test_write_that_is_synced_by_a_compaction_is_acknowledged_and_durable(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 100)
    disk = node_disk()
    node = HintLogFixture(disk)
    node.add(b"applied", bytes(200))
    waiting = node.submit(b"waiting", b"v")

    node.settle_all()
    assert node.pending() == [waiting.result()]
    assert HintLogFixture(disk.after_crash(LOST), incarnation=2).pending() == [waiting.result()]


def test_a_failed_write_while_compacting_stops_the_node(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 100)
    disk = node_disk()
    node = HintLogFixture(disk)
    node.add(b"k", bytes(200))

    disk.failing["sync"] = errno.EIO
    node.settle_all()
    assert [type(failure) for failure in node.failures] == [JournalFailed]


def test_a_failed_write_of_a_member_that_retires_stops_the_node() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    disk.failing["sync"] = errno.EIO
    node.log.retire(True, lambda: pytest.fail("it is not durable"))
    assert [type(failure) for failure in node.failures] == [JournalFailed]


def test_compaction_is_skipped_without_room_for_the_clock_record(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 100)
    disk = node_disk()
    node = HintLogFixture(disk)
    node.add(b"k", bytes(200))

    monkeypatch.setattr(node.journal, "has_room", lambda _size=0: False)
    node.settle_all()
    assert positions(node.journal)[0] == 1
    assert node.failures == []

    monkeypatch.undo()
    assert node.add(b"k").sequence == 2


def test_retirement_survives_restarts_and_compaction_until_revoked(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 1_000)
    disk = node_disk()
    node = HintLogFixture(disk)
    assert not node.log.retired

    waiting = node.submit(b"k", b"v")
    node.log.retire(True)
    assert waiting.done(), "what came before is acknowledged"

    for _ in range(100):
        node.add(b"k", bytes(100))
        node.settle_all()
    assert positions(node.journal)[0] > 10, "the first record of it is gone"

    crashed_disk = disk.after_crash(LOST)
    restarted = HintLogFixture(crashed_disk, incarnation=2)
    assert restarted.log.retired

    restarted.log.retire(False)
    assert not HintLogFixture(crashed_disk.after_crash(LOST), incarnation=3).log.retired


def test_failure_to_persist_retirement_is_reported_and_blocks_writes() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    fill_disk(disk)
    while node.journal.fits_with_reserve(limits.HINT_OVERHEAD_BYTES, kept=True):
        node.journal.append(bytes(200), positions(node.journal)[-1] + 1, 1)
        node.journal.sync(reserve=True)

    def retire_until_full() -> None:
        for _ in range(1_000):
            node.log.retire(not node.log.retired)

    with pytest.raises(StorageFull):
        retire_until_full()
    assert node.failures == []

    disk.capacity_bytes = 1 << 40
    assert node.add(b"k").sequence == 1


# -- a copy of the directory


def start_copied_hint_log() -> tuple[HintLogFixture, list, list, int]:
    """Start a hint log on a copy of a node's directory.

    Returns the log, its hints from before and after the start, and a higher epoch that the original node has used but
    the copy does not know.
    """
    disk = node_disk()
    first = HintLogFixture(disk)
    before = [first.add(b"before %d" % number) for number in range(2)]
    first.close()

    copy = HintLogFixture(disk.copy(), incarnation=2, seed="copy")
    after = [copy.add(b"after %d" % number, b"v", b"once %d" % number) for number in range(3)]
    copy.machine.applied.update((hint.epoch, hint.sequence) for hint in before)  # the original has handed them off
    foreign_epoch = copy.log.epoch + (5 << 32)
    return copy, before, after, foreign_epoch


@pytest.mark.parametrize("applied", [0, 1])
def test_overtaken_hints_of_an_earlier_start_are_renumbered(applied) -> None:
    copy, before, after, foreign_epoch = start_copied_hint_log()
    copy.machine.applied = {(hint.epoch, hint.sequence) for hint in before[:applied]}
    copy.settle(foreign_epoch, mark=3)
    assert [hint.op for hint in copy.pending()] == [hint.op for hint in before[applied:] + after]


@pytest.mark.parametrize("durable", [0, 1, 2])
def test_renumbering_that_a_power_loss_interrupts_is_completed_in_order(durable) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    hints = [first.add(b"k", b"%d" % number) for number in range(3)]

    foreign_epoch = first.log.epoch + (5 << 32)
    for hint in hints[:durable]:
        moved = WriteRecord(foreign_epoch + (1 << 32), hint.sequence, hint.op)
        first.journal.append(moved.encode(), first.journal.last_index + 1, 1)
    first.journal.sync()
    first.close()

    restarted = HintLogFixture(disk, incarnation=2)
    restarted.settle(foreign_epoch, mark=3)
    assert [hint.op for hint in restarted.pending()] == [hint.op for hint in hints]


def test_hints_whose_results_have_expired_are_not_renumbered() -> None:
    copy, before, after, foreign_epoch = start_copied_hint_log()
    copy.settle(before[0].epoch, mark=1)
    copy.machine.applied.clear()
    copy.settle(foreign_epoch, mark=3)
    assert [hint.op for hint in copy.pending()] == [hint.op for hint in after]


def test_copied_node_renumbers_its_hints_above_the_originals_epoch() -> None:
    copy, before, after, foreign_epoch = start_copied_hint_log()
    future = copy.submit(b"unsynced", b"v")

    copy.settle(foreign_epoch, mark=3)
    after.append(future.result())
    moved = copy.pending()

    assert copy.log.epoch > foreign_epoch
    assert [key_and_value(hint.op) for hint in moved] == [key_and_value(hint.op) for hint in after]
    assert [(hint.epoch, hint.sequence) for hint in moved] == [(copy.log.epoch, n) for n in (1, 2, 3, 4)]
    assert [time_of(hint.stamp) for hint in moved] == [time_of(hint.stamp) for hint in after]

    for old, new in zip(after, moved, strict=True):
        assert copy.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)
        assert not copy.log.is_pending(old.epoch, old.sequence)
        assert copy.log.is_pending(new.epoch, new.sequence)
    assert not copy.log.is_pending(before[0].epoch, before[0].sequence)

    assert copy.submit(b"after 1", b"v", idempotency_key=b"once 1").result() == moved[1]
    assert len(copy.log.overlay) == 4
    assert copy.add(b"next").sequence == 5


def test_renumbered_hints_are_durable_and_renumbered_once() -> None:
    disk = node_disk()
    copy = HintLogFixture(disk)
    acknowledged = [copy.add(b"%d" % number) for number in range(3)]
    copy.settle(copy.log.epoch + (1 << 40), mark=0)
    moved = copy.pending()

    restarted = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert restarted.pending() == moved
    assert len(restarted.log) == 3

    restarted.settle(acknowledged[0].epoch + (1 << 40), mark=0)
    assert restarted.pending() == moved
    assert restarted.log.epoch > moved[0].epoch
    for old, new in zip(acknowledged, moved, strict=True):  # old receipts still refer to the same writes
        assert restarted.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)


def test_receipt_is_found_after_its_hint_was_renumbered_repeatedly() -> None:
    copy, _, after, foreign_epoch = start_copied_hint_log()
    copy.settle(foreign_epoch, mark=1)
    copy.settle(copy.log.epoch + (5 << 32), mark=1)

    moved = copy.pending()
    assert len(moved) == 3
    for old, new in zip(after, moved, strict=True):
        assert copy.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)


def test_hints_are_not_renumbered_unless_a_higher_epoch_is_seen() -> None:
    copy, _, after, _ = start_copied_hint_log()
    epoch = copy.log.epoch
    copy.settle(epoch, mark=1)
    copy.settle(epoch, mark=1)
    assert copy.log.epoch == epoch
    assert copy.pending() == after[1:]


def test_hint_numbers_exceed_those_of_a_replaced_directory_with_as_many_starts() -> None:
    node = HintLogFixture(node_disk())
    replaced = node.log.epoch - 1
    node.settle(replaced, mark=500)
    node.add(b"key")
    assert node.log.last_number > hint_number(replaced, 500)


def test_hint_applied_under_its_old_id_is_not_renumbered() -> None:
    copy, _, after, foreign_epoch = start_copied_hint_log()
    copy.machine.applied.add((after[0].epoch, after[0].sequence))
    copy.settle(foreign_epoch, mark=3)
    assert [key_and_value(hint.op) for hint in copy.pending()] == [key_and_value(hint.op) for hint in after[1:]]


def test_node_forgotten_by_the_cluster_moves_pending_hints_to_a_new_epoch() -> None:
    node = HintLogFixture(node_disk())
    acknowledged = [node.add(b"%d" % number) for number in range(4)]
    node.settle(acknowledged[0].epoch, mark=2)

    node.machine.at = 0, 0
    node.log.on_refused()
    moved = node.pending()
    assert [key_and_value(hint.op) for hint in moved] == [key_and_value(hint.op) for hint in acknowledged[2:]]
    assert [hint.sequence for hint in moved] == [1, 2]
    assert moved[0].epoch > acknowledged[0].epoch


def test_pending_hints_move_to_a_new_epoch_if_the_cluster_has_lost_an_earlier_one() -> None:
    node = HintLogFixture(node_disk())
    kept = node.add(b"kept")
    lost = node.add(b"lost")
    pending = node.add(b"pending")
    node.settle(lost.epoch, lost.sequence)

    node.machine.at = kept.epoch, kept.sequence
    node.log.on_refused()
    (moved,) = node.pending()
    assert (moved.op, moved.sequence) == (pending.op, 1)
    assert moved.epoch > pending.epoch


def test_restart_keeps_hints_pending_if_their_application_may_be_lost() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    acknowledged = [node.add(b"%d" % number) for number in range(4)]
    node.settle(acknowledged[0].epoch, mark=3, durable=False)
    assert node.pending() == acknowledged[3:]

    acknowledged.append(node.add(b"later"))
    restarted = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert restarted.pending() == acknowledged


def test_duplicate_of_a_remembered_write_is_not_visible() -> None:
    node = HintLogFixture(node_disk())
    node.machine.idempotency_keys.add(b"once")
    node.add(b"k", b"again", idempotency_key=b"once")
    assert node.log.overlay.visible_entry(node.machine, b"k") is None
    assert len(node.pending()) == 1


def test_writes_with_idempotency_keys_are_refused_while_the_key_table_is_full() -> None:
    node = HintLogFixture(node_disk())
    node.machine.hint_idempotency_keys = (100_000, 100_000)
    with pytest.raises(Overloaded, match="idempotency keys"):
        node.submit(b"k", b"v", idempotency_key=b"once")
    assert node.add(b"k").sequence == 1


# -- unreadable records


def disk_with_record(disk: SimDisk, *contents: object) -> SimDisk:
    journal = Journal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES)
    for content in contents:
        data = content if isinstance(content, bytes) else msgpack.packb(content)
        journal.append(data, positions(journal)[-1] + 1, 1)
    journal.sync()
    journal.close()
    return disk


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(b"\xc1", id="not msgpack"),
        pytest.param(b"", id="no bytes"),
        pytest.param(7, id="a number"),
        pytest.param([], id="empty list"),
        pytest.param([1, 2, 3, 4], id="invalid clock record"),
        pytest.param([1, 1, []], id="empty operation"),
        pytest.param([1, 1, None], id="no operation"),
        pytest.param([1, 1, [OP_PUT, b"k"]], id="put without a value"),
        pytest.param([1, 1, [OP_PUT, b"k", b"v", 5, 0]], id="put without its last field"),
        pytest.param([1, 1, [OP_PUT, b"k", b"v", "soon", 0, None]], id="text as stamp"),
        pytest.param([1, 1, [9, b"k", 5, 0, None]], id="unknown operation"),
        pytest.param([1, "one", [OP_PUT, b"k", b"v", 5, 0, None]], id="text as sequence"),
        pytest.param([0, 1, [OP_PUT, b"k", b"v", 5, 0, None]], id="epoch 0"),
        pytest.param(["soon", 0], id="text as clock"),
        pytest.param(["retired"], id="one field"),
        pytest.param([-1, 0], id="negative clock"),
    ],
)
def test_unknown_record_stops_the_start_with_exit_code_7(content) -> None:
    disk = disk_with_record(node_disk(), [1 << 32, 1, [OP_PUT, b"k", b"v", 5, 0, None]], content)
    with pytest.raises(CorruptData) as raised:
        HintLogFixture(disk, incarnation=2)

    assert raised.value.exit_code == 7
    assert "intents" in raised.value.path
    assert "3" in raised.value.path
    assert raised.value.advice


def test_records_in_the_current_format_are_read_back() -> None:
    disk = disk_with_record(
        node_disk(),
        [1 << 32, 1, [OP_PUT, b"k", b"v", 5, 0, None]],
        [900, 4, 1, 0],
        [1 << 32, 2, [1, b"k", 6, 1, b"once"]],
    )

    node = HintLogFixture(disk, incarnation=2)
    assert [hint.stamp for hint in node.pending()] == [Stamp(5, 0, "n1", 1), Stamp(6, 1, "n1", 2)]
    assert time_of(node.clock.highest()) == (900, 4)
    assert node.log.retired


@pytest.mark.parametrize("end", ["crash", "close"])
def test_retirement_survives_a_restart(end: str) -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    node.add(b"k")
    node.log.retire(True)
    if end == "close":
        node.close()

    restarted = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert restarted.log.retired
    assert len(restarted.pending()) == 1

    restarted.log.retire(False)
    assert not HintLogFixture(restarted.disk.after_crash(LOST), incarnation=3).log.retired


def test_a_bit_flipped_in_an_acknowledged_record_stops_the_start() -> None:
    disk = node_disk()
    node = HintLogFixture(disk)
    for number in range(5):
        node.add(b"key %d" % number, b"a value that is there once")
    node.close()

    (name,) = [name for name in disk.list(DIRECTORY) if b"key 2" in disk.read(f"{DIRECTORY}/{name}")]
    path = f"{DIRECTORY}/{name}"
    disk.flip(path, disk.read(path).index(b"key 2"))

    with pytest.raises(CorruptData) as raised:
        HintLogFixture(disk, incarnation=2)
    assert raised.value.exit_code == 7
    assert raised.value.path == path


def test_recovered_hints_are_due_until_they_are_settled() -> None:
    disk = node_disk()
    HintLogFixture(disk).add(b"k")
    restarted = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert restarted.log.due
    restarted.settle_all()
    assert not restarted.log.due


def test_applied_hints_that_wait_for_a_sync_take_bounded_memory(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.node.hinted.hints._APPLIED_POSITIONS_KEPT_MAX", 2)
    hints = HintLogFixture(node_disk())
    for _ in range(5):
        last = hints.add(b"k")
        hints.settle(last.epoch, last.sequence, durable=False)

    assert len(hints.log._settled) == 2
    assert hints.log._settled[-1].position == last.position


@pytest.mark.parametrize("applied", [0, 2])
def test_refused_hints_keep_their_numbers_if_no_earlier_one_is_missing(applied) -> None:
    node = HintLogFixture(node_disk())
    acknowledged = [node.add(b"%d" % number) for number in range(4)]
    node.settle(node.log.epoch, applied)
    node.log.on_refused()
    assert node.pending() == acknowledged[applied:]


def test_only_the_latest_renumberings_are_remembered(monkeypatch) -> None:
    node = HintLogFixture(node_disk())
    ids = []
    node.add(b"k")
    monkeypatch.setattr(limits, "HINTS_PENDING_MAX", 2)

    for _ in range(3):
        ids.append((node.log.epoch, 1))
        node.settle(node.log.epoch + (1 << 40), mark=0)
    assert [node.log.current_id(*each) for each in ids] == [ids[0], (node.log.epoch, 1), (node.log.epoch, 1)]


@pytest.mark.parametrize("scope", [b"", user_scoped_key("app", b"")], ids=["anonymous", "of a user"])
def test_automatic_idempotency_keys_leave_room_for_chosen_ones(scope) -> None:
    node = HintLogFixture(SimDisk())
    node.machine.hint_idempotency_keys = (74, 100)
    node.add(b"k", b"v", scope + b"kv-auto-1")

    with pytest.raises(Overloaded) as refused:
        node.add(b"k", b"v", scope + b"kv-auto-2")
    assert refused.value.names_full
    node.add(b"k", b"v", scope + b"chosen")


def test_retry_of_an_applied_write_needs_no_room_for_its_idempotency_key() -> None:
    node = HintLogFixture(SimDisk())
    node.machine.hint_idempotency_keys = (100, 100)
    node.machine.idempotency_keys.add(b"applied")
    assert node.add(b"k", b"v", idempotency_key=b"applied").idempotency_key == b"applied"


def test_renumbering_waits_for_a_slow_disk() -> None:
    copy, _, after, foreign_epoch = start_copied_hint_log()
    copy.log._executor = DeferredDisk()
    unsynced = copy.submit(b"unsynced", b"v")

    copy.settle(foreign_epoch, mark=3)
    keys = [hint.op.key for hint in (*after, unsynced.result())]
    assert [(hint.epoch, hint.op.key) for hint in copy.pending()] == [(copy.log.epoch, key) for key in keys]


def test_segment_is_dropped_as_soon_as_its_last_hint_is_applied(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 1)
    node = HintLogFixture(node_disk())
    first_segment = node.journal.segments[0].sequence
    while len(node.journal.segments) == 1:
        newest = node.add(b"k")

    node.settle(newest.epoch, newest.sequence - 1)
    node.loop.turn()
    assert node.journal.segments[0].sequence > first_segment
