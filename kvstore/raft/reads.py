"""ReadIndex on the leader: linearizable reads without a log entry (dissertation 6.4, rule R11).

A read waits in `waiting` until a round starts. In a round, the leader asks the voters to confirm its term. If a
majority confirms a round that started after the read arrived, no newer leader had been elected when the read arrived.
Reads share rounds; a read never joins a round that has already been sent. Rounds overlap, so that it need not
wait for that one to end.
"""

from collections import deque
from collections.abc import Collection
from typing import Protocol

import msgspec

from kvstore.raft.interfaces import ReadCallback
from kvstore.raft.rules import is_majority
from kvstore.util.rounds import ROUNDS_IN_FLIGHT_MAX


class VoterView(Protocol):
    """The part of the Raft group's state that ReadIndex needs: this node's name and the current voters."""

    name: str

    @property
    def voters(self) -> Collection[str]:
        """Names of the voters."""


class _Round(msgspec.Struct):
    """A round that no majority has confirmed yet."""

    number: int
    read_index: int
    reads: list[ReadCallback]
    confirmed_by: set[str]


class ReadRounds:
    """Batches a leader's reads into ReadIndex rounds. It does no I/O: its owner sends them and reports the replies."""

    def __init__(self, group: VoterView) -> None:
        self._group = group
        self.waiting: list[ReadCallback] = []
        self.in_flight: deque[_Round] = deque()
        """The rounds that were sent, oldest first."""
        self.last_majority: set[str] = set()
        """The members that confirmed the last completed round."""
        self._waiting_count = 0
        self.round = 0
        self.reads_total = 0

    def add(self, done: ReadCallback, count: int = 1) -> None:
        """Queue `count` reads; `done(read index, None)` or `done(0, error)` is called exactly once."""
        # They cannot join a round in flight, whose read index may miss a write that was acknowledged since.
        self.waiting.append(done)
        self._waiting_count += count

    def __len__(self) -> int:
        return len(self.waiting) + sum(len(sent_round.reads) for sent_round in self.in_flight)

    def start(self, commit_index: int) -> int | None:
        """Start a round for all waiting reads, and return its number; None if none waits or too many are in flight."""
        if not self.waiting or len(self.in_flight) >= ROUNDS_IN_FLIGHT_MAX:
            return None

        self.round += 1
        self.in_flight.append(_Round(self.round, commit_index, self.waiting, {self._group.name}))
        self.reads_total += self._waiting_count
        self.waiting = []
        self._waiting_count = 0
        return self.round

    def on_reply(self, peer: str, number: int) -> None:
        """Record that `peer` has confirmed this node's leadership in round `number`, and so in all earlier ones."""
        if number > self.round:
            return  # no such round was sent
        for sent_round in self.in_flight:
            if sent_round.number > number:
                break  # another leader may have been elected between the reply and the reads of this round
            sent_round.confirmed_by.add(peer)

    def pop_confirmed_reads(self) -> tuple[list[ReadCallback], int]:
        """Remove and return the reads of the rounds that a majority has confirmed, and a read index for them all."""
        reads: list[ReadCallback] = []
        read_index = 0
        while self.in_flight and is_majority(self.in_flight[0].confirmed_by, self._group.voters):
            confirmed = self.in_flight.popleft()
            reads += confirmed.reads
            read_index = confirmed.read_index
            self.last_majority = confirmed.confirmed_by
        return reads, read_index

    def abort(self) -> list[ReadCallback]:
        """Remove and return all reads, for the caller to fail when the leadership ends."""
        reads = [done for sent_round in self.in_flight for done in sent_round.reads] + self.waiting
        self.in_flight.clear()
        self.waiting = []
        return reads
