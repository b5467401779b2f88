"""Checker for access control: a request is not served under a role that has been revoked.

Each key has one user, with one role. One client issues `grant`, `revoke` and `use` one after another, and stops at the
first change whose outcome it does not know. A `use` shows whether the request was served or forbidden.
"""

from dataclasses import dataclass

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Roles(Result):
    """The result of the role check.

    `served` counts the requests served under a granted role, and `judged` the requests made after a revocation.
    """

    served: int
    judged: int


def check(history: History) -> Roles:
    """Check every user in the history."""
    findings = Findings()
    served = 0
    checked = 0

    for operations in history.by_key().values():
        revocation: Operation | None = None
        for op in operations:
            if op.f != "use":
                revocation = op if (op.f, op.outcome) == ("revoke", "ok") else None
            elif op.outcome == "ok" and revocation is None:
                served += bool(op.shown)
            elif op.outcome == "ok":
                checked += 1
                if op.shown:
                    findings.add("revoked", f"a {op.value} was served after its role had been revoked", revocation, op)

    verdict = findings.verdict(min(served, checked))
    return Roles(
        verdict=verdict, broken=len(findings), findings=first_findings(findings), served=served, judged=checked
    )
