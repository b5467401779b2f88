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

from kvjepsen.checking.verdict import Findings, Result, first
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
    known: int = NEVER
    shown: Operation | None = None  # the last-invoked read that shows the element
    missed: Operation | None = None  # the last-invoked read that lacks it
    hidden: Operation | None = None  # a linearizable read that lacks it, invoked after it was known


def check(history: History) -> SetFull:
    """Check every set (key) in the history."""
    findings = Findings()
    elements: list[_Element] = []
    duplicated = 0
    for operations in history.by_key().values():
        if any(op.f == "add" for op in operations):
            in_set, twice = _follow(operations, findings)
            elements += in_set
            duplicated += twice
    stable = never_read = recovered = 0
    for element in elements:
        add, shown, missed = element.add, element.shown, element.missed
        if add is None or add.outcome == "fail":
            if shown is not None:
                findings.note("unexpected", "an element is shown that was refused or never added", add, shown)
        elif shown is not None and (missed is None or missed.i < shown.i):
            stable += 1
            recovered += add.outcome == "info"
            if element.hidden is not None:
                findings.note("stale", f"{add.value!r} was known when a read began that misses it", add, element.hidden)
        elif missed is not None and element.known < missed.i:
            findings.note("lost", f"{add.value!r} was known, and is gone", add, shown, missed)
        else:
            never_read += 1
    adds = [element.add for element in elements if element.add is not None]
    return SetFull(
        verdict=findings.verdict(stable),
        broken=len(findings),
        findings=first(findings),
        attempted=len(adds),
        acknowledged=sum(add.outcome == "ok" for add in adds),
        stable=stable,
        lost=findings.of("lost"),
        stale=findings.of("stale"),
        never_read=never_read,
        recovered=recovered,
        unexpected=findings.of("unexpected"),
        duplicated=duplicated,
    )


def _follow(operations: Sequence[Operation], found: Findings) -> tuple[list[_Element], int]:
    elements: dict[Any, _Element] = {}
    for op in operations:
        if op.f == "add":
            known = op.ended if op.outcome == "ok" else NEVER
            before = elements.setdefault(comparable(op.value), _Element(op, known))
            if before.add is not None and before.add.outcome == "fail":
                before.add = op
            before.known = min(before.known, known)
    reads = [op for op in operations if op.f == "read" and op.outcome == "ok"]
    duplicated = 0
    for read in sorted(reads, key=lambda op: op.ended):
        for value in read.shown or []:
            element = elements.setdefault(comparable(value), _Element(None))
            element.known = min(element.known, read.ended)
    for read in reads:
        seen = {comparable(value) for value in read.shown or []}
        if len(seen) < len(read.shown or []):
            duplicated += 1
            found.note("duplicated", "a read shows an element twice", read)
        for value, element in elements.items():
            if value in seen:
                element.shown = read
            elif read.linearizable or read.client == FINAL:
                element.missed = read
                if element.known < read.i and read.linearizable:
                    element.hidden = read
    return list(elements.values()), duplicated
