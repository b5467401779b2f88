"""The simulator's check of level ONE: what may supersede a write, and which pending writes a read may or must show."""

from contextlib import nullcontext
from unittest import mock

import pytest

from kvjepsen.checking.excuses import counting_excuses
from kvjepsen.simulator.checks.history import DiskRollback, History, InjectedFaults, Violation
from kvjepsen.simulator.checks.level_one import check_level_one, evidence_of_clients
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvstore.model.commands import Op, Origin, delete, encode, encode_hints, set_setting
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import Receipt, Record
from kvstore.state.effects import changes, hint_order
from tests.support.store.machines import hint_delete, hint_put

KEY = b"k"
OWN_STAMP_MS = 1_000
RISE = b"\0" + encode([set_setting(FEATURE_LEVEL, LEVEL)], Stamp(1, 0, "n3", 0)), 2, 1


def entry(index: int, node: str, *ops: Op) -> tuple[bytes, int, int]:
    """A log entry that holds a node's first hints."""
    origin = Origin(node, epoch=1, previous_epoch=0, first_sequence=1, wall_ms=OWN_STAMP_MS)
    command = b"\0" + encode_hints(list(ops), Stamp(OWN_STAMP_MS, 0, "n3", 0), origin)
    term = 1
    return command, index, term


def write(history: History, kind: str, at_s: float, *nodes: str, receipt: str | None):
    """Record a write at level ONE sent to `nodes`. If there is a receipt, the first node acknowledged it."""
    operation = history.invoke(kind, KEY, b"mine" if kind == "put" else b"", nodes[0], "one", at_s)
    for node in nodes:
        history.record_attempt(operation, node, 0)
    operation.last_attempt_ended_s = at_s
    operation.node_revision = 0
    if receipt is not None:
        history.record_level_one_write(operation, receipt, at_s)
    return operation


def read(history: History, shown: Record | None, began_s: float, at_s: float, revision: int, level="one"):
    operation = history.invoke("get", KEY, b"", "n1", level, began_s)
    history.record_read(operation, {KEY: shown}, revision, 0, at_s)
    return operation


def check_log(history, entries, **faults):
    invariants = LogInvariants(history, InjectedFaults(**faults))
    invariants.check_responses(CommittedLog([RISE, *entries]))
    invariants.check_hints()
    return invariants


PUT = hint_put(KEY, b"mine", 10)
MISSED_OWN_WRITE = "without a write of its own node"


def test_read_that_misses_a_pending_write_of_its_node_is_a_violation() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    read(history, None, began_s=3.0, at_s=3.0, revision=0)

    with pytest.raises(Violation, match=MISSED_OWN_WRITE):
        check_log(history, [entry(3, "n1", PUT)])


def test_pending_copy_of_a_delete_may_hide_the_write() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    write(history, "delete", 2.0, "n2", "n1", receipt="n2.1.1")
    read(history, None, began_s=3.0, at_s=3.0, revision=0)
    log = [
        entry(3, "n1", PUT, hint_delete(KEY, 12, idempotency_key=b"o")),
        entry(4, "n2", hint_delete(KEY, 11, idempotency_key=b"o")),
    ]

    check_log(history, log)


def test_delete_already_applied_elsewhere_cannot_hide_the_write() -> None:
    """The local copy of the delete is now a no-op, so the pending put beneath it must be visible."""
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    write(history, "delete", 2.0, "n2", "n1", receipt="n2.1.1")
    read(history, None, began_s=3.0, at_s=3.0, revision=1)
    log = [
        entry(3, "n2", hint_delete(KEY, 9, idempotency_key=b"o")),
        entry(4, "n1", PUT, hint_delete(KEY, 12, idempotency_key=b"o")),
    ]

    with pytest.raises(Violation, match=MISSED_OWN_WRITE):
        check_log(history, log)


@pytest.mark.parametrize(("at_s", "holds"), [(0.5, False), (2.5, True), (3.5, False)])
def test_delete_counts_only_between_write_and_read_response(at_s: float, holds: bool) -> None:
    history = History()
    deleted_first = at_s < 1.0
    if deleted_first:
        write(history, "delete", at_s, "n1", receipt="n1.1.1")
    write(history, "put", 1.0, "n1", receipt="n1.1.2" if deleted_first else "n1.1.1")
    if not deleted_first:
        write(history, "delete", at_s, "n1", receipt="n1.1.2")
    read(history, None, began_s=2.0, at_s=3.0, revision=0)

    ops = (hint_delete(KEY, 5), PUT) if deleted_first else (PUT, hint_delete(KEY, 12))
    if holds:
        check_log(history, [entry(3, "n1", *ops)])
    else:
        with pytest.raises(Violation, match=MISSED_OWN_WRITE):
            check_log(history, [entry(3, "n1", *ops)])


@pytest.mark.parametrize("copied", [True, False])
def test_write_applied_through_another_nodes_copy_need_not_be_visible(copied: bool) -> None:
    """The local node's copy of the write comes later in the log, and has a higher stamp than the value that was read.

    The read is still valid.
    """
    history = History()
    write(history, "put", 1.0, "n1", "n2", receipt="n1.1.1")
    other = Record(b"other", create_revision=1, mod_revision=2, version=2, lease=0, stamp=Stamp(20, 0, "n3", 1))
    read(history, other, began_s=3.0, at_s=3.0, revision=2)

    idempotency_token = b"o" if copied else None
    log = [
        entry(3, "n2", hint_put(KEY, b"mine" if copied else b"first", 9, idempotency_key=idempotency_token)),
        entry(4, "n3", hint_put(KEY, b"other", 20)),
        entry(5, "n1", hint_put(KEY, b"mine", 30, idempotency_key=idempotency_token)),
    ]

    if copied:
        check_log(history, log)
    else:
        with pytest.raises(Violation, match=MISSED_OWN_WRITE):
            check_log(history, log)


def test_write_that_nothing_has_superseded_must_take_effect() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")

    with (
        mock.patch.object(changes, "stamp_of", return_value=(99, 0, "", 0)),
        pytest.raises(Violation, match="no write"),
    ):
        check_log(history, [entry(3, "n1", PUT)])


@pytest.mark.parametrize(
    ("delete_s", "delete_ms", "applied_revision", "problem"),
    [
        (4.5, 20, 0, None),
        (5.5, 5, 0, None),
        (4.5, 20, 1, "which its node had"),
        (3.0, 20, 0, "acknowledged before it began"),
        (7.0, 5, 0, "undone the later write"),
    ],
)
def test_stamps_decide_only_between_concurrent_writes(delete_s, delete_ms, applied_revision, problem) -> None:
    history = History()
    write(history, "put", 5.0, "n1", receipt="n1.1.1").node_revision = applied_revision
    write(history, "delete", delete_s, "n2", receipt="n2.1.1")
    log = [entry(3, "n2", hint_delete(KEY, delete_ms)), entry(4, "n1", PUT)]

    if problem is None:
        check_log(history, log)
    else:
        with pytest.raises(Violation, match=problem):
            check_log(history, log)


def test_read_must_not_show_a_write_that_an_applied_delete_supersedes() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1").node_revision = 0
    pending = Record(b"mine", create_revision=0, mod_revision=0, version=0, lease=0, stamp=Stamp(10, 0, "n1", 1))
    read(history, pending, began_s=3.0, at_s=3.0, revision=1)

    with pytest.raises(Violation, match="returned a superseded write"):
        check_log(history, [entry(3, "n2", hint_delete(KEY, 20)), entry(4, "n1", PUT)])


def test_stamps_must_not_decrease_across_a_deletion() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    log = [entry(3, "n2", hint_put(KEY, b"other", 20), hint_delete(KEY, 21)), entry(4, "n1", PUT)]
    check_log(history, log)

    with (
        mock.patch.object(hint_order, "last_written", return_value=(0, 0, "", 0)),
        pytest.raises(Violation, match="went back"),
    ):
        check_log(history, log)


@pytest.mark.parametrize("rival_receipt", ["n3.1.1", None])
@pytest.mark.parametrize("rival_is_first", [True, False])
def test_late_copy_is_an_excuse_only_if_the_rival_is_earlier_in_the_log(monkeypatch, rival_is_first, rival_receipt):
    history = History()
    write(history, "put", 1.0, "n2", "n1", receipt="n2.1.1").value = b"repeated"
    write(history, "put", 5.0, "n2", receipt="n2.1.2")
    rival = write(history, "put", 6.0, "n3", receipt=rival_receipt)
    rival.value = b"rival"
    rival.began_s = 1.0

    handoffs = [("n3", hint_put(KEY, b"rival", 20)), ("n2", hint_put(KEY, b"repeated", 5, idempotency_key=b"o"), PUT)]
    if not rival_is_first:
        handoffs.reverse()
        monkeypatch.setattr(hint_order, "apply_copy", lambda *_: None)  # the bug: the late stamp stays
    log = [
        entry(3, "n1", hint_put(KEY, b"repeated", 30, idempotency_key=b"o")),
        entry(4, *handoffs[0]),
        entry(5, *handoffs[1]),
    ]

    with nullcontext() if rival_is_first else pytest.raises(Violation, match="superseded by a write"):
        with counting_excuses(used := {}):
            check_log(history, log)
        assert used == {"late_copy": 1}


# -- without the log


def settled(history, kind, at_s, *nodes, state="committed", revision=None):
    operation = write(history, kind, at_s, *nodes, receipt=f"{nodes[0]}.1.1")
    history.receipts[operation] = Receipt(operation.receipt, Level.ONE, state, revision, None)
    return operation


def excuses_of(history, **faults):
    used = {}
    with counting_excuses(used):
        check_level_one(evidence_of_clients(history, InjectedFaults(**faults)))
    return used


def test_lost_write_is_excused_only_by_its_own_disk() -> None:
    history = History()
    settled(history, "put", 1.0, "n1", state="unknown")

    assert excuses_of(history, lost_disks={"n1": 99.0}) == {"lost_disk": 1}
    assert excuses_of(history, rollbacks=[DiskRollback("n1", 0.5, 2.0)]) == {"rollback": 1}
    with pytest.raises(Violation, match="was lost"):
        excuses_of(history, lost_disks={"n1": 0.0, "n2": 99.0}, rollbacks=[DiskRollback("n1", 1.5, 2.0)])


def test_write_that_was_sent_twice_must_not_undo_a_later_one() -> None:
    history = History()
    repeated = settled(history, "put", 1.0, "n1", "n3", revision=2)
    settled(history, "delete", 5.0, "n2", revision=1)

    with pytest.raises(Violation, match="undone the later write"):
        excuses_of(history, clock_jumps_s=2.0)
    assert excuses_of(history, clock_jumps_s=4.0) == {"wrong_clocks": 1}
    assert excuses_of(history, tombstones_max=1) == {"no_tombstone": 1}

    repeated.unanswered = 1
    assert excuses_of(history, impaired_until_s={"n1": 6.0}) == {"late_copy": 1}
    with pytest.raises(Violation, match="undone the later write"):
        excuses_of(history, impaired_until_s={"n1": 0.5, "n3": 6.0})


def test_repeated_write_must_not_let_an_overwritten_value_come_back() -> None:
    history = History()
    settled(history, "put", 1.0, "n1", revision=3)
    settled(history, "delete", 5.0, "n2", revision=1)
    repeated = settled(history, "delete", 0.5, "n2", "n1", revision=2)
    repeated.last_attempt_ended_s = 6.0

    with pytest.raises(Violation, match="undone the later write"):
        excuses_of(history)


@pytest.mark.parametrize(("node", "at_s", "is_excused"), [("n3", 6.0, True), ("n3", 2.0, False), ("n2", 6.0, False)])
def test_write_may_lose_to_a_later_one_that_a_late_copy_has_superseded(node, at_s, is_excused) -> None:
    history = History()
    settled(history, "put", 1.0, "n2", "n1", revision=1)
    settled(history, "put", 5.0, "n2", state="superseded")
    undone = settled(history, "put", at_s, node, state="superseded")
    undone.began_s = 1.0

    with nullcontext() if is_excused else pytest.raises(Violation, match="superseded by a write"):
        assert excuses_of(history) == {"late_copy": 1}


def test_write_after_a_read_at_all_cannot_have_superseded_an_earlier_one() -> None:
    history = History()
    settled(history, "put", 1.0, "n1", state="superseded")
    settled(history, "delete", 3.0, "n2", revision=1)
    assert excuses_of(history, clock_jumps_s=9.0, lost_disks={"n1": 99.0}) == {}

    read(history, None, began_s=2.0, at_s=2.0, revision=0, level="all")
    with pytest.raises(Violation, match="superseded by no write"):
        excuses_of(history)


@pytest.mark.parametrize("level", ["one", "all"])
def test_receipt_proves_that_a_read_has_missed_a_write(level) -> None:
    history = History()
    settled(history, "put", 1.0, "n1", revision=1)
    read(history, None, began_s=2.0, at_s=2.0, revision=0, level=level)

    with pytest.raises(Violation, match=f"a read at level {level} without"):
        excuses_of(history)


def test_delete_of_nothing_counts_as_a_write():
    history = History()
    put = write(history, "put", 1.0, "n1", receipt="n1.1.1")
    deletion = (b"\0" + encode([delete(KEY)], Stamp(20, 0, "n3", 0)), 3, 1)

    evidence = check_log(history, [deletion, entry(4, "n1", PUT)])

    assert evidence.outcomes[put].revision is None
    assert len(evidence.writes[KEY]) == 1
