"""State machine snapshots: point-in-time, in bounded frames, and validated on load."""

from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from kvstore.limits import SNAPSHOT_FRAME_BYTES_MAX, SNAPSHOT_FRAME_RECORDS, VALUE_BYTES_MAX
from kvstore.model.commands import KIND_OPS, Command, Op, delete, put
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.primitives import Stamp
from kvstore.model.settings import default_settings
from kvstore.state.base.keyspace import Keyspace
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot, SnapshotActive
from tests.support.long_cases import long_except
from tests.support.store.machines import contents_of, header_of, load, new_machine, with_header, with_settings


def apply(machine: Machine, *ops: Op) -> None:
    index = machine.applied_index + 1
    machine.apply(index, machine.applied_term or 1, Command(KIND_OPS, list(ops), Stamp(index, 0, "n1", 0)))


def filled_machine(count: int, *, deleted: int = 0, level: int = LEVEL) -> Machine:
    machine = new_machine(level)
    for number in range(count + deleted):
        apply(machine, put(b"%06d" % number, b"value %d" % number))
    for number in range(deleted):
        apply(machine, delete(b"%06d" % number))
    return machine


def size(key: bytes, value: bytes) -> int:
    return len(key) + len(value)


@pytest.mark.parametrize(("count", "deleted"), [(0, 0), (1, 0), (0, 1), (1203, 700)])
def test_restored_machine_equals_the_original(count: int, deleted: int) -> None:
    machine = filled_machine(count, deleted=deleted)
    machine.skip(machine.applied_index + 1, 5)

    frames = list(machine.snapshot())
    restored = load(frames)

    assert list(restored.snapshot()) == frames
    for name in ("applied_index", "applied_term", "revision", "last_stamp", "settings", "digest"):
        assert getattr(restored, name) == getattr(machine, name), name
    assert restored.contents.stamp_floor == machine.contents.stamp_floor
    whole = machine.range(b"", None, limit=10_000, bytes_max=1 << 30)
    assert restored.range(b"", None, limit=10_000, bytes_max=1 << 30) == whole

    for each in (machine, restored):
        apply(each, put(b"000000", b"next"), put(b"new", b""), delete(b"000001"))
    assert restored.digest == machine.digest


def test_snapshot_header_counts_the_contents() -> None:
    header = header_of(list(filled_machine(3, deleted=2).snapshot()))
    assert header["format"] == 9
    assert (header["records"], header["tombstones"], header["revision"]) == (3, 2, 7)
    assert [header[name] for name in ("sessions", "idempotency_keys", "origins", "runs")] == [0, 0, 0, 0]
    assert header["sessions_next"] == 1
    assert (header["leases"], header["leases_next"]) == (0, 1)
    assert (header["history"], header["compaction_revision"]) == (7, 0)


def records_per_frame(frames: list[bytes]) -> list[int]:
    return [len(records) for frame in frames[1:] if (records := contents_of([frames[0], frame])["records"])]


@pytest.mark.parametrize("level", [1, LEVEL])
def test_frames_hold_a_bounded_number_of_records(level: int) -> None:
    frames = list(filled_machine(2 * SNAPSHOT_FRAME_RECORDS + 1, level=level).snapshot())
    assert records_per_frame(frames) == [SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_RECORDS, 1]


def test_frames_are_bounded_in_bytes() -> None:
    machine = new_machine()
    for number in range(13):
        apply(machine, put(b"%d" % number, b"x" * VALUE_BYTES_MAX))

    frames = list(machine.snapshot())
    assert max(map(len, frames)) <= SNAPSHOT_FRAME_BYTES_MAX
    assert len(frames) >= 5
    assert load(frames).digest == machine.digest


def test_oversized_record_gets_its_own_frame() -> None:
    machine = new_machine()
    for number in range(3):
        apply(machine, put(b"%d" % number, b"x" * (SNAPSHOT_FRAME_BYTES_MAX + 1)))

    frames = list(machine.snapshot())
    assert records_per_frame(frames) == [1, 1, 1]
    assert load(frames).digest == machine.digest


def test_snapshot_is_unaffected_by_concurrent_writes() -> None:
    machine = filled_machine(2000, deleted=600)
    expected = list(filled_machine(2000, deleted=600).snapshot())

    frames = machine.snapshot()
    apply(machine, put(b"000000", b"recreated"), put(b"000700", b"changed"), delete(b"002000"), put(b"9", b"new"))
    seen = [next(frames), next(frames)]
    apply(machine, *(delete(b"%06d" % number) for number in range(600, 2600)))
    apply(machine, *(put(b"%06d" % number, b"again") for number in range(300, 2000)))
    seen += frames

    restored = load(seen)
    assert restored.digest == load(expected).digest != machine.digest
    assert list(restored.snapshot()) == expected


def test_second_concurrent_snapshot_is_refused() -> None:
    machine = filled_machine(3)
    first = machine.snapshot()
    with pytest.raises(SnapshotActive):
        machine.snapshot()
    assert load(first).digest == machine.digest
    assert load(machine.snapshot()).digest == machine.digest


def _close_at_once(machine: Machine) -> None:
    machine.snapshot().close()


def _close_midway(machine: Machine) -> None:
    frames = machine.snapshot()
    next(frames)
    next(frames)
    frames.close()


def _drop(machine: Machine) -> None:
    frames = machine.snapshot()
    next(frames)
    del frames


@pytest.mark.parametrize("abandon", [_close_at_once, _close_midway, _drop])
def test_abandoned_snapshot_allows_the_next(abandon: Callable[[Machine], None]) -> None:
    machine = filled_machine(1500)
    abandon(machine)
    apply(machine, put(b"000001", b"changed"))
    assert load(machine.snapshot()).digest == machine.digest


def test_snapshot_iterator_keeps_old_values_only_until_it_has_passed_them() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    for number in range(100):
        keyspace.put(b"%02d" % number, b"old")
    walk = keyspace.iterate_frozen()

    for number in range(0, 100, 2):
        keyspace.put(b"%02d" % number, b"new")
        keyspace.remove(b"%02d" % (number + 1))
    assert walk.saved_count == 150

    assert walk.chunk(count_max=60, bytes_max=1 << 20, size=size) == [
        (b"%02d" % number, b"old") for number in range(60)
    ]
    assert walk.saved_count == 60

    keyspace.put(b"00", b"newer")
    keyspace.remove(b"02")
    assert walk.saved_count == 60

    walk.close()
    assert walk.saved_count == 0
    keyspace.put(b"98", b"newer")
    assert walk.saved_count == 0
    assert not keyspace.has_open_iteration


def test_snapshot_iterator_keeps_one_old_value_of_a_frequently_changed_key() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    keyspace.put(b"k", b"old")
    walk = keyspace.iterate_frozen()

    for _ in range(9):
        keyspace.remove(b"k")
        keyspace.put(b"k", b"new")

    assert walk.saved_count == 2
    assert walk.chunk(count_max=10, bytes_max=100, size=size) == [(b"k", b"old")]
    assert walk.saved_count == 0


def test_snapshot_iterator_resumes_at_the_next_key() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    for key in (b"", b"a", b"a\x00", b"a\x00\x00"):
        keyspace.put(key, b"old")
    walk = keyspace.iterate_frozen()

    seen = []
    for key in (b"", b"a", b"a\x00", b"a\x00\x00"):
        keyspace.put(key, b"new")
        seen += walk.chunk(count_max=1, bytes_max=100, size=size)
        keyspace.put(key, b"newer")

    assert seen == [(key, b"old") for key in (b"", b"a", b"a\x00", b"a\x00\x00")]


def test_snapshot_iterator_does_not_retain_a_key_created_and_deleted_meanwhile() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    walk = keyspace.iterate_frozen()

    for number in range(50):
        keyspace.put(b"%02d" % number, b"")
        keyspace.remove(b"%02d" % number)

    assert walk.saved_count == 0
    assert walk.chunk(count_max=10, bytes_max=100, size=size) == []
    assert walk.done


def test_snapshot_iterator_skips_new_keys_in_bounded_steps() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    keyspace.put(b"z", b"old")
    walk = keyspace.iterate_frozen()
    for number in range(25):
        keyspace.put(b"%02d" % number, b"young")

    steps = []
    while not walk.done:
        steps.append(walk.chunk(count_max=10, bytes_max=100, size=size))

    assert steps == [[], [], [(b"z", b"old")]]


def test_second_snapshot_iterator_over_one_map_is_refused() -> None:
    keyspace: Keyspace[bytes] = Keyspace()
    walk = keyspace.iterate_frozen()
    with pytest.raises(RuntimeError):
        keyspace.iterate_frozen()

    walk.close()
    walk.close()
    keyspace.iterate_frozen().close()


def test_missing_swapped_or_repeated_frame_is_refused() -> None:
    frames = list(filled_machine(1200, deleted=600).snapshot())
    assert len(frames) == 13

    for missing in range(len(frames)):
        with pytest.raises(CorruptSnapshot):
            load(frames[:missing] + frames[missing + 1 :])

    for left in range(len(frames) - 1):
        swapped = [*frames[:left], frames[left + 1], frames[left], *frames[left + 2 :]]
        with pytest.raises(CorruptSnapshot):
            load(swapped)

    for twice in range(len(frames)):
        with pytest.raises(CorruptSnapshot):
            load([*frames[: twice + 1], *frames[twice:]])

    with pytest.raises(CorruptSnapshot, match="no header"):
        load([])


@pytest.mark.parametrize("level", [1, LEVEL])
@pytest.mark.parametrize("stride", long_except([7, 1], [7]))  # 7 still reaches every byte
def test_no_flipped_bit_changes_records_or_tombstones_undetected(level: int, stride: int) -> None:
    frames = list(filled_machine(3, deleted=2, level=level).snapshot())
    for number in (1, 2):
        assert msgpack.unpackb(frames[number])[0] == number
        for position in range(0, len(frames[number]) * 8, stride):
            damaged = bytearray(frames[number])
            damaged[position // 8] ^= 1 << position % 8
            try:
                loaded = load([*frames[:number], bytes(damaged), *frames[number + 1 :]])
            except CorruptSnapshot:
                continue
            # The newest format also stores what the loader can work out again, such as the hash of each record.
            assert (level, list(loaded.snapshot())) == (LEVEL, frames)


@pytest.mark.parametrize(
    "frame",
    [b"", b"\xc1", b"junk", msgpack.packb(1), msgpack.packb((99, [])), b"\x91" * 5000],
    ids=["empty", "reserved byte", "junk", "number", "unknown kind", "deep nesting"],
)
def test_garbage_is_refused(frame: bytes) -> None:
    frames = list(filled_machine(2).snapshot())
    with pytest.raises(CorruptSnapshot):
        load([*frames, frame])


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"format": 2}, id="format 2"),
        pytest.param({"format": 4}, id="format 4"),
        pytest.param({"unheard_of": 1}, id="unknown field"),
        pytest.param({"sessions": 1}, id="sessions"),
        pytest.param({"sessions": [1]}, id="sessions as a list"),
        pytest.param({"sessions_next": 0}, id="next session zero"),
        pytest.param({"sessions_next": -1}, id="next session negative"),
        pytest.param({"sessions_next": "1"}, id="next session as text"),
        pytest.param({"idempotency_keys": 1}, id="idempotency keys"),
        pytest.param({"origins": 1}, id="origins"),
        pytest.param({"runs": 1}, id="runs"),
        pytest.param({"history": 6}, id="history"),
        pytest.param({"history": [1]}, id="history as a list"),
        pytest.param({"leases": 1}, id="leases"),
        pytest.param({"leases_next": 0}, id="next lease zero"),
        pytest.param({"compaction_revision": 9}, id="compaction revision"),
        pytest.param({"records": 4}, id="records"),
        pytest.param({"tombstones": 0}, id="tombstones"),
        pytest.param({"digest": 1}, id="digest"),
        pytest.param({"revision": 1}, id="revision"),
        pytest.param({"revision": -1}, id="negative revision"),
        pytest.param({"index": "7"}, id="index as text"),
        pytest.param({"last_stamp": [1, 2, "n1"]}, id="short stamp"),
        pytest.param({"last_stamp": [1, 2, 3, 4]}, id="node as a number"),
        pytest.param({"stamp_floor": [-1, 0, "", 0]}, id="negative floor"),
        pytest.param({"settings": {}}, id="no settings"),
        pytest.param({"settings": {"tombstones_max": 5}}, id="one setting"),
        pytest.param({"settings": default_settings() | {"tombstones_max": "many"}}, id="setting as text"),
        pytest.param({"settings": default_settings() | {"tombstones_max": True}}, id="setting as boolean"),
        pytest.param({"settings": default_settings() | {"tombstones_max": -1}}, id="negative setting"),
    ],
)
def test_inconsistent_or_foreign_header_is_refused(changes: dict[str, Any]) -> None:
    frames = list(filled_machine(3, deleted=2).snapshot())
    load(with_header(frames))
    with pytest.raises(CorruptSnapshot):
        load(with_header(frames, **changes))


@pytest.mark.parametrize("name", sorted(default_settings()))
def test_a_header_without_a_setting_of_this_build_is_refused(name: str) -> None:
    settings = default_settings()
    del settings[name]
    with pytest.raises(CorruptSnapshot, match="settings"):
        load(with_header(list(filled_machine(3).snapshot()), settings=settings))


def test_settings_of_a_newer_build_are_kept() -> None:
    newer = default_settings() | {"tombstones_max": 5, "leases_max": 60_000, FEATURE_LEVEL: LEVEL}
    restored = load(with_header(list(filled_machine(3).snapshot()), settings=newer))
    assert restored.settings == newer
    assert load(restored.snapshot()).settings == newer


def test_dropping_tombstones_at_the_limit_raises_the_stamp_floor() -> None:
    machine = with_settings(filled_machine(6), tombstones_max=2)
    for number in (3, 5, 1):
        apply(machine, delete(b"%06d" % number))

    assert len(machine.contents.tombstones) == 2
    first_dropped = Stamp(machine.applied_index - 2, 0, "n1", 0)
    assert machine.contents.stamp_floor == first_dropped

    # Tombstone age survives a restore: key 5 is dropped next, although it is not first in key order.
    for each in (machine, load(machine.snapshot())):
        apply(each, delete(b"000000"))
        assert each.contents.stamp_floor == Stamp(first_dropped.ms + 1, 0, "n1", 0)
