"""A listing at a past revision shows what remains of the deadline that each string had then."""

import msgpack
import pytest

from kvstore.errors import Compacted
from kvstore.model import commands, steps
from kvstore.model.features import PAST_DEADLINES, PINNED_KEY_PAGES
from kvstore.node.datatypes.keys import past_listing
from kvstore.node.queries import State
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.state.snapshots.snapshot_format import Frame
from kvstore.state.views.inventory import Counts, Position
from tests.support.store.machines import apply, contents_of, load, new_machine

START_MS = 1_700_000_000_000  # log time when the expiry clock reads 0


def batch(*to_apply):
    return commands.atomic_batch((), to_apply)


def expiring(key, ttl_ms=60_000):
    return batch(steps.Put((key,), b"v", ttl_ms))


def apply_at(machine, clock_ms, *ops):
    apply(machine, *ops, at=START_MS + clock_ms, clock_ms=clock_ms)


def listed(machine, revision, clock_ms, first=b"", limit=10):
    query = past_listing(b"", None, Position(first), limit, revision)
    return query.run(State(machine, None, "n1", machine.last_stamp, clock_ms))


def ttls(machine, revision, clock_ms):
    return {info.key: info.ttl_ms for info in listed(machine, revision, clock_ms).page}


CHANGES = {
    "put": commands.put(b"k", b"w"),
    "delete": commands.delete(b"k"),
    "range": commands.delete_range(b"a", b"z"),
    "renewal": expiring(b"k", 600_000),
    "expire": batch(steps.Expire((b"k",), 600_000, steps.ALWAYS)),
    "rename": batch(steps.Rename((b"k", b"new"), only_if_absent=0)),
    "other key": expiring(b"other"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_deadline_outlasts_a_change_and_a_snapshot(change):
    machine = new_machine()
    apply_at(machine, 1_000, expiring(b"k"))
    apply_at(machine, 5_000, CHANGES[change])
    apply_at(machine, 7_000, commands.put(b"k", b"last"))

    copy = load(machine.snapshot())

    assert list(copy.snapshot()) == list(machine.snapshot())
    for each in (machine, copy):
        assert ttls(each, revision=1, clock_ms=11_000) == {b"k": 50_000}


def test_expired_key_has_the_shortest_time_to_live():
    machine = new_machine()
    apply_at(machine, 1_000, expiring(b"k"))
    apply_at(machine, 70_000, commands.expire_keys(10))

    assert (machine.get(b"k"), ttls(machine, revision=1, clock_ms=70_000)) == (None, {b"k": 1})


def test_key_without_a_deadline_does_not_get_a_later_one():
    machine = new_machine()
    apply_at(machine, 1_000, commands.put(b"k", b"v"), commands.put(b"leased", b"v", ttl_ms=60_000))
    apply_at(machine, 2_000, expiring(b"k"))
    apply_at(machine, 3_000, commands.delete_range(b"a", b"z"))

    assert ttls(machine, revision=2, clock_ms=3_000) == {b"k": None, b"leased": None}


def test_deadlines_stay_with_their_changes_when_the_history_is_compacted():
    machine = new_machine()
    for number in range(1, 21):
        apply_at(machine, 1_000, expiring(b"k", number * 1_000))
    apply_at(machine, 1_000, commands.compact(15))

    assert [ttls(machine, revision, 1_000)[b"k"] for revision in (15, 16, 19)] == [15_000, 16_000, 19_000]
    with pytest.raises(Compacted):
        listed(machine, revision=14, clock_ms=1_000)


def test_pages_continue_and_count_the_strings_of_the_revision():
    machine = new_machine()
    apply_at(machine, 1_000, expiring(b"a"), expiring(b"b"), expiring(b"c"))
    apply_at(machine, 2_000, commands.delete_range(b"a", b"z"), expiring(b"d"))

    first = listed(machine, 3, 2_000, limit=2)
    apply_at(machine, 2_000, commands.compact(machine.revision - 1))
    second = listed(machine, 3, 2_000, first.following.name, limit=1)

    assert [info.key for info in first.page + second.page] == [b"a", b"b", b"c"]
    assert (first.counts, second.following) == (Counts(3, 0, 0), None)


def test_snapshot_below_the_level_has_no_deadlines_in_its_history():
    machine = new_machine(PAST_DEADLINES - 1)
    apply_at(machine, 1_000, expiring(b"k"), commands.delete(b"k"))

    assert [len(row) for row in contents_of(machine.snapshot())["history"]] == [4, 4]


@pytest.mark.parametrize(("level", "fields"), [(PINNED_KEY_PAGES - 1, 4), (PINNED_KEY_PAGES, 6)])
def test_history_has_the_time_of_a_lost_lease_only_from_its_level_on(level, fields):
    machine = new_machine(level)
    leased = commands.put(b"k", b"v", ttl_ms=60_000)
    apply_at(machine, 1_000, leased, leased, commands.delete(b"k"))

    assert [len(row) for row in contents_of(machine.snapshot())["history"]] == [4, fields, fields]
    assert ttls(machine, 1, 1_000) == {b"k": None}  # a read of a past revision shows only the lease


@pytest.mark.parametrize(
    ("level", "times"),
    [
        *((PAST_DEADLINES, times) for times in ([None], [None, -1], [None, 1.5], [None, 1, 1])),
        (PAST_DEADLINES - 1, [None, 1]),
    ],
)
def test_malformed_deadline_in_a_snapshot_is_refused(level, times):
    machine = new_machine(level)
    apply_at(machine, 1_000, commands.put(b"k", b"v"))
    *frames, history = machine.snapshot()
    kind, (row,) = msgpack.unpackb(history)
    assert kind == Frame.HISTORY

    with pytest.raises(CorruptSnapshot):
        load([*frames, msgpack.packb((kind, [row + times]))])


def test_refusal_for_too_many_changed_keys_names_no_oldest_revision(monkeypatch):
    monkeypatch.setattr("kvstore.state.past.PAST_KEYS_MAX", 1)
    machine = new_machine()
    apply_at(machine, 1_000, expiring(b"a"), expiring(b"b"), expiring(b"c"))

    with pytest.raises(Compacted, match="keys have changed") as refusal:
        listed(machine, revision=1, clock_ms=1_000)

    assert "revision" not in refusal.value.to_problem()
