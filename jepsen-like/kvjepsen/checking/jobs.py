"""Checker for job queues: every enqueued job is taken at least once, and is taken again only because of a fault.

`enqueue` of a number pushes a job, and `take` shows the job that was popped, or None. At the end, the client
named `final` pops jobs until the queue stays empty. The kinds of finding:

    lost         acknowledged, and never taken
    unexpected   taken, though it was refused or never enqueued
    repeated     taken again, though no fault was injected between a minute before the earlier take and 2 s after it
"""

from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FINAL, History, Operation

_FAULT_EFFECT_NS: Final = 60 * 10**9
_FINAL_AFTER_NS: Final = 2 * 10**9  # a reply's acknowledgement and its commit, on a loaded machine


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
            if not Excuse.POPPED_TWICE.covers(_fault_explains_repeat(history, taken[job], take)):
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


def _fault_explains_repeat(history: History, previous: Operation, repeat: Operation) -> bool:
    since_ns = (previous.t_ns or 0) - _FAULT_EFFECT_NS
    until_ns = (previous.ended_ns or 0) + _FINAL_AFTER_NS
    return any(fault.i < repeat.ended and since_ns <= (fault.t_ns or 0) <= until_ns for fault in history.faults)
