"""ReadIndex on the leader: linearizable reads without a log entry (dissertation 6.4, rule R11).

A read waits in `waiting` until a round starts. In a round, the leader asks the voters to confirm its term. If a
majority confirms a round that started after the read arrived, no newer leader had been elected when the read arrived.
Reads share rounds; a read never joins a round that has already been sent. One round is in flight at a time.
"""

from collections.abc import Collection
from typing import Protocol

from kvstore.raft.interfaces import ReadCallback
from kvstore.raft.rules import is_majority


class VoterView(Protocol):
    """The part of the Raft group's state that ReadIndex needs: this node's name and the current voters."""

    name: str

    @property
    def voters(self) -> Collection[str]:
        """Names of the voters."""


class ReadRounds:
    """Batches a leader's reads into ReadIndex rounds. A read is first `waiting` for a round, then `in_round`.

    It does no I/O: its owner sends the rounds and reports the replies.
    """

    def __init__(self, group: VoterView) -> None:
        self._group = group
        self.waiting: list[ReadCallback] = []
        self.in_round: list[ReadCallback] = []
        self.confirmed_by: set[str] = set()
        """The members that have confirmed the latest round."""
        self._waiting_count = 0
        self._index = 0
        self.round = 0
        self.reads_total = 0

    def add(self, done: ReadCallback, count: int = 1) -> None:
        """Queue `count` reads; `done(read index, None)` or `done(0, error)` is called exactly once."""
        # They cannot join the round in flight, whose read index may miss a write that was acknowledged since.
        self.waiting.append(done)
        self._waiting_count += count

    def __len__(self) -> int:
        return len(self.waiting) + len(self.in_round)

    def start(self, commit_index: int) -> int | None:
        """Start a round for all waiting reads, and return its number; None if one is in flight or no read waits."""
        if self.in_round or not self.waiting:
            return None
        self.in_round, self.waiting = self.waiting, []
        self.confirmed_by = {self._group.name}
        self._index = commit_index
        self.round += 1
        self.reads_total += self._waiting_count
        self._waiting_count = 0
        return self.round

    def round_in_flight(self) -> int | None:
        """The number of the round in flight, to resend in case a reply was lost; None if there is none."""
        return self.round if self.in_round else None

    def on_reply(self, peer: str, number: int) -> None:
        """Record that `peer` has confirmed this node's leadership in round `number`."""
        # A reply to an earlier round may predate the election of another leader.
        if self.in_round and number == self.round:
            self.confirmed_by.add(peer)

    def pop_confirmed_reads(self) -> tuple[list[ReadCallback], int]:
        """Remove and return the current round's reads and their read index, if a majority has confirmed the round.

        Otherwise returns ([], 0).
        """
        if not self.in_round or not is_majority(self.confirmed_by, self._group.voters):
            return [], 0
        done, self.in_round = self.in_round, []
        return done, self._index

    def abort(self) -> list[ReadCallback]:
        """Remove and return all waiting reads, for the caller to fail when the leadership ends."""
        rest = self.in_round + self.waiting
        self.in_round, self.waiting = [], []
        return rest
