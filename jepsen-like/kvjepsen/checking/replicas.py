"""Convergence checker: all replicas end up equal. Uses final reads at ONE, which each node serves locally."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.verdict import Findings, Result, Verdict, first_findings
from kvjepsen.records import History, Operation, comparable


@dataclass(frozen=True, slots=True, kw_only=True)
class Replicas(Result):
    """The result of the convergence check.

    `missing` counts the keys that were not read on every node. If there are any, the verdict cannot be VALID.
    """

    keys: int
    nodes: int
    missing: int


def check(history: History) -> Replicas:
    """Compare each key's value, revision and version across nodes, using each node's last final read."""
    reads_by_key: dict[str | None, dict[str, Operation]] = {}
    for read in history.final_reads():
        if read.level == "one" and read.node is not None:
            reads_by_key.setdefault(read.key, {})[read.node] = read
    nodes = {node for by_node in reads_by_key.values() for node in by_node}

    findings = Findings()
    for key, by_node in reads_by_key.items():
        states = Counter(_record_state(read) for read in by_node.values())
        if len(states) > 1:
            majority_state = states.most_common(1)[0][0]
            majority_read = next(read for read in by_node.values() if _record_state(read) == majority_state)
            others = [read for read in by_node.values() if _record_state(read) != majority_state]
            answers = ", ".join(f"{read.node} {read.shown!r} at {read.revision}" for read in [majority_read, *others])
            findings.add("divergence", f"key {key!r}: {answers}", majority_read, *others)

    missing = sum(len(by_node) < len(nodes) for by_node in reads_by_key.values())
    verdict = Verdict.UNKNOWN if not findings and (missing or len(nodes) < 2) else findings.verdict(len(reads_by_key))
    return Replicas(
        verdict=verdict,
        broken=len(findings),
        findings=first_findings(findings),
        keys=len(reads_by_key),
        nodes=len(nodes),
        missing=missing,
    )


def _record_state(read: Operation) -> tuple[Any, ...]:
    present = read.shown is not None
    return comparable(read.shown), read.revision if present else None, read.version if present else None
