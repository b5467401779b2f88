"""Checker for the order of one client's requests at mixed levels (docs/concepts/level-one.md).

Each key belongs to one client, which sends one request at a time. So the key must behave like a plain variable, for as
long as the promise applies. Reads at ONE promise nothing, and are ignored.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import ABSENT, ANY_NODE, NEVER, SUPERSEDED, UNMET, FaultEvent, History, Operation

GIVES_UP_S_MIN: Final = 0.1
"""With the workloads' timeouts, a request that gives up waiting for another node's write takes at least this long."""

_RECOVERY_NS: Final = 3_000_000_000  # for how long after its end a fault may keep a node from handing off its writes


@dataclass(frozen=True, slots=True, kw_only=True)
class Order(Result):
    """`after_one` counts the checked responses that depend on a write at ONE."""

    after_one: int


def compare(operations: Iterable[Operation], findings: Findings) -> int:
    """Compare the responses to `operations` on one new key with a variable, and add the first mismatch to `findings`.

    A cas is a create-if-absent. Returns the number of compared responses that depend on a write at ONE.
    """
    value = None
    last_write = None
    after_one = 0

    for op in operations:
        reveals_state = op.level != "one" and op.f != "write"
        if reveals_state:
            after_one += last_write is not None and last_write.level == "one"
            if not _agrees(op, value):
                response = op.error or (repr(op.shown) if op.f == "read" else "success")
                problem = f"a {op.f} of {op.key} at {op.level} returned {response} after its client had left {value!r}"
                findings.add("out of order", problem, last_write, op)
                break

        changed_key = op.f != "read" and op.error not in (ABSENT, UNMET)
        if changed_key:
            value = op.value[1] if op.f == "cas" else op.value
            last_write = op
    return after_one


def _agrees(op: Operation, value: object) -> bool:
    if op.f == "read":
        return bool(op.shown == value)
    if op.f == "delete":
        return (op.error == ABSENT) == (value is None)
    created = op.error != UNMET
    return created == (value is None)


def check(history: History) -> Order:
    """Check every key."""
    findings = Findings()
    after_one = sum(compare(_promised(operations, history), findings) for operations in history.by_key().values())
    return Order(
        verdict=findings.verdict(after_one),
        broken=len(findings),
        findings=first_findings(findings),
        after_one=after_one,
    )


def _promised(operations: list[Operation], history: History) -> list[Operation]:
    """The operations on a key up to the first one that failed, or that an exception to the promise covers."""
    answered = list(takewhile(lambda op: op.outcome == "ok" or op.error in (ABSENT, UNMET, SUPERSEDED), operations))
    for position, op in enumerate(answered):
        if excuse := _excuse_for(op, answered[:position], history):
            # Count the excuse only if it hides a mismatch.
            mismatches = Findings()
            compare(answered, mismatches)
            excuse.covers(mismatches and max(mismatches[0].ops) >= op.i)
            return answered[:position]
    return answered


def _excuse_for(op: Operation, earlier: list[Operation], history: History) -> Excuse | None:
    clock_faults = (fault for fault in history.faults if fault.f.startswith(("clock", "reboot")))
    if op.error == SUPERSEDED and any(fault.i < op.answered for fault in clock_faults):
        return Excuse.WRONG_CLOCKS

    # The nodes that may still hold writes at ONE. The last request at another level has waited for all earlier ones.
    holders = {write.node for write in takewhile(lambda request: request.level == "one", reversed(earlier))}
    if not holders:
        return None

    took_s = ((op.answered_ns or NEVER) - (op.t_ns or 0)) / 1e9
    if op.node == ANY_NODE and took_s >= GIVES_UP_S_MIN:
        faults = _recent_faults(op, history)
        if any(_impairs(fault, holder, op, history) for fault in faults for holder in holders):
            return Excuse.UNREACHABLE_HOLDER

    return Excuse.FULL_DISKS if _had_full_disks(op, history) else None


def _recent_faults(op: Operation, history: History) -> list[FaultEvent]:
    """The faults that were in effect during `op`, or shortly before it."""
    begun: list[FaultEvent] = []
    for fault in takewhile(lambda fault: fault.i < op.answered, history.faults):
        if not fault.f.endswith(" ends"):
            begun.append(fault)
        elif (fault.t_ns or 0) + _RECOVERY_NS < (op.t_ns or 0):
            begun = [start for start in begun if f"{start.f} ends" != fault.f]  # it ended long before `op`
    return begun


def _impairs(fault: FaultEvent, holder: str | None, op: Operation, history: History) -> bool:
    """Whether `fault` may have kept `holder` from handing off its writes before `op` ended."""
    if fault.f.startswith(("clock", "cut-clients")):
        return False
    if holder in (None, ANY_NODE):
        return True  # histories before 0.16 do not name the holder

    cut_links = fault.value.get("cut_links") if isinstance(fault.value, dict) else None
    if not cut_links:
        return holder in _targets(fault)

    lost = lost_peers(str(holder), cut_links)
    leaders = _leaders_during(fault, op, history)
    if leaders is None:
        return bool(lost)
    return bool(lost & leaders) or (holder in leaders and _leaves_no_majority(lost, history))


def lost_peers(name: str, cut_links: Iterable[Collection[str]]) -> set[str]:
    """The nodes whose link with `name` is cut, in either direction."""
    return {peer for link in cut_links if name in link for peer in link} - {name}


def _leaders_during(fault: FaultEvent, op: Operation, history: History) -> set[str] | None:
    """The nodes that may have led between the start of `fault` and the end of `op`; None if one was not observed."""
    until_ns = (op.answered_ns or NEVER) + _RECOVERY_NS  # nodes are polled, so an election shows late
    reports = [report for report in history.observations if "term" in report.view and (report.t_ns or 0) <= until_ns]
    leaders = {report.view["term"]: report.node for report in reports if report.view.get("role") == "leader"}

    first_term = max((report.view["term"] for report in reports if report.i < fault.i), default=0)
    last_term = max((report.view["term"] for report in reports), default=0)
    terms = range(first_term, last_term + 1)
    return {leaders[term] for term in terms} if all(term in leaders for term in terms) else None


def _had_full_disks(op: Operation, history: History) -> bool:
    """Whether full disks left no majority at some time during `op`."""
    faults = [fault for fault in history.faults if fault.f.startswith("disk-full")]
    blocking = [fault for fault in faults if _leaves_no_majority(_targets(fault), history)]
    begun = sum(fault.f == "disk-full" and fault.i < op.answered for fault in blocking)
    ended = sum(fault.f == "disk-full ends" and fault.i < op.i for fault in blocking)
    return begun > ended


def _targets(fault: FaultEvent) -> list[str]:
    return (fault.node or "").split(",")


def _leaves_no_majority(failed: Collection[str], history: History) -> bool:
    return 2 * len(failed) >= len({report.node for report in history.observations})
