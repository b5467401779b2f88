"""Checker for watches: every watcher receives the same changes, once each and in order.

A `change` has a unique number `n`, the keys that it puts (each with the value n) and the keys that it deletes. A
watcher's successive `watched` operations hold the events that it received, as lists of [revision, key, n]; n is null
for a delete. A watcher that had to restart after a compaction records `compacted`, with the [first, last] revision of
the gap.

Events must be ordered by revision, then by key. Every watcher must receive each acknowledged change at its revision, up
to the last one, and no rejected change. A change with unknown outcome must be received either exactly once, with all
its events, or not at all. All watchers must receive the same events for a revision. The final QUORUM reads must match
each key's last event.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import History, Operation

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
    received: dict[int, list[KeyChange]] = field(default_factory=dict)  # by revision
    operation_by_revision: dict[int, Operation] = field(default_factory=dict)
    gaps: list[tuple[int, int]] = field(default_factory=list)  # the first and last revision of each
    last: tuple[int, str] = (0, "")  # the highest (revision, key) so far
    operation: Operation | None = None  # the watcher's latest one, which findings cite

    def is_in_gap(self, revision: int) -> bool:
        """Whether the revision lies in a compaction gap that the watcher reported."""
        return any(begin <= revision <= end for begin, end in self.gaps)


def check(history: History) -> Watches:
    """Check that every watcher in the history received every change."""
    findings = Findings()
    changes = [op for op in history.operations if op.f == "change"]
    watchers = _collect_watchers(history.operations, findings)
    acknowledged = {op.revision: op for op in changes if op.outcome == "ok" and op.revision is not None}

    for name, watcher in watchers.items():
        _check_acknowledged(name, watcher, acknowledged, findings)
        _check_received(name, watcher, {op.value["n"]: op for op in changes}, findings)
    _check_watchers_agree(watchers, findings)
    _check_final(watchers, history.final_reads(), findings)

    return Watches(
        verdict=findings.verdict(len(acknowledged) if watchers else 0),
        broken=len(findings),
        findings=first_findings(findings),
        changes=len(acknowledged),
        watchers=len(watchers),
        events=sum(len(events) for watcher in watchers.values() for events in watcher.received.values()),
        gaps=sum(len(watcher.gaps) for watcher in watchers.values()),
    )


def _collect_watchers(operations: Iterable[Operation], findings: Findings) -> dict[str, _Watcher]:
    watchers: dict[str, _Watcher] = {}
    for op in operations:
        if op.f not in ("watched", "compacted"):
            continue
        watcher = watchers.setdefault(str(op.client), _Watcher())
        watcher.operation = op
        if op.outcome != "ok":
            findings.add("ended", f"the watcher {op.client} ended: {op.error}", op)
        elif op.f == "compacted":
            watcher.gaps.append((op.shown[0], op.shown[1]))
        else:
            _add_events(watcher, op, findings)
    return watchers


def _add_events(watcher: _Watcher, op: Operation, findings: Findings) -> None:
    for revision, key, n in op.shown:
        if (revision, key) <= watcher.last:
            last_revision, last_key = watcher.last
            problem = f"{op.client} received {key} at {revision} after {last_key} at {last_revision}"
            findings.add("order", problem, op)
        watcher.last = max(watcher.last, (revision, key))
        watcher.received.setdefault(revision, []).append((key, n))
        watcher.operation_by_revision.setdefault(revision, op)


def _check_acknowledged(name: str, watcher: _Watcher, acknowledged: dict[int, Operation], findings: Findings) -> None:
    for revision, change in acknowledged.items():
        if revision not in watcher.received and not watcher.is_in_gap(revision):
            findings.add("not told", f"{name} did not receive revision {revision}", change, watcher.operation)


def _check_received(name: str, watcher: _Watcher, changes: dict[int, Operation], findings: Findings) -> None:
    """Check that each revision that the watcher received is one whole change, and that no change came twice."""
    received_at: dict[int, int] = {}
    for revision, events in watcher.received.items():
        numbers = {n for _, n in events if n is not None}
        for n in numbers:
            if received_at.setdefault(n, revision) != revision:
                findings.add(
                    "twice",
                    f"{name}: change {n} was received at {received_at[n]} and {revision}",
                    watcher.operation_by_revision[revision],
                )

        if len(numbers) == 1:
            change = changes.get(next(iter(numbers)))
            problem = _describe_mismatch(change, revision, events)
            if problem:
                findings.add(
                    "wrong", f"{name}, revision {revision}: {problem}", change, watcher.operation_by_revision[revision]
                )
        elif numbers:
            findings.add(
                "mixed",
                f"{name}: revision {revision} has changes {sorted(numbers)}",
                watcher.operation_by_revision[revision],
            )


def _describe_mismatch(change: Operation | None, revision: int, events: Sequence[KeyChange]) -> str:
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


def _check_watchers_agree(watchers: dict[str, _Watcher], findings: Findings) -> None:
    for revision in sorted({revision for watcher in watchers.values() for revision in watcher.received}):
        covering = {name: watcher for name, watcher in watchers.items() if not watcher.is_in_gap(revision)}
        by_watcher = {name: watcher.received.get(revision) for name, watcher in covering.items()}
        reference = next((name for name, events in by_watcher.items() if events), None)
        for name, events in by_watcher.items():
            if reference is not None and events != by_watcher[reference]:
                problem = f"of revision {revision} {reference} received {by_watcher[reference]}, and {name} {events}"
                findings.add(
                    "differ", problem, covering[reference].operation_by_revision.get(revision), covering[name].operation
                )


def _check_final(watchers: dict[str, _Watcher], reads: Sequence[Operation], findings: Findings) -> None:
    """Check that the final QUORUM reads match each key's last event, for every watcher without a gap."""
    for name, watcher in watchers.items():
        if watcher.gaps:
            continue

        last_values: dict[str, int | None] = {}
        for revision in sorted(watcher.received):
            last_values.update(watcher.received[revision])

        for read in reads:
            last_value = last_values.get(str(read.key))  # None if the key was deleted, or had no event
            if read.level == "quorum" and last_value != read.shown:
                problem = f"{read.key} is {read.shown} in the end; {name} received {last_value} last"
                findings.add("end", problem, read, watcher.operation)
