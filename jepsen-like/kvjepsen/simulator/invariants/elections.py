"""The rules of elections and of contact with a leader, judged by the messages that a node has received and sent.

- R5: A leader has the votes of a majority of its voters. A vote is durable when it is sent, and goes to no older log.
- R7: A node in contact with its leader grants no vote or pre-vote, except in a transfer.
- R8: A node campaigns only after a majority's pre-votes, or at its leader's request. A pre-vote needs a durable term.
- R10: A leader steps down if a majority is silent.
- R14: A follower does not campaign while it is in contact, or while a timely message of its leader is unread. A leader
  blames a connected follower for its silence only after it has sent it several heartbeats.
- R15: A keepalive counts as contact, and only a leader sends a leader's keepalives.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimProcess
from kvstore.transport.messages import (
    NO_MESSAGE,
    Append,
    AppendReply,
    Message,
    ReadRound,
    ReadRoundReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    is_keepalive,
)

# Silence is counted in ticks of a timer, so that a stall of the leader itself counts as a single tick (R14).
_TICKS_PER_TIMEOUT: Final = 3
_SILENT_TICKS_MAX: Final = 3 * _TICKS_PER_TIMEOUT
# An election timeout has six heartbeat intervals, and a heartbeat may be one interval late without counting as a stall.
_UNANSWERED_APPENDS_MIN: Final = 2
_ROUNDING_S: Final = 1e-6


class _Contact(NamedTuple):
    """A message of the leader of `term`, which arrived at `at_s` on the follower's clock."""

    leader: str
    term: int
    at_s: float


class ElectionRules(Observer):
    """Checks the rules above."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        self._timeout_s = cluster.settings.election_s_min

        self._votes: defaultdict[int, set[str]] = defaultdict(set)  # by term
        self._pre_votes: defaultdict[int, set[str]] = defaultdict(set)
        self._transfer_terms: set[int] = set()  # in which a leader has asked this node to campaign
        self._vote_requests: dict[tuple[str, int], VoteRequest] = {}  # by candidate and term

        # When each message of a leader arrived, by term and sequence number. A keepalive has the number NO_MESSAGE.
        self._arrivals_s: dict[tuple[int, int], float] = {}
        self._contact = _Contact(leader="", term=0, at_s=-math.inf)  # the last one that this node has answered
        self._silent_ticks: Counter[str] = Counter()  # by peer, since its last message
        # The sequence numbers and times of the last appends, by follower and term.
        self._last_appends: defaultdict[tuple[str, int], deque[tuple[int, float]]] = defaultdict(
            lambda: deque(maxlen=_UNANSWERED_APPENDS_MIN)
        )

    def on_receive(self, peer: str, message: Message) -> None:
        self._silent_ticks[peer] = 0
        if type(message) is Append:
            if message.seq != NO_MESSAGE:
                self._arrivals_s[message.term, message.seq] = self.process.loop.time()
        elif type(message) is ReadRound and is_keepalive(message):
            self._arrivals_s[message.term, NO_MESSAGE] = self.process.loop.time()
        elif type(message) is VoteReply and message.granted:
            votes = self._pre_votes if message.pre else self._votes
            votes[message.term].add(peer)
        elif type(message) is VoteRequest and not message.pre:
            self._vote_requests[peer, message.term] = message
        elif type(message) is TimeoutNow:
            self._transfer_terms.add(message.term + 1)  # the campaign will be for the next term

    def on_send(self, peer: str, message: Message) -> None:
        if type(message) is Append:
            if message.seq != NO_MESSAGE:
                self._last_appends[peer, message.term].append((message.seq, self.process.loop.time()))
        elif type(message) is AppendReply:
            if message.seq != NO_MESSAGE:
                self._record_contact(peer, message.term, message.seq)
        elif type(message) is ReadRoundReply and is_keepalive(message):
            self._record_contact(peer, message.term, NO_MESSAGE)
        elif type(message) is VoteRequest:
            self._check_sent_vote(self.node.name, message)  # a candidate votes for itself
        elif type(message) is VoteReply and message.granted:
            self._check_sent_vote(peer, message)

    def on_event(self, event: str, about: Mapping[str, Any]) -> None:
        match event:
            case "pre_vote":
                self._check_leader_is_silent()
            case "election":
                self._check_campaign(about["term"])
            case "vote_granted":
                self._check_granted_vote(about["to"], about["term"])
            case "leads":
                self._check_election(about["term"])
            case "leadership_ended" if about["reason"] == "no_majority":
                self._check_followers_are_silent()
            case "role" if about["role"] != "leader":
                self._check_keepalives()
            case "members":
                self._silent_ticks.clear()  # a new member gets a whole timeout

    # -- votes

    def _check_campaign(self, term: int) -> None:
        if term not in self._transfer_terms and not self.is_majority_with(self._pre_votes[term]):
            self.fail("R8", f"campaigns in term {term} with the pre-votes of only {sorted(self._pre_votes[term])}")

    def _check_sent_vote(self, candidate: str, message: VoteRequest | VoteReply) -> None:
        journal = self.journal
        durable = (journal.durable_term, journal.durable_vote)
        if not message.pre:
            if durable != (message.term, candidate):
                self.fail("R5", f"sends {message} while its durable term and vote are {durable}")
            return

        # A pre-vote, or a request for one.
        if durable != (journal.term, journal.voted_for):
            self.fail("R8", f"sends {message} while its term or vote is being synced")
        elif self._is_in_contact() or self.engine.status().role == "leader":
            self.fail("R7", f"sends {message} although it has a leader")

    def _check_granted_vote(self, candidate: str, term: int) -> None:
        request = self._vote_requests[candidate, term]
        if (request.last_term, request.last_index) < self.journal.last_term_and_index:
            self.fail("R5", f"grants {request} although its own log ends at {self.journal.last_term_and_index}")
        if not request.transfer and self._is_in_contact():
            self.fail("R7", f"grants {request} although it has a leader")

    def _check_election(self, term: int) -> None:
        if not self.is_majority_with(self._votes[term]):
            self.fail("R5", f"leads term {term} with the votes of only {sorted(self._votes[term])}")
        self._silent_ticks.clear()
        self._check_quorum(term)

    # -- contact

    def _record_contact(self, leader: str, term: int, seq: int) -> None:
        """This node answers the message `seq` of `leader`. The contact counts from when that message arrived."""
        at_s = self._arrivals_s.get((term, seq), -math.inf)
        if at_s > self._contact.at_s:
            self._contact = _Contact(leader, term, at_s)

    def _contact_ends_s(self) -> float:
        """Until when the leader must count as alive. If it closes its connection, it may be replaced at once."""
        if self.node.peer_lost_at_s >= self._contact.at_s:
            return -math.inf
        return self._contact.at_s + self._timeout_s - _ROUNDING_S

    def _is_in_contact(self) -> bool:
        return self.process.loop.time() < self._contact_ends_s()

    def _check_leader_is_silent(self) -> None:
        leader, term, _ = self._contact
        loop = self.process.loop
        if self._is_in_contact():
            self.fail("R14", f"campaigns within an election timeout of a message of {leader}")

        if term != self.journal.term:
            return  # the last contact was with the leader of another term
        for stream in self.cluster.network.streams:
            is_from_leader = stream.loop is loop and stream.other.host == leader
            if is_from_leader and loop.local(stream.unread_since_s) < self._contact_ends_s():
                self.fail("R14", f"campaigns before it has read what {leader} sent in time")

    def _check_followers_are_silent(self) -> None:
        leadership = self.engine.leadership
        assert leadership is not None

        # A connected follower is responsive unless it has left all of the last appends unanswered.
        responsive = []
        for peer, progress in leadership.progress.items():
            if appends := self._last_appends[peer, leadership.term]:
                oldest_seq, oldest_sent_s = appends[0]
                has_stayed_connected = (
                    oldest_seq >= progress.first_connection_seq and self.engine.peer(peer) is not None
                )
                has_answered_since = oldest_sent_s < progress.last_message_s
                if has_stayed_connected and has_answered_since:
                    responsive.append(peer)
        if self.is_majority_with(responsive):
            self.fail("R14", f"steps down for the silence of {responsive}, to which it has sent too few heartbeats")

    def _check_quorum(self, term: int) -> None:
        """Runs at each tick while this node leads `term`."""
        if not self.engine.leads or self.engine.term != term:
            return

        self._silent_ticks.update(self.journal.configuration.voters)  # adds one tick for each voter
        responsive = {name for name, ticks in self._silent_ticks.items() if ticks <= _SILENT_TICKS_MAX}
        if not self.is_majority_with(responsive):
            self.fail("R10", f"still leads term {term}, with recent messages of only {sorted(responsive)}")
        self.process.loop.call_later(self._timeout_s / _TICKS_PER_TIMEOUT, self._check_quorum, term)

    def _check_keepalives(self) -> None:
        """Called when this node takes a role other than leader. A leader's keepalive is a ReadRound."""
        if any(type(self.engine.keepalive(name)) is ReadRound for name in self.journal.configuration.names):
            self.fail("R15", "sends a leader's keepalives, but does not lead")
