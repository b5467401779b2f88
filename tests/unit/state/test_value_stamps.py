"""A key whose record is newer than its value keeps the stamp of that value, from feature level 11 on."""

import msgpack
import pytest

from kvstore.model import commands, steps
from kvstore.model.commands import Origin
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, SUPERSEDED
from kvstore.state.effects.value_stamps import VALUE_STAMP_BYTES
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.state.views import inventory
from tests.support.store.machines import apply, apply_hints, contents_of, hint_put, load, small_machine

KEY = b"__db1__:k"
PUT = commands.atomic_batch((), [steps.Put((KEY,), b"old", 60_000)])
RENEW = commands.atomic_batch((), [steps.Expire((KEY,), 60_000, steps.ALWAYS)])
RENAME = commands.atomic_batch((), [steps.Rename((KEY, b"other"), only_if_absent=0)])


def machine_after(*ops, level=LEVEL, **settings):
    """The value is written at 1,000 ms, and `ops` follow at 2,000 ms."""
    machine = small_machine(level, **settings)
    apply(machine, PUT, at=1_000, clock_ms=0)
    apply(machine, *ops, at=2_000, clock_ms=0)
    return machine


def status_of_hint(machine, ms, key=KEY):
    origin = Origin("n2", epoch=7, previous_epoch=0, first_sequence=1)
    return apply_hints(machine, origin, hint_put(key, b"new", ms))[0].status


@pytest.mark.parametrize(
    "ops",
    [[RENEW], [RENEW, RENEW], [RENAME], [RENEW, RENAME]],
    ids=["renewed", "renewed twice", "renamed", "renewed and renamed"],
)
@pytest.mark.parametrize(
    ("level", "ms", "status"), [(11, 1_001, APPLIED), (11, 999, SUPERSEDED), (10, 1_001, SUPERSEDED)]
)
def test_hint_is_compared_with_the_value(ops, level, ms, status):
    machine = machine_after(*ops, level=level)
    restored = load(machine.snapshot())
    assert status_of_hint(machine, ms) == status_of_hint(restored, ms) == status
    assert machine.digest == restored.digest


@pytest.mark.parametrize(("key", "status"), [(b"never", APPLIED), (KEY, APPLIED), (b"last", SUPERSEDED)])
def test_deletion_protects_its_own_key_while_its_tombstone_is_kept(key, status):
    machine = machine_after(
        commands.delete(KEY), commands.put(b"last", b""), commands.delete(b"last"), tombstones_max=1
    )
    assert status_of_hint(machine, 1_500, key) == status


def test_step_back_of_log_time_caps_the_stamp_of_a_value_that_is_renewed_later():
    machine = machine_after()
    machine.apply(machine.applied_index + 1, 1, commands.decode(commands.encode_clock_step(Stamp(100, 0, "n1", 0))))
    apply(machine, RENEW, at=300, clock_ms=0)
    assert status_of_hint(load(machine.snapshot()), 200) == APPLIED


@pytest.mark.parametrize(
    ("ops", "extra"),
    [([RENEW, RENEW], VALUE_STAMP_BYTES), ([RENEW, PUT], 0), ([PUT], 0)],
    ids=["renewed twice", "renewed and written", "written"],
)
def test_memory_is_counted_until_the_value_is_written_again(ops, extra):
    machine = machine_after(*ops)
    (listed,), _ = inventory.page(machine, inventory.Position(b""), None, 1)
    expected = machine_after(level=10).contents.data_bytes() + extra
    assert machine.contents.data_bytes() == machine.contents.database_bytes(1) == listed.memory_bytes == expected


def test_snapshot_of_format_5_continues_as_format_6():
    frames = list(machine_after(RENEW, level=10).snapshot())
    assert (contents_of(frames)["header"]["format"], contents_of(frames)["value_stamps"]) == (5, [])

    machine = load(frames)
    apply(machine, commands.set_setting(FEATURE_LEVEL, 11), RENEW, at=3_000, clock_ms=0)
    open_snapshot = machine.snapshot()
    apply(machine, commands.delete(KEY))

    snapshot = contents_of(open_snapshot)
    assert (snapshot["header"]["format"], snapshot["value_stamps"]) == (6, [[KEY, [2_000, 0, "n1", 0], 2]])


STAMP = [1_000, 0, "n1", 0]
VALUE_STAMPS_FRAME = 21  # the kind of their frames in a snapshot


@pytest.mark.parametrize(
    "rows",
    [[], [[KEY, STAMP, 1]] * 2, [[b"absent", STAMP, 1]], [[KEY, STAMP, 3]], [[KEY, [999, 0, "n1", 0], 1]]],
    ids=["no rows", "row twice", "absent key", "wrong revision", "wrong stamp"],
)
def test_wrong_rows_are_a_corrupt_snapshot(rows):
    *frames, last = machine_after(RENEW).snapshot()
    assert msgpack.unpackb(last) == [VALUE_STAMPS_FRAME, [[KEY, STAMP, 1]]]
    with pytest.raises(CorruptSnapshot):
        load([*frames, msgpack.packb((VALUE_STAMPS_FRAME, rows))])
