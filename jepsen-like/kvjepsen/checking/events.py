"""Events: what was published stays, in its order, and is given to the consumers of a group until they acknowledge it.

`publish` of a number is answered with the event's id, `take` shows [id, number, deliveries] of each event, and
`acknowledge` names ids. A read shows [id, number] of the whole stream. `receive` shows [id, number] of what has come to
the receiver of the stream's webhook, in that order. Ids are compared as [milliseconds, sequence].

    lost         published, and missing from a final read
    twice        there twice
    unexpected   there, though it was refused or never published
    order        one that was published when another's publishing began has a later id, or was first given later
    never given  published, and nobody was given it, though consumers polled until nothing was left
    forgotten    given, and not given again, though no consumer acknowledged it and they polled until nothing was left
    given again  though it had been acknowledged when the consumer polled
    never sent   published, and it never came to the receiver
    disorder     it came to the receiver for the first time behind a later one
    another id   it came by another id than it was published with, or than the first time
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.verdict import Findings, Result, first
from kvjepsen.records import FINAL, History, Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class Events(Result):
    """`again`: events that were given more than once. `sent`: what has come to receivers; `sent_again`: once more."""

    published: int
    given: int
    again: int
    acknowledged: int
    sent: int
    sent_again: int


def check(history: History) -> Events:
    """Every stream (key) of the history."""
    found = Findings()
    published = given = again = acknowledged = sent = sent_again = 0
    for operations in history.by_key().values():
        publishes = {op.value: op for op in operations if op.f == "publish"}
        takes = [op for op in operations if op.f == "take" and op.outcome == "ok"]
        done = [op for op in operations if op.f == "acknowledge" and op.outcome == "ok"]
        sure = [op for op in publishes.values() if op.outcome == "ok"]
        _check_reads(publishes, sure, [op for op in operations if op.f == "read" and op.client == FINAL], found)
        _check_order([(op, _place(op.shown), _place(op.shown)) for op in sure], found)
        fresh = [(take, [_place(each[0]) for each in take.shown if each[2] == 1]) for take in takes]
        _check_order([(take, min(places), max(places)) for take, places in fresh if places], found)
        seen = {each[1] for take in takes for each in take.shown}
        if any(take.client == FINAL and not take.shown for take in takes):
            _check_drained(sure, seen, operations, found)
        _check_acknowledged(takes, done, found)
        for receipt in [op for op in operations if op.f == "receive" and op.outcome == "ok"]:
            _check_received(publishes, sure, receipt, found)
            numbers = [number for _, number in receipt.shown]
            sent += len(set(numbers))
            sent_again += len(numbers) - len(set(numbers))
        published += len(sure)
        given += len(seen)
        again += sum(each[2] > 1 for take in takes for each in take.shown)
        acknowledged += sum(len(op.value) for op in done)
    return Events(
        verdict=found.verdict(given),
        broken=len(found),
        findings=first(found),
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
        there = set(numbers)
        if len(there) < len(numbers):
            found.note("twice", "a stream has an event twice", read)
        for op in sure:
            if op.value not in there:
                found.note("lost", f"event {op.value} was published, and is gone", op, read)
        for number in there:
            publish = publishes.get(number)
            if publish is None or publish.outcome == "fail":
                found.note("unexpected", f"event {number} is there, and was refused or never published", publish, read)


def _check_drained(sure: Iterable[Operation], seen: set[Any], operations: Iterable[Operation], found: Findings) -> None:
    """Once nothing is left to take, each event was given, and an acknowledgement of it may have been applied."""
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
    came: set[Any] = set()
    last: tuple[int, ...] = ()
    for event_id, number in receipt.shown:
        publish = publishes.get(number)
        if publish is None or publish.outcome == "fail":
            found.note("unexpected", f"event {number} was sent, and was refused or never published", publish, receipt)
        if ids.setdefault(number, event_id) != event_id:
            found.note("another id", f"event {number} was sent as {event_id}, and is {ids[number]}", publish, receipt)
        if number not in came and _place(event_id) < last:
            found.note("disorder", f"event {number} was sent behind a later one", publish, receipt)
        last = max(last, _place(event_id))
        came.add(number)
    for op in sure:
        if op.value not in came:
            found.note("never sent", f"event {op.value} was published, and never came to the receiver", op, receipt)


def _check_order(placed: Iterable[tuple[Operation, tuple[int, ...], tuple[int, ...]]], found: Findings) -> None:
    """Each with the first and the last place that it tells of: what ended before it began has none behind the first."""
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
        acknowledged |= dict.fromkeys(op.value, op)  # the first one stays
    for take in takes:
        for event_id, number, _ in take.shown:
            over = acknowledged.get(event_id)
            if over is not None and over.ended < take.i:
                found.note("given again", f"event {number} was acknowledged, and is given again", over, take)
