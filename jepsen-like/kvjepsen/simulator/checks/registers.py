"""Checks values, versions and conditions in the clients' history, with the checker that judges real clusters."""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from kvjepsen import records
from kvjepsen.checking import revisions
from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.revision_index import RevisionIndex
from kvjepsen.records import ABSENT, NEVER, UNMET, Operation
from kvjepsen.simulator.checks.history import CLOCK_RATE_ERROR, History, RecordedOperation, Violation
from kvstore.model.commands import MUST_EXIST
from kvstore.model.results import Receipt

_NANOSECOND_S: Final = 1e-9  # one position, so that an expiry is invoked after its put


def check_registers(history: History, early_from_s: float | None = None) -> None:
    """Check that each key is a linearizable register, and each read as new as its revision. Raises Violation.

    From the virtual time `early_from_s` on, keys may have expired early.
    """
    if Excuse.COPY_LOAD.covers(history.has_lost_log, "registers"):
        return  # no client knows which values the keys were left with

    try:
        _check(history, early_from_s=math.inf)
    except Violation:
        if early_from_s is None:
            raise
        _check(history, early_from_s)
        Excuse.EARLY_EXPIRY.use(case="registers")


def _check(history: History, early_from_s: float) -> None:
    sources = {
        operation: recorded
        for recorded in history.operations
        for operation in _operations(recorded, history.receipts.get(recorded), early_from_s)
        if str(operation.key).encode() not in history.cached_keys
    }
    operations = sorted(sources, key=lambda operation: operation.i)

    for finding in revisions.check(records.History(operations)).findings:
        witnesses = dict.fromkeys(str(sources[op]) for op in operations if op.i in finding.ops)
        raise Violation(f"{finding.kind}: {finding.problem}: {' / '.join(witnesses)}")

    index = RevisionIndex(operations)
    for read in operations:
        # At level ONE, a key can be absent because of a pending delete.
        is_committed = read.f == "read" and (read.shown is not None or read.linearizable)
        if is_committed and (missed := index.staleness_witness(read, sources[read].revision)):
            raise Violation(f"a read is older than the revision that it reports: {sources[read]} / {sources[missed]}")


def _position(at_s: float) -> int:
    """A time as a position in the history. Responses get the odd positions, so that a tie counts as concurrent."""
    return 2 * round(at_s * 1e9)


def _operations(recorded: RecordedOperation, receipt: Receipt | None, early_from_s: float) -> Iterator[Operation]:
    """A request as operations on single keys."""
    invoked = Operation(_position(recorded.began_s), None, 0, "read", recorded.key.decode(), level=recorded.level)
    ended = _position(recorded.at_s) + 1
    for key, record in recorded.shown.items():
        read = replace(invoked, key=key.decode(), outcome="ok", ended=ended)
        if record is not None:
            read.shown = record.value
            read.revision = record.mod_revision or None
            read.version = record.version
        yield read
    if not recorded.is_write:
        return

    write = (
        replace(invoked, f="write", value=recorded.value) if recorded.kind == "put" else replace(invoked, f="delete")
    )
    write.asked_revision = None if recorded.condition == MUST_EXIST else recorded.condition
    if receipt is not None and receipt.state != "unknown":
        # A write at level ONE: it may have taken effect at any time before the final query of its receipt.
        write.outcome = "ok" if receipt.revision else "fail"
        write.revision = receipt.revision
        write.ended = NEVER - 1
    elif recorded.revision:
        write.outcome = "ok"
        write.revision = recorded.revision
        write.ended = ended
    elif recorded.outcome == "not_applied" and not recorded.unanswered:
        write.outcome = "fail"
        write.ended = _position(recorded.last_attempt_ended_s) + 1
        write.error = ABSENT if (recorded.error, recorded.condition) == (UNMET, MUST_EXIST) else recorded.error
    yield write

    if recorded.ttl_s and write.outcome != "fail":  # its expiry is a delete with an unknown outcome
        due_s = recorded.began_s + recorded.ttl_s * (1 - CLOCK_RATE_ERROR)
        yield replace(invoked, f="delete", i=_position(min(due_s, max(early_from_s, recorded.began_s + _NANOSECOND_S))))
