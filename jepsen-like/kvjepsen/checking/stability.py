"""Stability under load: no election, lost lease, node exit or failed request without an injected fault.

The nemesis `overload` is load, not a fault. Any other fault explains what is observed while it lasts and for
`SETTLE_NS` afterwards.
"""

from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.verdict import Findings, Result, first
from kvjepsen.records import Fault, History, Observation

OVERLOAD: Final = "overload"

# Keys of the observations that the nemesis records.
EXITED: Final = "exited"
LOST_LEASE: Final = "lost_lease"
FAILED_OPERATION: Final = "failed_operation"

SETTLE_NS: Final = 3_000_000_000

_ENDS: Final = " ends"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stability(Result):
    """`operations`: the heavy operations that were sent. The other counts are of findings."""

    operations: int
    elections: int
    lost_leases: int
    exits: int


def applies(history: History) -> bool:
    """Whether the history has any heavy operation."""
    return any(fault.f == OVERLOAD for fault in history.faults)


def check(history: History) -> Stability:
    """Check stability. Each finding names the latest heavy operation; the verdict is UNKNOWN if there is none."""
    findings = Findings()
    events: list[Fault | Observation] = [*history.faults, *history.observations]
    operations = faults_open = 0
    settled_ns = 0
    load = ""
    term: int | None = None
    for event in sorted(events, key=lambda event: event.i):
        if isinstance(event, Observation):
            if load and not faults_open and (event.t_ns or 0) >= settled_ns:
                _judge(event, term, load, findings)
            if "term" in event.view:
                term = max(term or 0, event.view["term"])
        elif event.f == OVERLOAD:
            operations, load = operations + 1, event.value["detail"]
        elif not event.f.endswith(_ENDS):
            faults_open += 1
        elif event.f != OVERLOAD + _ENDS:
            faults_open, settled_ns = faults_open - 1, (event.t_ns or 0) + SETTLE_NS
    return Stability(
        verdict=findings.verdict(operations),
        broken=len(findings),
        findings=first(findings),
        operations=operations,
        elections=findings.of("election"),
        lost_leases=findings.of("lost lease"),
        exits=findings.of("exit"),
    )


def _judge(observation: Observation, term: int | None, load: str, found: Findings) -> None:
    node, view = observation.node, observation.view
    if term is not None and view.get("term", term) > term:
        found.note("election", f"term {term} to {view['term']} under {load}", observation.i)
    if LOST_LEASE in view:
        found.note("lost lease", f"a lease that was renewed at {node} expired under {load}", observation.i)
    if EXITED in view:
        found.note("exit", f"{node} exited under {load}", observation.i)
    if FAILED_OPERATION in view:
        found.note("failed operation", f"{load}: {view[FAILED_OPERATION]}", observation.i)
