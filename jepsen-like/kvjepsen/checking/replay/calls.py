"""The requests of a history, each with all its attempts, and the revisions that real time allows for it."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

from kvjepsen.checking.replay.model import Request, Response
from kvjepsen.checking.verdict import Findings
from kvjepsen.records import NEVER, Operation


@dataclass(slots=True, eq=False)
class Call:
    """One request. A named write may have several attempts, and takes effect once.

    - `op`: the attempt that got the response, or else the first one.
    - `response`: None if no attempt got one that depends on the keys.
    - `revision`: the store's revision according to that response, if it tells.
    - `is_refused`: every attempt has ended as `not_applied`, or was not sent.
    - `is_committed`: an attempt at ALL has timed out after the commit.
    """

    request: Request
    op: Operation
    began_ns: int
    ended_ns: int = NEVER
    response: Response | None = None
    revision: int | None = None
    is_refused: bool = True
    is_committed: bool = False

    @property
    def is_linearizable(self) -> bool:
        """Whether it acts on the latest state, unlike a read at ONE or of the past."""
        return self.op.level != "one" and "revision" not in self.request


def collect_calls(operations: Iterable[Operation], findings: Findings) -> list[Call]:
    """Group the attempts by request. Each repetition must get the first response."""
    calls: dict[int, Call] = {}
    for op in operations:
        number = op.value["n"]
        if number not in calls:
            calls[number] = Call(op.value, op, op.t_ns or 0)
        call = calls[number]

        if op.outcome == "info":
            call.is_refused = False
        elif op.shown is None and op.outcome == "ok":
            call.is_refused = False
            call.is_committed = True
            call.ended_ns = min(call.ended_ns, op.ended_ns or 0)
        elif op.shown is not None and call.response is None:
            call.is_refused = False
            call.op = op
            call.response = op.shown
            call.revision = op.revision
            call.ended_ns = min(call.ended_ns, op.ended_ns or 0)
        elif op.shown is not None and (op.shown, op.revision) != (call.response, call.revision):
            findings.add("repetition", "a named write got two different responses", call.op, op)
    return list(calls.values())


class RealTime:
    """Relates revisions to the clients' clock.

    `deliveries` has the time and the revision of each change that a watch has received.
    """

    def __init__(self, calls: Sequence[Call], deliveries: Iterable[tuple[int, int]]) -> None:
        # A response to a read of the past may name any revision that was asked for, so it proves nothing.
        current = [call for call in calls if call.revision is not None and "revision" not in call.request]
        sightings = sorted([*deliveries, *((call.ended_ns, call.revision or 0) for call in current)])
        self._seen_ns = [seen_ns for seen_ns, _ in sightings]
        self._highest_seen = [0, *accumulate((revision for _, revision in sightings), max)]

        latest = sorted((call.began_ns, call.revision or 0) for call in current if call.is_linearizable)
        self._began_ns = [began_ns for began_ns, _ in latest]
        self._lowest_later = [*accumulate((revision for _, revision in reversed(latest)), min, initial=NEVER)][::-1]

    def floor(self, at_ns: int) -> int:
        """A revision that the store had reached before `at_ns`."""
        return self._highest_seen[bisect_left(self._seen_ns, at_ns)]

    def ceiling(self, at_ns: int) -> int:
        """A revision that the store had not passed at `at_ns`; NEVER if no later response tells."""
        return self._lowest_later[bisect_right(self._began_ns, at_ns)]

    def reached_ns(self, revision: int) -> int:
        """A time by which the store had reached `revision`."""
        sightings = bisect_left(self._highest_seen, revision, lo=1)
        return self._seen_ns[sightings - 1] if sightings <= len(self._seen_ns) else NEVER
