"""Of the copies of a named write at level ONE, the earliest stamp counts."""

import pytest

from kvstore.model import commands, steps
from kvstore.model.commands import Origin
from kvstore.model.features import EARLIEST_COPY, LEVEL
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, SUPERSEDED
from kvstore.node.local.overlay import Overlay, OverlayEntry
from tests.support.store.machines import apply, apply_hints, hint_delete, hint_put, load, new_machine

either_kind = pytest.mark.parametrize("value", [b"first", None])


def copy_at(ms, value):
    return hint_delete(b"k", ms, 0, b"name") if value is None else hint_put(b"k", value, ms, 0, b"name")


def after_late_copy(value, level=LEVEL):
    machine = new_machine(level)
    apply_hints(machine, Origin("n1", 1, 0, 1), copy_at(30, value), at=30)
    return machine


def status_of_next_write(machine, value):
    """Hand off the earlier copy and the next write. Reads at their node must predict the result."""
    overlay = Overlay()
    overlay.add(b"k", OverlayEntry(1, Stamp(10, 0, "n2", 1), value, b"name"))
    overlay.add(b"k", OverlayEntry(2, Stamp(20, 0, "n2", 2), b"second"))
    is_shown = overlay.visible_entry(machine, b"k") is not None

    before = machine.revision, machine.get(b"k")
    apply_hints(machine, Origin("n2", 1, 0, 1), copy_at(10, value))
    assert (machine.revision, machine.get(b"k")) == before

    (result,) = apply_hints(load(machine.snapshot()), Origin("n2", 1, 0, 2), hint_put(b"k", b"second", 20))
    assert is_shown == (result.status == APPLIED)
    return result.status


@either_kind
@pytest.mark.parametrize(("level", "status"), [(EARLIEST_COPY - 1, SUPERSEDED), (EARLIEST_COPY, APPLIED)])
def test_next_write_follows_a_late_copy_from_level_12(value, level, status):
    assert status_of_next_write(after_late_copy(value, level), value) == status


@either_kind
def test_later_copy_does_not_raise_the_stamp(value):
    machine = after_late_copy(value)
    apply_hints(machine, Origin("n2", 1, 0, 1), copy_at(50, value))
    assert machine.stamp_of(b"k").ms == 30


@either_kind
@pytest.mark.parametrize("later", [commands.put(b"k", b"v"), commands.delete(b"k"), commands.delete_range(b"", None)])
def test_write_at_quorum_after_the_late_copy_keeps_its_stamp(value, later):
    machine = after_late_copy(value)
    apply(machine, later, at=40)
    assert status_of_next_write(machine, value) == SUPERSEDED


@either_kind
def test_hint_after_the_late_copy_keeps_its_stamp(value):
    machine = after_late_copy(value)
    apply_hints(machine, Origin("n3", 1, 0, 1), hint_put(b"k", b"other", 40))
    assert status_of_next_write(machine, value) == SUPERSEDED


def test_renewed_value_is_backdated_too():
    machine = after_late_copy(b"first")
    apply(machine, commands.atomic_batch((), [steps.Expire((b"k",), 9_000, steps.ALWAYS)]), at=40, clock_ms=1)
    assert status_of_next_write(machine, b"first") == APPLIED


def test_copy_at_quorum_keeps_its_stamp():
    machine = new_machine()
    apply(machine, commands.put(b"k", b"first", None, b"name"), at=30)
    assert status_of_next_write(machine, b"first") == SUPERSEDED


def test_another_request_under_the_same_name_is_no_copy():
    assert status_of_next_write(after_late_copy(b"first"), b"different") == SUPERSEDED
