"""Applying level ONE writes (hints): the newer stamp wins, whatever the order of arrival."""

from typing import Any, NamedTuple

import pytest

from kvstore.limits import NAME_CHARS_MAX
from kvstore.model.commands import (
    KIND_CLOCK,
    KIND_HINTS,
    KIND_OPS,
    Command,
    Op,
    Origin,
    UnknownCommand,
    close_session,
    decode,
    delete,
    open_session,
    put,
)
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, DUPLICATE, NOT_FOUND, SUPERSEDED, OpResult, Record
from kvstore.state.machine import Machine
from kvstore.state.retries.applied_hints import AppliedHints
from tests.support.store import wire
from tests.support.store.machines import (
    apply,
    apply_hints,
    contents_of,
    hint_delete,
    hint_put,
    new_machine,
    small_machine,
    stamp_of,
)

SUPERSEDED_RESULT = OpResult(SUPERSEDED, 0, 0)
DRIFT_MS = 1_000


def hand_off(machine: Machine, *ops: Op, at: int = 0, node: str = "n2", wall_ms: int = 0) -> list[OpResult]:
    """Apply `ops` as the next hints of `node`."""
    mark = machine.origins.hint_progress(node)[1]
    origin = Origin(node, epoch=7, previous_epoch=0, first_sequence=mark + 1, wall_ms=wall_ms)
    return apply_hints(machine, origin, *ops, at=at)


def test_applied_hint_keeps_its_nodes_stamp_and_its_sequence_number() -> None:
    machine = new_machine()
    apply(machine, put(b"other", b""), at=5_000)

    results = hand_off(
        machine, hint_put(b"a", b"1", ms=4_990, counter=3), hint_put(b"b", b"2", ms=5_600, counter=0), at=5_001
    )

    assert results == [OpResult(APPLIED, 2, 1), OpResult(APPLIED, 3, 1)]
    assert machine.get(b"a") == Record(b"1", 2, 2, 1, 0, Stamp(4_990, 3, "n2", 1))
    assert machine.get(b"b") == Record(b"2", 3, 3, 1, 0, Stamp(5_600, 0, "n2", 2))


def test_an_older_hint_does_not_overwrite_a_newer_write() -> None:
    for clients_write in (True, False):
        machine = new_machine()
        if clients_write:
            apply(machine, put(b"k", b"new"), at=1_000)
        else:
            hand_off(machine, hint_put(b"k", b"new", ms=1_000), at=1_000, node="n3")
        before = (machine.revision, machine.digest, machine.get(b"k"))

        results = hand_off(machine, hint_put(b"k", b"old", ms=999), hint_delete(b"k", ms=999, counter=9), at=1_001)

        assert results == [SUPERSEDED_RESULT, SUPERSEDED_RESULT]
        assert (machine.revision, machine.digest, machine.get(b"k")) == before
        assert machine.origins.hint_progress("n2") == (7, 2)


def test_a_newer_hint_overwrites() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"old"), at=1_000)
    assert hand_off(machine, hint_put(b"k", b"new", ms=1_000, counter=1)) == [OpResult(APPLIED, 2, 2)]
    assert machine.get(b"k") == Record(b"new", 1, 2, 2, 0, Stamp(1_000, 1, "n2", 1))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param((1_000, 0, "n2"), (1_001, 0, "n1"), id="time"),
        pytest.param((1_000, 0, "n2"), (1_000, 1, "n1"), id="counter"),
        pytest.param((1_000, 0, "n1"), (1_000, 0, "n2"), id="node"),
    ],
)
def test_stamps_order_by_time_counter_and_node_not_arrival(
    one: tuple[int, int, str], other: tuple[int, int, str]
) -> None:
    contents = []
    for first, second in ((one, other), (other, one)):
        machine = new_machine()
        for ms, counter, node in (first, second):
            hand_off(machine, hint_put(b"k", node.encode(), ms=ms, counter=counter), at=900, node=node)
        contents.append(machine.get(b"k"))

    assert [each is not None and each.value for each in contents] == [other[2].encode()] * 2


def test_a_deleted_key_is_not_resurrected_by_an_older_hint() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"v"), at=1_000)
    apply(machine, delete(b"k"), at=1_010)
    before = (machine.revision, machine.digest)
    assert stamp_of(machine, b"k") == Stamp(1_010, 0, "n1", 0)

    results = hand_off(machine, hint_put(b"k", b"old", ms=1_005), hint_delete(b"k", ms=1_009), at=1_020)
    assert results == [SUPERSEDED_RESULT, SUPERSEDED_RESULT]
    assert (machine.revision, machine.digest, machine.get(b"k"), len(machine.contents.tombstones)) == (*before, None, 1)

    assert hand_off(machine, hint_put(b"k", b"new", ms=1_011), at=1_020) == [OpResult(APPLIED, 3, 1)]
    assert len(machine.contents.tombstones) == 0


def test_hint_below_stamp_floor_cannot_create_a_key_at_level_10() -> None:
    machine = small_machine(level=10, tombstones_max=1)
    apply(machine, put(b"a", b""), put(b"b", b""), at=1_000)
    apply(machine, delete(b"a"), at=1_010)
    apply(machine, delete(b"b"), at=1_020)
    assert (
        machine.contents.stamp_floor
        == stamp_of(machine, b"a")
        == stamp_of(machine, b"never")
        == Stamp(1_010, 0, "n1", 0)
    )

    results = hand_off(
        machine,
        hint_put(b"a", b"old", ms=1_009),
        hint_put(b"never", b"old", ms=1_009),
        hint_delete(b"never", ms=1_009),
        hint_put(b"never", b"new", ms=1_011),
        at=1_030,
    )
    assert results == [SUPERSEDED_RESULT, SUPERSEDED_RESULT, SUPERSEDED_RESULT, OpResult(APPLIED, 5, 1)]

    # An existing key has its own stamp, so the floor does not apply to it.
    origin = Origin("n3", epoch=8, previous_epoch=0, first_sequence=1)
    apply_hints(machine, origin, hint_put(b"present", b"1", ms=1_100), at=1_030)
    apply(machine, put(b"x", b""), at=1_040)
    apply(machine, delete(b"x"), delete(b"never"), at=2_000)
    assert machine.contents.stamp_floor > Stamp(1_100, 0, "n3", 1)
    origin = Origin("n3", epoch=8, previous_epoch=0, first_sequence=2)
    results = apply_hints(machine, origin, hint_put(b"present", b"2", ms=1_101))
    assert results == [OpResult(APPLIED, machine.revision, 2)]


def test_dropping_a_tombstone_with_an_older_stamp_does_not_lower_the_floor() -> None:
    machine = small_machine(tombstones_max=1)
    apply(machine, put(b"a", b""), at=1_000)
    apply(machine, delete(b"a"), at=1_010)

    # Applied later but with an older stamp, which no stamp of that key supersedes.
    hand_off(machine, hint_delete(b"b", ms=500), at=1_020)
    assert machine.contents.stamp_floor == Stamp(1_010, 0, "n1", 0)

    apply(machine, put(b"c", b""), delete(b"c"), at=1_030)
    assert machine.contents.stamp_floor == Stamp(1_010, 0, "n1", 0)


def test_deleting_an_absent_key_takes_a_revision_and_leaves_a_tombstone() -> None:
    machine = new_machine()
    digest = machine.digest
    assert hand_off(machine, hint_delete(b"k", ms=1_000), at=1_000) == [OpResult(APPLIED, 1, 0)]
    assert (machine.revision, len(machine.contents.tombstones), len(machine)) == (1, 1, 0)
    assert machine.digest != digest
    assert stamp_of(machine, b"k") == Stamp(1_000, 0, "n2", 1)

    assert hand_off(machine, hint_put(b"k", b"old", ms=999), at=1_001, node="n3") == [SUPERSEDED_RESULT]
    assert hand_off(machine, hint_delete(b"k", ms=1_002), at=1_002) == [OpResult(APPLIED, 2, 0)]
    assert (len(machine.contents.tombstones), stamp_of(machine, b"k")) == (1, Stamp(1_002, 0, "n2", 2))
    assert contents_of(machine.snapshot())["tombstones"] == [[b"k", [1_002, 0, "n2", 2], 2]]


def test_tombstones_of_hints_are_bounded_like_others() -> None:
    machine = small_machine(tombstones_max=3)
    hand_off(machine, *(hint_delete(b"%d" % number, ms=1_000 + number) for number in range(10)), at=1_000)
    assert len(machine.contents.tombstones) == 3
    assert machine.contents.stamp_floor == Stamp(1_006, 0, "n2", 7)


def test_hint_stamp_is_ahead_of_its_entry_by_at_most_the_drift_limit() -> None:
    machine = new_machine()
    for ms, bounded in ((5_999, 5_999), (6_000, 6_000), (6_001, 6_000), (2**60, 6_000)):
        fresh = new_machine()
        hand_off(fresh, hint_put(b"k", b"v", ms=ms), at=5_000)
        assert stamp_of(fresh, b"k") == Stamp(bounded, 0, "n2", 1)

    hand_off(machine, hint_put(b"past", b"v", ms=1), at=5_000)
    assert stamp_of(machine, b"past") == Stamp(1, 0, "n2", 1)


def test_hint_stamp_is_capped_at_its_entry_when_log_time_is_ahead_of_the_clock() -> None:
    machine = new_machine()
    apply(machine, at=9_000)
    hand_off(machine, hint_put(b"k", b"v", ms=20_000), at=5_000, wall_ms=5_000)
    assert stamp_of(machine, b"k") == Stamp(9_000, 1, "n2", 1)


def test_a_node_whose_clock_is_far_ahead_does_not_drive_log_time() -> None:
    machine = new_machine()
    session = apply(machine, open_session(), at=5_000)[0].revision

    for number in range(600):
        at = 5_000 + number
        hand_off(machine, hint_put(b"k", b"%d" % number, ms=at + 10_000_000), at=at, wall_ms=at)
        assert machine.last_stamp.ms <= at + DRIFT_MS
        assert machine.get(b"k").value == b"%d" % number  # type: ignore[union-attr]

    idempotency_token = (session, 1, 1)
    assert apply(machine, put(b"other", b"", idempotency_token=idempotency_token), at=5_600)[0].status == APPLIED


def test_hints_of_a_node_whose_clock_is_far_ahead_keep_their_order() -> None:
    machine = new_machine()
    results = hand_off(
        machine,
        hint_put(b"k", b"1", ms=6_000, counter=7),
        hint_put(b"k", b"2", ms=6_001, counter=5),
        hint_put(b"k", b"3", ms=6_002, counter=0),
        at=5_000,
    )
    results += hand_off(machine, hint_put(b"k", b"4", ms=6_003, counter=0), at=5_000)

    assert results == [OpResult(APPLIED, number, number) for number in (1, 2, 3, 4)]
    record = machine.get(b"k")
    assert record is not None
    assert record.value == b"4"


def test_client_write_is_stamped_above_every_applied_hint() -> None:
    machine = new_machine()
    hand_off(machine, hint_put(b"k", b"ahead", ms=5_900, counter=4), at=5_000)
    assert machine.last_stamp == Stamp(5_900, 4, "n2", 1)

    assert apply(machine, put(b"k", b"later"), at=5_001) == [OpResult(APPLIED, 2, 2)]
    assert stamp_of(machine, b"k") == machine.last_stamp == Stamp(5_900, 5, "n1", 0)

    # So a hint stamped between the two is older than the acknowledged write.
    assert hand_off(machine, hint_put(b"k", b"between", ms=5_900, counter=4), at=5_002) == [SUPERSEDED_RESULT]


def test_superseded_hint_raises_stamp_but_duplicate_does_not() -> None:
    machine = new_machine()
    apply(machine, at=5_000)
    hand_off(machine, hint_put(b"k", b"new", ms=5_900), at=5_000)
    hand_off(machine, hint_put(b"k", b"old", ms=5_800), at=5_000, node="n3")
    assert machine.last_stamp.ms == 5_900

    entry = Stamp(6_000, 0, "n1", 0)
    apply_hints(
        machine, Origin("n2", epoch=7, previous_epoch=0, first_sequence=1), hint_put(b"k", b"new", ms=6_500), at=6_000
    )
    assert machine.last_stamp == entry


def test_one_batch_can_hold_applied_superseded_and_duplicate_hints() -> None:
    machine = new_machine()
    apply(machine, put(b"new", b"x"), put(b"old", b"x"), at=1_000)
    first = [hint_put(b"a", b"1", ms=1_001), hint_put(b"a", b"2", ms=1_002)]
    hand_off(machine, *first)
    before = machine.revision

    results = apply_hints(
        machine,
        Origin("n2", epoch=7, previous_epoch=0, first_sequence=1),
        *first,
        hint_put(b"new", b"late", ms=900),
        hint_delete(b"old", ms=1_003),
        hint_put(b"old", b"again", ms=1_004),
        hint_delete(b"nowhere", ms=1_005),
        hint_put(b"nowhere", b"late", ms=1_004),
    )

    assert results == [
        OpResult(DUPLICATE, 0, 0),
        OpResult(DUPLICATE, 0, 0),
        SUPERSEDED_RESULT,
        OpResult(APPLIED, before + 1, 0),
        OpResult(APPLIED, before + 2, 1),
        OpResult(APPLIED, before + 3, 0),
        SUPERSEDED_RESULT,
    ]
    assert machine.origins.hint_progress("n2") == (7, 7)


def test_per_key_digests_sum_to_the_machines_digest() -> None:
    machine = new_machine()
    apply(machine, put(b"a", b"1"), put(b"b", b"2"), at=1_000)
    hand_off(
        machine, hint_put(b"c", b"3", ms=1_100), hint_delete(b"a", ms=1_100), hint_delete(b"d", ms=1_100), at=1_000
    )

    seen = {key: machine.inspect(key) for key in (b"a", b"b", b"c", b"d", b"never")}
    assert [revision for revision, _ in seen.values()] == [4, 2, 3, 5, 0]
    assert seen[b"never"] == (0, 0)
    marks = machine.contents.delete_marks.digest
    assert (sum(digest for _, digest in seen.values()) + marks) % 2**64 == machine.digest


class RawEntry(NamedTuple):
    """The parts of a log entry, which may be malformed."""

    kind: int
    ops: Any
    stamp: Any
    session: Any
    origin: Any


def command(*ops: Any, stamp: Any = None, origin: Any = None, session: Any = None) -> RawEntry:
    return RawEntry(KIND_OPS if origin is None else KIND_HINTS, ops, stamp or Stamp(5, 0, "n1", 0), session, origin)


VALID_ORIGIN = Origin("n2", epoch=7, previous_epoch=0, first_sequence=1)


@pytest.mark.parametrize(
    "broken",
    [
        pytest.param(command((0, b"k", b"v", 1, 0), origin=VALID_ORIGIN), id="put too short"),
        pytest.param(command((0, b"k", b"v", 1, 0, None, None), origin=VALID_ORIGIN), id="put too long"),
        pytest.param(command((0, b"k", 1, 0, None), origin=VALID_ORIGIN), id="put without a value"),
        pytest.param(command((1, b"k", b"v", 1, 0, None), origin=VALID_ORIGIN), id="delete with a value"),
        pytest.param(command((1, b"k", 1, 0), origin=VALID_ORIGIN), id="delete too short"),
        pytest.param(command((2, b"k", 1, 0, None), origin=VALID_ORIGIN), id="unknown hint"),
        pytest.param(command(open_session(), origin=VALID_ORIGIN), id="open session"),
        pytest.param(command(close_session(1), origin=VALID_ORIGIN), id="close session"),
        pytest.param(command(put(b"k", b"v"), origin=VALID_ORIGIN), id="plain put"),
        pytest.param(command((0, "k", b"v", 1, 0, None), origin=VALID_ORIGIN), id="key as text"),
        pytest.param(command((0, b"k", None, 1, 0, None), origin=VALID_ORIGIN), id="no value"),
        pytest.param(command((0, b"k", b"v", -1, 0, None), origin=VALID_ORIGIN), id="negative time"),
        pytest.param(command((0, b"k", b"v", 1, -1, None), origin=VALID_ORIGIN), id="negative counter"),
        pytest.param(command((0, b"k", b"v", 1.0, 0, None), origin=VALID_ORIGIN), id="time as float"),
        pytest.param(command((0, b"k", b"v", True, 0, None), origin=VALID_ORIGIN), id="time as boolean"),
        pytest.param(command((0, b"k", b"v", 2**63, 0, None), origin=VALID_ORIGIN), id="time too high"),
        pytest.param(command((0, b"k", b"v", 1, 2**64 - 1, None), origin=VALID_ORIGIN), id="counter too high"),
        pytest.param(command((0, b"k", b"v", 1, 0, b""), origin=VALID_ORIGIN), id="empty token"),
        pytest.param(command((0, b"k", b"v", 1, 0, b"x" * 257), origin=VALID_ORIGIN), id="token too long"),
        pytest.param(command((0, b"k", b"v", 1, 0, "once"), origin=VALID_ORIGIN), id="token as text"),
        pytest.param(command((0, b"k", b"v", 1, 0, (1, 1, 1)), origin=VALID_ORIGIN), id="token of a session"),
        pytest.param(command(origin=Origin("n2", 0, 0, 1)), id="epoch zero"),
        pytest.param(command(origin=Origin("n2", 7, 0, 0)), id="sequence zero"),
        pytest.param(command(origin=Origin("n2", 7, -1, 1)), id="negative previous epoch"),
        pytest.param(command(origin=Origin("n2", -7, 0, 1)), id="negative epoch"),
        pytest.param(command(origin=Origin("n2", True, 0, 1)), id="epoch as boolean"),
        pytest.param(command(origin=Origin(b"n2", 7, 0, 1)), id="node as bytes"),  # type: ignore[arg-type]
        pytest.param(command(origin=Origin("", 7, 0, 1)), id="empty node"),
        pytest.param(command(origin=Origin("n" * (NAME_CHARS_MAX + 1), 7, 0, 1)), id="node too long"),
        pytest.param(command(origin=VALID_ORIGIN, session=1), id="session"),
        pytest.param(command(origin=VALID_ORIGIN)._replace(kind=KIND_OPS), id="operations with an origin"),
        pytest.param(command()._replace(kind=KIND_HINTS), id="hints without an origin"),
        pytest.param(command(put(b"k", b"v"))._replace(kind=KIND_CLOCK), id="clock step with operations"),
        pytest.param(command()._replace(kind=3), id="unknown kind"),
        pytest.param(command(stamp=Stamp(1, 2**63, "n1", 0)), id="stamp counter too high"),
        pytest.param(command(stamp=Stamp(2**64 - 1, 0, "n1", 0)), id="stamp time too high"),
        pytest.param(command(stamp=Stamp(1, 0, "n1", 2**63)), id="stamp sequence too high"),
    ],
)
def test_malformed_command_changes_nothing_even_after_valid_operations(broken: RawEntry) -> None:
    machine = new_machine()
    apply(
        machine,
        open_session(),
        put(b"k", b"v", idempotency_token=b"once"),
        put(b"k", b"w", idempotency_token=(1, 1, 1)),
        at=1_000,
    )
    hand_off(machine, hint_put(b"k", b"x", ms=1_001))
    before = list(machine.snapshot())

    good: Any = (
        hint_put(b"k", b"y", ms=1_002) if broken.origin is not None else put(b"k", b"y", idempotency_token=(1, 2, 2))
    )
    for ops in (broken.ops, [good, *broken.ops]):
        with pytest.raises(UnknownCommand):
            machine.apply(machine.applied_index + 1, 1, decode(wire.entry(*broken._replace(ops=ops))))

    assert list(machine.snapshot()) == before


def test_the_longest_name_and_the_highest_stamp_are_applied_and_restored() -> None:
    machine = new_machine()
    node = "n" * NAME_CHARS_MAX
    highest = 2**63 - 1

    machine.apply(2, 1, Command(KIND_OPS, [put(b"a", b"")], Stamp(highest, highest, node, highest)))
    origin = Origin(node, epoch=2**64 - 1, previous_epoch=0, first_sequence=1)
    machine.apply(3, 1, decode(wire.entry(*command(hint_put(b"b", b"", ms=highest, counter=highest), origin=origin))))
    apply(machine, put(b"c", b""), delete(b"nothing"))

    assert machine.origins.hint_progress(node) == (2**64 - 1, 1)
    assert len(contents_of(machine.snapshot())["origins"]) == 1
    assert (machine.revision, apply(machine, delete(b"nothing"))) == (3, [OpResult(NOT_FOUND, 3, 0)])


def test_equal_results_of_consecutive_hints_take_one_row() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"newer"), at=5_000)
    assert hand_off(machine, *(hint_put(b"k", b"v", ms=ms) for ms in (1, 2, 3))) == [SUPERSEDED_RESULT] * 3
    assert list(machine.contents.origins.runs()) == [("n2", 7, 1, 3, SUPERSEDED, 0)]


@pytest.mark.parametrize(
    "row",
    [("", 1, 0), ("n" * (NAME_CHARS_MAX + 1), 1, 0), ("a", 1, 0), (b"n", 1, 0), ("n", 0, 0), ("n", 1, -1)],
    ids=["empty name", "name too long", "name twice", "name as bytes", "epoch zero", "negative mark"],
)
def test_snapshot_row_just_out_of_bounds_is_refused(row) -> None:
    hints = AppliedHints()
    for name in ("a", "n" * NAME_CHARS_MAX):
        hints.add_row((name, 1, 0))

    with pytest.raises((ValueError, TypeError)):
        hints.add_row(row)
