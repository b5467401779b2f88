"""Packed records lose no field and take little more memory than their values."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.model.commands import put
from kvstore.model.primitives import Stamp
from kvstore.model.results import Record
from kvstore.state.base import records
from kvstore.state.base.records import metadata, record_of, record_packer, record_stamp, value_bytes
from kvstore.state.machine import Machine
from tests.support.long_cases import long_except
from tests.support.store.machines import apply, load, small_machine

UINT64_MAX = (1 << 64) - 1
numbers = st.one_of(st.integers(0, 3), st.integers(0, UINT64_MAX), st.sampled_from([1 << 20, 1 << 44, UINT64_MAX]))
stamps = st.tuples(numbers, numbers, st.sampled_from(["", "n1", "node-2"]), numbers)
values = st.one_of(st.binary(max_size=40), st.sampled_from([bytes(4_096), bytes(4_097), bytes(1 << 20)]))


def assert_round_trips(
    key: bytes, value: bytes, revisions: tuple[int, int, int, int], stamp: tuple[int, int, str, int]
) -> None:
    packed, summand = record_packer(stamp)(key, value, *revisions)
    assert record_of(packed) == Record(value, *revisions, Stamp(*stamp))
    assert isinstance(record_of(packed).stamp, Stamp)
    assert metadata(packed) == (*revisions, summand)
    assert (record_stamp(packed), value_bytes(packed)) == (stamp, len(value))


@given(key=st.binary(min_size=1, max_size=9), value=values, revisions=st.tuples(*[numbers] * 4), stamp=stamps)
def test_packed_record_round_trips(key, value, revisions, stamp) -> None:
    assert_round_trips(key, value, revisions, stamp)
    assert_round_trips(key, value, (revisions[1], revisions[1], 1, 0), (*stamp[:3], 0))


def test_node_names_are_stored_in_full_once_the_name_table_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "_NODES_MAX", len(records._NODE_NAMES) + 1)
    for name in ("the last with a number", "one too many", "another"):
        assert_round_trips(b"k", b"v", (5, 5, 1, 0), (1, 0, name, 0))
        assert_round_trips(b"k", b"v", (5, 6, 2, 7), (1, 0, name, 3))
    assert "another" not in records._NODE_NUMBERS


@pytest.mark.parametrize("restored", long_except([False, True], [True]))
def test_per_key_overhead_is_below_200_bytes(restored: bool) -> None:
    """The overhead includes the map. Each key is written in its own entry, as by a single client."""
    machine = small_machine(history_revisions_max=100)
    count = 4_000

    def fill(into: Machine) -> Machine:
        for number in range(count):
            apply(into, put(b"user/%013d" % number, b"%0100d" % number))
        return into

    frames = list(fill(machine).snapshot()) if restored else []
    tracemalloc.start()
    try:
        filled = load(frames) if restored else fill(machine)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert len(filled) == count
    key_and_value_bytes = 18 + 100
    assert taken / count - key_and_value_bytes < 200
