"""Bounded staleness for reads at level ONE: a follower learns from appends alone how old its state may be.

The leader sends with every append its commit index, and how long ago a majority last confirmed its leadership
(`majority_age`). The commit index covers every write that was acknowledged before that moment. The network delay of the
append is unknown. So the leader also echoes the clock reading from the follower's last reply. The append was sent after
that reading, which gives:

    fresh as of  =  echo - majority_age        by the follower's clock, once that commit index is applied

A delayed message is therefore never taken for a fresh one. Clocks need not agree, only to run at the same pace.

A clock reading is sent as a token: the time plus a random offset that each process chooses at startup. So a restarted
follower recognizes and ignores an echo that was meant for its earlier process.
"""

from collections import deque
from typing import Final

import msgspec

UNKNOWN_MAJORITY_AGE_US: Final = (1 << 62) - 1
"""The `majority_age` of a leader that is not yet confirmed, or has committed nothing, in its term."""

_UNAPPLIED_COMMITS_MAX: Final = 64


class TokenClock:
    """Encodes readings of the monotonic clock as integer tokens, which the leader echoes back to this follower.

    Each token includes the random offset `base`, so that tokens from before a restart are recognized as invalid.
    """

    def __init__(self, start_s: float, base: int) -> None:
        self._start_s = start_s
        self._base = base

    def token(self, now_s: float) -> int:
        """Encode the time `now_s` as a token: the microseconds since startup, plus the random offset."""
        return self._base + int((now_s - self._start_s) * 1e6)

    def decode(self, token: int, now_s: float) -> float | None:
        """Decode `token` into a monotonic time. Returns None if this process cannot have created it."""
        elapsed_us = token - self._base
        if not 0 <= elapsed_us <= (now_s - self._start_s) * 1e6 + 1:
            return None
        return self._start_s + elapsed_us / 1e6


class _Freshness(msgspec.Struct, frozen=True, gc=False):
    commit_index: int
    as_of_s: float


class StalenessTracker:
    """Tracks the latest time at which a follower's applied state is known to have been up to date.

    It remembers a limited number of commit indices that are not applied yet. Further ones are ignored, which can only
    make the state seem staler than it is.
    """

    def __init__(self) -> None:
        self._records: deque[_Freshness] = deque()
        self._as_of_s = float("-inf")

    def record(self, commit_index: int, as_of_s: float) -> None:
        """Record that `commit_index` covers every write that was acknowledged before the time `as_of_s`."""
        records = self._records
        while records and records[-1].commit_index >= commit_index and records[-1].as_of_s <= as_of_s:
            records.pop()  # the new record promises at least as much, no later
        if len(records) < _UNAPPLIED_COMMITS_MAX:
            records.append(_Freshness(commit_index, as_of_s))

    def as_of(self, applied_index: int) -> float:
        """The latest monotonic time at which the applied state was known to be current; minus infinity if none."""
        records = self._records
        while records and records[0].commit_index <= applied_index:
            self._as_of_s = max(self._as_of_s, records.popleft().as_of_s)
        return self._as_of_s
