"""The result of every checker: a verdict, and findings that describe each violation and name its operations."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from kvjepsen.records import Operation


class Verdict(StrEnum):
    """A checker's verdict. UNKNOWN means that there was nothing to check, or that the check exceeded a bound."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"


class Finding(NamedTuple):
    """One violation: its kind, a one-sentence description, and the history indexes of the operations that prove it."""

    kind: str
    problem: str
    ops: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """Base class of checker results. `broken` counts all findings; `findings` keeps the first FINDINGS_MAX."""

    verdict: Verdict
    broken: int = 0
    findings: tuple[Finding, ...] = ()

    @property
    def witness(self) -> tuple[int, ...]:
        """The history indexes of the operations that prove the first finding; empty if there is no finding."""
        return self.findings[0].ops if self.findings else ()


FINDINGS_MAX = 20


class Findings(list[Finding]):
    """Collects a checker's findings."""

    def add(self, kind: str, problem: str, *ops: Operation | int | None) -> None:
        """Add a finding. Any None in `ops` is ignored."""
        numbers = sorted({op if isinstance(op, int) else op.i for op in ops if op is not None})
        self.append(Finding(kind, problem, tuple(numbers)))

    def count_of(self, kind: str) -> int:
        """Return the number of findings of one kind."""
        return sum(finding.kind == kind for finding in self)

    def verdict(self, checked: int) -> Verdict:
        """Return INVALID if there is a finding, UNKNOWN if nothing was checked, and VALID otherwise."""
        if self:
            return Verdict.INVALID
        return Verdict.VALID if checked else Verdict.UNKNOWN


def worst_verdict(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the worst verdict: INVALID, then UNKNOWN, then VALID. UNKNOWN if there are none."""
    distinct = set(verdicts)
    if Verdict.INVALID in distinct:
        return Verdict.INVALID
    return Verdict.VALID if distinct == {Verdict.VALID} else Verdict.UNKNOWN


def first_findings(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Return the first FINDINGS_MAX findings."""
    return tuple(findings[:FINDINGS_MAX])
