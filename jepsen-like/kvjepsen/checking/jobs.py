"""Checker for job queues: every enqueued job is taken at least once, and is taken again only because of a fault.

`enqueue` of a number pushes a job, and `take` shows the job that was popped, or None. At the end, the client
named `final` pops jobs until the queue stays empty. The kinds of finding:

    lost         acknowledged, and never taken
    unexpected   taken, though it was refused or never enqueued
    repeated     taken again, though no fault was injected from a minute before the earlier take until that was final

A take is final once its acknowledgement is committed. A stalled machine delays that without bound, so it counts as
final only after its node has gone on committing pushes for 2 s. For a node that gets none, those of all nodes count.
"""

from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.served_time import ServedTime
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FINAL, History, Operation

_FAULT_EFFECT_NS: Final = 60 * 10**9
_FINAL_AFTER_NS: Final = 2 * 10**9


@dataclass(frozen=True, slots=True, kw_only=True)
class Jobs(Result):
    """The result of the job queue check. `again` counts the repeated deliveries of jobs."""

    enqueued: int
    taken: int
    again: int


def check(history: History) -> Jobs:
    """Check all queues in the history. Job numbers are unique across queues."""
    findings = Findings()
    pushes = {op.value: op for op in history.operations if op.f == "enqueue"}
    takes = [op for op in history.operations if op.f == "take" and op.outcome == "ok"]

    at_node = {node: [op for op in pushes.values() if op.node == node] for node in {take.node for take in takes}}
    served = {node: ServedTime(own_pushes or pushes.values()) for node, own_pushes in at_node.items()}

    taken: dict[int, Operation] = {}
    repeats = 0
    for take in takes:
        job = take.shown
        if job is None:
            continue
        if job not in pushes or pushes[job].outcome == "fail":
            findings.add("unexpected", f"job {job} was taken, but was refused or never enqueued", take)
        if job in taken:
            repeats += 1
            is_explained = _fault_explains_repeat(history, served[taken[job].node], taken[job], take)
            if not Excuse.POPPED_TWICE.covers(is_explained):
                findings.add("repeated", f"job {job} was taken twice without a fault", taken[job], take)
        taken[job] = take

    acknowledged = [op for op in pushes.values() if op.outcome == "ok"]
    drained = any(take.client == FINAL and take.shown is None for take in takes)
    for push in acknowledged:
        if drained and push.value not in taken:
            findings.add("lost", f"job {push.value} was acknowledged, and no worker got it", push)

    return Jobs(
        verdict=findings.verdict(len(taken) if drained else 0),
        broken=len(findings),
        findings=first_findings(findings),
        enqueued=len(acknowledged),
        taken=len(taken),
        again=repeats,
    )


def _fault_explains_repeat(history: History, served: ServedTime, previous: Operation, repeat: Operation) -> bool:
    since_ns = (previous.t_ns or 0) - _FAULT_EFFECT_NS
    faults_ns = [fault.t_ns or 0 for fault in history.faults if fault.i < repeat.ended]
    first_ns = next((fault_ns for fault_ns in faults_ns if fault_ns >= since_ns), None)
    return first_ns is not None and served.between(previous.ended_ns or 0, first_ns) <= _FINAL_AFTER_NS
