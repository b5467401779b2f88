"""Checks that reads at ONE return only written values.

Each value must come from a write that was invoked before the read completed and was not rejected. This holds at every
level, even where neither order nor freshness is guaranteed. A superseded write was not rejected: its node showed it
while it was pending.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Any, Final

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import SUPERSEDED, History, Operation, comparable

GUARANTEE: Final = "a read at ONE returns only values that a client wrote, and no refused write"


@dataclass(frozen=True, slots=True, kw_only=True)
class Written(Result):
    """The result of the check. `reads` counts the reads at ONE, and `values` those that returned a value."""

    reads: int
    values: int


def check(history: History) -> Written:
    """Check every read at ONE against the writes of the same key and value."""
    writes: dict[tuple[str | None, Any], list[Operation]] = defaultdict(list)
    for op in history.operations:
        if op.f in ("write", "cas"):
            writes[op.key, comparable(op.value[1] if op.f == "cas" else op.value)].append(op)

    findings = Findings()
    reads = 0
    values = 0
    for read in history.operations:
        if read.f != "read" or read.level != "one" or read.outcome != "ok":
            continue
        reads += 1
        if read.shown is None:
            continue

        values += 1
        candidates = [op for op in writes[read.key, comparable(read.shown)] if op.i < read.ended]
        if not candidates:
            findings.add("never asked for", f"a read at ONE shows {read.shown!r}, which no client had sent", read)
        elif all(op.outcome == "fail" and op.error != SUPERSEDED for op in candidates):
            problem = f"a read at ONE shows {read.shown!r}, a write that was refused ({candidates[0].error})"
            findings.add("refused", problem, candidates[0], read)

    return Written(
        verdict=findings.verdict(reads),
        broken=len(findings),
        findings=first_findings(findings),
        reads=reads,
        values=values,
    )
