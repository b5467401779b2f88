"""Expiry, eviction and the end of a lease remove one value. They are no later write that supersedes a hint."""

import msgpack
import pytest

from kvstore.model import commands, steps
from kvstore.model.commands import Origin
from kvstore.model.features import DEADLINES, EXPIRY_KEEPS_STAMP, FEATURE_LEVEL, LEVEL
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, SUPERSEDED
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store.machines import apply, apply_hints, contents_of, hint_put, load, small_machine

KEY = b"__db1__:k"
WRITTEN_MS = 1_000
REMOVED_MS = 9_000
TOMBSTONES_FRAME = 2  # the kind of their frames in a snapshot
WITH_DEADLINE = [commands.atomic_batch((), [steps.Put((KEY,), b"old", ttl_ms=5_000)])]
WITH_LEASE = [commands.grant(5_000), commands.put(KEY, b"old", lease=1)]
REMOVALS = {
    "deadline": (WITH_DEADLINE, [commands.expire_keys(10)]),
    "eviction": (WITH_DEADLINE, [commands.set_setting("db1_evict", 1), commands.set_setting("db1_bytes_max", 1)]),
    "lease expired": (WITH_LEASE, [commands.expire(1, (1,))]),
    "lease revoked": (WITH_LEASE, [commands.revoke(1)]),
}


def machine_with_value(write=WITH_DEADLINE, level=LEVEL, **settings):
    machine = small_machine(level, **settings)
    apply(machine, *write, at=WRITTEN_MS, clock_ms=0)
    return machine


def after_removal(removal="deadline", **options):
    write, remove = REMOVALS[removal]
    machine = machine_with_value(write, **options)
    apply(machine, *remove, at=REMOVED_MS, clock_ms=REMOVED_MS)
    assert (machine.get(KEY), len(machine.contents.tombstones)) == (None, 1)
    return machine


def status_of_hint(machine, ms):
    origin = Origin("n2", epoch=7, previous_epoch=0, first_sequence=1)
    return apply_hints(machine, origin, hint_put(KEY, b"new", ms))[0].status


def step_log_time(machine, ms):
    machine.apply(machine.applied_index + 1, 1, commands.decode(commands.encode_clock_step(Stamp(ms, 0, "n1", 0))))


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize(("hint_ms", "status"), [(WRITTEN_MS + 1, APPLIED), (WRITTEN_MS - 1, SUPERSEDED)])
def test_hint_is_compared_with_the_removed_value(removal, hint_ms, status):
    machine = after_removal(removal)
    restored = load(machine.snapshot())
    assert status_of_hint(machine, hint_ms) == status_of_hint(restored, hint_ms) == status
    assert machine.digest == restored.digest


@pytest.mark.parametrize("removal", REMOVALS)
def test_entries_below_feature_level_9_replay_by_the_old_rule(removal):
    machine = after_removal(removal, level=DEADLINES)
    snapshot = contents_of(machine.snapshot())
    assert (snapshot["header"]["format"], snapshot["tombstones"]) == (4, [[KEY, [REMOVED_MS, 0, "n1", 0], 2]])
    assert status_of_hint(machine, WRITTEN_MS + 1) == SUPERSEDED


def test_delete_still_supersedes_an_older_hint():
    machine = machine_with_value()
    apply(machine, commands.delete(KEY), at=3_000)
    assert status_of_hint(machine, 2_000) == SUPERSEDED


def test_value_from_before_a_step_back_of_log_time_leaves_its_capped_stamp():
    machine = machine_with_value()
    step_log_time(machine, 100)
    apply(machine, commands.expire_keys(10), at=300, clock_ms=REMOVED_MS)
    assert (machine.get(KEY), status_of_hint(machine, 200)) == (None, APPLIED)


def test_dropped_tombstone_raises_the_floor_only_to_the_stamp_of_the_value():
    machine = after_removal(tombstones_max=1)
    apply(machine, commands.put(b"other", b"v"), commands.delete(b"other"))
    assert machine.contents.stamp_floor == Stamp(WRITTEN_MS, 0, "n1", 0)


def test_reads_of_the_past_know_when_the_key_expired():
    machine = after_removal()
    apply(machine, commands.put(b"other", b"v"), at=20_000)
    for each in (machine, load(machine.snapshot())):
        assert [each.revision_at(ms) for ms in (WRITTEN_MS, REMOVED_MS - 1, REMOVED_MS, 19_999)] == [1, 1, 2, 2]


def test_snapshot_format_5_has_the_time_of_expiry():
    snapshot = contents_of(after_removal(level=EXPIRY_KEEPS_STAMP).snapshot())
    assert snapshot["header"]["format"] == 5
    assert snapshot["tombstones"] == [[KEY, [WRITTEN_MS, 0, "n1", 0], 2, REMOVED_MS]]


def test_snapshot_of_format_4_continues_as_format_5():
    machine = load(machine_with_value(level=DEADLINES).snapshot())
    apply(machine, commands.set_setting(FEATURE_LEVEL, EXPIRY_KEEPS_STAMP))
    apply(machine, commands.expire_keys(10), at=REMOVED_MS, clock_ms=REMOVED_MS)
    assert status_of_hint(load(machine.snapshot()), WRITTEN_MS + 1) == APPLIED


@pytest.mark.parametrize("rest", [[-1], ["soon"], [1, 2]], ids=["negative", "text", "two values"])
def test_malformed_time_of_expiry_is_a_corrupt_snapshot(rest):
    row = [KEY, [WRITTEN_MS, 0, "n1", 0], 2, *rest]
    frames = [
        msgpack.packb((TOMBSTONES_FRAME, [row])) if msgpack.unpackb(frame)[0] == TOMBSTONES_FRAME else frame
        for frame in after_removal().snapshot()
    ]

    with pytest.raises(CorruptSnapshot):
        load(frames)
