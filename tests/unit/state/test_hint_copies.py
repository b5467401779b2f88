"""Of the copies of a named write at level ONE, the earliest stamp counts."""

import msgpack
import pytest

from kvstore.model import commands, steps
from kvstore.model.commands import Origin
from kvstore.model.features import EARLIEST_COPY, FEATURE_LEVEL, HINT_STAMPS, LEVEL
from kvstore.model.idempotency import user_scoped_key
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, SUPERSEDED
from kvstore.node.local.overlay import Overlay, OverlayEntry
from kvstore.state.base.digest import LOWEST_STAMP
from kvstore.state.retries.hint_stamps import HintStamps
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store.machines import (
    apply,
    apply_hints,
    contents_of,
    hint_delete,
    hint_put,
    load,
    new_machine,
    small_machine,
    stamp_of,
)

IDEMPOTENCY_KEYS_FRAME = 4  # the kind of their frames in a snapshot

either_kind = pytest.mark.parametrize("value", [b"first", None])
either_level = pytest.mark.parametrize("level", [EARLIEST_COPY, LEVEL])


def copy_at(ms, value):
    if value is None:
        return hint_delete(b"k", ms, idempotency_key=b"name")
    return hint_put(b"k", value, ms, idempotency_key=b"name")


def after_late_copy(value, level=LEVEL):
    machine = new_machine(level)
    apply_hints(machine, Origin("n1", epoch=1, previous_epoch=0, first_sequence=1), copy_at(30, value), at=30)
    return machine


def status_of_next_write(machine, value):
    """Hand off the earlier copy and the next write. Reads at their node must predict the result."""
    overlay = Overlay()
    overlay.add(b"k", OverlayEntry(1, Stamp(10, 0, "n2", 1), value, b"name"))
    overlay.add(b"k", OverlayEntry(2, Stamp(20, 0, "n2", 2), b"second"))
    is_shown = overlay.visible_entry(machine, b"k") is not None

    before = machine.revision, machine.get(b"k")
    apply_hints(machine, Origin("n2", epoch=1, previous_epoch=0, first_sequence=1), copy_at(10, value))
    assert (machine.revision, machine.get(b"k")) == before

    origin = Origin("n2", epoch=1, previous_epoch=0, first_sequence=2)
    (result,) = apply_hints(load(machine.snapshot()), origin, hint_put(b"k", b"second", ms=20))
    assert is_shown == (result.status == APPLIED)
    return result.status


@either_kind
@pytest.mark.parametrize(
    ("level", "status"), [(EARLIEST_COPY - 1, SUPERSEDED), (EARLIEST_COPY, APPLIED), (LEVEL, APPLIED)]
)
def test_next_write_follows_a_late_copy_from_level_12(value, level, status):
    assert status_of_next_write(after_late_copy(value, level), value) == status


@either_kind
@either_level
def test_later_copy_does_not_raise_the_stamp(value, level):
    machine = after_late_copy(value, level)
    apply_hints(machine, Origin("n2", epoch=1, previous_epoch=0, first_sequence=1), copy_at(50, value))
    assert stamp_of(machine, b"k").ms == 30


@either_kind
@pytest.mark.parametrize(
    "later",
    [commands.put(b"k", b"v"), commands.delete(b"k"), commands.delete_range(b"", None)],
    ids=["put", "delete", "delete range"],
)
@either_level
def test_write_at_quorum_after_the_late_copy_keeps_its_stamp(value, later, level):
    machine = after_late_copy(value, level)
    apply(machine, later, at=40)
    assert status_of_next_write(machine, value) == SUPERSEDED


@either_kind
@either_level
def test_hint_after_the_late_copy_keeps_its_stamp(value, level):
    machine = after_late_copy(value, level)
    apply_hints(machine, Origin("n3", epoch=1, previous_epoch=0, first_sequence=1), hint_put(b"k", b"other", ms=40))
    assert status_of_next_write(machine, value) == SUPERSEDED


@either_level
def test_renewed_value_is_backdated_too(level):
    machine = after_late_copy(b"first", level)
    apply(machine, commands.atomic_batch((), [steps.Expire((b"k",), 9_000, steps.ALWAYS)]), at=40, clock_ms=1)
    assert status_of_next_write(machine, b"first") == APPLIED


def test_copy_at_quorum_keeps_its_stamp():
    machine = new_machine()
    apply(machine, commands.put(b"k", b"first", idempotency_token=b"name"), at=30)
    assert status_of_next_write(machine, b"first") == SUPERSEDED


def test_another_request_under_the_same_name_is_no_copy():
    assert status_of_next_write(after_late_copy(b"first"), b"different") == SUPERSEDED


def hand_off(machine, node, *hints, at=0):
    return apply_hints(machine, Origin(node, epoch=1, previous_epoch=0, first_sequence=1), *hints, at=at)


@either_kind
@pytest.mark.parametrize(("ms", "status"), [(15, APPLIED), (25, SUPERSEDED)])
def test_next_write_must_follow_the_write_that_the_late_copy_has_replaced(value, ms, status):
    machine = new_machine()
    apply(machine, commands.put(b"k", b"replaced"), at=ms)
    hand_off(machine, "n1", copy_at(30, value))
    assert status_of_next_write(machine, value) == status


def test_next_write_follows_many_late_copies_of_its_client():
    machine = new_machine()
    hand_off(machine, "n1", *(hint_put(b"k", b"v", ms=30, counter=n, idempotency_key=b"%d" % n) for n in range(50)))

    hints = [
        *(hint_put(b"k", b"v", ms=10, counter=n, idempotency_key=b"%d" % n) for n in range(50)),
        hint_put(b"k", b"last", ms=20),
    ]
    overlay = Overlay()
    for position, hint in enumerate(hints, 1):
        stamp = Stamp(hint.ms, hint.counter, "n2", position)
        overlay.add(b"k", OverlayEntry(position, stamp, hint.value, hint.idempotency_key))
    assert overlay.record(machine, b"k").value == b"last"

    hand_off(machine, "n2", *hints)
    assert machine.get(b"k").value == b"last"


def test_replaced_write_still_counts_after_its_name_has_expired():
    machine = small_machine(idempotency_window_ms=100)
    hand_off(machine, "n3", hint_put(b"k", b"replaced", ms=25, idempotency_key=b"other name"), at=25)
    hand_off(machine, "n1", copy_at(30, b"first"), at=100)
    apply(machine, commands.put(b"other", b""), at=150)

    assert b"other name" not in machine.idempotency_keys
    assert status_of_next_write(machine, b"first") == SUPERSEDED


def test_key_with_many_names_keeps_its_highest_stamp_while_they_expire():
    stamps = HintStamps()
    for ms in range(100, 0, -1):
        stamps.add(b"%d" % ms, b"k", (ms, 0, "n1", 1), LOWEST_STAMP)

    for ms in range(1, 101):
        assert stamps.highest(b"k", {}) == (100, 0, "n1", 1)
        stamps.expire(b"%d" % ms)


def test_name_expires_without_a_scan_of_the_other_stamps_of_its_key():
    compared = []

    class CountedStamp(tuple):
        __hash__ = tuple.__hash__

        def __eq__(self, other):
            compared.append(other)
            return super().__eq__(other)

    stamps = HintStamps()
    for ms in range(1, 1_001):
        stamps.add(b"%d" % ms, b"k", CountedStamp((ms, 0, "n1", 1)), LOWEST_STAMP)
    compared.clear()

    stamps.expire(b"500")
    assert len(compared) < 50


def test_delete_is_backdated_after_its_tombstone_is_dropped():
    machine = small_machine(tombstones_max=1)
    hand_off(machine, "n1", copy_at(30, None))
    (lease,) = apply(machine, commands.grant(5_000))
    apply(machine, commands.PutLeased(b"other", b"", None, lease.revision), commands.Revoke(lease.revision))

    assert machine.inspect(b"k") == (0, 0)
    assert status_of_next_write(machine, None) == APPLIED


def test_expired_value_is_backdated_without_a_delete_mark():
    machine = after_late_copy(b"first")
    apply(machine, commands.atomic_batch((), [steps.Expire((b"k",), 5, steps.ALWAYS)]), at=40, clock_ms=1)
    apply(machine, commands.ExpireKeys(10), at=50, clock_ms=11)

    assert machine.get(b"k") is None
    assert status_of_next_write(machine, b"first") == APPLIED
    assert contents_of(machine.snapshot())["delete_marks"] == []


def test_copy_from_before_auth_was_enabled_backdates_that_of_a_user():
    machine = new_machine()
    hand_off(machine, "n1", hint_put(b"k", b"first", ms=30, idempotency_key=user_scoped_key("app", b"name")))
    assert status_of_next_write(machine, b"first") == APPLIED


def test_step_back_does_not_let_a_copy_backdate_a_write_at_quorum():
    machine = after_late_copy(b"first")
    apply(machine, commands.put(b"k", b"v"), at=40)
    machine.contents.step_clock((25, 0, "n1", 0))
    assert status_of_next_write(machine, b"first") == SUPERSEDED


def test_stamp_from_before_a_step_back_does_not_prevent_backdating():
    machine = new_machine()
    hand_off(machine, "n3", hint_put(b"k", b"v", ms=9_000, idempotency_key=b"other name"), at=9_000)
    machine.contents.step_clock((15, 0, "n1", 0))
    hand_off(machine, "n1", copy_at(30, b"first"))
    assert status_of_next_write(machine, b"first") == APPLIED


def test_state_of_format_7_gets_stamps_and_format_8_when_the_level_rises():
    machine = load(after_late_copy(b"first", HINT_STAMPS - 1).snapshot())
    assert contents_of(machine.snapshot())["header"]["format"] == 7

    apply(machine, commands.set_setting(FEATURE_LEVEL, HINT_STAMPS), commands.put(b"other", b""), at=40)
    hand_off(machine, "n3", hint_put(b"other", b"v", ms=50, idempotency_key=b"other name"))

    snapshot = contents_of(machine.snapshot())
    assert snapshot["header"]["format"] == 8
    assert [row[8:] for row in snapshot["idempotency_keys"]] == [
        [],
        [[0xAF93053850CE50D6, [50, 0, "n3", 1], [40, 0, "n1", 0]]],
    ]
    assert status_of_next_write(load(machine.snapshot()), b"first") == APPLIED


def test_open_snapshot_does_not_see_later_stamps():
    machine = after_late_copy(b"first")
    frames = machine.snapshot()
    hand_off(machine, "n3", hint_put(b"k", b"superseded", ms=25), copy_at(26, b"first"))
    assert status_of_next_write(load(frames), b"first") == APPLIED


@pytest.mark.parametrize("field", range(3))
@pytest.mark.parametrize("wrong", [None, [-1, 0, "", 0], [0, 0, 0, 0]], ids=str)
def test_snapshot_with_a_malformed_stamp_is_refused(field, wrong):
    frames = dict(map(msgpack.unpackb, after_late_copy(b"first").snapshot()))
    ((*_, stamps),) = frames[IDEMPOTENCY_KEYS_FRAME]
    stamps[field] = wrong

    with pytest.raises(CorruptSnapshot):
        load(map(msgpack.packb, frames.items()))
