"""The overlay: what a read at level ONE shows of this node's own pending writes."""

import pytest

from kvstore.model.commands import Origin, delete, put
from kvstore.model.primitives import Stamp
from kvstore.model.results import Record
from kvstore.node.local.overlay import Overlay, OverlayEntry, to_record
from tests.support.store.machines import apply, apply_hints, hint_delete, hint_put, new_machine, small_machine


def pending_write(position: int, ms: int, value: bytes | None = b"mine", node: str = "n1") -> OverlayEntry:
    return OverlayEntry(position, Stamp(ms, 0, node, position), value)


def test_a_read_shows_the_newest_pending_write_of_a_key_and_nothing_for_others() -> None:
    overlay = Overlay()
    machine = new_machine()
    overlay.add(b"k", pending_write(position=2, ms=10, value=b"first"))
    overlay.add(b"k", pending_write(position=3, ms=11, value=b"second"))

    assert overlay.visible_entry(machine, b"k").value == b"second"
    assert overlay.visible_entry(machine, b"other") is None
    assert len(overlay) == 1


def test_removing_an_applied_write_keeps_a_newer_pending_one_visible() -> None:
    overlay = Overlay()
    machine = new_machine()
    overlay.add(b"k", pending_write(position=2, ms=10))
    overlay.add(b"k", pending_write(position=3, ms=11))

    overlay.remove(b"k", position=2)
    assert overlay.visible_entry(machine, b"k").position == 3

    overlay.remove(b"k", position=3)
    assert overlay.visible_entry(machine, b"k") is None
    overlay.remove(b"k", position=3)
    assert (len(overlay), overlay.newest_position) == (0, 0)


def test_applied_write_leaves_a_range_that_was_read_before() -> None:
    overlay = Overlay()
    overlay.add(b"a", pending_write(position=2, ms=10))
    overlay.add(b"b", pending_write(position=3, ms=11))
    assert list(overlay.keys(b"", None)) == [b"a", b"b"]

    overlay.remove(b"a", position=2)
    assert list(overlay.keys(b"", None)) == [b"b"]


def test_pending_write_older_than_the_record_is_hidden() -> None:
    overlay = Overlay()
    machine = new_machine()
    apply(machine, put(b"k", b"theirs"), at=50)
    overlay.add(b"k", pending_write(position=2, ms=49))
    assert overlay.visible_entry(machine, b"k") is None

    overlay.add(b"k", pending_write(position=3, ms=51))
    assert overlay.visible_entry(machine, b"k").value == b"mine"


def test_pending_write_older_than_a_tombstone_is_hidden() -> None:
    overlay = Overlay()
    machine = new_machine()
    apply(machine, put(b"k", b"theirs"), at=50)
    apply(machine, delete(b"k"), at=60)
    overlay.add(b"k", pending_write(position=2, ms=55))
    assert overlay.visible_entry(machine, b"k") is None


@pytest.mark.parametrize(("level", "visible"), [(10, False), (11, True)])
def test_pending_write_below_the_tombstone_floor_is_visible_from_level_11(level: int, visible: bool) -> None:
    overlay = Overlay()
    machine = small_machine(level, tombstones_max=1)
    apply(machine, put(b"a", b"1"), put(b"b", b"1"), at=50)
    apply(machine, delete(b"a"), at=60)
    apply(machine, delete(b"b"), at=70)
    assert Stamp(*machine.contents.stamp_floor).ms == 60

    overlay.add(b"a", pending_write(position=2, ms=55))
    overlay.add(b"never there", pending_write(position=3, ms=55))
    overlay.add(b"later", pending_write(position=4, ms=65))
    shown = [overlay.visible_entry(machine, key) is not None for key in (b"a", b"never there", b"later")]
    assert shown == [visible, visible, True]


def test_pending_write_with_the_same_stamp_as_the_record_is_shown() -> None:
    """Only lower stamps are superseded. The overlay and the state machine must also agree on equal stamps."""
    machine = new_machine()
    overlay = Overlay()
    apply_hints(
        machine, Origin("n1", epoch=1, previous_epoch=0, first_sequence=1), hint_put(b"k", b"applied", ms=10), at=20
    )
    stamp = machine.get(b"k").stamp
    assert stamp == Stamp(10, 0, "n1", 1)

    overlay.add(b"k", OverlayEntry(2, stamp, b"mine"))
    assert overlay.visible_entry(machine, b"k") is not None

    overlay.add(b"k", OverlayEntry(2, Stamp(10, 0, "n0", 99), b"mine"))
    assert overlay.visible_entry(machine, b"k") is None


def test_duplicate_of_a_write_applied_by_another_node_is_hidden() -> None:
    """n2's delete was applied, so n1's delete with the same idempotency key has no effect, and n1's put is shown."""
    machine = new_machine()
    overlay = Overlay()
    overlay.add(b"k", pending_write(position=2, ms=10, value=b"mine"))
    overlay.add(b"k", OverlayEntry(3, Stamp(12, 0, "n1", 3), None, b"once"))
    assert overlay.visible_entry(machine, b"k").value is None

    apply_hints(
        machine,
        Origin("n2", epoch=1, previous_epoch=0, first_sequence=1),
        hint_delete(b"k", ms=9, idempotency_key=b"once"),
        at=20,
    )
    assert overlay.visible_entry(machine, b"k").value == b"mine"
    assert list(machine.string_names(b"", None, overrides=overlay.overrides(machine))) == [b"k"]

    apply_hints(
        machine,
        Origin("n1", epoch=1, previous_epoch=0, first_sequence=1),
        hint_put(b"k", b"mine", ms=10),
        hint_delete(b"k", ms=12, idempotency_key=b"once"),
        at=21,
    )
    assert machine.get(b"k").value == b"mine"


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        (b"", None, [b"a", b"b", b"d"]),
        (b"a", b"b", [b"a"]),
        (b"a\0", b"d", [b"b"]),
        (b"b", b"d\0", [b"b", b"d"]),
        (b"e", None, []),
    ],
    ids=["all", "first", "middle", "last two", "none"],
)
def test_range_shows_winning_pending_writes_in_order_within_bounds(start, end, expected) -> None:
    overlay = Overlay()
    machine = new_machine()
    apply(machine, put(b"c", b"theirs"), at=50)
    for position, key in enumerate((b"d", b"b", b"c", b"a")):
        overlay.add(key, pending_write(position, ms=40))

    page, _, _ = machine.range(start, end, limit=9, bytes_max=99, overrides=overlay.overrides(machine))
    assert [key for key, record in page if record.value == b"mine"] == expected


def test_a_pending_write_has_no_revision_yet_and_a_pending_delete_no_record() -> None:
    assert to_record(pending_write(position=2, ms=10)) == Record(
        b"mine", create_revision=0, mod_revision=0, version=0, lease=0, stamp=Stamp(10, 0, "n1", 2)
    )
    assert to_record(pending_write(position=2, ms=10, value=None)) is None
