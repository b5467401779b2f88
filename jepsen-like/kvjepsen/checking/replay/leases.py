"""What the history shows of each lease, and the promises about its life (docs/reference/expiry.md).

A grant, and the end of a lease without keys, take no revision. So a lease's life is bounded by real time too.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.replay.calls import Call
from kvjepsen.checking.replay.model import LEASE, LEASE_GONE, VALUE, attached_keys
from kvjepsen.checking.replay.timeline import Timeline
from kvjepsen.checking.verdict import Findings
from kvjepsen.records import NEVER

_CLOCK_RATE_MIN: Final = 0.999  # of a node's monotonic clock, relative to that of the clients
_ROUNDING_NS: Final = 2 * 10**6  # the store counts in milliseconds


def guaranteed_ns(ttl_s: float) -> int:
    """How long a time to live lasts at least, on the clients' clock."""
    return int(ttl_s * _CLOCK_RATE_MIN * 1e9) - _ROUNDING_NS


@dataclass(slots=True)
class Lease:
    """One lease.

    - `origin`: its grant, or the put with a time to live that owns it. None if that is in a gap of the timeline.
    - `ended_at`: a revision at which it no longer existed.
    - `renewals`, `revocations`: the acknowledged keepalives, and the revokes that were not refused.
    - `found`, `missed`: the calls whose responses say that it existed, and that it did not exist any more.
    """

    origin: Call | None = None
    ended_at: int = NEVER
    renewals: list[Call] = field(default_factory=list)
    revocations: list[Call] = field(default_factory=list)
    found: list[Call] = field(default_factory=list)
    missed: list[Call] = field(default_factory=list)

    @property
    def is_own(self) -> bool:
        """Whether it ends with its last key."""
        return self.origin is not None and self.origin.request["call"] == "put"

    def guaranteed_until_ns(self, known_by_ns: int = NEVER) -> int:
        """Its time to live counts from when the last renewal was sent, of those acknowledged by `known_by_ns`."""
        if self.origin is None:
            return 0
        sent_ns = max(call.began_ns for call in (self.origin, *self.renewals) if self._counts(call, known_by_ns))
        return sent_ns + guaranteed_ns(self.origin.request["ttl_s"])

    def _counts(self, renewal: Call, known_by_ns: int) -> bool:
        return renewal is self.origin or renewal.ended_ns < known_by_ns


class Leases:
    """The leases of a history, by id."""

    def __init__(self, calls: Sequence[Call], timeline: Timeline, early_from_ns: int, findings: Findings) -> None:
        self._leases: defaultdict[int, Lease] = defaultdict(Lease)
        self._early_from_ns = early_from_ns
        self._findings = findings

        for call in calls:
            self._add_call(call)
        self._add_own_leases(calls, timeline)

    def __getitem__(self, lease: int) -> Lease:
        return self._leases[lease]

    def _add_call(self, call: Call) -> None:
        request = call.request
        is_granted = call.response is not None and "error" not in call.response
        if request["call"] == "grant" and call.response is not None and is_granted:
            self._add_origin(call.response["lease"], call)
        elif request["call"] == "keepalive" and is_granted:
            self[request["lease"]].renewals.append(call)
        elif request["call"] == "revoke" and not call.is_refused and call.response != LEASE_GONE:
            self[request["lease"]].revocations.append(call)

    def _add_origin(self, lease: int, call: Call) -> None:
        if (earlier := self[lease].origin) and earlier is not call:
            self._findings.add("lease reused", f"two leases have the id {lease}", earlier.op, call.op)
        self[lease].origin = call

    def _add_own_leases(self, calls: Sequence[Call], timeline: Timeline) -> None:
        """No response names the lease of a put with a time to live, but its value is unique."""
        puts = {call.request["value"]: call for call in calls if call.request.keys() >= {"value", "ttl_s"}}
        for revision, changes in timeline.changes.items():
            for row in changes.values():
                if row is not None and row[LEASE] and row[VALUE] in puts:
                    self._add_origin(row[LEASE], puts[row[VALUE]])

            before = timeline.state_at(revision - 1)
            for lease in {before[key][LEASE] for key in changes if key in before}:
                if self[lease].is_own and not attached_keys(lease, timeline.state_at(revision)):
                    self[lease].ended_at = min(self[lease].ended_at, revision)

    def may_end_by(self, lease: int, at_ns: int) -> bool:
        """Whether a revoke or the end of its time to live can explain that `lease` was gone at `at_ns`."""
        known = self[lease]
        is_revoked = any(call.began_ns <= at_ns for call in known.revocations)
        return is_revoked or at_ns >= known.guaranteed_until_ns() or self._is_excused(lease, at_ns)

    def _is_excused(self, lease: int, at_ns: int) -> bool:
        return Excuse.EARLY_EXPIRY.covers(at_ns >= self._early_from_ns, case=lease)

    def check(self) -> None:
        """Check the responses about each lease against each other, once `found` and `missed` are complete."""
        for lease, known in self._leases.items():
            revoked = [call for call in known.revocations if call.response is not None]
            if len(revoked) > 1:
                self._findings.add("lease returned", f"lease {lease} was revoked twice", *(c.op for c in revoked))
            if ends := known.missed + revoked:
                self._check_end(lease, min(ends, key=lambda call: call.ended_ns))
            for call in known.found:
                self._check_times(lease, call)

    def _check_end(self, lease: int, end: Call) -> None:
        known = self[lease]
        # An own lease also ends with its last key, so the replay of its keys judges it.
        if not known.is_own and not self.may_end_by(lease, end.ended_ns):
            self._findings.add("expired early", f"lease {lease} was gone before its time to live had passed", end.op)
        if later := next((call for call in known.found if call.began_ns > end.ended_ns), None):
            self._findings.add("lease returned", f"lease {lease} was gone, and then existed", end.op, later.op)

    def _check_times(self, lease: int, call: Call) -> None:
        known = self[lease]
        response = call.response or {}
        if known.origin is None or "ttl_s" not in response:
            return

        ttl_s = known.origin.request["ttl_s"]
        if response["ttl_s"] != ttl_s:
            problem = f"lease {lease} has a time to live of {response['ttl_s']} s in place of {ttl_s} s"
            self._findings.add("wrong response", problem, known.origin.op, call.op)

        if "remaining_s" in response:
            ends_ns = call.ended_ns + int(response["remaining_s"] / _CLOCK_RATE_MIN * 1e9)
            is_revoked = any(revoke.began_ns <= call.ended_ns for revoke in known.revocations)
            # An own lease may have lost its last key while the remaining time was fetched.
            has_ended = is_revoked or (known.is_own and not response["remaining_s"])
            is_short = ends_ns < known.guaranteed_until_ns(call.began_ns) and not has_ended
            if is_short and not self._is_excused(lease, call.ended_ns):
                problem = f"lease {lease} has only {response['remaining_s']} s of {ttl_s} s left"
                self._findings.add("expired early", problem, known.origin.op, call.op)
