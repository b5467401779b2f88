"""Checks the outcomes of the requests that faults make themselves, at the moments that they bring about.

A fault records each as an observation: {"probe": GUARDS, SURVIVAL or RACES, "what", "outcome"}.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import Observation

GUARDS: Final = "guards"
SURVIVAL: Final = "survival"
RACES: Final = "races"

GUARANTEES: Final = {
    GUARDS: "a request that would endanger data, or that its level cannot serve, is refused",
    SURVIVAL: "a write that was acknowledged just before a crash or a removal is there afterwards, at every level",
    RACES: "a request that arrives during an expiry or an election gets a true response",
}
_VIOLATIONS: Final = {GUARDS: "not refused", SURVIVAL: "lost", RACES: "untrue"}

Outcome = Literal["held", "broken", "undecided"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Probes(Result):
    """The result of one check. An `undecided` request failed for another reason, such as an election."""

    held: int
    undecided: int


def check(name: str, observations: Iterable[Observation]) -> Probes:
    """Report each probe of the check `name` that found its promise broken."""
    probes = [observation for observation in observations if observation.view.get("probe") == name]
    outcomes = [probe.view["outcome"] for probe in probes]

    findings = Findings()
    for probe in probes:
        if probe.view["outcome"] == "broken":
            findings.add(_VIOLATIONS[name], f"at {probe.node}, {probe.view['what']}", probe.i)

    return Probes(
        verdict=findings.verdict(outcomes.count("held")),
        broken=len(findings),
        findings=first_findings(findings),
        held=outcomes.count("held"),
        undecided=outcomes.count("undecided"),
    )
