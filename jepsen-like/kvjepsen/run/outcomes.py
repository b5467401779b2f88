"""Counts operations by outcome while a run records them, for its progress line."""

from collections import Counter

from kvjepsen.records import FINAL, PENDING, Line, Outcome, outcome_of
from kvjepsen.workloads import WORKLOADS


def counted_workload(key: str | None, client: str | None) -> str | None:
    """The workload under which an operation is counted, here and in the report; None if it is not part of the load."""
    name = (key or "").partition("/")[0]
    return name if name in WORKLOADS and client != FINAL else None


class OutcomeCounter:
    """Arrives at the totals that the report derives from the finished history, without keeping that history."""

    def __init__(self) -> None:
        self.counts: Counter[Outcome] = Counter()
        self._unknown: set[int | str] = set()  # the processes whose last operation is counted as unknown
        self.pending: set[int | str] = set()  # those of them with a write at ONE whose receipt is still to be read

    def add(self, line: Line) -> None:
        """Count the next line of the history."""
        was_unknown = line.process in self._unknown
        self._unknown.discard(line.process)
        self.pending.discard(line.process)
        if line.type == "invoke" or counted_workload(line.key, line.client) is None:
            return
        if was_unknown:
            self.counts["info"] -= 1  # a receipt has revealed the outcome
        outcome = outcome_of(line)
        self.counts[outcome] += 1
        if outcome == "info":
            self._unknown.add(line.process)
        if line.error == PENDING:
            self.pending.add(line.process)
