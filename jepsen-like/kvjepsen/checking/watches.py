"""Checker for watches: every watcher receives the same changes, once each and in order.

A `change` has a unique number `n`, the keys that it puts (each with the value n) and the keys that it deletes. A
watcher's successive `watched` operations hold the events that it received, as lists of [revision, key, n]; n is null
for a delete. A watcher that had to restart after a compaction records `compacted`, with the [first, last] revision of
the gap.

Events must be ordered by revision, then by key. Every watcher must receive each acknowledged change at its revision, up
to the last one, and no rejected change. A change with unknown outcome is received once and whole, or not at all. All
watchers must receive the same events for a revision. The final QUORUM reads must match each key's last event.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvjepsen.checking.verdict import Findings, Result, first
from kvjepsen.records import History, Operation

_NOT_RECEIVED: Final = object()

KeyChange = tuple[str, int | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Watches(Result):
    """Counts of acknowledged changes, watchers, events received by all watchers, and reported gaps."""

    changes: int
    watchers: int
    events: int
    gaps: int


@dataclass(slots=True)
class _Watcher:
    received: dict[int, list[KeyChange]] = field(default_factory=dict)
    by: dict[int, Operation] = field(default_factory=dict)
    gaps: list[tuple[int, int]] = field(default_factory=list)
    last: tuple[int, str] = (0, "")
    operation: Operation | None = None

    def missed(self, revision: int) -> bool:
        """Whether the revision lies in a compaction gap that the watcher reported."""
        return any(begin <= revision <= end for begin, end in self.gaps)


def check(history: History) -> Watches:
    """Check that every watcher in the history received every change."""
    findings = Findings()
    changes = [op for op in history.operations if op.f == "change"]
    watchers = _watchers(history.operations, findings)
    acknowledged = {op.revision: op for op in changes if op.outcome == "ok" and op.revision is not None}
    for name, watcher in watchers.items():
        _check_acknowledged(name, watcher, acknowledged, findings)
        _check_received(name, watcher, {op.value["n"]: op for op in changes}, findings)
    _check_the_same(watchers, findings)
    _check_final(watchers, history.final_reads(), findings)
    return Watches(
        verdict=findings.verdict(len(acknowledged) if watchers else 0),
        broken=len(findings),
        findings=first(findings),
        changes=len(acknowledged),
        watchers=len(watchers),
        events=sum(len(events) for watcher in watchers.values() for events in watcher.received.values()),
        gaps=sum(len(watcher.gaps) for watcher in watchers.values()),
    )


def _watchers(operations: Iterable[Operation], found: Findings) -> dict[str, _Watcher]:
    watchers: dict[str, _Watcher] = {}
    for op in operations:
        if op.f not in ("watched", "compacted"):
            continue
        watcher = watchers.setdefault(str(op.client), _Watcher())
        watcher.operation = op
        if op.outcome != "ok":
            found.note("ended", f"the watcher {op.client} ended: {op.error}", op)
        elif op.f == "compacted":
            watcher.gaps.append((op.shown[0], op.shown[1]))
        else:
            _follow(watcher, op, found)
    return watchers


def _follow(watcher: _Watcher, op: Operation, found: Findings) -> None:
    for revision, key, n in op.shown:
        if (revision, key) <= watcher.last:
            problem = f"{op.client} received {key} at {revision} after {watcher.last[1]} at {watcher.last[0]}"
            found.note("order", problem, op)
        watcher.last = max(watcher.last, (revision, key))
        watcher.received.setdefault(revision, []).append((key, n))
        watcher.by.setdefault(revision, op)


def _check_acknowledged(name: str, watcher: _Watcher, acknowledged: dict[int, Operation], found: Findings) -> None:
    for revision, change in acknowledged.items():
        if revision not in watcher.received and not watcher.missed(revision):
            found.note("not told", f"{name} did not receive revision {revision}", change, watcher.operation)


def _check_received(name: str, watcher: _Watcher, changes: dict[int, Operation], found: Findings) -> None:
    received_at: dict[int, int] = {}
    for revision, events in watcher.received.items():
        numbers = {n for _, n in events if n is not None}
        for n in numbers:
            if received_at.setdefault(n, revision) != revision:
                found.note(
                    "twice", f"{name}: change {n} was received at {received_at[n]} and {revision}", watcher.by[revision]
                )
        if len(numbers) == 1:
            change = changes.get(next(iter(numbers)))
            problem = _wrong(change, revision, events)
            if problem:
                found.note("wrong", f"{name}, revision {revision}: {problem}", change, watcher.by[revision])
        elif numbers:
            found.note("mixed", f"{name}: revision {revision} has changes {sorted(numbers)}", watcher.by[revision])


def _wrong(change: Operation | None, revision: int, events: Sequence[KeyChange]) -> str:
    """Describe how a revision's events differ from the change that caused them; "" if they match."""
    if change is None or change.outcome == "fail":
        return "a change that was refused, or never requested"
    if change.outcome == "ok" and change.revision != revision:
        return f"the change was acknowledged at {change.revision}"
    put = {key for key, n in events if n is not None}
    deleted = {key for key, n in events if n is None}
    if put != set(change.value["put"]):
        return f"it put {sorted(change.value['put'])}, the events show {sorted(put)}"
    if not deleted <= set(change.value["delete"]):
        return f"it deleted {sorted(change.value['delete'])}, the events show {sorted(deleted)}"
    return ""


def _check_the_same(watchers: dict[str, _Watcher], found: Findings) -> None:
    for revision in sorted({revision for watcher in watchers.values() for revision in watcher.received}):
        covering = {name: each for name, each in watchers.items() if not each.missed(revision)}
        by_watcher = {name: each.received.get(revision) for name, each in covering.items()}
        one = next((name for name, events in by_watcher.items() if events), None)
        for name, events in by_watcher.items():
            if one is not None and events != by_watcher[one]:
                problem = f"of revision {revision} {one} received {by_watcher[one]}, and {name} {events}"
                found.note("differ", problem, covering[one].by.get(revision), covering[name].operation)


def _check_final(watchers: dict[str, _Watcher], reads: Sequence[Operation], found: Findings) -> None:
    for name, watcher in watchers.items():
        if watcher.gaps:
            continue
        last: dict[str, int | None] = {}
        for revision in sorted(watcher.received):
            last.update(watcher.received[revision])
        for read in reads:
            last_value = last.get(str(read.key), _NOT_RECEIVED)
            if read.level != "quorum" or (last_value is _NOT_RECEIVED and read.shown is None):
                continue
            if last_value is _NOT_RECEIVED or last_value != read.shown:
                shown: Any = None if last_value is _NOT_RECEIVED else last_value
                problem = f"{read.key} is {read.shown} in the end; {name} received {shown} last"
                found.note("end", problem, read, watcher.operation)
