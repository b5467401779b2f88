"""Computes a run's verdict from the workloads' checks, the cluster-wide checks, and the counts of operations and
faults.

failed    a check found a violation, or the cluster did not recover
unknown   the check of some key exceeded its bounds
vacuous   no violation, but too few operations succeeded, a fault had no effect, or no check of some workload was
          decided, so the run proves nothing
passed    everything else
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final, Literal, NamedTuple

from kvjepsen.checking import acks, agreement, durability, replicas, sessions, stability
from kvjepsen.checking.verdict import Verdict
from kvjepsen.nemesis.driver import InjectedFault
from kvjepsen.records import FINAL, History, Operation
from kvjepsen.report.results import RunVerdict
from kvjepsen.run.outcomes import counted_workload
from kvjepsen.workloads import WORKLOADS
from kvjepsen.workloads.workload import Check, LinearizabilityResult, Workload, make_check
from kvstore.util.plurals import plural

EXIT_CODES: Final[dict[RunVerdict, int]] = {"passed": 0, "failed": 1, "vacuous": 5, "unknown": 5}

OK_PER_PHASE_MIN: Final = 20

_NON_COUNT_FIELDS: Final = frozenset({"verdict", "broken", "findings"})


class Phase(NamedTuple):
    """One phase of a run, with its start and end as `time.monotonic_ns` values."""

    name: Literal["before", "faults", "after", "final"]
    from_ns: int
    to_ns: int


def run_checks(history: History, workloads: Sequence[type[Workload]]) -> list[tuple[str | None, Check]]:
    """Run all checks. Return (workload name, check) pairs, with None as the name for cluster-wide checks."""
    results: list[tuple[str | None, Check]] = []
    for workload in workloads:
        results += [(workload.name, check) for check in workload.checks(_workload_history(history, workload.name))]

    prefixes = tuple(f"{workload.name}/" for workload in workloads if workload.single_key_operations)
    single_key_history = history.select(lambda op: (op.key or "").startswith(prefixes))
    cluster_wide = (
        ("durability", "every acknowledged write appears in the final reads", durability.check(single_key_history)),
        ("acks", acks.GUARANTEE, acks.check(history)),
        ("replicas", "all replicas converge to the same state", replicas.check(history)),
        (
            "sessions",
            "a client reads its own writes, and its reads are monotonic",
            sessions.check(single_key_history),
        ),
    )
    results += [(None, make_check(name, promise, result, history)) for name, promise, result in cluster_wide]

    promise = "at most one leader per term, and equal digests at equal log indexes"
    results.append((None, Check("agreement", promise, agreement.check(history.observations), {})))
    if stability.has_overload(history):
        promise = "no election, lost lease or exit of a node without an injected fault"
        results.append((None, Check("stability", promise, stability.check(history), {})))
    return results


def _workload_history(history: History, name: str) -> History:
    return history.select(lambda op: (op.key or "").startswith(f"{name}/"))


def run_verdict(results: Sequence[tuple[str | None, Check]], reasons: Sequence[str], problem: str | None) -> RunVerdict:
    """Return the run's verdict, given its checks, the reasons why it proves nothing, and the error that ended it."""
    if problem is not None or any(check.result.verdict is Verdict.INVALID for _, check in results):
        return "failed"
    if any(isinstance(check.result, LinearizabilityResult) and check.result.undecided for _, check in results):
        return "unknown"
    return "vacuous" if reasons else "passed"


def vacuity_reasons(
    history: History, phases: Sequence[Phase], faults: Sequence[InjectedFault], *, faults_wanted: bool, last_write: bool
) -> list[str]:
    """Return the reasons why the run proves nothing, such as too few successful operations. Normally there are none."""
    reasons = []
    for phase, count in ok_by_phase(history, phases).items():
        if count < OK_PER_PHASE_MIN:
            operations = plural(count, "operation")
            reasons.append(f"only {operations} succeeded in the phase '{phase}'; {OK_PER_PHASE_MIN} are required")
    if faults_wanted and not faults:
        reasons.append("no fault was injected")
    reasons += [f"{fault.fault} of {fault.detail} had no observable effect" for fault in faults if not fault.effects]
    if not last_write:
        reasons.append("no write succeeded after everything was healed")
    return reasons


def undecided_workloads(results: Sequence[tuple[str | None, Check]]) -> list[str]:
    """Return a further reason why the run proves nothing for each workload none of whose checks was decided."""
    decided = {workload for workload, check in results if check.result.verdict is not Verdict.UNKNOWN}
    names = dict.fromkeys(workload for workload, _ in results if workload is not None)
    return [f"no check of the workload {name} was decided" for name in names if name not in decided]


def ok_by_phase(history: History, phases: Sequence[Phase]) -> dict[str, int]:
    """Count the successful operations by the phase in which they ended."""
    counts: dict[str, int] = {phase.name: 0 for phase in phases if phase.name != "final"}
    for op in _load_operations(history):
        if op.outcome == "ok" and op.answered_ns is not None:
            for phase in phases:
                if phase.name in counts and phase.from_ns <= op.answered_ns < phase.to_ns:
                    counts[phase.name] += 1
    return counts


def count_operations(history: History) -> dict[str, Any]:
    """Count the operations by outcome and by workload."""
    by_workload = {name: Counter({"ok": 0, "fail": 0, "info": 0}) for name in WORKLOADS}
    for op in history.operations:
        if name := counted_workload(op.key, op.client):
            by_workload[name][op.outcome] += 1

    used = {name: dict(counts) for name, counts in by_workload.items() if counts.total()}
    total = Counter[str]()
    for counts in used.values():
        total.update(counts)
    return {**{outcome: total[outcome] for outcome in ("ok", "fail", "info")}, "by_workload": used}


def check_json(workload: str | None, check: Check) -> dict[str, Any]:
    """Return a check's entry in results.json."""
    result = check.result
    numbers = {field.name: getattr(result, field.name) for field in dataclasses.fields(result)}
    return {
        "workload": workload,
        "check": check.name,
        "promise": check.promise,
        "verdict": str(result.verdict),
        "counts": {name: number for name, number in numbers.items() if name not in _NON_COUNT_FIELDS},
        "broken": result.broken,
        "findings": [
            {
                "kind": finding.kind,
                "problem": finding.problem,
                "key": _finding_key(check, finding.ops),
                "ops": list(finding.ops),
            }
            for finding in result.findings
        ],
    }


def _finding_key(check: Check, ops: Sequence[int]) -> str | None:
    return next((check.keys[i] for i in ops if check.keys.get(i) is not None), None)


def _load_operations(history: History) -> Iterable[Operation]:
    return (op for op in history.operations if op.client != FINAL)
