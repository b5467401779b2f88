"""The keys at each revision, as far as the history shows them.

A *listing* (a range over all keys) gives the state at one revision, and watches of all keys continue from there. Where
every watch has missed some revisions, because they were compacted, the timeline has a gap until the next listing.

The response of a watch is {"after", "until", "revisions"}: it claims to have delivered all changes in between. Each of
its revisions is [id, t_ns, events], and an event is [key, revision, row], with the previous row if that was requested.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvjepsen.checking.replay.calls import Call
from kvjepsen.checking.replay.model import Changes, Response, State
from kvjepsen.records import Operation


@dataclass(slots=True)
class _Stretch:
    """Revisions without a gap, up to `last`. `states[k]` holds from `revisions[k]` on."""

    last: int
    revisions: list[int]
    states: list[State]


class Timeline:
    """`changes` has the changes of each revision that follows a known state, in order. Other keys have the rest."""

    def __init__(self, calls: Sequence[Call], watches: Sequence[Operation]) -> None:
        complete = [watch.shown for watch in watches if watch.value.get("everything")]
        delivered = _delivered_changes(complete)
        revisions = sorted(delivered)
        covered = sorted((watch["after"], watch["until"]) for watch in complete)

        self.changes: dict[int, Changes] = {}
        self._stretches: list[_Stretch] = []
        for first, state in sorted(_listings(calls), key=lambda listing: listing[0]):
            if self._stretches and first <= self._stretches[-1].last:
                continue

            stretch = _Stretch(_covered_until(first, covered), [first], [state])
            for revision in revisions[bisect_right(revisions, first) : bisect_right(revisions, stretch.last)]:
                self.changes[revision] = delivered[revision]
                changed = stretch.states[-1] | delivered[revision]
                stretch.revisions.append(revision)
                stretch.states.append({key: row for key, row in changed.items() if row is not None})
            self._stretches.append(stretch)

        self._revisions = list(self.changes)
        self._firsts = [stretch.revisions[0] for stretch in self._stretches]

    @property
    def gaps(self) -> int:
        """How often the timeline had to begin anew."""
        return max(len(self._stretches) - 1, 0)

    def knows(self, first: int, last: int) -> bool:
        """Whether the states at all revisions from `first` to `last` are known."""
        stretch = self._stretch_from(first)
        return stretch is not None and last <= stretch.last

    def state_at(self, revision: int) -> State:
        """The keys at a revision that is known."""
        stretch = self._stretch_from(revision)
        assert stretch is not None
        return stretch.states[bisect_right(stretch.revisions, revision) - 1]

    def changed_between(self, first: int, last: int) -> list[int]:
        """The revisions in `changes` from `first` to `last`."""
        return self._revisions[bisect_left(self._revisions, first) : bisect_right(self._revisions, last)]

    def _stretch_from(self, revision: int) -> _Stretch | None:
        position = bisect_right(self._firsts, revision)
        return self._stretches[position - 1] if position else None


def _listings(calls: Sequence[Call]) -> Iterator[tuple[int, State]]:
    for call in calls:
        if call.request.get("everything") and call.response is not None and call.revision is not None:
            yield call.revision, dict(call.response["records"])


def _delivered_changes(watches: Sequence[Response]) -> dict[int, Changes]:
    """The changes that any watch has delivered. If watches disagree, the check of watches finds some of them wrong."""
    delivered: dict[int, Changes] = {}
    for watch in watches:
        for _, _, events in watch["revisions"]:
            for key, revision, row, *_ in events:
                delivered.setdefault(revision, {}).setdefault(key, row)
    return delivered


def _covered_until(first: int, covered: Sequence[tuple[int, int]]) -> int:
    """The last revision up to which the sorted intervals (after, until] leave no gap after `first`."""
    last = first
    for after, until in covered:
        if after <= last:
            last = max(last, until)
    return last
