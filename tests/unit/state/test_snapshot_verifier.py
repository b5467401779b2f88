"""Every table is written in bounded frames, and is verified in slices and in a fraction of its memory.

The helper `load` compares the verifier with the loader, here and in every other test of snapshots.
"""

import tracemalloc
from contextlib import suppress

import msgpack
import pytest

from kvstore.limits import SNAPSHOT_FRAME_BYTES_MAX
from kvstore.model import commands, steps
from kvstore.model.features import SPLIT_SESSIONS
from kvstore.model.results import APPLIED, OpResult
from kvstore.state.snapshots import snapshot
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.state.snapshots.snapshot_verifier import SnapshotVerifier, verify_frames
from tests.support.store.growth import GROWTH, ONE, batch, push, run, word
from tests.support.store.machines import apply, contents_of, load, load_unverified, new_machine


def grown(name, count):
    machine = GROWTH[name].start()
    run(machine, map(GROWTH[name].add, range(count)))
    return machine


@pytest.mark.parametrize("name", GROWTH)
def test_only_a_single_row_exceeds_the_size_of_a_frame(name, monkeypatch):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_BYTES_MAX", 500)
    machine = grown(name, 70)
    frames = list(machine.snapshot())

    for frame in frames[1:]:
        kind, payload = msgpack.unpackb(frame)
        rows = payload[0] if kind == 1 and machine.feature_level >= 9 else payload
        assert len(frame) <= 500 or len(rows) == 1
    assert load(frames).digest == machine.digest


@pytest.mark.parametrize("name", GROWTH)
def test_missing_frame_is_refused(name):
    frames = [frame for frame in grown(name, 3).snapshot() if any(msgpack.unpackb(frame)[1])]  # none is empty
    for position in range(len(frames)):
        with pytest.raises(CorruptSnapshot):
            load(frames[:position] + frames[position + 1 :])


@pytest.mark.long
@pytest.mark.parametrize("name", GROWTH)
def test_verifier_and_loader_agree_on_changed_bytes(name):
    frames = list(grown(name, 2).snapshot())
    for position, frame in enumerate(frames[1:], 1):
        for offset in range(min(len(frame), 200)):
            changed = bytearray(frame)
            changed[offset] ^= 1 << offset % 3
            with suppress(CorruptSnapshot):
                load([*frames[:position], bytes(changed), *frames[position + 1 :]])


def peak_bytes(function, frames):
    tracemalloc.start()
    try:
        function(frames)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


LARGE_TABLES = [
    "strings with their own leases",
    "cache entries",
    "hashes",
    "elements of a list",
    "members of a sorted set",
    "streams",
    "large events",
    "pending events",
    "history",
    "tombstones",
]


@pytest.mark.parametrize("name", ["strings", *(pytest.param(name, marks=pytest.mark.long) for name in LARGE_TABLES)])
def test_verifier_holds_no_copy_of_the_data(name, monkeypatch):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 5)
    frames = list(grown(name, 1_000 if name == "strings" else 8_000).snapshot())
    assert peak_bytes(verify_frames, frames) < peak_bytes(load_unverified, frames) / 4


def test_frame_with_many_elements_is_verified_in_slices():
    machine = new_machine()
    for first in range(0, 5_000, 500):
        words = tuple(map(word, range(first, first + 500)))
        run(machine, [push(ONE, *words), batch(steps.SetAdd((b"set",), words))])

    verifier = SnapshotVerifier()
    assert max(len(list(verifier.add_in_slices(frame))) for frame in machine.snapshot()) >= 10
    verifier.finish()


def machine_with_a_large_session(level):
    machine = new_machine(level)
    apply(machine, commands.open_session("app"), commands.open_session())
    for sequence in range(1, 101):
        machine.contents.sessions.store_result(1, sequence, 7, OpResult(APPLIED, 0, 1, word(sequence, 60_000)))
    return machine


def test_large_session_is_split_over_frames():
    machine = machine_with_a_large_session(SPLIT_SESSIONS)
    frames = list(machine.snapshot())
    assert max(map(len, frames)) <= SNAPSHOT_FRAME_BYTES_MAX

    loaded = load(frames)
    assert (loaded.sessions.user(1), loaded.contents.count_kept_results()) == ("app", 100)
    assert loaded.contents.memory_by_table() == machine.contents.memory_by_table()
    assert list(loaded.snapshot()) == frames


def test_session_stays_in_one_row_while_an_older_release_may_read_it():
    rows = contents_of(machine_with_a_large_session(SPLIT_SESSIONS - 1).snapshot())["sessions"]
    assert [row[0] for row in rows] == [1, 2]
