"""A client's delete supersedes older hints, whether or not it finds a key, for as long as its mark is kept."""

import cProfile
import random
from functools import partial
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.model import commands
from kvstore.model.commands import MUST_EXIST, delete, delete_range, put
from kvstore.model.features import DELETE_MARKS, FEATURE_LEVEL, LEVEL, MANY_RANGE_MARKS
from kvstore.model.primitives import Stamp
from kvstore.state.base.digest import LOWEST_STAMP
from kvstore.state.ordering import delete_marks
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store.machines import apply, contents_of, load, new_machine, small_machine, with_settings

DELETES = [delete(b"k"), delete_range(b"j", b"l"), delete_range(b"", None)]
each_delete = pytest.mark.parametrize("op", DELETES, ids=["key", "range", "all keys"])


def supersedes(machine, ms, key=b"k"):
    """Whether a hint of that time would be superseded. A node that starts from a snapshot must agree."""
    verdicts = {each.is_superseded(key, Stamp(ms, 0, "n2", 1)) for each in (machine, load(machine.snapshot()))}
    (verdict,) = verdicts
    return verdict


@each_delete
def test_delete_of_nothing_supersedes_older_hints_and_takes_no_revision(op):
    machine = new_machine()
    apply(machine, op, at=100)
    assert (supersedes(machine, ms=99), supersedes(machine, ms=101)) == (True, False)
    assert (machine.revision, machine.changes(0, 10)) == (0, [])


def test_refused_delete_leaves_no_mark():
    machine = small_machine(changes_max=1)
    apply(machine, put(b"a", b""), put(b"b", b""), delete(b"k", MUST_EXIST), delete_range(b"", None), at=100)
    assert not supersedes(machine, ms=99)


def test_state_of_format_6_gets_marks_and_format_7_when_the_level_rises():
    machine = new_machine(DELETE_MARKS - 1)
    apply(machine, *DELETES, at=100)
    assert (machine.digest, supersedes(machine, ms=99)) == (0, False)
    assert contents_of(machine.snapshot())["header"]["format"] == 6

    machine = load(machine.snapshot())
    apply(machine, commands.set_setting(FEATURE_LEVEL, DELETE_MARKS), *DELETES[:2], at=200)
    snapshot = contents_of(machine.snapshot())
    assert snapshot["header"]["format"] == 7
    assert snapshot["delete_marks"] == [[0, b"k", [200, 0, "n1", 0]], [1, [b"j", b"l"], [200, 0, "n1", 0]]]


def test_snapshot_with_a_changed_mark_is_refused():
    machine = new_machine()
    apply(machine, delete(b"marked"), at=100)
    with pytest.raises(CorruptSnapshot, match="digest"):
        load(frame.replace(b"marked", b"masked") for frame in machine.snapshot())


def test_open_snapshot_does_not_see_later_marks():
    machine = small_machine(tombstones_max=1)
    apply(machine, delete(b"k"), at=100)
    frames = machine.snapshot()
    apply(machine, delete(b"other"), delete_range(b"a", b"b"))
    assert supersedes(load(frames), ms=99)


def test_expiries_do_not_displace_a_delete():
    machine = small_machine(tombstones_max=2)
    *_, lease = apply(machine, put(b"k", b"v"), delete(b"k"), commands.grant(5_000), at=100)
    apply(machine, *(commands.PutLeased(b"%d" % n, b"", None, lease.revision) for n in range(5)))
    apply(machine, commands.Revoke(lease.revision))

    assert machine.inspect(b"k") == (0, 0), "its tombstone is still there"
    assert supersedes(machine, ms=99)


@pytest.mark.parametrize(
    ("remove", "bound"), [(delete, 3), (lambda key: delete_range(key, key + b"/"), 1_000)], ids=["keys", "ranges"]
)
def test_least_recent_mark_is_dropped_beyond_the_bound(remove, bound):
    machine = small_machine(tombstones_max=3)
    apply(machine, *(remove(b"%d" % n) for n in (*range(bound), 0)), at=100)
    assert supersedes(machine, ms=99, key=b"1")

    machine = load(machine.snapshot())
    apply(machine, remove(b"k"))
    assert [supersedes(machine, ms=99, key=key) for key in (b"0", b"1", b"2", b"k")] == [True, False, True, True]


@pytest.mark.parametrize(
    "remove",
    [delete_range, partial(commands.DeleteKeys, keys_max=10, bytes_max=1_000)],
    ids=["delete_range", "DeleteKeys"],
)
def test_range_of_one_key_counts_as_a_key(remove):
    machine = new_machine()
    apply(machine, delete_range(b"j", b"l"), *(remove(b"%d" % n, b"%d\0" % n) for n in range(1_001)), at=100)
    assert [supersedes(machine, ms=99, key=key) for key in (b"k", b"0", b"0\0")] == [True, True, False]


def test_long_keys_are_bounded_in_bytes(monkeypatch):
    monkeypatch.setattr(delete_marks, "_MARKED_KEYS_BYTES_MIN", 10_000)
    machine = small_machine(tombstones_max=10)
    apply(machine, *(delete(b"%04000d" % n) for n in range(5)))
    assert len(contents_of(machine.snapshot())["delete_marks"]) == 2


def test_lowered_bound_is_reached_gradually():
    machine = new_machine()
    apply(machine, *(delete(b"%d" % n) for n in range(30)))
    machine = with_settings(machine, tombstones_max=2)

    for expected in (15, 2):
        apply(machine, delete(b"k"))
        assert len(contents_of(machine.snapshot())["delete_marks"]) == expected


@each_delete
def test_mark_from_the_future_counts_as_made_at_the_step_back(op):
    machine = new_machine()
    apply(machine, op, at=9_000_000)
    assert supersedes(machine, ms=101)

    machine.contents.step_clock((100, 0, "n1", 0))
    assert (supersedes(machine, ms=99), supersedes(machine, ms=101)) == (True, False)


KEYS = [b"", b"a", b"a\0", b"b", b"c", b"d"]


@given(st.lists(st.tuples(st.sampled_from(KEYS), st.sampled_from([*KEYS, None])), max_size=10))
def test_newest_of_the_kept_ranges_counts(ranges):
    marks = delete_marks.DeleteMarks()
    for now_ms, target in enumerate(ranges, 1):
        with mock.patch.object(delete_marks, "_RANGE_MARKS_MIN", 1):
            marks.add(target, (now_ms, 0, "", 0))
            marks.trim_ranges(3)

        kept = dict(marks.rows())
        assert len(kept) == min(len(set(ranges[:now_ms])), 3)
        for key in KEYS:
            covering = [stamp for (start, end), stamp in kept.items() if start <= key and (end is None or key < end)]
            assert marks.stamp_of(key) == max(covering, default=LOWEST_STAMP)


def prefix_deletes(count, stem=b"tmp/"):
    return [delete_range(b"%b%05d/" % (stem, number), b"%b%05d0" % (stem, number)) for number in range(count)]


@pytest.mark.parametrize(
    ("level", "tombstones_max", "kept"), [(MANY_RANGE_MARKS - 1, 1_500, 1_000), (LEVEL, 1_500, 1_500)]
)
def test_ranges_have_the_bound_of_keys(level, tombstones_max, kept):
    machine = with_settings(new_machine(level), tombstones_max=tombstones_max)
    apply(machine, delete_range(b"j", b"l"), *prefix_deletes(kept - 1), at=100)
    assert supersedes(machine, ms=99)

    apply(machine, delete_range(b"y", b"z"), at=200)
    assert not supersedes(machine, ms=99)


def test_long_ranges_are_bounded_in_bytes(monkeypatch):
    monkeypatch.setattr(delete_marks, "_MARKED_KEYS_BYTES_MIN", 0)
    monkeypatch.setattr(delete_marks, "_RANGE_MARKS_MIN", 1)
    machine = with_settings(new_machine(), tombstones_max=100)
    apply(machine, *prefix_deletes(100, b"x" * 1_274), at=100)
    assert len(machine.contents.delete_marks) == 100 * 256 // 2_560


def test_dropped_ranges_release_their_memory():
    machine = with_settings(new_machine(), tombstones_max=1_000)
    deletes = prefix_deletes(5_000)
    random.Random(1).shuffle(deletes)
    apply(machine, *deletes, at=100)
    assert len(machine.contents.delete_marks._newest_range._starts) < 3 * 1_000


def test_range_delete_and_the_next_hint_cost_the_same_among_many_ranges():
    def calls_among(count):
        machine = new_machine()
        apply(machine, *(delete_range(b"%d/" % n, b"%d0" % n) for n in range(count)), at=100)
        with cProfile.Profile() as profile:
            apply(machine, delete_range(b"j", b"l"), at=200)
            assert machine.is_superseded(b"k", Stamp(1, 0, "n2", 1))
        return sum(entry.callcount for entry in profile.getstats())

    assert calls_among(1_000) < 2 * calls_among(1)
