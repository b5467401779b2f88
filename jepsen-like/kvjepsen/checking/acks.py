"""Checks that no successful write reports fewer acknowledgements (`acked`) than its level needs (`required`).

Such a response admits a broken level, even if no later fault loses the write. The reverse proves nothing: a store can
report any number, so the other checkers ignore both fields.
"""

from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History

GUARANTEE: Final = "a successful write reports as many acknowledgements as its level requires"


@dataclass(frozen=True, slots=True, kw_only=True)
class Acks(Result):
    """The result of the check. `writes` counts the responses that had both numbers."""

    writes: int


def check(history: History) -> Acks:
    """Compare `acked` with `required` in each response that has them."""
    findings = Findings()
    writes = 0
    for op in history.operations:
        if op.acked is None or op.required is None:
            continue

        writes += 1
        if op.acked < op.required:
            problem = f"a write of {op.key!r} succeeded with {op.acked} of {op.required} required acknowledgements"
            findings.add("too few acknowledgements", problem, op)

    return Acks(
        verdict=findings.verdict(writes), broken=len(findings), findings=first_findings(findings), writes=writes
    )
