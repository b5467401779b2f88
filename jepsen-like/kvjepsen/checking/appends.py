"""Checker for append-only lists: `append` adds one unique element, and `read` returns all elements in order.

Every read must be a prefix of the longest read, which therefore fixes the position of each append. Then:
- each element that is read was appended, was not rejected, and appears once;
- an append that completed before another was invoked precedes it, and no read shows an append not yet invoked;
- a linearizable read shows every append that completed before it was invoked, and everything that earlier reads showed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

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
    lists = appended = reads = shown = 0
    for operations in history.by_key().values():
        appends = [op for op in operations if op.f == "append"]
        if appends:
            checked = [op for op in operations if op.f == "read" and op.outcome == "ok"]
            longest = max(checked, key=lambda op: len(op.shown or []), default=None)
            lists, appended, reads = lists + 1, appended + len(appends), reads + len(checked)
            if longest is not None:
                shown += len(longest.shown or [])
                _check_list(appends, checked, longest, findings)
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
        duplicate = next(value for at, value in enumerate(order) if value in order[:at])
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
    latest: Operation | None = None
    for value in order:
        op = by_value.get(value)
        if op is None:
            continue
        if latest is not None and op.ended < latest.i:
            findings.add("order", "an append is ordered after one that was invoked after it completed", op, latest)
        if latest is None or op.i > latest.i:
            latest = op


def _check_reads(
    order: Sequence[Any], appends: Sequence[Operation], reads: Sequence[Operation], findings: Findings
) -> None:
    position_of = {value: at for at, value in reversed(list(enumerate(order)))}
    # For each completed operation, a lower bound on the length of the list when it completed.
    acknowledged = [op for op in appends if op.outcome == "ok"]
    ended = [(op.ended, position_of.get(comparable(op.value), len(order)) + 1, op) for op in acknowledged]
    checked = [op for op in reads if op.linearizable]
    ended += [(op.ended, len(op.shown or []), op) for op in checked]
    ended.sort(key=lambda end: end[0])
    at, min_length, witness = 0, 0, None
    for read in checked:
        while at < len(ended) and ended[at][0] < read.i:
            if ended[at][1] > min_length:
                _, min_length, witness = ended[at]
            at += 1
        if len(read.shown or []) < min_length and witness is not None:
            kind = "lost" if witness.f == "append" else "stale"
            findings.add(
                kind,
                f"a read shows {len(read.shown or [])} elements, {min_length} existed before it was invoked",
                witness,
                read,
            )
