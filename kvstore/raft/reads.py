"""ReadIndex on the leader: linearizable reads without a log entry (dissertation 6.4, rule R11).

A read waits in `waiting` until a round starts. In a round, the leader asks the voters to confirm its term. If a
majority confirms a round that started after the read arrived, no newer leader had been elected when the read arrived.
Reads share rounds; a read never joins a round that has already been sent. Rounds overlap, so that it need not
wait for that one to end.
"""

from collections import deque
from typing import Final

import msgspec

from kvstore.errors import NoLeader
from kvstore.raft import rules
from kvstore.raft.context import Context
from kvstore.raft.interfaces import ReadCallback
from kvstore.raft.tracker import ProgressTracker
from kvstore.transport.messages import ReadRound
from kvstore.util.rounds import ROUNDS_IN_FLIGHT_MAX

# How long a round waits for the majority that it was sent to, before it goes to all voters.
READ_ROUND_REPEAT_S: Final = 0.005

_NEVER = float("inf")


class _Round(msgspec.Struct):
    """A round that no majority has confirmed yet."""

    number: int
    read_index: int
    reads: list[ReadCallback]
    confirmed_by: set[str]


class ReadRounds:
    """Batches a leader's reads into ReadIndex rounds, sends these, and completes the reads. It serves one term."""

    def __init__(self, context: Context, tracker: ProgressTracker) -> None:
        self._context = context
        self._tracker = tracker
        self._term = context.core.term

        self.waiting: list[ReadCallback] = []
        self.in_flight: deque[_Round] = deque()
        """The rounds that were sent, oldest first."""
        self._waiting_count = 0
        self.round = 0
        self.reads_total = 0

        self._last_majority: set[str] = set()
        """The members that confirmed the last completed round."""
        self._round_to_all_at = -_NEVER
        """From then on, the next round goes to all voters."""
        self.repeat_at = _NEVER
        """When to call `repeat_round`. It is set while a round is in flight that has not gone to all voters."""

    def add(self, done: ReadCallback, count: int = 1) -> None:
        """Queue `count` reads; `done(read index, None)` or `done(0, error)` is called exactly once."""
        # They cannot join a round in flight, whose read index may miss a write that was acknowledged since.
        self.waiting.append(done)
        self._waiting_count += count

    def __len__(self) -> int:
        return len(self.waiting) + sum(len(sent_round.reads) for sent_round in self.in_flight)

    def send_round(self) -> None:
        """Start a ReadIndex round if reads are waiting and this leader has committed an entry of its own term (R11).

        Once per heartbeat interval, a round goes to all voters. Other rounds go only to the majority that confirmed the
        previous round, and to the remaining voters if that majority is slow to reply.
        """
        context = self._context
        if not context.has_committed_in(self._term):
            return
        round_number = self._start(context.core.commit_index)
        if round_number is None:
            return

        to_all = context.now_s >= self._round_to_all_at or not self._last_majority
        if to_all:
            self._round_to_all_at = context.now_s + context.settings.heartbeat_s
        elif self.repeat_at == _NEVER:  # steady reads must not keep postponing it
            self.repeat_at = context.now_s + READ_ROUND_REPEAT_S
        for peer in self._tracker.peers:
            if to_all or peer in self._last_majority:
                context.send(peer, ReadRound(self._term, round_number))

    def _start(self, commit_index: int) -> int | None:
        """Start a round for all waiting reads, and return its number; None if none waits or too many are in flight."""
        if not self.waiting or len(self.in_flight) >= ROUNDS_IN_FLIGHT_MAX:
            return None

        self.round += 1
        self.in_flight.append(_Round(self.round, commit_index, self.waiting, {self._context.name}))
        self.reads_total += self._waiting_count
        self.waiting = []
        self._waiting_count = 0
        return self.round

    def repeat_round(self) -> None:
        """Resend the last round to all voters, in case a round in flight was lost or went only to some of them."""
        self.repeat_at = _NEVER
        if self.in_flight:
            for peer in self._tracker.peers:
                self._context.send(peer, ReadRound(self._term, self.round))

    def on_reply(self, peer: str, number: int) -> None:
        """Record that `peer` has confirmed this node's leadership in round `number`, and so in all earlier ones."""
        if number > self.round:
            return  # no such round was sent
        for sent_round in self.in_flight:
            if sent_round.number > number:
                break  # another leader may have been elected between the reply and the reads of this round
            sent_round.confirmed_by.add(peer)

    def complete_confirmed(self) -> None:
        """Complete the reads of the rounds that a majority has confirmed, all with the read index of the latest."""
        reads: list[ReadCallback] = []
        read_index = 0
        while self.in_flight and rules.is_majority(self.in_flight[0].confirmed_by, self._context.voters):
            confirmed = self.in_flight.popleft()
            reads += confirmed.reads
            read_index = confirmed.read_index
            self._last_majority = confirmed.confirmed_by

        if not self.in_flight:
            self.repeat_at = _NEVER
        elif self._context.now_s > self.repeat_at:
            self.repeat_round()
        if reads and self.waiting:
            self.send_round()  # too many were in flight when these reads arrived

        for done in reads:
            done(read_index, None)

    def abort(self) -> None:
        """Fail all reads, because the leadership has ended."""
        reads = [done for sent_round in self.in_flight for done in sent_round.reads] + self.waiting
        self.in_flight.clear()
        self.waiting = []
        for done in reads:
            done(0, NoLeader("the node that was to confirm the read is no longer the leader", read=True))

    def read_index_confirmed_by(self, peer: str, identity: str, term: int) -> int | None:
        """The read index for a request of `peer`, or None if its reads need a round (R11).

        The request says what a reply to a round would: that the data directory `identity` was in `term` after the
        reads had arrived. With up to three voters, that confirmation and the leader's own are a majority.
        """
        context = self._context
        if term != self._term or not context.has_committed_in(term):
            return None
        member = context.journal.configuration.member(peer)
        if member is None or member.identity != identity:
            return None  # another directory may have voted under that name (M5)
        if not rules.is_majority((context.name, peer), context.voters):
            return None

        self.reads_total += 1
        return context.core.commit_index
