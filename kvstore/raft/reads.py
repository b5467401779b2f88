"""Linearizable reads by ReadIndex, and how fresh a follower is."""

from collections import deque
from collections.abc import Callable, Collection
from heapq import heapify, heappop, heappush
from typing import Final, Protocol

from kvstore.raft.interfaces import ReadDone
from kvstore.raft.rules import is_majority

# ReadIndex on the leader: linearizable reads without a log entry (dissertation 6.4, rule R11).
#
# A read waits in `waiting` until a round starts. A round that started after it arrived and that a majority answered
# proves that no newer leader had been elected when the read arrived. Reads share rounds; a read never joins a round
# that has already been sent. One round is in flight at a time.


class Group(Protocol):
    """This node's name and the current voters."""

    name: str

    @property
    def voters(self) -> Collection[str]:
        """Names of the voters."""


class ReadRounds:
    """The reads of one leader: `waiting` for a round, or `in_round`.

    It does no I/O: the owner sends the rounds and reports the replies.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self.waiting: list[ReadDone] = []
        self.in_round: list[ReadDone] = []
        self._answers: set[str] = set()
        self._index = 0
        self.round = 0
        self.reads_total = 0

    def add(self, done: ReadDone) -> None:
        """Queue a read; `done(read index, None)` or `done(0, error)` is called exactly once."""
        self.waiting.append(done)

    def __len__(self) -> int:
        return len(self.waiting) + len(self.in_round)

    def start(self, commit_index: int) -> int | None:
        """Start a round for all waiting reads, unless one is in flight. Returns its number, to send to all voters."""
        if self.in_round or not self.waiting:
            return None
        self.in_round, self.waiting = self.waiting, []
        self._answers = {self._group.name}
        self._index = commit_index
        self.round += 1
        self.reads_total += len(self.in_round)
        return self.round

    def again(self) -> int | None:
        """The number of the round in flight, to resend in case a reply was lost; None if there is none."""
        return self.round if self.in_round else None

    def answered(self, peer: str, number: int) -> None:
        """`peer` confirmed round `number` in this leader's term."""
        if self.in_round and number == self.round:
            self._answers.add(peer)

    def confirmed(self) -> tuple[list[ReadDone], int]:
        """The reads that are confirmed, with their read index; empty while the round lacks a majority."""
        if not self.in_round or not is_majority(self._answers, self._group.voters):
            return [], 0
        done, self.in_round = self.in_round, []
        return done, self._index

    def abort(self) -> list[ReadDone]:
        """All reads that still wait; they fail because this node is no longer the leader."""
        rest = self.in_round + self.waiting
        self.in_round, self.waiting = [], []
        return rest


# How fresh the state of a member is, without any request: the basis of reads at level ONE with bounded staleness.
#
# The leader sends with every append its commit index, and how long ago a majority had last confirmed it
# (`majority_age`): nothing can have been acknowledged before that moment that this commit index does not cover. How
# long the message took is unknown, so the leader also returns the follower's own clock, as reported in its last
# response (the echo). The message is no older than that:
#
#     fresh as of  =  echo - majority_age        by the follower's clock, once that commit index is applied
#
# A delayed message is therefore never taken for a fresh one. Clocks need not agree, only to run at the same pace.
#
# The clock travels as a token that begins at a random number with each process, so that an echo meant for an earlier
# process is not taken for one of this.

UNCONFIRMED_US: Final = (1 << 62) - 1
"""A `majority_age` that says: not confirmed in this term, or nothing of this term is committed."""

_RECORDS_MAX: Final = 64


class TokenClock:
    """Encodes this process's monotonic clock as tokens that only this process can decode."""

    def __init__(self, start_s: float, base: int) -> None:
        self._start_s = start_s
        self._base = base

    def token(self, now_s: float) -> int:
        """The token of `now_s`, in microseconds above a random base."""
        return self._base + int((now_s - self._start_s) * 1e6)

    def seconds(self, token: int, now_s: float) -> float | None:
        """When `token` was made, or None if this process never made it."""
        elapsed_us = token - self._base
        if not 0 <= elapsed_us <= (now_s - self._start_s) * 1e6 + 1:
            return None
        return self._start_s + elapsed_us / 1e6


class StalenessTracker:
    """The leader's commit indices, until they are applied. Bounded; an omitted one only makes the state staler."""

    def __init__(self) -> None:
        self._records: deque[tuple[int, float]] = deque()
        self._as_of_s = float("-inf")

    def record(self, commit_index: int, as_of_s: float) -> None:
        """Once `commit_index` is applied, the state is fresh as of `as_of_s`."""
        records = self._records
        while records and records[-1][0] >= commit_index and records[-1][1] <= as_of_s:
            records.pop()
        if len(records) < _RECORDS_MAX:
            records.append((commit_index, as_of_s))

    def as_of(self, applied_index: int) -> float:
        """As of when the state is fresh, in monotonic seconds; minus infinity if that is not known."""
        records = self._records
        while records and records[0][0] <= applied_index:
            self._as_of_s = max(self._as_of_s, records.popleft()[1])
        return self._as_of_s


class FreshnessWaiters:
    """Callbacks that wait for the applied state to become fresh enough, the least demanding first."""

    def __init__(self) -> None:
        self.waiting: list[tuple[float, int, Callable[[], None]]] = []  # a heap
        self._count = 0
        self._given_up: set[Callable[[], None]] = set()

    def add(self, than_s: float, done: Callable[[], None]) -> None:
        """Let `done` be `due` once the state is at most `than_s` old."""
        self._count += 1
        heappush(self.waiting, (-than_s, self._count, done))

    def forget(self, done: Callable[[], None]) -> None:
        """Cancel `add`. Cancelled entries are removed once they are half of all."""
        self._given_up.add(done)
        if 2 * len(self._given_up) > len(self.waiting):
            self.waiting = [waiting for waiting in self.waiting if waiting[2] not in self._given_up]
            heapify(self.waiting)
            self._given_up.clear()

    def due(self, staleness_s: float) -> list[Callable[[], None]]:
        """Remove and return the callbacks whose staleness bound is met."""
        met = []
        while self.waiting and staleness_s <= -self.waiting[0][0]:
            done = heappop(self.waiting)[2]
            if done in self._given_up:
                self._given_up.discard(done)
            else:
                met.append(done)
        return met
