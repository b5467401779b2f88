"""The simulator's check of level ONE: what may supersede a write, and which pending writes a read may or must show."""

from unittest import mock

import pytest

from kvjepsen.simulator.checks import History, RecordedOperation, Violation
from kvstore.model.commands import Op, Origin, encode_hints
from kvstore.model.primitives import Stamp
from kvstore.model.results import Record
from kvstore.state import changes
from tests.support.store.machines import hint_delete, hint_put

KEY = b"k"
OWN_STAMP_MS = 1_000


def entry(index: int, node: str, *ops: Op) -> tuple[bytes, int, int]:
    """A log entry that holds a node's first hints."""
    return (
        b"\0" + encode_hints(list(ops), Stamp(OWN_STAMP_MS, 0, "n3", 0), Origin(node, 1, 0, 1, OWN_STAMP_MS)),
        index,
        1,
    )


def write(history: History, kind: str, at_s: float, *nodes: str, receipt: str | None) -> RecordedOperation:
    """Record a write at level ONE sent to `nodes`. If there is a receipt, the first node acknowledged it."""
    operation = history.invoke(kind, KEY, b"mine" if kind == "put" else b"", nodes[0], "one", at_s)
    operation.sent = [(node, at_s) for node in nodes]
    if receipt is not None:
        history.record_level_one_write(operation, receipt, at_s)
    return operation


def read(
    history: History, shown: Record | None, began_s: float, at_s: float, revision: int, index: int
) -> RecordedOperation:
    operation = history.invoke("get", KEY, b"", "n1", "one", began_s)
    history.record_read(operation, {KEY: shown}, revision, index, 0, at_s)
    return operation


PUT = hint_put(KEY, b"mine", 10)
MISSED_OWN_WRITE = "without a write of its own node"


def test_read_that_misses_a_pending_write_of_its_node_is_a_violation() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    read(history, None, 3.0, 3.0, 0, 1)
    with pytest.raises(Violation, match=MISSED_OWN_WRITE):
        history.check([entry(2, "n1", PUT)], frozenset())


def test_pending_copy_of_a_delete_may_hide_the_write() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    write(history, "delete", 2.0, "n2", "n1", receipt="n2.1.1")
    read(history, None, 3.0, 3.0, 0, 1)
    log = [
        entry(2, "n1", PUT, hint_delete(KEY, 12, idempotency_key=b"o")),
        entry(3, "n2", hint_delete(KEY, 11, idempotency_key=b"o")),
    ]
    history.check(log, frozenset())


def test_delete_already_applied_elsewhere_cannot_hide_the_write() -> None:
    """The local copy of the delete is now a no-op, so the pending put beneath it must be visible."""
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    write(history, "delete", 2.0, "n2", "n1", receipt="n2.1.1")
    read(history, None, 3.0, 3.0, 1, 2)
    log = [
        entry(2, "n2", hint_delete(KEY, 9, idempotency_key=b"o")),
        entry(3, "n1", PUT, hint_delete(KEY, 12, idempotency_key=b"o")),
    ]
    with pytest.raises(Violation, match=MISSED_OWN_WRITE):
        history.check(log, frozenset())


@pytest.mark.parametrize(("at_s", "holds"), [(0.5, False), (2.5, True), (3.5, False)])
def test_delete_counts_only_between_write_and_read_response(at_s: float, holds: bool) -> None:
    history = History()
    deleted_first = at_s < 1.0
    if deleted_first:
        write(history, "delete", at_s, "n1", receipt="n1.1.1")
    write(history, "put", 1.0, "n1", receipt="n1.1.2" if deleted_first else "n1.1.1")
    if not deleted_first:
        write(history, "delete", at_s, "n1", receipt="n1.1.2")
    read(history, None, 2.0, 3.0, 0, 1)
    ops = (hint_delete(KEY, 5), PUT) if deleted_first else (PUT, hint_delete(KEY, 12))
    if holds:
        history.check([entry(2, "n1", *ops)], frozenset())
    else:
        with pytest.raises(Violation, match=MISSED_OWN_WRITE):
            history.check([entry(2, "n1", *ops)], frozenset())


@pytest.mark.parametrize("copied", [True, False])
def test_write_applied_through_another_nodes_copy_need_not_be_visible(copied: bool) -> None:
    """The local node's copy of the write comes later in the log, and has a higher stamp than the value that was read.

    The read is still valid.
    """
    history = History()
    write(history, "put", 1.0, "n1", "n2", receipt="n1.1.1")
    read(history, Record(b"other", 1, 2, 2, 0, Stamp(20, 0, "n3", 1)), 3.0, 3.0, 2, 3)
    idempotency_token = b"o" if copied else None
    log = [
        entry(2, "n2", hint_put(KEY, b"mine" if copied else b"first", 9, idempotency_key=idempotency_token)),
        entry(3, "n3", hint_put(KEY, b"other", 20)),
        entry(4, "n1", hint_put(KEY, b"mine", 30, idempotency_key=idempotency_token)),
    ]
    if copied:
        history.check(log, frozenset())
    else:
        with pytest.raises(Violation, match=MISSED_OWN_WRITE):
            history.check(log, frozenset())


def test_write_that_nothing_has_superseded_must_take_effect() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1")
    with (
        mock.patch.object(changes, "stamp_of", return_value=(99, 0, "", 0)),
        pytest.raises(Violation, match="no write"),
    ):
        history.check([entry(2, "n1", PUT)], frozenset())


@pytest.mark.parametrize(
    ("delete_s", "delete_ms", "applied_revision", "problem"),
    [
        (4.5, 20, 0, None),
        (5.5, 5, 0, None),
        (4.5, 20, 1, "which its node had applied"),
        (3.0, 20, 0, "acknowledged before it began"),
        (7.0, 5, 0, "undone the later write"),
    ],
)
def test_stamps_decide_only_between_concurrent_writes(delete_s, delete_ms, applied_revision, problem) -> None:
    history = History(clock_error_s=1.0)
    write(history, "put", 5.0, "n1", receipt="n1.1.1").node_revision = applied_revision
    write(history, "delete", delete_s, "n2", receipt="n2.1.1")
    log = [entry(2, "n2", hint_delete(KEY, delete_ms)), entry(3, "n1", PUT)]
    if problem is None:
        history.check(log, frozenset())
    else:
        with pytest.raises(Violation, match=problem):
            history.check(log, frozenset())


def test_read_must_not_show_a_write_that_an_applied_delete_supersedes() -> None:
    history = History()
    write(history, "put", 1.0, "n1", receipt="n1.1.1").node_revision = 0
    read(history, Record(b"mine", 0, 0, 0, 0, Stamp(10, 0, "n1", 1)), 3.0, 3.0, 1, 2)
    with pytest.raises(Violation, match="returned a superseded write"):
        history.check([entry(2, "n2", hint_delete(KEY, 20)), entry(3, "n1", PUT)], frozenset())
