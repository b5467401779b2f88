"""A watch delivers each change of its keys once, in order, and each revision whole. `timeline` has the format."""

from typing import Any

from kvjepsen.checking.replay.calls import RealTime
from kvjepsen.checking.replay.model import Request, covers
from kvjepsen.checking.replay.timeline import Timeline
from kvjepsen.checking.verdict import Findings
from kvjepsen.records import Operation


def check_watch(watch: Operation, timeline: Timeline, real_time: RealTime, findings: Findings) -> int:
    """Add the first fault of `watch`, if it has any. Returns the number of events that were right."""
    request = watch.value
    after = watch.shown["after"]
    if "error" in watch.shown:
        findings.add("watch failed", f"{watch.client} has ended: {watch.shown['error']}", watch)
        return 0
    if "from" not in request and after < (floor := real_time.floor(watch.t_ns or 0)):
        findings.add("stale", f"a watch from now on began after revision {after}, although {floor} was known", watch)
        return 0

    received: dict[int, list[Any]] = {}
    last = after
    for revision, _, events in watch.shown["revisions"]:
        if revision <= last:
            findings.add("watch repeats", f"{watch.client} received revision {revision} after {last}", watch)
            return 0
        received[revision] = sorted(events, key=lambda event: event[0])
        last = revision

    checked = 0
    for revision in sorted({*received, *timeline.changed_between(after + 1, watch.shown["until"])}):
        if not timeline.knows(revision - 1, revision):
            continue
        expected = _events_at(revision, request, timeline)
        if expected and revision not in received:
            findings.add("watch skips", f"{watch.client} went past revision {revision} without {expected}", watch)
            break
        if received.get(revision, []) != expected:
            findings.add("wrong event", f"{watch.client} received {received[revision]} in place of {expected}", watch)
            break
        checked += len(expected)
    return checked


def _events_at(revision: int, request: Request, timeline: Timeline) -> list[Any]:
    changes = timeline.changes.get(revision, {})
    before = timeline.state_at(revision - 1)
    events: list[list[Any]] = [[key, revision, changes[key]] for key in sorted(changes) if covers(request, key)]
    return [[*event, before.get(event[0])] for event in events] if request.get("previous") else events
