"""Checker for stability under load: no election, lost lease, node exit, failed request or starved bystander.

The nemesis `overload` is load, not a fault. Instability is tolerated during a real fault and for `SETTLE_NS` after it.
Excess memory never is.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FaultEvent, History, Observation

OVERLOAD: Final = "overload"

# Keys of the observations that the nemesis records.
EXITED: Final = "exited"
LOST_LEASE: Final = "lost_lease"
FAILED_OPERATION: Final = "failed_operation"
EXCESS_MEMORY: Final = "excess_memory"
STARVED: Final = "starved"

SETTLE_NS: Final = 3_000_000_000

_END_SUFFIX: Final = " ends"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stability(Result):
    """The result of the stability check. `operations` counts the heavy operations, and the rest count violations."""

    operations: int
    elections: int
    lost_leases: int
    exits: int


def has_overload(history: History) -> bool:
    """Whether the nemesis `overload` sent any expensive request in this history."""
    return any(fault.f == OVERLOAD for fault in history.faults)


def check(history: History) -> Stability:
    """Check stability. Each finding names the latest heavy operation; the verdict is UNKNOWN if there is none."""
    findings = Findings()
    events: list[FaultEvent | Observation] = [*history.faults, *history.observations]
    operations = 0
    faults_open = 0
    settled_ns = 0
    load = ""
    term: int | None = None

    for event in sorted(events, key=lambda event: event.i):
        if isinstance(event, Observation):
            if load:
                in_fault = bool(faults_open) or (event.t_ns or 0) < settled_ns
                for kind, problem in _violations(event, term, load):
                    if not Excuse.FAULT_UNDER_LOAD.covers(in_fault and kind != "memory"):
                        findings.add(kind, problem, event.i)
            if "term" in event.view:
                term = max(term or 0, event.view["term"])
        elif event.f == OVERLOAD:
            operations += 1
            load = event.value["detail"]
        elif not event.f.endswith(_END_SUFFIX):
            faults_open += 1
        elif event.f != OVERLOAD + _END_SUFFIX:
            faults_open -= 1
            settled_ns = (event.t_ns or 0) + SETTLE_NS

    return Stability(
        verdict=findings.verdict(operations),
        broken=len(findings),
        findings=first_findings(findings),
        operations=operations,
        elections=findings.count_of("election"),
        lost_leases=findings.count_of("lost lease"),
        exits=findings.count_of("exit"),
    )


def _violations(observation: Observation, term: int | None, load: str) -> Iterator[tuple[str, str]]:
    node = observation.node
    view = observation.view
    if term is not None and view.get("term", term) > term:
        yield "election", f"term {term} to {view['term']} under {load}"
    if LOST_LEASE in view:
        yield "lost lease", f"a lease that was renewed at {node} expired under {load}"
    if EXITED in view:
        yield "exit", f"{node} exited under {load}"
    if EXCESS_MEMORY in view:
        yield "memory", f"{node} has used {view[EXCESS_MEMORY]:,} MiB under {load}"
    if STARVED in view:
        yield "bystander", f"{load}: {view[STARVED]}"
    if FAILED_OPERATION in view:
        yield "failed operation", f"{load}: {view[FAILED_OPERATION]}"
