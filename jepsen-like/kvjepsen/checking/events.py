"""Checker for event streams: events persist in order, and are redelivered to a group until acknowledged.

`publish` takes a number and returns the event's id. `take` returns [id, number, deliveries] for each event, and
`acknowledge` takes ids. `read` returns [id, number] for the whole stream. `receive` returns [id, number] for the events
that reached the stream's webhook receiver, in arrival order. Ids compare as [milliseconds, sequence].

The kinds of finding:

    lost         published, but missing from a final read
    twice        appears twice in the stream
    unexpected   present, but rejected or never published
    order        has a later id, or a later first delivery, than an event published strictly after it
    never given  published but never delivered, although consumers drained the stream
    forgotten    delivered, never acknowledged, and not redelivered, although consumers drained the stream
    given again  redelivered to a poll that began after the acknowledgement
    never sent   published, but never reached the receiver
    disorder     first reached the receiver after a later event
    another id   reached the receiver with an id other than that of its publication or first delivery
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.verdict import Findings, Result, first
from kvjepsen.records import FINAL, History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Events(Result):
    """`again`: redeliveries to consumers. `sent`: events that reached a webhook receiver; `sent_again`: repeats."""

    published: int
    given: int
    again: int
    acknowledged: int
    sent: int
    sent_again: int


def check(history: History) -> Events:
    """Check every stream (key) in the history."""
    findings = Findings()
    published = given = again = acknowledged = sent = sent_again = 0
    for operations in history.by_key().values():
        publishes = {op.value: op for op in operations if op.f == "publish"}
        takes = [op for op in operations if op.f == "take" and op.outcome == "ok"]
        done = [op for op in operations if op.f == "acknowledge" and op.outcome == "ok"]
        confirmed = [op for op in publishes.values() if op.outcome == "ok"]
        _check_reads(publishes, confirmed, [op for op in operations if op.f == "read" and op.client == FINAL], findings)
        _check_order([(op, _place(op.shown), _place(op.shown)) for op in confirmed], findings)
        fresh = [(take, [_place(each[0]) for each in take.shown if each[2] == 1]) for take in takes]
        _check_order([(take, min(places), max(places)) for take, places in fresh if places], findings)
        seen = {each[1] for take in takes for each in take.shown}
        if any(take.client == FINAL and not take.shown for take in takes):
            _check_drained(confirmed, seen, operations, findings)
        _check_acknowledged(takes, done, findings)
        for receipt in [op for op in operations if op.f == "receive" and op.outcome == "ok"]:
            _check_received(publishes, confirmed, receipt, findings)
            numbers = [number for _, number in receipt.shown]
            sent += len(set(numbers))
            sent_again += len(numbers) - len(set(numbers))
        published += len(confirmed)
        given += len(seen)
        again += sum(each[2] > 1 for take in takes for each in take.shown)
        acknowledged += sum(len(op.value) for op in done)
    return Events(
        verdict=findings.verdict(given),
        broken=len(findings),
        findings=first(findings),
        published=published,
        given=given,
        again=again,
        acknowledged=acknowledged,
        sent=sent,
        sent_again=sent_again,
    )


def _place(event_id: str) -> tuple[int, ...]:
    return tuple(map(int, event_id.split("-")))


def _check_reads(
    publishes: dict[Any, Operation], sure: Sequence[Operation], reads: Iterable[Operation], found: Findings
) -> None:
    for read in reads:
        if read.outcome != "ok":
            continue
        numbers = [number for _, number in read.shown]
        present = set(numbers)
        if len(present) < len(numbers):
            found.note("twice", "a stream has an event twice", read)
        for op in sure:
            if op.value not in present:
                found.note("lost", f"event {op.value} was published, and is gone", op, read)
        for number in present:
            publish = publishes.get(number)
            if publish is None or publish.outcome == "fail":
                found.note("unexpected", f"event {number} is there, and was refused or never published", publish, read)


def _check_drained(sure: Iterable[Operation], seen: set[Any], operations: Iterable[Operation], found: Findings) -> None:
    """After a drain, every event must have been delivered and have an acknowledgement that did not fail."""
    acknowledged = {each for op in operations if op.f == "acknowledge" and op.outcome != "fail" for each in op.value}
    for op in sure:
        if op.value not in seen:
            found.note("never given", f"event {op.value} was published, and no consumer was given it", op)
        elif op.shown not in acknowledged:
            found.note("forgotten", f"event {op.value} was never acknowledged, and is no longer given", op)


def _check_received(
    publishes: dict[Any, Operation], sure: Sequence[Operation], receipt: Operation, found: Findings
) -> None:
    ids = {op.value: op.shown for op in sure}
    received: set[Any] = set()
    last: tuple[int, ...] = ()
    for event_id, number in receipt.shown:
        publish = publishes.get(number)
        if publish is None or publish.outcome == "fail":
            found.note("unexpected", f"event {number} was sent, and was refused or never published", publish, receipt)
        if ids.setdefault(number, event_id) != event_id:
            found.note("another id", f"event {number} was sent as {event_id}, and is {ids[number]}", publish, receipt)
        if number not in received and _place(event_id) < last:
            found.note("disorder", f"event {number} was sent behind a later one", publish, receipt)
        last = max(last, _place(event_id))
        received.add(number)
    for op in sure:
        if op.value not in received:
            found.note("never sent", f"event {op.value} was published, and never came to the receiver", op, receipt)


def _check_order(placed: Iterable[tuple[Operation, tuple[int, ...], tuple[int, ...]]], found: Findings) -> None:
    """Check that event ids follow real-time order.

    Each item is (operation, lowest id, highest id). An operation's lowest id must exceed the ids of all operations that
    completed before it was invoked.
    """
    ended: list[tuple[int, tuple[int, ...], Operation]] = []
    began = []
    for op, least, most in placed:
        ended.append((op.ended, most, op))
        began.append((op.i, least, op))
    ended.sort(key=lambda each: each[0], reverse=True)
    last: tuple[tuple[int, ...], Operation] | None = None
    for moment, least, op in sorted(began, key=lambda each: each[0]):
        while ended and ended[-1][0] < moment:
            _, most, before = ended.pop()
            if last is None or most > last[0]:
                last = most, before
        if last is not None and last[0] >= least:
            found.note("order", "what came first has a later place", last[1], op)


def _check_acknowledged(takes: Iterable[Operation], done: Iterable[Operation], found: Findings) -> None:
    acknowledged: dict[str, Operation] = {}
    for op in sorted(done, key=lambda op: op.ended, reverse=True):
        acknowledged |= dict.fromkeys(op.value, op)  # the earliest acknowledgement wins
    for take in takes:
        for event_id, number, _ in take.shown:
            acknowledgement = acknowledged.get(event_id)
            if acknowledgement is not None and acknowledgement.ended < take.i:
                found.note("given again", f"event {number} was acknowledged, and is given again", acknowledgement, take)
