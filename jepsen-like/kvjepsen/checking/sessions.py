"""Checker for session guarantees (Terry et al., 1994), per client. The history must have revisions.

    monotonic reads      a read reflects every revision that the session has read
    read your writes     a read reflects every revision that the session has written
    monotonic writes     the revisions of a session's writes increase
    writes follow reads  a write's revision is above every revision that the session has read
    minimal revision     a read at ONE with `min_revision` reflects that revision

Reads at QUORUM and ALL guarantee the first two. A read at ONE guarantees only what its options require. Reflecting a
revision means reflecting all lower revisions too, across all keys.
"""

import heapq
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvjepsen.checking.revision_index import MUTATIONS, RevisionIndex
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Sessions(Result):
    """Counts of the sessions, reads and writes that were checked."""

    sessions: int
    reads: int
    writes: int


class _KnownRevision(NamedTuple):
    """The highest revision that a session knows, and the operation that reported it."""

    revision: int = 0
    op: Operation | None = None

    def updated_by(self, op: Operation) -> "_KnownRevision":
        return _KnownRevision(op.revision, op) if op.revision is not None and op.revision > self.revision else self


def check(history: History) -> Sessions:
    """Check each session separately."""
    by_session: dict[int | str, list[Operation]] = {}
    for op in history.operations:
        by_session.setdefault(op.session, []).append(op)
    revision_index = RevisionIndex(history.operations)
    findings = Findings()
    reads = writes = 0
    for operations in by_session.values():
        checked = _check_session(operations, revision_index, findings)
        reads, writes = reads + checked[0], writes + checked[1]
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
    read = written = _KnownRevision()
    pending: list[tuple[int, int, Operation]] = []
    reads = writes = 0
    for op in operations:
        while pending and pending[0][0] < op.i:
            ended = heapq.heappop(pending)[2]
            if ended.f == "read":
                read = read.updated_by(ended)
            elif ended.f in MUTATIONS:
                written = written.updated_by(ended)
        if op.outcome != "ok":
            continue
        heapq.heappush(pending, (op.ended, op.i, op))
        if op.f == "read":
            reads += _check_read(op, read, written, revision_index, findings)
        elif op.f in MUTATIONS and op.revision is not None and op.level != "one":
            writes += 1
            for kind, floor in (("monotonic writes", written), ("writes follow reads", read)):
                if op.revision <= floor.revision:
                    problem = f"{kind}: a write got revision {op.revision}, the session knew {floor.revision}"
                    findings.add(kind, problem, floor.op, op)
    return reads, writes


def _check_read(
    op: Operation, read: _KnownRevision, written: _KnownRevision, revision_index: RevisionIndex, findings: Findings
) -> bool:
    if not op.linearizable:
        floors = [("minimal revision", _KnownRevision(op.asked_revision or 0, None))]
    else:
        floors = [("monotonic reads", read), ("read your writes", written)]
    for kind, floor in floors:
        missed_write = revision_index.staleness_witness(op, floor.revision)
        if missed_write is not None:
            problem = f"{kind}: a read misses revision {missed_write.revision}, the session knew {floor.revision}"
            findings.add(kind, problem, floor.op, missed_write, op)
    return op.linearizable or op.asked_revision is not None
