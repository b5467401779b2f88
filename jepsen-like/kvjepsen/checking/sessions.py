"""Checker for session guarantees (Terry et al., 1994), per client. The history must have revisions.

    monotonic reads      a read reflects every revision that the session has read
    read your writes     a read reflects every revision that the session has written
    monotonic writes     the revisions of a session's writes increase
    writes follow reads  a write's revision is above every revision that the session has read
    minimal revision     a read at ONE with `min_revision` reflects that revision

Reads at QUORUM and ALL guarantee the first two. A read at ONE guarantees only what its options require. Reflecting a
revision means reflecting all lower revisions too, across all keys.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvjepsen.checking.high_water_mark import HighWaterMark
from kvjepsen.checking.revision_index import MUTATIONS, RevisionIndex
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Sessions(Result):
    """Counts of the sessions, reads and writes that were checked."""

    sessions: int
    reads: int
    writes: int


def check(history: History) -> Sessions:
    """Check each session separately."""
    by_session: dict[int | str, list[Operation]] = {}
    for op in history.operations:
        by_session.setdefault(op.session, []).append(op)

    revision_index = RevisionIndex(history.operations)
    findings = Findings()
    reads = 0
    writes = 0
    for operations in by_session.values():
        session_reads, session_writes = _check_session(operations, revision_index, findings)
        reads += session_reads
        writes += session_writes

    return Sessions(
        verdict=findings.verdict(reads + writes),
        broken=len(findings),
        findings=first_findings(findings),
        sessions=len(by_session),
        reads=reads,
        writes=writes,
    )


def _check_session(
    operations: Sequence[Operation], revision_index: RevisionIndex, findings: Findings
) -> tuple[int, int]:
    """Check one session's operations. Return the numbers of reads and of writes that were checked."""
    read = HighWaterMark(0)  # the revisions that the session has read
    written = HighWaterMark(0)
    checked_reads = 0
    checked_writes = 0

    for op in operations:
        if op.outcome != "ok":
            continue
        read.advance_to(op)
        written.advance_to(op)

        if op.f == "read":
            checked_reads += _check_read(op, read, written, revision_index, findings)
            read.add(op, op.revision or 0)
        elif op.f in MUTATIONS:
            checked_writes += _check_write(op, read, written, findings)
            written.add(op, op.revision or 0)
    return checked_reads, checked_writes


def _check_write(op: Operation, read: HighWaterMark[int], written: HighWaterMark[int], findings: Findings) -> bool:
    """Check that a write's revision is above all that its session knew. Return whether a guarantee applies."""
    if op.revision is None or op.level == "one":
        return False

    for kind, floor in (("monotonic writes", written), ("writes follow reads", read)):
        if op.revision <= floor.value:
            problem = f"{kind}: a write got revision {op.revision}, the session knew {floor.value}"
            findings.add(kind, problem, floor.witness, op)
    return True


def _check_read(
    op: Operation,
    read: HighWaterMark[int],
    written: HighWaterMark[int],
    revision_index: RevisionIndex,
    findings: Findings,
) -> bool:
    """Check that a read reflects the revisions that it must. Return whether a guarantee applies."""
    if op.linearizable:
        floors = [("monotonic reads", read), ("read your writes", written)]
    else:
        floors = [("minimal revision", HighWaterMark(op.asked_revision or 0))]

    for kind, floor in floors:
        missed_write = revision_index.staleness_witness(op, floor.value)
        if missed_write is not None:
            problem = f"{kind}: a read misses revision {missed_write.revision}, the session knew {floor.value}"
            findings.add(kind, problem, floor.witness, missed_write, op)
    return op.linearizable or op.asked_revision is not None
