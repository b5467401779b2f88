"""The deadlines that transactions set (docs/reference/expiry.md). No record shows one, but its value is unique."""

from collections.abc import Sequence

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.replay import model
from kvjepsen.checking.replay.calls import Call
from kvjepsen.checking.replay.leases import guaranteed_ns
from kvjepsen.checking.replay.model import LEASE, MOD_REVISION, VALUE
from kvjepsen.checking.replay.timeline import Timeline


class Deadlines:
    """Tells which deletes of a history can be expiries."""

    def __init__(self, calls: Sequence[Call], timeline: Timeline, early_from_ns: int) -> None:
        self._timeline = timeline
        self._early_from_ns = early_from_ns
        self._earliest_ns: dict[str, int] = {}  # by the value that was put with a time to live
        self._keeping: set[str] = set()  # the values that were put with `keep_lease`, which also keeps a deadline

        for call in calls:
            for put in model.puts(call.request):
                if "ttl_seconds" in put:
                    self._earliest_ns[put["value"]] = call.began_ns + guaranteed_ns(put["ttl_seconds"])
                elif put.get("keep_lease"):
                    self._keeping.add(put["value"])

    def due_keys(self, revision: int, at_ns: int) -> set[str]:
        """The keys that `revision` deletes, and whose deadlines may have passed at `at_ns`."""
        deleted = (key for key, row in self._timeline.changes[revision].items() if row is None)
        return {key for key in deleted if self._may_be_due(key, revision - 1, at_ns)}

    def _may_be_due(self, key: str, revision: int, at_ns: int) -> bool:
        row = self._timeline.state_at(revision).get(key)
        while row is not None and not row[LEASE] and row[VALUE] in self._keeping:
            before = row[MOD_REVISION] - 1
            if not self._timeline.knows(before, revision):
                return True  # the put that decides is in a gap
            row = self._timeline.state_at(before).get(key)

        if row is None or row[VALUE] not in self._earliest_ns:
            return False
        if at_ns >= self._earliest_ns[row[VALUE]]:
            return True
        return Excuse.EARLY_EXPIRY.covers(at_ns >= self._early_from_ns, case=row[VALUE])
