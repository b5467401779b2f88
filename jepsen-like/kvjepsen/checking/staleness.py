"""Measures the staleness of reads at ONE, and checks it for reads that set `max_staleness_ms`.

A read's age is the time from the acknowledgement of a newer write of the key to the read's invocation, or 0 if there
was no such write. The true age may be higher, but the history cannot prove that. The history must have revisions and
timestamps.
"""

import bisect
from collections.abc import Sequence
from dataclasses import dataclass

from kvjepsen.checking.revision_index import MUTATIONS, is_removal
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import NEVER, History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Staleness(Result):
    """The result of the staleness check, with the median, 99th percentile and maximum age of reads at ONE, in ms.

    `reads` counts the reads whose age is known. Of these, `stale` missed a write, and `bounded` set `max_staleness_ms`.
    """

    reads: int
    stale: int
    bounded: int
    median_ms: float
    p99_ms: float
    worst_ms: float


def check(history: History) -> Staleness:
    """Check every read at ONE. If no read set a bound, the verdict is UNKNOWN and only the statistics matter."""
    findings = Findings()
    ages: list[float] = []
    bounded = 0
    for operations in history.by_key().values():
        writes = _WriteIndex([op for op in operations if op.f in MUTATIONS and op.outcome != "fail"])
        for read in operations:
            if read.f != "read" or read.level != "one" or read.outcome != "ok" or read.t_ns is None:
                continue
            if read.shown is not None and read.revision is None:
                continue  # a write of this node that is not in effect yet

            age_ms, write = writes.age_ms(read)
            ages.append(age_ms)
            if read.max_staleness_ms is not None:
                bounded += 1
                if age_ms > read.max_staleness_ms:
                    problem = f"a read is at least {age_ms:.1f} ms old; it allowed {read.max_staleness_ms} ms at most"
                    findings.add("too stale", problem, write, read)

    ages.sort()
    return Staleness(
        verdict=findings.verdict(bounded),
        broken=len(findings),
        findings=first_findings(findings),
        reads=len(ages),
        stale=sum(age > 0 for age in ages),
        bounded=bounded,
        median_ms=_quantile(ages, 0.5),
        p99_ms=_quantile(ages, 0.99),
        worst_ms=ages[-1] if ages else 0.0,
    )


class _WriteIndex:
    """An index of one key's acknowledged writes. For any revision, it finds the newer write that completed first."""

    def __init__(self, mutations: Sequence[Operation]) -> None:
        timed_writes = sorted((op for op in mutations if _is_timed_write(op)), key=lambda op: op.revision or 0)
        self._revisions = [op.revision or 0 for op in timed_writes]

        # Item n is the write that completed first among `timed_writes[n:]`.
        self._first_completed: list[Operation] = []
        for op in reversed(timed_writes):
            earliest = self._first_completed[-1] if self._first_completed else op
            self._first_completed.append(op if op.ended <= earliest.ended else earliest)
        self._first_completed.reverse()

        self._removals = [op for op in mutations if is_removal(op)]

    def age_ms(self, read: Operation) -> tuple[float, Operation | None]:
        """Return the age of the read's result, and the write that proves it."""
        read_revision = (read.revision or 0) if read.shown is not None else self._absent_since(read)
        first_newer = bisect.bisect_right(self._revisions, read_revision)
        if first_newer == len(self._revisions):
            return 0.0, None

        write = self._first_completed[first_newer]
        if write.ended > read.i or write.ended_ns is None or read.t_ns is None:
            return 0.0, None
        return (read.t_ns - write.ended_ns) / 1e6, write

    def _absent_since(self, read: Operation) -> int:
        """Return the revision of the newest delete that could explain an empty read, or 0 if there is none."""
        began = [op for op in self._removals if op.i < read.ended]
        return max((NEVER if op.revision is None else op.revision for op in began), default=0)


def _is_timed_write(op: Operation) -> bool:
    return op.outcome == "ok" and op.revision is not None and op.ended_ns is not None


def _quantile(ordered: Sequence[float], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0
