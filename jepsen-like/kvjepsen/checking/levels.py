"""Checks that reads and writes overlap (R + W > N) at the levels ONE and ALL. The history must have revisions.

- Written at ALL, read at ONE: a read on any node, invoked after the acknowledgement, shows that write or a newer one.
- Written at ONE, read at ALL: a read invoked after the node accepted the write shows that write or a newer one, if the
  write's receipt says that it took effect. A superseded write (`fail`) need not be visible.

QUORUM reads of QUORUM writes are covered by the linearizability checker.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvjepsen.checking.high_water_mark import HighWaterMark
from kvjepsen.checking.revision_index import MUTATIONS, RevisionIndex
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import NEVER, History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Levels(Result):
    """The result of the consistency level check.

    It counts the checked reads at level ONE that follow a write at ALL, and those at ALL that follow a write at ONE.
    """

    one_after_all: int
    all_after_one: int


def check(history: History) -> Levels:
    """Check that every read at level ONE or ALL shows the earlier writes that it must show."""
    findings = Findings()
    revision_index = RevisionIndex(history.operations)
    one_after_all = 0
    all_after_one = 0
    for operations in history.by_key().values():
        one_after_all += _check_pair(operations, "all", "one", revision_index, findings)
        all_after_one += _check_pair(operations, "one", "all", revision_index, findings)

    return Levels(
        verdict=findings.verdict(one_after_all + all_after_one),
        broken=len(findings),
        findings=first_findings(findings),
        one_after_all=one_after_all,
        all_after_one=all_after_one,
    )


def _check_pair(
    operations: Sequence[Operation],
    write_level: str,
    read_level: str,
    revision_index: RevisionIndex,
    findings: Findings,
) -> int:
    """Check one key's reads at `read_level` against its writes at `write_level`. Return how many were checked."""
    acknowledged = HighWaterMark(-1)
    for op in operations:
        if op.level == write_level and op.f in MUTATIONS and _took_effect(op):
            # A write at ALL is acknowledged once it has taken effect; one at ONE as soon as a node has accepted it.
            acknowledged.add(op, op.revision or 0, since=op.answered)

    checked = 0
    for read in operations:
        acknowledged.advance_to(read)
        newest = acknowledged.witness
        if newest is None or read.f != "read" or read.level != read_level or read.outcome != "ok":
            continue

        checked += 1
        missed_write = revision_index.staleness_witness(read, newest.revision or 0)
        if missed_write is not None:
            problem = (
                f"a read at {read_level.upper()} misses revision {newest.revision}, written at {write_level.upper()}"
            )
            findings.add(f"{write_level} then {read_level}", problem, newest, read)
    return checked


def _took_effect(op: Operation) -> bool:
    return op.revision is not None and op.answered != NEVER and op.outcome != "fail" and op.error is None
