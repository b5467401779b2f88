"""Checker for append-only lists: `append` adds one unique element, and `read` returns all elements in order.

Every read must be a prefix of the longest read, which therefore fixes the position of each append. Then:
- each element that is read was appended, was not rejected, and appears once;
- an append that completed before another was invoked precedes it, and no read shows an append not yet invoked;
- a linearizable read shows every append that completed before it was invoked, and everything that earlier reads showed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.high_water_mark import HighWaterMark
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation, comparable


@dataclass(frozen=True, slots=True, kw_only=True)
class Appends(Result):
    """The result of the append check, with counts of lists, appends and reads.

    `shown` is the sum, over all lists, of the length of the list's longest read.
    """

    lists: int
    appends: int
    reads: int
    shown: int


def check(history: History) -> Appends:
    """Check every list (key) in the history. Raises ValueError if clients appended the same element twice."""
    findings = Findings()
    lists = 0
    appended = 0
    reads = 0
    shown = 0

    for operations in history.by_key().values():
        appends = [op for op in operations if op.f == "append"]
        if not appends:
            continue
        successful_reads = [op for op in operations if op.f == "read" and op.outcome == "ok"]
        lists += 1
        appended += len(appends)
        reads += len(successful_reads)

        if successful_reads:
            longest = max(successful_reads, key=lambda op: len(op.shown or []))
            shown += len(longest.shown or [])
            _check_list(appends, successful_reads, longest, findings)

    return Appends(
        verdict=findings.verdict(reads),
        broken=len(findings),
        findings=first_findings(findings),
        lists=lists,
        appends=appended,
        reads=reads,
        shown=shown,
    )


def _check_list(
    appends: Sequence[Operation], reads: Sequence[Operation], longest: Operation, findings: Findings
) -> None:
    by_value: dict[Any, Operation] = {}
    for op in appends:
        if by_value.setdefault(comparable(op.value), op) is not op:
            raise ValueError(f"operations {by_value[comparable(op.value)].i} and {op.i} append the same element")

    order = [comparable(value) for value in longest.shown or []]
    for read in reads:
        values = [comparable(value) for value in read.shown or []]
        if values != order[: len(values)]:
            findings.add("order", "two reads show elements in different order", read, longest)

    _check_elements(order, by_value, reads, longest, findings)
    _check_real_time_order(order, by_value, findings)
    _check_reads(order, appends, reads, findings)


def _check_elements(
    order: Sequence[Any],
    by_value: dict[Any, Operation],
    reads: Sequence[Operation],
    longest: Operation,
    findings: Findings,
) -> None:
    if len(set(order)) < len(order):
        duplicate = next(value for position, value in enumerate(order) if value in order[:position])
        findings.add("duplicated", "an element appears twice", by_value.get(duplicate), longest)

    unexpected = {value for value in order if value not in by_value or by_value[value].outcome == "fail"}
    for value in unexpected:
        findings.add(
            "unexpected", "an element is shown that was refused or never appended", by_value.get(value), longest
        )

    for read in reads:
        for value in read.shown or []:
            append = by_value.get(comparable(value))
            if append is not None and append.i > read.ended:
                findings.add("too early", f"a read shows {value!r} before its append began", read, append)


def _check_real_time_order(order: Sequence[Any], by_value: dict[Any, Operation], findings: Findings) -> None:
    """Check real-time order: an append must precede every append that was invoked after it completed."""
    last_invoked: Operation | None = None
    for value in order:
        op = by_value.get(value)
        if op is None:
            continue
        if last_invoked is not None and op.ended < last_invoked.i:
            findings.add(
                "order", "an append is ordered after one that was invoked after it completed", op, last_invoked
            )
        if last_invoked is None or op.i > last_invoked.i:
            last_invoked = op


def _check_reads(
    order: Sequence[Any], appends: Sequence[Operation], reads: Sequence[Operation], findings: Findings
) -> None:
    """Check that a linearizable read is at least as long as the list was known to be when the read began."""
    reads = [read for read in reads if read.linearizable]
    length_with: dict[Any, int] = {}  # for each element, the length of the shortest prefix that has it
    for length, element in enumerate(order, start=1):
        length_with.setdefault(element, length)

    known_length = HighWaterMark(0)
    for append in appends:
        if append.outcome == "ok":
            # An element that no read shows must lie beyond the longest read.
            known_length.add(append, length_with.get(comparable(append.value), len(order) + 1))

    for read in reads:
        length = len(read.shown or [])
        known_length.advance_to(read)
        if known_length.witness is not None and length < known_length.value:
            kind = "lost" if known_length.witness.f == "append" else "stale"
            problem = f"a read shows {length} elements, {known_length.value} existed before it was invoked"
            findings.add(kind, problem, known_length.witness, read)
        known_length.add(read, length)
