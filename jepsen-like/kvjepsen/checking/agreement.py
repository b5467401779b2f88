"""Checks the state that nodes report about themselves.

Each term has at most one leader, and all nodes have the same state digest at the same log index.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import Observation


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreement(Result):
    """The result of the agreement check. `compared` counts the log indexes with digests of two or more nodes."""

    observations: int
    terms: int
    leaders: int
    compared: int


def check(observations: Iterable[Observation]) -> Agreement:
    """Check election safety (Raft paper, 5.2), state machine safety (5.4.3), and that terms never decrease (5.1).

    A wiped node counts as a new node, so its term may start over. The verdict is UNKNOWN if no node reported itself as
    leader and no observation could be compared with an earlier one.
    """
    findings = Findings()
    count = 0
    checked = 0
    leader_by_term: dict[int, Observation] = {}
    latest_by_node: dict[str, Observation] = {}
    first_by_index: dict[int, Observation] = {}
    compared: set[int] = set()

    for observation in observations:
        count += 1
        if observation.view.get("wiped"):
            latest_by_node.pop(observation.node, None)

        term = observation.view.get("term")
        if term is not None:
            previous = latest_by_node.get(observation.node)
            checked += previous is not None
            if previous is not None and term < previous.view["term"]:
                findings.add(
                    "term went back",
                    f"{observation.node} was in term {previous.view['term']}, then {term}",
                    previous.i,
                    observation.i,
                )
            latest_by_node[observation.node] = observation

            if observation.view.get("role") == "leader":
                checked += 1
                other = leader_by_term.setdefault(term, observation)
                if other.node != observation.node:
                    findings.add(
                        "two leaders",
                        f"{other.node} and {observation.node} both lead term {term}",
                        other.i,
                        observation.i,
                    )

        digest = observation.view.get("digest")
        if digest is not None:
            other = first_by_index.setdefault(digest["index"], observation)
            checked += other is not observation
            if other.node != observation.node:
                compared.add(digest["index"])
            if other.view["digest"]["value"] != digest["value"]:
                problem = f"{other.node} and {observation.node} differ at index {digest['index']}"
                findings.add("divergence", problem, other.i, observation.i)

    return Agreement(
        verdict=findings.verdict(checked),
        broken=len(findings),
        findings=first_findings(findings),
        observations=count,
        terms=len({observation.view["term"] for observation in latest_by_node.values()} | set(leader_by_term)),
        leaders=len({observation.node for observation in leader_by_term.values()}),
        compared=len(compared),
    )
