"""Checker for counters: `increment` by a number (default 1) and `read`.

The value that a read returns must include every increment that was acknowledged before the read began, and no increment
that was invoked after the read completed. Increments with unknown outcome may or may not be included. The final value
must be the acknowledged sum plus some subset of the unknown increments.

An increment that returns the new value, as `{"stands": n}`, is checked like a read that includes that increment. If a
counter only increases, no two increments may return the same value.

These bounds do not prove that a counter is linearizable. That takes a search of its `search_space`.
"""

import bisect
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

from kvjepsen.checking.models import APPEND, ILLEGAL, READ, Call, State
from kvjepsen.checking.search import CallSpace
from kvjepsen.checking.subset_sums import subset_sums
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import ABSENT, FINAL, History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Counter(Result):
    """The result of the counter check.

    `acknowledged` and `unknown` are the sums of the increments with that outcome. `reads` counts the checked reads.
    """

    acknowledged: int
    unknown: int
    reads: int


def check(history: History, *, exactly_once: bool = True) -> Counter:
    """Check every counter (key) in the history. With `exactly_once=False`, an increment may apply more than once."""
    findings = Findings()
    acknowledged = 0
    unknown = 0
    checked = 0
    complete = True

    for operations in history.by_key().values():
        if not any(op.f == "increment" for op in operations):
            continue

        increments = [op for op in operations if op.f == "increment" and op.outcome != "fail"]
        reads = [op for op in operations if op.f == "read" and op.outcome == "ok" and op.linearizable]
        acknowledged += sum(_amount(op) for op in increments if op.outcome == "ok")
        unknown += sum(_amount(op) for op in increments if op.outcome == "info")
        checked += len(reads)

        _check_bounds(increments, reads, findings, exactly_once)
        if exactly_once and all(_amount(op) > 0 for op in increments):
            _check_returned_values(increments, findings)
        if exactly_once:
            complete &= _check_final(increments, [op for op in reads if op.client == FINAL], findings)

    return Counter(
        verdict=findings.verdict(checked if complete else 0),
        broken=len(findings),
        findings=first_findings(findings),
        acknowledged=acknowledged,
        unknown=unknown,
        reads=checked,
    )


def is_counter(operations: Sequence[Operation]) -> bool:
    """Whether the operations of a key are only reads of integers and unconditional increments."""
    return all(
        isinstance(op.shown, int | None)
        if op.f == "read"
        else op.f == "increment" and isinstance(op.value, int | None) and op.asked_revision is None
        for op in operations
    )


def search_space(operations: Sequence[Operation]) -> CallSpace:
    """The calls on one counter, whose first state is 0. A call's `value` is what it adds, and `old` what it found."""
    calls = []
    for op in operations:
        if op.f == "increment" and op.outcome != "fail":
            returned = _counter_value(op)
            found = None if returned is None else returned - _amount(op)
            calls.append(Call(op.i, op.i, op.ended, op.took_effect, APPEND, _amount(op), found))
        elif op.f == "read" and (op.outcome == "ok" or op.error == ABSENT):
            invoked = op.i if op.linearizable else 0  # a read at ONE may show any earlier state
            calls.append(Call(op.i, invoked, op.ended, required=True, kind=READ, value=0, old=op.shown or 0))

    def step(count: State, call: Call) -> State:
        return count + call.value if call.old in (None, count) else ILLEGAL

    required = sorted((call for call in calls if call.required), key=lambda call: call.invoked)
    return CallSpace(required, [call for call in calls if not call.required], step)


def _check_bounds(
    increments: Sequence[Operation], reads: Iterable[Operation], findings: Findings, exactly_once: bool
) -> None:
    rises = [op for op in increments if _amount(op) > 0]
    falls = [op for op in increments if _amount(op) < 0]
    certain_rises = _PrefixSums(rises, certain=True)
    certain_falls = _PrefixSums(falls, certain=True)
    possible_rises = _PrefixSums(rises, certain=False)
    possible_falls = _PrefixSums(falls, certain=False)

    for read in reads:
        low = certain_rises.before(read.i) + possible_falls.before(read.ended)
        high = possible_rises.before(read.ended) + certain_falls.before(read.i)
        value = read.shown or 0

        # If increments may apply repeatedly, one fall voids the lower bound, and one rise the upper bound.
        if value < low and (exactly_once or not falls):
            findings.add("too low", f"a read shows {value}; at least {low} was acknowledged before", read)
        elif value > high and (exactly_once or not rises):
            findings.add("too high", f"a read shows {value}; at most {high} was ever requested", read)


def _check_returned_values(increments: Sequence[Operation], findings: Findings) -> None:
    certain = _PrefixSums(increments, certain=True)
    possible = _PrefixSums(increments, certain=False)
    by_result: dict[int, Operation] = {}

    for op in increments:
        returned = _counter_value(op)
        if returned is None:
            continue

        low = certain.before(op.i) + _amount(op)
        high = possible.before(op.ended)
        if not low <= returned <= high:
            kind = "too low" if returned < low else "too high"
            findings.add(kind, f"an increment returned {returned}; between {low} and {high} is possible", op)

        duplicate = by_result.setdefault(returned, op)
        if duplicate is not op:
            findings.add("told twice", f"two increments returned the same value, {returned}", duplicate, op)


class _PrefixSums:
    """Running totals of increments, by history index.

    If `certain`, an increment counts from its acknowledgement. Otherwise it counts from its invocation.
    """

    def __init__(self, increments: Sequence[Operation], *, certain: bool) -> None:
        if certain:
            events = sorted((op.ended, _amount(op)) for op in increments if op.outcome == "ok")
        else:
            events = sorted((op.i, _amount(op)) for op in increments)
        self._indices = [index for index, _ in events]
        self._sums = [0, *accumulate(amount for _, amount in events)]

    def before(self, index: int) -> int:
        return self._sums[bisect.bisect_left(self._indices, index)]


def _check_final(increments: Sequence[Operation], reads: Sequence[Operation], findings: Findings) -> bool:
    """Check the sum in the final `reads`. Return False if the unknown increments are too large for that."""
    certain = sum(_amount(op) for op in increments if op.outcome == "ok")
    unknown_amounts = [_amount(op) for op in increments if op.outcome == "info"]
    possible = subset_sums(unknown_amounts)
    if possible is None:
        return not reads

    for read in reads:
        if (read.shown or 0) - certain not in possible:
            problem = (
                f"the final value is {read.shown or 0}; {certain} was acknowledged, unknown are {unknown_amounts[:10]}"
            )
            findings.add("wrong sum", problem, read)
    return True


def _counter_value(op: Operation) -> int | None:
    """Return the counter value in an increment's response, or None if it has none."""
    returned = op.shown.get("stands") if op.outcome == "ok" and isinstance(op.shown, dict) else None
    return returned if isinstance(returned, int) else None


def _amount(op: Operation) -> int:
    return 1 if op.value is None else int(op.value)
