"""Checker for the order of one client's requests at mixed levels (docs/internals/consistency.md).

Each key belongs to one client, which sends one request at a time. So the key must behave like a plain variable, for as
long as the promise applies. Reads at ONE promise nothing, and are ignored.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import ABSENT, ANY_NODE, NEVER, UNMET, Fault, History, Operation

GIVES_UP_S_MIN: Final = 0.1
"""With the timeouts of the workloads, no faster request can have given up on another node's write."""

_RECOVERY_NS: Final = 3_000_000_000  # for how long after its end a fault may keep a node from handing off its writes
_PARTITIONS: Final = ("halves", "isolate", "isolate-leader", "bridge", "one-way")  # they also cut other nodes' links


@dataclass(frozen=True, slots=True, kw_only=True)
class Order(Result):
    """`after_one` counts the checked responses that depend on a write at ONE."""

    after_one: int


def compare(operations: Iterable[Operation], findings: Findings) -> int:
    """Compare the responses to `operations` on one new key with a variable, and add the first mismatch to `findings`.

    A cas is a create-if-absent. Returns the number of compared responses that depend on a write at ONE.
    """
    value, last_write, after_one = None, None, 0
    for op in operations:
        if op.level != "one" and op.f != "write":
            after_one += last_write is not None and last_write.level == "one"
            if not _agrees(op, value):
                response = op.error or (repr(op.shown) if op.f == "read" else "success")
                problem = f"a {op.f} of {op.key} at {op.level} returned {response} after its client had left {value!r}"
                findings.add("out of order", problem, last_write, op)
                break
        if op.f != "read" and op.error not in (ABSENT, UNMET):
            value, last_write = op.value[1] if op.f == "cas" else op.value, op
    return after_one


def _agrees(op: Operation, value: object) -> bool:
    if op.f == "read":
        return bool(op.shown == value)
    found_absent = op.error == ABSENT if op.f == "delete" else op.error != UNMET
    return found_absent == (value is None)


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
    answered = list(takewhile(lambda op: op.outcome == "ok" or op.error in (ABSENT, UNMET, "superseded"), operations))
    for position, op in enumerate(answered):
        if excuse := _excuse_for(op, answered[:position], history):
            mismatches = Findings()
            compare(answered, mismatches)
            excuse.covers(mismatches and max(mismatches[0].ops) >= op.i)
            return answered[:position]
    return answered


def _excuse_for(op: Operation, earlier: list[Operation], history: History) -> Excuse | None:
    clock_faults = (fault for fault in history.faults if fault.f.startswith(("clock", "reboot")))
    if op.error == "superseded" and any(fault.i < op.answered for fault in clock_faults):
        return Excuse.WRONG_CLOCKS

    took_s = ((op.answered_ns or NEVER) - (op.t_ns or 0)) / 1e9
    if op.node == ANY_NODE and took_s >= GIVES_UP_S_MIN:
        holders = {write.node for write in earlier if write.level == "one"}
        if any(_impairs(fault, holder) for fault in _recent_faults(op, history) for holder in holders):
            return Excuse.UNREACHABLE_HOLDER

    return Excuse.FULL_DISKS if _had_full_disks(op, history) else None


def _recent_faults(op: Operation, history: History) -> list[Fault]:
    """The faults that were in effect during `op`, or shortly before it."""
    begun: list[Fault] = []
    for fault in takewhile(lambda fault: fault.i < op.answered, history.faults):
        if not fault.f.endswith(" ends"):
            begun.append(fault)
        elif (fault.t_ns or 0) + _RECOVERY_NS < (op.t_ns or 0):
            begun = [each for each in begun if f"{each.f} ends" != fault.f]
    return begun


def _impairs(fault: Fault, holder: str | None) -> bool:
    """Whether `fault` hits the node `holder`, or one of its links to the other nodes."""
    if fault.f.startswith(("clock", "cut-clients")):
        return False
    if holder == ANY_NODE:
        return True  # histories before 0.16 do not name the holder
    return fault.f in _PARTITIONS or holder in (fault.node or "").split(",")


def _had_full_disks(op: Operation, history: History) -> bool:
    begun = sum(fault.f == "disk-full" and fault.i < op.answered for fault in history.faults)
    return begun > sum(fault.f == "disk-full ends" and fault.i < op.i for fault in history.faults)
