"""The effect of single commands on the state machine. Long random histories: tests/property/test_machine_model.py."""

import gc
import os
import subprocess
import sys
from typing import Any

import pytest

from kvstore.model import txn_steps
from kvstore.model.commands import (
    KIND_HINTS,
    KIND_OPS,
    MUST_BE_ABSENT,
    MUST_EXIST,
    Command,
    Delete,
    Op,
    UnknownCommand,
    compact,
    decode,
    delete,
    grant,
    put,
)
from kvstore.model.primitives import ZERO_STAMP, Stamp
from kvstore.model.results import APPLIED, INVALID, NOT_FOUND, PRECONDITION_FAILED, OpResult, Record
from kvstore.model.transactions import LESS, TARGET_CHANGE, transaction, unpack_results
from kvstore.state.machine import Compacted, Machine, OutOfOrder
from tests.support.store import wire
from tests.support.store.machines import load, new_machine, small_machine

PAGE_BYTES = 1 << 20


def stamp(ms: int, node: str = "n1") -> Stamp:
    return Stamp(ms, 0, node, 0)


def apply(machine: Machine, *ops: Op, at: int = 0) -> list[OpResult]:
    return machine.apply(machine.applied_index + 1, 1, decode(wire.entry(KIND_OPS, ops, stamp(at))))


def machine_after(*ops: Op) -> Machine:
    """A machine that has applied each operation in its own entry, one millisecond apart."""
    machine = new_machine()
    for ms, op in enumerate(ops, 1):
        apply(machine, op, at=ms)
    return machine


def keys(machine: Machine, start: bytes = b"", end: bytes | None = None, **options: Any) -> list[bytes]:
    options = {"limit": 1000, "bytes_max": PAGE_BYTES} | options
    return [key for key, _ in machine.range(start, end, **options)[0]]


def test_new_machine_starts_after_the_first_no_op() -> None:
    machine = new_machine()
    assert (machine.applied_index, machine.applied_term) == (1, 0)
    assert (machine.revision, machine.digest, len(machine)) == (0, 0, 0)
    assert machine.last_stamp == ZERO_STAMP


def test_a_put_creates_and_the_next_one_overwrites() -> None:
    machine = new_machine()
    assert apply(machine, put(b"k", b"a"), at=5) == [OpResult(APPLIED, 1, 1)]
    assert machine.get(b"k") == Record(b"a", 1, 1, 1, 0, stamp(5))

    assert apply(machine, put(b"x", b""), put(b"k", b"b"), at=9) == [OpResult(APPLIED, 2, 1), OpResult(APPLIED, 3, 2)]
    record = machine.get(b"k")
    assert record == Record(b"b", 1, 3, 2, 0, stamp(9))
    assert type(record) is Record
    assert type(record.stamp) is Stamp
    assert (machine.revision, machine.applied_index, machine.applied_term, len(machine)) == (3, 3, 1, 2)


def test_a_put_of_the_same_value_is_a_new_revision() -> None:
    machine = machine_after(put(b"k", b"v"))
    before = machine.digest
    assert apply(machine, put(b"k", b"v")) == [OpResult(APPLIED, 2, 2)]
    assert machine.digest != before


def test_a_key_that_was_deleted_starts_again_at_version_1() -> None:
    machine = machine_after(put(b"k", b"a"), put(b"k", b"b"))
    assert apply(machine, delete(b"k")) == [OpResult(APPLIED, 3, 0)]
    assert machine.get(b"k") is None
    assert len(machine.contents.tombstones) == 1

    assert apply(machine, put(b"k", b"c")) == [OpResult(APPLIED, 4, 1)]
    assert machine.get(b"k") == Record(b"c", 4, 4, 1, 0, machine.last_stamp)
    assert len(machine.contents.tombstones) == 0


def test_last_change_revision_is_known_for_deleted_keys() -> None:
    machine = small_machine(tombstones_max=2)
    apply(machine, put(b"k", b"a"), put(b"other", b"b"))
    assert [machine.changed_at(key) for key in (b"k", b"other", b"never")] == [1, 2, 0]

    apply(machine, delete(b"k"))
    assert machine.changed_at(b"k") == 3

    for number in range(3):
        apply(machine, put(b"x%d" % number, b""), delete(b"x%d" % number))
    assert machine.changed_at(b"k") >= 3  # its tombstone is dropped


@pytest.mark.parametrize("deletes", [0, 3])
def test_compaction_is_no_change_of_an_absent_key(deletes) -> None:
    machine = small_machine(tombstones_max=2, history_revisions_max=1)
    for number in range(deletes):
        apply(machine, put(b"x%d" % number, b""), delete(b"x%d" % number))
    watched_at = machine.revision

    for _ in range(3):
        apply(machine, put(b"other", b""))

    assert machine.changed_at(b"absent") <= watched_at


def test_transaction_can_compare_last_change_revision() -> None:
    machine = machine_after(put(b"k", b"a"), put(b"gone", b"b"), delete(b"gone"))

    def holds(key: bytes, since: int) -> bool:
        (result,) = apply(machine, transaction([txn_steps.Comparison(TARGET_CHANGE, key, LESS, since + 1)], (), ()))
        return unpack_results(result.detail)[0]

    assert [holds(b"k", since) for since in (0, 1)] == [False, True]
    assert [holds(b"gone", since) for since in (2, 3)] == [False, True]
    assert holds(b"never", 0)


def test_deleting_absent_key_uses_no_revision_or_tombstone() -> None:
    machine = machine_after(put(b"k", b"v"))
    assert apply(machine, delete(b"other")) == [OpResult(NOT_FOUND, 1, 0)]
    assert (machine.revision, len(machine.contents.tombstones)) == (1, 0)
    assert machine.applied_index == 3


@pytest.mark.parametrize(
    ("present", "condition", "holds"),
    [
        (False, None, True),
        (False, MUST_BE_ABSENT, True),
        (False, MUST_EXIST, False),
        (False, 1, False),
        (True, None, True),
        (True, MUST_BE_ABSENT, False),
        (True, MUST_EXIST, True),
        (True, 2, True),
        (True, 1, False),
        (True, 3, False),
    ],
)
def test_conditions_compare_presence_and_mod_revision(present: bool, condition: int | None, holds: bool) -> None:
    for op in (put(b"k", b"new", condition), delete(b"k", condition)):
        history = (put(b"k", b"a"), put(b"k", b"b")) if present else (put(b"x", b"a"), put(b"x", b"b"))
        machine = machine_after(*history)
        digest = machine.digest

        (result,) = apply(machine, op)

        if not holds:
            assert result == (OpResult(PRECONDITION_FAILED, 2, 2) if present else OpResult(PRECONDITION_FAILED, 0, 0))
            assert (machine.revision, machine.digest) == (2, digest)
        elif isinstance(op, Delete) and not present:
            assert result == OpResult(NOT_FOUND, 2, 0)
        else:
            assert result.status == APPLIED
            assert result.revision == machine.revision == 3


def test_operations_of_one_envelope_see_each_other_in_order() -> None:
    machine = new_machine()
    results = apply(
        machine,
        put(b"k", b"a", condition=MUST_BE_ABSENT),
        put(b"k", b"b", condition=MUST_BE_ABSENT),
        put(b"k", b"c", condition=1),
        delete(b"k", condition=2),
        delete(b"k"),
    )
    assert results == [
        OpResult(APPLIED, 1, 1),
        OpResult(PRECONDITION_FAILED, 1, 1),
        OpResult(APPLIED, 2, 2),
        OpResult(APPLIED, 3, 0),
        OpResult(NOT_FOUND, 3, 0),
    ]


def test_stamps_rise_when_the_clock_of_a_new_leader_is_behind() -> None:
    machine = new_machine()
    apply(machine, put(b"a", b"1"), put(b"b", b"1"), at=100)
    apply(machine, put(b"c", b"1"), at=100)
    machine.apply(4, 2, Command(KIND_OPS, [put(b"d", b"1")], stamp(50, "n2")))
    machine.apply(5, 2, Command(KIND_OPS, [], stamp(100, "n2")))

    stamps = [record.stamp for _, record in machine.range(b"", None, limit=9, bytes_max=PAGE_BYTES)[0]]
    assert stamps == [stamp(100), stamp(100), Stamp(100, 1, "n1", 0), Stamp(100, 2, "n2", 0)]
    assert machine.last_stamp == Stamp(100, 3, "n2", 0)


@pytest.mark.parametrize(
    "op",
    [
        (0,),
        (9, b"k", b"v", None),
        (0, b"k", b"v"),
        (0, b"k", b"v", None, None),
        (1, b"k", b"v", None),
        (0, "k", b"v", None),
        (0, b"k", "v", None),
        (0, b"k", None, None),
        (0, b"k", b"v", -3),
        (1, b"k", -2),
        (0, b"k", b"v", True),
        (0, b"k", b"v", "0"),
        (1, None, None),
        (1, b"k", 1.0),
        (5, (), [(0, b"", b"v", 0)], ()),
        (11, "leases_max", 0),
        (2, 1),
        (3,),
        (3, 1, 1),
        (3, -1),
        (3, b"1"),
        (4, 1),
        put(b"k", b"v", idempotency_token=(1, 1)),
        put(b"k", b"v", idempotency_token=(1, 1, 1, 1)),
        put(b"k", b"v", idempotency_token=(1, -1, 1)),
        put(b"k", b"v", idempotency_token=(1, 1, "1")),
        put(b"k", b"v", idempotency_token=(True, 1, 1)),
        put(b"k", b"v", idempotency_token=b""),
        put(b"k", b"v", idempotency_token=b"x" * 257),
        put(b"k", b"v", idempotency_token="once"),
        (1, b"k", None, None),
        (1, b"k", None, b"once", b"once"),
        (13, 1, (18, (), [(0, [b"k"], b"v", -2)])),
        (16, 0, b"stream", ()),
    ],
    ids=lambda op: str(op)[:80],
)
def test_invalid_operation_is_refused_and_the_rest_of_its_envelope_is_applied(op: Any) -> None:
    machine = new_machine()
    without = new_machine()
    first, last = apply(without, put(b"k", b"v"), put(b"k", b"w"))
    assert apply(machine, put(b"k", b"v"), op, put(b"k", b"w")) == [first, OpResult(INVALID, 0, 0), last]
    assert list(machine.snapshot()) == list(without.snapshot())


@pytest.mark.parametrize(
    "op",
    [
        (),
        "put",
        7,
        (None, b"k", None),
        (99, b"k"),
        (5, (), (), [(5, (), [(99, b"k")], ())]),
        (11, "later_setting", 1),
        (12, 99, ()),
        (13, 1, (99,)),
        (13, 1, (12, 99, ())),
        (16, 99, b"stream", ()),
        (17, 5, b"stream", ()),
        (18, (), [(99, [b"k"])]),
        (18, (), [(19, [b"stream"], 5, ())]),
    ],
    ids=str,
)
def test_unknown_kind_at_any_depth_rejects_its_whole_envelope(op: Any) -> None:
    machine = machine_after(put(b"k", b"v"))
    before = b"".join(machine.snapshot())

    with pytest.raises(UnknownCommand):
        apply(machine, put(b"k", b"changed"), delete(b"k", condition=-9), op)
    assert b"".join(machine.snapshot()) == before


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(wire.entry(KIND_HINTS, [], stamp(1)), id="hints without an origin"),
        pytest.param(wire.entry(KIND_OPS, [], stamp(1), session=("s", 1)), id="session"),
        pytest.param(wire.entry(KIND_OPS, [], stamp(1), origin="n2"), id="origin as text"),
        pytest.param(wire.entry(KIND_OPS, 7, stamp(1)), id="operations as a number"),
        pytest.param(wire.entry(KIND_OPS, [], Stamp("1", 0, "n1", 0)), id="time as text"),
        pytest.param(wire.entry(KIND_OPS, [], Stamp(-1, 0, "n1", 0)), id="negative time"),
        pytest.param(wire.entry(KIND_OPS, [], Stamp(1, 0, b"n1", 0)), id="node as bytes"),
    ],
)
def test_an_envelope_that_this_build_cannot_apply_changes_nothing(command: bytes) -> None:
    machine = machine_after(put(b"k", b"v"))
    before = b"".join(machine.snapshot())

    with pytest.raises(UnknownCommand):
        machine.apply(3, 1, decode(command))
    assert b"".join(machine.snapshot()) == before


def test_entries_out_of_order_are_refused() -> None:
    machine = machine_after(put(b"k", b"v"), put(b"k", b"w"))
    assert (machine.applied_index, machine.applied_term) == (3, 1)

    for index, term in ((3, 1), (5, 1), (1, 1), (4, 0)):
        with pytest.raises(OutOfOrder):
            machine.apply(index, term, Command(KIND_OPS, [put(b"k", b"x")], stamp(9)))
        with pytest.raises(OutOfOrder):
            machine.skip(index, term)

    assert (machine.applied_index, machine.revision) == (3, 2)


def test_a_skipped_entry_counts_as_applied_and_changes_nothing_else() -> None:
    machine = machine_after(put(b"k", b"v"))
    before = (machine.revision, machine.digest, machine.last_stamp)
    machine.skip(index=3, term=7)
    assert (machine.applied_index, machine.applied_term) == (3, 7)
    assert (machine.revision, machine.digest, machine.last_stamp) == before


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param([put(b"a", b"1")], [put(b"a", b"2")], id="value"),
        pytest.param([put(b"a", b"1")], [put(b"b", b"1")], id="key"),
        pytest.param([put(b"a", b"1"), put(b"b", b"2")], [put(b"a", b"2"), put(b"b", b"1")], id="exchanged values"),
        pytest.param([put(b"a", b"1"), put(b"b", b"1")], [put(b"b", b"1"), put(b"a", b"1")], id="exchanged revisions"),
        pytest.param([put(b"ab", b"c")], [put(b"a", b"bc")], id="border of key and value"),
        pytest.param([put(b"a", b"1")], [put(b"a", b"1"), put(b"a", b"1")], id="version and revision"),
        pytest.param([put(b"a", b"1"), put(b"b", b"1"), delete(b"b")], [put(b"a", b"1")], id="tombstone"),
        pytest.param(
            [put(b"a", b"1"), put(b"b", b"1"), delete(b"a"), delete(b"b")],
            [put(b"a", b"1"), put(b"b", b"1"), delete(b"b"), delete(b"a")],
            id="exchanged tombstones",
        ),
    ],
)
def test_different_contents_have_different_digests(one: list[Op], other: list[Op]) -> None:
    assert machine_after(*one).digest != machine_after(*other).digest


def test_the_digest_covers_the_stamp_of_records_and_of_tombstones() -> None:
    def written_at(put_ms: int, delete_ms: int) -> int:
        machine = new_machine()
        apply(machine, put(b"a", b"1"), at=put_ms)
        apply(machine, put(b"b", b"1"), at=5)
        apply(machine, delete(b"b"), at=delete_ms)
        return machine.digest

    assert len({written_at(1, 7), written_at(2, 7), written_at(1, 8)}) == 3


def test_the_digest_does_not_depend_on_operations_that_changed_nothing() -> None:
    plain = machine_after(put(b"a", b"1"))
    noisy = new_machine()
    apply(noisy, put(b"a", b"1"), put(b"a", b"2", condition=MUST_BE_ABSENT), delete(b"b", condition=MUST_EXIST), at=1)
    noisy.skip(index=3, term=1)
    assert noisy.digest == plain.digest


def test_page_has_at_least_one_record_and_a_cursor() -> None:
    machine = machine_after(*(put(b"k%d" % number, b"x" * 100) for number in range(5)))
    assert machine.range(b"", None, limit=0, bytes_max=PAGE_BYTES) == ([], 5, None)

    page, count, more = machine.range(b"", None, limit=9, bytes_max=1)
    assert ([key for key, _ in page], count, more) == ([b"k0"], 5, b"k0")
    page, count, more = machine.range(b"", None, limit=9, bytes_max=204)
    assert ([key for key, _ in page], count, more) == ([b"k0", b"k1"], 5, b"k1")

    page, count, more = machine.range(b"k1", b"k4", limit=3, bytes_max=PAGE_BYTES)
    assert ([key for key, _ in page], count, more) == ([b"k1", b"k2", b"k3"], 3, None)
    page, count, more = machine.range(b"k1", b"k4", limit=2, bytes_max=PAGE_BYTES, reverse=True)
    assert ([key for key, _ in page], count, more) == ([b"k3", b"k2"], 3, b"k2")

    with pytest.raises(ValueError, match="negative"):
        machine.range(b"", None, limit=-1, bytes_max=1)


def test_range_honours_its_bounds() -> None:
    machine = machine_after(*(put(key, b"") for key in (b"a", b"a\x00", b"b", b"\xff", b"\xff\xff")))
    assert keys(machine, b"a", b"a") == keys(machine, b"b", b"a") == keys(machine, b"", b"") == []
    assert machine.range(b"b", b"a", limit=9, bytes_max=PAGE_BYTES)[1] == 0
    assert keys(machine, b"b") == [b"b", b"\xff", b"\xff\xff"]
    assert keys(machine, b"", b"\xff") == [b"a", b"a\x00", b"b"]

    assert keys(machine, b"", after=b"a") == [b"a\x00", b"b", b"\xff", b"\xff\xff"]
    assert keys(machine, b"a\x00", after=b"A") == [b"a\x00", b"b", b"\xff", b"\xff\xff"]
    assert keys(machine, b"", b"b", after=b"z") == []
    assert keys(machine, b"a\x00", after=b"\xff", reverse=True) == [b"b", b"a\x00"]
    assert keys(machine, b"", b"b", after=b"z", reverse=True) == [b"a\x00", b"a"]


def test_records_do_not_burden_the_garbage_collector() -> None:
    machine = new_machine()
    apply(machine, put(b"first", b"v"))
    gc.collect()
    before = len(gc.get_objects())

    for batch in range(0, 3000, 10):
        apply(machine, *(put(b"%d" % number, b"v") for number in range(batch, batch + 10)))

    # The collector untracks a tuple after its contents: the stamp in one collection, its records in the next.
    gc.collect()
    gc.collect()
    assert len(gc.get_objects()) - before < 300


_HISTORY_PROGRAM = """
import hashlib, random, sys
from kvstore.model.commands import Command, delete, put
from kvstore.model.primitives import Stamp
from tests.support.store.machines import new_machine
machine, dice = new_machine(), random.Random(7)
for index in range(2, 400):
    ops = [put(b"%d" % dice.randrange(500), b"%d" % index) for _ in range(5)] + [delete(b"%d" % dice.randrange(500))]
    machine.apply(index, 1, Command(0, ops, Stamp(index, 0, "n1", 0)))
print(machine.digest, hashlib.sha256(b"".join(machine.snapshot())).hexdigest())
"""


def test_processes_with_different_hash_seeds_reach_the_same_bytes() -> None:
    def run(seed: str) -> str:
        environment = os.environ | {"PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)}
        return subprocess.run(
            [sys.executable, "-c", _HISTORY_PROGRAM],
            env=environment,
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout

    first = run("1")
    assert len(first) > 64
    assert run("2") == first


def test_snapshot_matches_when_a_revision_drops_its_own_tombstones() -> None:
    machine = small_machine(tombstones_max=1)
    apply(machine, *(put(key, b"v") for key in (b"a", b"b", b"c")))
    steps = (txn_steps.Delete(b"a"), txn_steps.Delete(b"b"), txn_steps.Put(b"d", b"w", lease=0))
    apply(machine, transaction((), steps, ()))

    assert (machine.history.compacted, machine.changes(4, 10)) == (4, [])
    assert load(machine.snapshot()).digest == machine.digest

    apply(machine, put(b"d", b"x"))
    assert [change[:2] for change in machine.changes(4, 10)] == [(5, b"d")]


def test_revision_at_maps_time_to_revision() -> None:
    machine = new_machine()
    for at, op in ((1_000, put(b"a", b"1")), (2_000, delete(b"a")), (3_000, put(b"b", b"2")), (4_000, delete(b"b"))):
        apply(machine, op, at=at)
    apply(machine, grant(5_000), at=9_000)

    times = (0, 999, 1_000, 1_999, 2_000, 3_500, 4_000, 9_999)
    assert [machine.revision_at(ms) for ms in times] == [0, 0, 1, 1, 2, 3, 4, 4]

    apply(machine, put(b"a", b"3"), at=10_000)
    assert [machine.revision_at(ms) for ms in (1_999, 2_500, 3_000)] == [1, 2, 3]

    apply(machine, compact(2), at=11_000)
    assert machine.revision_at(3_000) == 3
    with pytest.raises(Compacted):
        machine.revision_at(2_500)


def test_deletions_of_compacted_revision_are_known_from_tombstones() -> None:
    steps = transaction(
        (),
        [txn_steps.Delete(b"a"), txn_steps.Delete(b"b"), txn_steps.Delete(b"c"), txn_steps.Put(b"d", b"", lease=0)],
        (),
    )
    machine = machine_after(put(b"a", b""), put(b"b", b""), put(b"c", b""), delete(b"c"), put(b"c", b""), steps)
    revision = machine.revision
    apply(machine, put(b"b", b"again"))
    apply(machine, delete(b"b"))
    apply(machine, put(b"e", b""))
    apply(machine, delete(b"e"))

    apply(machine, compact(revision))
    for each in (machine, load(machine.snapshot())):
        assert each.deleted_at_compaction(b"", None) == [b"a", b"b", b"c"]
        assert each.deleted_at_compaction(b"b", b"c") == [b"b"]

    apply(machine, compact(revision + 1))
    assert machine.deleted_at_compaction(b"", None) == []


def test_deletions_are_unknown_once_a_tombstone_may_be_dropped() -> None:
    machine = small_machine(tombstones_max=2)
    for key in (b"a", b"b", b"c", b"d"):
        apply(machine, put(key, b""))

    apply(machine, transaction((), [txn_steps.Delete(key) for key in (b"a", b"b", b"c")], ()))
    assert machine.history.compacted == machine.revision
    assert machine.deleted_at_compaction(b"", None) is None

    apply(machine, delete(b"d"))
    assert machine.deleted_at_compaction(b"", None) is None

    apply(machine, compact(machine.revision))
    assert machine.deleted_at_compaction(b"", None) == [b"d"]
