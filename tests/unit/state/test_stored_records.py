"""From feature level 9 on, snapshots hold records in their stored form, and a node loads them without hashing."""

import msgpack
import pytest

from kvstore.model import commands
from kvstore.model.commands import Origin
from kvstore.model.features import FEATURE_LEVEL
from kvstore.state.base import records
from kvstore.state.machine import Machine
from kvstore.state.snapshots import snapshot
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store.machines import apply, apply_hints, contents_of, hint_put, load

PREFIXES = (b"A", b"__db1__:", b"__db10__:", b"__db1x", b"__db2__:", b"z")


def machine_with_every_layout(level=9):
    machine = Machine()
    apply(machine, commands.set_setting(FEATURE_LEVEL, level), commands.grant(5_000))
    for prefix in PREFIXES:
        apply(machine, commands.put(prefix + b"once", b"violet"), commands.put(prefix + b"twice", b"1"))
        apply(machine, commands.put(prefix + b"twice", b""), commands.put(prefix + b"large", bytes(5_000)), node="n2")
        apply(machine, *(commands.put(prefix + b"leased%d" % size, bytes(size), lease=1) for size in (1, 5_000)))
    apply_hints(machine, Origin("n3", epoch=7, previous_epoch=0, first_sequence=1), hint_put(b"hint", b"v", ms=1))
    return machine


def described(machine):
    sizes = [machine.contents.data_bytes(), *map(machine.contents.database_bytes, range(1, 16))]
    return sizes, machine.lease_keys(1), contents_of(machine.snapshot())


@pytest.mark.parametrize("frame_records", [1, 3, 500])
@pytest.mark.parametrize("rehash", [False, True])
def test_loaded_state_equals_the_original(monkeypatch, rehash, frame_records):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", frame_records)
    machine = machine_with_every_layout()
    loaded = load(machine.snapshot(), rehash=rehash)
    assert described(loaded) == described(machine)
    assert all(map(loaded.matches_hash, loaded.string_names(b"", None)))


def test_rows_of_a_range_equal_the_records_of_its_keys():
    machine = machine_with_every_layout()
    expected = [(key, machine.get(key)) for key in machine.string_names(b"", None)]

    assert machine.rows(b"", None, limit=100, bytes_max=1 << 20) == (expected, len(expected), None)


def test_records_stay_rows_below_level_9_and_are_converted_with_the_level():
    machine = machine_with_every_layout(level=8)
    frames = list(machine.snapshot())
    rows = msgpack.unpackb(frames[1])[1]
    assert rows[0][:2] == [b"Alarge", bytes(5_000)]

    upgraded = load(frames, rehash=False)
    apply(upgraded, commands.set_setting(FEATURE_LEVEL, 9))
    assert contents_of(load(upgraded.snapshot(), rehash=False).snapshot())["records"] == rows


@pytest.mark.parametrize("table_is_full", [False, True])
def test_process_that_numbers_nodes_differently_loads_the_same_stamps(monkeypatch, table_is_full):
    machine = machine_with_every_layout()
    frames = list(machine.snapshot())
    expected = described(machine)

    taken = range(records._NODES_MAX) if table_is_full else [records._NODE_NUMBERS["n1"]]
    monkeypatch.setattr(records, "_NODE_NAMES", dict.fromkeys(taken, "another"))
    monkeypatch.setattr(records, "_NODE_NUMBERS", {})

    assert described(load(frames, rehash=False)) == expected


def test_changed_value_fails_the_load_or_its_hash():
    frames = [frame.replace(b"violet", b"violin", 1) for frame in machine_with_every_layout().snapshot()]
    with pytest.raises(CorruptSnapshot, match="digest"):
        load(frames)

    loaded = load(frames, rehash=False)
    assert [key for key in loaded.string_names(b"", None) if not loaded.matches_hash(key)] == [b"Aonce"]
