"""Checker for grow-only sets, like Jepsen's set-full: `add` adds one element, and `read` returns all of them.

An element is known once its add, or a read that shows it, has completed. Elements are classified as:

    stable     shown by the last reads
    lost       known, but missing from a read invoked after the last read that showed it
    stale      stable, but missing from a read invoked after it was known
    never read no read shows whether it is present
    recovered  shown, although the outcome of its add was unknown
    unexpected shown, although its add was rejected or never invoked
    duplicated shown twice by one read

Only final reads and linearizable reads prove that an element is missing, because a read at ONE may be stale.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FINAL, NEVER, History, Operation, comparable


@dataclass(frozen=True, slots=True, kw_only=True)
class SetFull(Result):
    """Counts of elements by class."""

    attempted: int
    acknowledged: int
    stable: int
    lost: int
    stale: int
    never_read: int
    recovered: int
    unexpected: int
    duplicated: int


@dataclass(slots=True)
class _Element:
    add: Operation | None
    known_at: int = NEVER
    shown: Operation | None = None  # the last-invoked read that shows the element
    last_absent: Operation | None = None  # the last-invoked read that lacks it
    stale_read: Operation | None = None  # a linearizable read that lacks it, invoked after it was known


def check(history: History) -> SetFull:
    """Check every set (key) in the history."""
    findings = Findings()
    elements: list[_Element] = []
    duplicated = 0
    for operations in history.by_key().values():
        if any(op.f == "add" for op in operations):
            in_set, reads_with_duplicates = _track_elements(operations, findings)
            elements += in_set
            duplicated += reads_with_duplicates

    stable = 0
    never_read = 0
    recovered = 0
    for element in elements:
        add = element.add
        last_present = element.shown
        last_absent = element.last_absent
        if add is None or add.outcome == "fail":
            if last_present is not None:
                findings.add("unexpected", "an element is shown that was refused or never added", add, last_present)
        elif last_present is not None and (last_absent is None or last_absent.i < last_present.i):
            stable += 1
            recovered += add.outcome == "info"
            if element.stale_read is not None:
                findings.add(
                    "stale",
                    f"{add.value!r} is missing from a read that was invoked after it was known",
                    add,
                    element.stale_read,
                )
        elif last_absent is not None and element.known_at < last_absent.i:
            findings.add("lost", f"{add.value!r} was known, and is gone", add, last_present, last_absent)
        else:
            never_read += 1

    adds = [element.add for element in elements if element.add is not None]
    return SetFull(
        verdict=findings.verdict(stable),
        broken=len(findings),
        findings=first_findings(findings),
        attempted=len(adds),
        acknowledged=sum(add.outcome == "ok" for add in adds),
        stable=stable,
        lost=findings.count_of("lost"),
        stale=findings.count_of("stale"),
        never_read=never_read,
        recovered=recovered,
        unexpected=findings.count_of("unexpected"),
        duplicated=duplicated,
    )


def _track_elements(operations: Sequence[Operation], findings: Findings) -> tuple[list[_Element], int]:
    """Return what the operations reveal about each element of one set, and the number of reads with a duplicate."""
    elements: dict[Any, _Element] = {}
    for op in operations:
        if op.f == "add":
            known_at = op.ended if op.outcome == "ok" else NEVER
            tracked = elements.setdefault(comparable(op.value), _Element(op, known_at))
            if tracked.add is not None and tracked.add.outcome == "fail":
                tracked.add = op  # a later add of the same element replaces one that was refused
            tracked.known_at = min(tracked.known_at, known_at)

    reads = [op for op in operations if op.f == "read" and op.outcome == "ok"]
    duplicated = 0
    for read in sorted(reads, key=lambda op: op.ended):
        for value in read.shown or []:
            element = elements.setdefault(comparable(value), _Element(None))
            element.known_at = min(element.known_at, read.ended)

    for read in reads:
        seen = {comparable(value) for value in read.shown or []}
        if len(seen) < len(read.shown or []):
            duplicated += 1
            findings.add("duplicated", "a read shows an element twice", read)
        for value, element in elements.items():
            if value in seen:
                element.shown = read
            elif read.linearizable or read.client == FINAL:
                element.last_absent = read
                if element.known_at < read.i and read.linearizable:
                    element.stale_read = read
    return list(elements.values()), duplicated
