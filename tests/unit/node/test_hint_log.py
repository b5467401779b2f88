"""The hint log: acknowledged writes are durable, refused ones leave no trace, and only applied ones are dropped."""

import errno

import msgpack
import pytest

from kvstore import limits
from kvstore.errors import CorruptData, IdempotencyConflict, Overloaded, StorageFull
from kvstore.model.commands import OP_PUT
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Stamp
from kvstore.storage.journal import Journal, JournalFailed
from kvstore.testing.disk import KEPT, LOST, SimDisk
from tests.support.store.hint_logs import (
    DIRECTORY,
    SEGMENT_BYTES,
    HintLogFixture,
    ManualClock,
    key_and_value,
    node_disk,
)


def used_bytes(disk: SimDisk) -> int:
    return (1 << 40) - disk.free_bytes("")


def fill(disk: SimDisk) -> None:
    disk.capacity_bytes -= disk.free_bytes("")


# -- acknowledging


def test_acknowledgements_wait_for_one_shared_fsync_per_turn() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk, segment_bytes=64_000)
    opened.add(b"first")
    opened.settle_all()
    syncs_before = disk.operations
    futures = [opened.submit(b"k%d" % number, b"v") for number in range(10)]
    assert disk.operations == syncs_before, "nothing was written yet"
    assert not any(future.done() for future in futures)
    assert (len(opened.log), opened.log.batch(), len(opened.log.overlay)) == (10, [], 0)
    opened.loop.turn()
    assert disk.operations - syncs_before == 2, "one write, one sync"
    assert [future.result().sequence for future in futures] == list(range(2, 12))
    assert opened.wakes == 2


@pytest.mark.parametrize("fate", [LOST, KEPT])
def test_restart_recovers_acknowledged_hints_with_order_and_stamps(fate) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    acknowledged = [first.add(b"k%d" % (number % 3), b"%d" % number, b"once%d" % number) for number in range(8)]
    acknowledged.append(first.add(b"k0", None))
    first.submit(b"never synced", b"v")
    again = HintLogFixture(disk.after_crash(fate), incarnation=2)
    assert again.pending() == acknowledged
    assert again.log.overlay._keys[b"k0"][-1].value is None
    assert again.log.overlay._keys[b"k1"][-1].value == b"7"
    assert again.log.is_pending(*acknowledged[3][1:3])


def test_epoch_rises_at_every_start_even_after_a_directory_restore() -> None:
    disk = node_disk()
    epochs = []
    for start in range(1, 6):
        opened = HintLogFixture(disk, incarnation=start)
        epochs.append(opened.add(b"k").epoch)
        opened.close()
    assert epochs == sorted(set(epochs))
    put_back = HintLogFixture(disk.copy(), incarnation=2, seed="another process")
    assert put_back.log.epoch > epochs[-1], "its number of starts is from before"
    empty = HintLogFixture(node_disk(), incarnation=1, applied_epoch=epochs[-1])
    assert empty.log.epoch > epochs[-1], "the cluster knows higher ones than this directory"


def test_two_copies_that_start_alike_take_different_epochs() -> None:
    disk = node_disk()
    HintLogFixture(disk).close()
    one, other = (HintLogFixture(disk.copy(), incarnation=2, seed=seed).log.epoch for seed in ("one", "other"))
    assert one != other
    assert one >> 32 == other >> 32


def test_clock_stays_above_the_last_stamp_after_wall_clock_regression() -> None:
    disk = node_disk()
    last = HintLogFixture(disk, ManualClock(5_000)).add(b"k")
    again = HintLogFixture(disk.after_crash(LOST), ManualClock(10), incarnation=2)
    assert again.add(b"k").stamp > last.stamp


# -- refusing


def test_hints_beyond_the_count_limit_get_429_and_are_dropped(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINTS_PENDING_MAX", 3)
    disk = node_disk()
    opened = HintLogFixture(disk)
    futures = [opened.submit(b"k", b"v") for _ in range(3)]
    with pytest.raises(Overloaded) as refused:
        opened.submit(b"k", b"one too many")
    assert (refused.value.status, refused.value.outcome) == (429, "not_applied")
    assert refused.value.retry_after_s > 0
    opened.loop.turn()
    with pytest.raises(Overloaded):
        opened.submit(b"k", b"one too many")
    assert [future.result().sequence for future in futures] == [1, 2, 3]
    assert len(HintLogFixture(disk.after_crash(KEPT), incarnation=2).pending()) == 3
    opened.settle_all()
    assert opened.add(b"k").sequence == 4, "no number was used up"


def test_hints_beyond_the_byte_limit_are_refused_until_some_settle(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINTS_PENDING_BYTES_MAX", 3_000)
    opened = HintLogFixture(node_disk())
    opened.add(b"k", bytes(2_000))
    opened.submit(b"k", bytes(100))
    with pytest.raises(Overloaded):
        opened.submit(b"k", bytes(1_000))
    opened.loop.turn()
    opened.settle_all()
    assert opened.log._bytes == 0
    assert opened.add(b"k", bytes(2_000)).sequence == 3


def test_a_disk_without_room_gives_507_and_nothing_is_kept() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    opened.add(b"k")
    fill(disk)
    taken = 1
    while opened.journal.room(limits.HINT_OVERHEAD_BYTES + 51):
        opened.add(b"k", bytes(50))
        taken += 1
    with pytest.raises(StorageFull) as refused:
        opened.add(b"k", bytes(50))
    assert (refused.value.status, refused.value.outcome) == (507, "not_applied")
    assert taken > 1
    assert len(HintLogFixture(disk.after_crash(KEPT), incarnation=2).pending()) == taken
    disk.capacity_bytes = 1 << 40
    assert opened.add(b"k").sequence == taken + 1


def test_disk_full_at_fsync_gives_507_to_all_waiters(monkeypatch) -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    kept = opened.add(b"kept")
    monkeypatch.setattr(opened.journal, "room", lambda _size=0: True)
    fill(disk)
    futures = [opened.submit(b"k", bytes(SEGMENT_BYTES)) for _ in range(3)]
    opened.loop.turn()
    for future in futures:
        assert isinstance(future.exception(), StorageFull)
    assert opened.pending() == [kept]
    assert opened.failures == []
    disk.capacity_bytes = 1 << 40
    assert opened.add(b"k").sequence == 2, "their numbers are free again"
    assert [hint.sequence for hint in HintLogFixture(disk.after_crash(LOST), incarnation=2).pending()] == [1, 2]


def test_a_failed_fsync_acknowledges_nothing_and_stops_the_node() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    future = opened.submit(b"k", b"v")
    disk.failing["sync"] = errno.EIO
    opened.loop.turn()
    assert future.cancelled()
    assert [type(failure) for failure in opened.failures] == [JournalFailed]
    with pytest.raises(JournalFailed):
        opened.submit(b"k", b"v")


# -- idempotency keys


def test_pending_key_returns_its_receipt_or_conflicts_with_another_request() -> None:
    opened = HintLogFixture(node_disk())
    first = opened.add(b"k", b"v", b"once")
    assert opened.submit(b"k", b"v", b"once").result() is first
    for key, value in ((b"k", b"other"), (b"other", b"v"), (b"k", None), (b"k", b"")):
        with pytest.raises(IdempotencyConflict):
            opened.submit(key, value, b"once")
    assert opened.pending() == [first]
    assert opened.add(b"k", b"v", b"another").sequence == 2


def test_pending_key_survives_restart_and_is_forgotten_once_applied() -> None:
    disk = node_disk()
    deleted = HintLogFixture(disk).add(b"k", None, b"once")
    again = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert again.submit(b"k", None, b"once").result() == deleted
    again.settle_all()
    assert again.add(b"k", b"v", b"once").sequence == 1, "from now on the state machine knows the key"


# -- handing over


def test_a_batch_is_of_one_epoch_in_order_and_bounded(monkeypatch) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    older = [first.add(b"%d" % number) for number in range(4)]
    first.close()
    opened = HintLogFixture(disk, incarnation=2)
    newer = [opened.add(b"%d" % number) for number in range(3)]
    assert opened.log.batch() == older
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 3)
    assert opened.log.batch() == older[:3]
    opened.settle(older[1].epoch, older[1].sequence)
    assert opened.log.batch() == older[2:]
    opened.settle(older[3].epoch, older[3].sequence)
    assert opened.log.batch() == newer
    monkeypatch.setattr(limits, "HINTS_BATCH_BYTES_MAX", 2 * op_bytes(newer[0].op))
    assert opened.log.batch() == newer[:2]
    monkeypatch.setattr(limits, "HINTS_BATCH_BYTES_MAX", 1)
    assert opened.log.batch() == newer[:1], "never none, or it would never go on"


@pytest.mark.parametrize("covered", range(8))
def test_settling_prunes_exactly_what_is_covered_and_the_overlay_follows(covered) -> None:
    disk = node_disk()
    first = HintLogFixture(disk)
    for number in range(4):
        first.add(b"%d" % (number % 2), b"old %d" % number, b"once %d" % number)
    first.close()
    opened = HintLogFixture(disk, incarnation=2)
    for number in range(3):
        opened.add(b"%d" % (number % 2), b"new %d" % number)
    everything = opened.pending()
    if covered:
        opened.settle(*everything[covered - 1][1:3])
    else:
        opened.settle(everything[0].epoch, 0)
    left = everything[covered:]
    assert opened.pending() == left
    assert len(opened.log) == len(left)
    for place, hint in enumerate(everything):
        assert opened.log.is_pending(hint.epoch, hint.sequence) == (place >= covered)
    newest = {key_and_value(hint.op)[0]: hint for hint in left}
    shown = {key: of_key[-1].position for key, of_key in opened.log.overlay._keys.items()}
    assert shown == {key: hint.position for key, hint in newest.items()}
    kept = sorted(pending.position for of_key in opened.log.overlay._keys.values() for pending in of_key)
    assert kept == [hint.position for hint in left]
    assert set(opened.log._by_idempotency_key) == {
        hint.idempotency_key for hint in left if hint.idempotency_key is not None
    }
    assert opened.log.drained_position == (everything[covered - 1].position if covered else 1)
    # Told once more, as every applied entry does, it changes nothing; nor does an older word.
    if covered:
        opened.settle(*everything[covered - 1][1:3])
    opened.settle(everything[0].epoch, 0)
    assert opened.pending() == left


def test_settled_hints_are_not_pending_after_a_clean_restart() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    hints = [opened.add(b"k%d" % number) for number in range(6)]
    opened.settle(hints[3].epoch, hints[3].sequence)
    opened.close()
    assert HintLogFixture(disk, incarnation=2).pending() == hints[4:]


def test_drain_waits_for_the_last_hint_not_a_clock_record(monkeypatch) -> None:
    """A clock record is not a write, so a wait for it to be applied would never end."""
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 500)
    opened = HintLogFixture(node_disk())
    hints = [opened.add(b"k", bytes(250)) for _ in range(3)]
    opened.settle(hints[1].epoch, hints[1].sequence)
    assert opened.journal.entries[-1][1] > hints[2].position, "the clock was noted behind it"
    waited_for = opened.log.last_position
    opened.settle_all()
    assert opened.log.drained_position >= waited_for


# -- compaction


def test_files_and_memory_stay_bounded_under_sustained_writes(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 8_000)
    disk = node_disk()
    opened = HintLogFixture(disk, segment_bytes=32_000)
    most_bytes = most_entries = 0
    for number in range(3_000):
        opened.add(b"k%d" % (number % 7), bytes(100))
        if number % 3 == 2:
            opened.settle_all()
        most_bytes = max(most_bytes, used_bytes(disk))
        most_entries = max(most_entries, len(opened.journal.entries))
    assert most_bytes <= 5 * 32_000, "of 600,000 that were written"
    assert most_entries < 600, "of 3,000"
    assert len(disk.list(DIRECTORY)) <= 5
    assert (opened.log._bytes, len(opened.log), opened.log._by_idempotency_key, opened.log._spans) == (0, 0, {}, {})


def test_the_clock_survives_the_compaction_of_all_records_that_held_it(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 4_000)
    disk = node_disk()
    opened = HintLogFixture(disk, ManualClock(70_000))
    last = opened.add(b"k")
    opened.wall.wall = 3  # from now on only the counter goes on
    for _ in range(300):
        last = opened.add(b"k", bytes(100))
        opened.settle_all()
    assert opened.journal.entries[0][1] > 1, "something was dropped"
    for fate in (LOST, KEPT):
        again = HintLogFixture(disk.after_crash(fate), ManualClock(1), incarnation=2)
        assert again.clock.highest()[:2] >= last.stamp[:2]
        assert again.add(b"k").stamp > last.stamp


def test_a_failed_write_while_compacting_stops_the_node(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 100)
    disk = node_disk()
    opened = HintLogFixture(disk)
    opened.add(b"k", bytes(200))
    disk.failing["sync"] = errno.EIO
    opened.settle_all()
    assert [type(failure) for failure in opened.failures] == [JournalFailed]


def test_a_failed_write_of_a_member_that_retires_stops_the_node() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    disk.failing["sync"] = errno.EIO
    with pytest.raises(JournalFailed):
        opened.log.retire(True)
    assert [type(failure) for failure in opened.failures] == [JournalFailed]


def test_without_room_for_the_clock_nothing_is_compacted_and_nothing_fails(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 100)
    disk = node_disk()
    opened = HintLogFixture(disk)
    opened.add(b"k", bytes(200))
    monkeypatch.setattr(opened.journal, "room", lambda _size=0: False)
    opened.settle_all()
    assert opened.journal.entries[0][1] == 1
    assert opened.failures == []
    monkeypatch.undo()
    assert opened.add(b"k").sequence == 2


def test_retirement_survives_restarts_and_compaction_until_revoked(monkeypatch) -> None:
    monkeypatch.setattr(limits, "HINT_SEGMENT_BYTES", 1_000)
    disk = node_disk()
    opened = HintLogFixture(disk)
    assert not opened.log.retired
    waiting = opened.submit(b"k", b"v")
    opened.log.retire(True)
    assert waiting.done(), "what came before is acknowledged"
    for _ in range(100):
        opened.add(b"k", bytes(100))
        opened.settle_all()
    assert opened.journal.entries[0][1] > 10, "the first record of it is gone"
    again_disk = disk.after_crash(LOST)
    again = HintLogFixture(again_disk, incarnation=2)
    assert again.log.retired
    again.log.retire(False)
    assert not HintLogFixture(again_disk.after_crash(LOST), incarnation=3).log.retired


def test_failure_to_persist_retirement_is_reported_and_blocks_writes() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    fill(disk)
    while opened.journal.fits(limits.HINT_OVERHEAD_BYTES, kept=True):
        opened.journal.append(bytes(200), opened.journal.entries[-1][1] + 1, 1)
        opened.journal.sync(reserve=True)

    def retire_until_full() -> None:
        for _ in range(1_000):
            opened.log.retire(not opened.log.retired)

    with pytest.raises(StorageFull):
        retire_until_full()
    assert opened.failures == []
    disk.capacity_bytes = 1 << 40
    assert opened.add(b"k").sequence == 1


# -- a copy of the directory


def copied() -> tuple[HintLogFixture, list, list, int]:
    """A copy that was started, with writes from before the start and from after it, and what it does not know: the
    epoch of the process that the original became.
    """
    disk = node_disk()
    first = HintLogFixture(disk)
    before = [first.add(b"before %d" % number) for number in range(2)]
    first.close()
    copy = HintLogFixture(disk.copy(), incarnation=2, seed="copy")
    after = [copy.add(b"after %d" % number, b"v", b"once %d" % number) for number in range(3)]
    foreign = copy.log.epoch + (5 << 32)
    return copy, before, after, foreign


def test_copy_moves_its_own_hints_above_the_other_process_epoch() -> None:
    copy, before, after, foreign = copied()
    future = copy.submit(b"unsynced", b"v")
    copy.settle(foreign, 3)
    after.append(future.result())
    moved = copy.pending()
    assert copy.log.epoch > foreign
    assert [key_and_value(hint.op) for hint in moved] == [key_and_value(hint.op) for hint in after]
    assert [(hint.epoch, hint.sequence) for hint in moved] == [(copy.log.epoch, n) for n in (1, 2, 3, 4)]
    assert [hint.stamp[:2] for hint in moved] == [hint.stamp[:2] for hint in after]
    for old, new in zip(after, moved, strict=True):
        assert copy.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)
        assert not copy.log.is_pending(old.epoch, old.sequence)
        assert copy.log.is_pending(new.epoch, new.sequence)
    assert not copy.log.is_pending(before[0].epoch, before[0].sequence)
    assert copy.submit(b"after 1", b"v", b"once 1").result() == moved[1]
    assert len(copy.log.overlay) == 4
    assert copy.add(b"next").sequence == 5


def test_moved_hints_are_durable_and_moved_once() -> None:
    disk = node_disk()
    copy = HintLogFixture(disk)
    acknowledged = [copy.add(b"%d" % number) for number in range(3)]
    copy.settle(copy.log.epoch + (1 << 40), 0)
    moved = copy.pending()
    again = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    again.settle(acknowledged[0].epoch + (1 << 40), 0)
    assert again.pending() == moved
    assert again.log.epoch > moved[0].epoch
    for old, new in zip(acknowledged, moved, strict=True):  # its receipts name what they named
        assert again.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)


def test_a_receipt_is_found_although_its_write_was_moved_more_than_once() -> None:
    copy, _, after, foreign = copied()
    copy.settle(foreign, 1)
    copy.settle(copy.log.epoch + (5 << 32), 1)
    moved = copy.pending()
    assert len(moved) == 3
    for old, new in zip(after, moved, strict=True):
        assert copy.log.current_id(old.epoch, old.sequence) == (new.epoch, new.sequence)


def test_the_same_epoch_or_a_lower_one_in_the_state_moves_nothing() -> None:
    copy, _, after, _ = copied()
    epoch = copy.log.epoch
    copy.settle(epoch, 1)
    copy.settle(epoch, 1)
    assert copy.log.epoch == epoch
    assert copy.pending() == after[1:]


def test_hint_applied_under_its_old_id_is_not_moved() -> None:
    copy, _, after, foreign = copied()
    copy.machine.applied.add((after[0].epoch, after[0].sequence))
    copy.settle(foreign, 3)
    assert [key_and_value(hint.op) for hint in copy.pending()] == [key_and_value(hint.op) for hint in after[1:]]


def test_forgotten_node_starts_anew_with_its_pending_hints() -> None:
    opened = HintLogFixture(node_disk())
    acknowledged = [opened.add(b"%d" % number) for number in range(4)]
    opened.settle(acknowledged[0].epoch, 2)
    opened.machine.at = 0, 0
    opened.log.forgotten()
    moved = opened.pending()
    assert [key_and_value(hint.op) for hint in moved] == [key_and_value(hint.op) for hint in acknowledged[2:]]
    assert [hint.sequence for hint in moved] == [1, 2]
    assert moved[0].epoch > acknowledged[0].epoch


def test_restart_keeps_hints_pending_if_their_application_may_be_lost() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    acknowledged = [opened.add(b"%d" % number) for number in range(4)]
    opened.settle(acknowledged[0].epoch, 3, durable=False)
    assert opened.pending() == acknowledged[3:]
    acknowledged.append(opened.add(b"later"))
    again = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert again.pending() == acknowledged


def test_duplicate_of_a_remembered_write_is_not_visible() -> None:
    opened = HintLogFixture(node_disk())
    opened.machine.keys.add(b"once")
    opened.add(b"k", b"again", b"once")
    assert opened.log.overlay.visible_entry(opened.machine, b"k") is None
    assert len(opened.pending()) == 1


def test_keyed_writes_are_refused_while_too_many_keys_are_remembered() -> None:
    opened = HintLogFixture(node_disk())
    opened.machine.hint_idempotency_keys_full = True
    with pytest.raises(Overloaded, match="idempotency keys"):
        opened.submit(b"k", b"v", b"once")
    assert opened.add(b"k").sequence == 1


# -- what cannot be read


def record(disk: SimDisk, *contents: object) -> SimDisk:
    journal = Journal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES)
    for content in contents:
        data = content if isinstance(content, bytes) else msgpack.packb(content)
        journal.append(data, journal.entries[-1][1] + 1, 1)
    journal.sync()
    journal.close()
    return disk


@pytest.mark.parametrize(
    "content",
    [
        b"\xc1",
        b"",
        7,
        [],
        [1, 2, 3, 4],
        [1, 1, []],
        [1, 1, None],
        [1, 1, [OP_PUT, b"k"]],
        [1, 1, [OP_PUT, b"k", b"v", 5, 0]],
        [1, 1, [OP_PUT, b"k", b"v", "soon", 0, None]],
        [1, 1, [9, b"k", 5, 0, None]],
        [1, "one", [OP_PUT, b"k", b"v", 5, 0, None]],
        [0, 1, [OP_PUT, b"k", b"v", 5, 0, None]],
        ["soon", 0],
        ["retired"],
        [-1, 0],
    ],
)
def test_unknown_record_stops_the_start_with_exit_code_7(content) -> None:
    disk = record(node_disk(), [1 << 32, 1, [OP_PUT, b"k", b"v", 5, 0, None]], content)
    with pytest.raises(CorruptData) as refused:
        HintLogFixture(disk, incarnation=2)
    assert refused.value.exit_code == 7
    assert "intents" in refused.value.path
    assert "3" in refused.value.path
    assert refused.value.advice


def test_the_records_of_this_build_are_read_back() -> None:
    disk = record(
        node_disk(),
        [1 << 32, 1, [OP_PUT, b"k", b"v", 5, 0, None]],
        [900, 4, 1, 0],
        [1 << 32, 2, [1, b"k", 6, 1, b"once"]],
    )
    opened = HintLogFixture(disk, incarnation=2)
    assert [hint.stamp for hint in opened.pending()] == [Stamp(5, 0, "n1", 1), Stamp(6, 1, "n1", 2)]
    assert opened.clock.highest()[:2] == (900, 4)
    assert opened.log.retired


@pytest.mark.parametrize("end", ["crash", "close"])
def test_a_member_that_has_retired_is_retired_after_a_restart(end: str) -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    opened.add(b"k")
    opened.log.retire(True)
    if end == "close":
        opened.close()
    again = HintLogFixture(disk.after_crash(LOST), incarnation=2)
    assert again.log.retired
    assert len(again.pending()) == 1
    again.log.retire(False)
    assert not HintLogFixture(again.disk.after_crash(LOST), incarnation=3).log.retired


def test_a_bit_flipped_in_an_acknowledged_record_stops_the_start() -> None:
    disk = node_disk()
    opened = HintLogFixture(disk)
    for number in range(5):
        opened.add(b"key %d" % number, b"a value that is there once")
    opened.close()
    (name,) = [name for name in disk.list(DIRECTORY) if b"key 2" in disk.read(f"{DIRECTORY}/{name}")]
    path = f"{DIRECTORY}/{name}"
    disk.flip(path, disk.read(path).index(b"key 2"))
    with pytest.raises(CorruptData) as refused:
        HintLogFixture(disk, incarnation=2)
    assert refused.value.exit_code == 7
    assert refused.value.path == path
