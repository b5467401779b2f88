"""Elections: replacing a leader that has failed, without disturbing one that works.

A follower cannot tell a dead leader from a broken link of its own. So it asks the others before it begins a new term:

1. Its election timeout expires, and it asks each voter for a *pre-vote*, which binds nobody (`run_pre_vote_if_due`).
2. A voter agrees if it has lost the leader too, and its own log is not newer (`on_vote_request`).
3. With a majority of pre-votes, the node begins the next term and requests the real votes (`campaign_if_due`).
4. With a majority of those, it is the leader (`on_vote_reply`).

PySyncObj (`core`) holds the term, and grants and counts the real votes. R5 and the like are listed in `rules`, and M6
and M7 in `membership`. A node with an empty data directory may have to wait before it takes part (`first_election`).
"""

from typing import Final

from kvstore.raft import assertions, rules
from kvstore.raft.context import Context
from kvstore.raft.core import CANDIDATE, LEADER
from kvstore.raft.first_election import FirstElection
from kvstore.storage.entry import EntryId
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import VoteReply, VoteRequest

# How much longer than an election timeout a candidate with a slow disk waits for votes.
SLOW_VOTES_S_MAX: Final = 10.0


class Elections:
    """Decides which votes are granted and when this node may campaign.

    It keeps PySyncObj from starting an election until a pre-vote is won, and passes only valid votes to PySyncObj.
    """

    def __init__(self, context: Context, first_election: FirstElection) -> None:
        self._context = context
        self._first_election = first_election

        self.leader_message_s = float("-inf")  # when the leader's last message arrived
        self._leader_contact_s = float("-inf")  # the same, or a later busy report
        self._has_leader_disconnected = False  # the leader has closed its connection since its last message
        self._incarnations: dict[str, int] = {}  # from each peer's last handshake

        self._pre_votes: set[str] = set()  # empty unless a pre-vote is running
        self._pre_term = 0  # the term that the last pre-vote was about
        self._pre_vote_won = False  # until `run_pre_vote_if_due` has seen it
        self._deferred = False  # since a leader's last message, this node has used its one wait for a higher priority

        self._transfer_term = 0  # the term of the last election that a leader asked this node for
        self._votes: set[str] = set()  # the other voters that have granted their vote in `_votes_term`
        self._votes_term = 0

    # -- campaigning

    def run_pre_vote_if_due(self) -> None:
        """Start a pre-vote if the election deadline has passed. The real election starts only if it is won (R8)."""
        context = self._context
        core = context.core

        # A pre-vote counts only in the step that wins it, and not if a rival has begun its term in that same step.
        has_won = self._pre_vote_won and self._pre_term == core.term + 1
        self._pre_vote_won = False
        if core.role == LEADER or context.now_s < core.election_deadline:
            return

        # These two cases leave the deadline expired, so that `campaign_if_due` starts the real election.
        if context.voters == (context.name,) and context.is_electable:
            return  # the only voter needs no pre-vote
        if has_won:
            return

        # Without a pre-vote, an isolated node would raise its term at each timeout, and later depose the leader.
        former_leader = core.leader
        core.postpone_election()
        core.forget_leader()
        if not context.is_electable or self._first_election.must_wait:
            return
        if self._awaits_slow_disks() or self._defers_to_priority(former_leader):
            return

        self._pre_votes = {context.name}
        self._pre_term = core.term + 1
        context.trace("pre_vote", term=self._pre_term)
        last_term, last_index = context.journal.last_term_and_index
        for peer in context.voters:
            if peer != context.name:
                context.send(peer, VoteRequest(self._pre_term, last_index, last_term, pre=True, transfer=False))

    def campaign_if_due(self) -> None:
        """Start an election if its deadline has passed. The vote requests leave once the new term is durable."""
        context = self._context
        term_before = context.core.term
        voters = context.core.campaign_if_due()
        term = context.core.term
        if term == term_before:
            return  # no election has begun

        assertions.check_candidate(context)
        assertions.check_election(context, votes=frozenset())

        last_term, last_index = context.journal.last_term_and_index
        request = VoteRequest(term, last_index, last_term, pre=False, transfer=term == self._transfer_term)
        for voter in voters:
            context.send_after_sync(voter, request)

    # -- voting

    def on_vote_request(self, peer: str, message: VoteRequest) -> None:
        """Handle a vote or pre-vote request (R6 to R9, M7).

        Requests are ignored while a leader is alive. This method answers pre-votes, requests with a stale term and
        repeated requests. `Core.vote` decides all others. A granted vote is sent once it is durable.
        """
        context = self._context
        core = context.core
        considered = rules.considers_vote_request(
            transfer=message.transfer,
            leads=core.role == LEADER,
            since_leader_s=context.now_s - self._leader_contact_s,
            election_s_min=context.settings.election_s_min,
        )
        # The candidate counts the response only if this node votes in its configuration. So a learner responds too: it
        # may have been promoted by an entry that it has not received yet, and then its vote is needed.
        if not considered or not context.is_listed:
            context.count_dropped_message()
            context.trace("vote_ignored", term=message.term, of=peer, pre=message.pre)
            return

        if message.pre:
            self._on_pre_vote_request(peer, message)
        elif message.term < core.term:
            context.send_after_sync(peer, VoteReply(core.term, granted=False, pre=False))
        elif rules.already_voted_for(core.term, core.voted_for, peer, message.term):
            # The first reply may have been lost. PySyncObj would stay silent, and the election could fail (R6).
            context.send_after_sync(peer, VoteReply(core.term, granted=True, pre=False))
        elif core.vote(peer, message.term, EntryId(message.last_index, message.last_term)):
            context.send_after_sync(peer, VoteReply(message.term, granted=True, pre=False))
            context.trace("vote_granted", term=message.term, to=peer)

    def _on_pre_vote_request(self, peer: str, message: VoteRequest) -> None:
        context = self._context
        core = context.core
        journal = context.journal
        candidate_last = (message.last_term, message.last_index)
        if not journal.is_term_durable:
            # A new term would discard the vote that is being synced. If syncs take longer than an election timeout,
            # that would happen in every term.
            context.send(peer, VoteReply(journal.durable_term, granted=False, pre=True))
        elif rules.grants_pre_vote(core.term, message.term, journal.last_term_and_index, candidate_last):
            context.send(peer, VoteReply(message.term, granted=True, pre=True))  # it is not binding, so needs no sync
        else:
            context.send_after_sync(peer, VoteReply(core.term, granted=False, pre=True))
            if message.term > core.term:  # its term is high enough, so it was refused for its log
                self._campaign_instead_of_lagging_voter()

    # -- counting votes

    def on_vote_reply(self, peer: str, message: VoteReply) -> None:
        """Handle the reply to a vote or pre-vote request. Each voter counts once, in the current election only (R5)."""
        context = self._context
        core = context.core
        if not message.granted:
            context.trace("vote_denied", term=message.term, by=peer, pre=message.pre)
            if message.term > core.term:
                core.step_down(message.term)
        elif message.pre:
            self._count_pre_vote(peer, message.term)
        else:
            self._count_vote(peer, message.term)

    def _count_pre_vote(self, peer: str, term: int) -> None:
        core = self._context.core
        if not self._pre_votes or core.role == LEADER:
            return  # no pre-vote is running
        if term != self._pre_term or term != core.term + 1:
            return  # it is about another election than the one that this node would start

        self._pre_votes.add(peer)
        if rules.is_majority(self._pre_votes, self._context.voters):
            self._pre_votes.clear()
            self._pre_vote_won = True
            core.expire_election_timeout()

    def _count_vote(self, peer: str, term: int) -> None:
        context = self._context
        core = context.core
        if core.role != CANDIDATE or term != core.term:
            context.count_dropped_message()
            return
        # PySyncObj only counts replies. With a non-voter's, or with one voter's twice, this node could win without a
        # majority, and the term could have two leaders (R5).
        if peer not in context.voters:
            context.count_dropped_message()
            return

        if self._votes_term != term:
            self._votes_term = term
            self._votes = set()
        if peer not in self._votes:
            self._votes.add(peer)
            context.trace("vote", term=term, by=peer)
            core.count_vote(peer, term)
            assertions.check_election(context, self._votes)

    # -- reasons to campaign later

    def on_leader_message(self) -> None:
        """Record contact with the current leader, and abandon any pre-vote (R7, R8)."""
        self._leader_contact_s = self._context.now_s
        self.leader_message_s = self._context.now_s
        self._has_leader_disconnected = False
        self._pre_votes.clear()
        self._pre_vote_won = False
        self._deferred = False

    def on_leader_busy(self) -> None:
        """Neither campaign nor vote for another election timeout, because the leader is in a long turn (R17)."""
        self._leader_contact_s = self._context.now_s
        self._context.core.postpone_election()

    def _awaits_slow_disks(self) -> bool:
        """Whether the current election may still succeed, once its votes are durable. A new one would discard them."""
        context = self._context
        if not context.journal.is_term_durable:
            return True
        # The voters' disks may be as slow as the candidate's, and a vote may have to wait for a running sync.
        wait_s = min(2 * context.syncs.last_s, SLOW_VOTES_S_MAX)
        return context.core.role == CANDIDATE and context.now_s < context.syncs.last_ended_s + wait_s

    def _defers_to_priority(self, former_leader: str | None) -> bool:
        """Whether to skip one election timeout, so that a connected voter with a higher priority campaigns first."""
        if self._deferred:
            return False
        context = self._context
        rivals = (name for name in context.voters if name not in (context.name, former_leader))
        self._deferred = any(context.priority_of(name) > context.settings.priority for name in rivals)
        return self._deferred

    # -- reasons to campaign sooner

    def on_leader_disconnected(self) -> None:
        """Grant votes from now on, but campaign only after a failed redial or at the election timeout.

        The connection may only have been reset, and the TLS handshakes of a busy leader outlast several heartbeats.
        """
        self._leader_contact_s = float("-inf")
        self.leader_message_s = float("-inf")
        self._has_leader_disconnected = True

    def on_connected(self, peer: Peer) -> None:
        """Notice a peer that has restarted so fast that no redial failed."""
        if self._incarnations.get(peer.name) != peer.incarnation:
            self._incarnations[peer.name] = peer.incarnation
            self.on_process_missing(peer.name)

    def on_process_missing(self, name: str) -> None:
        """A dial has not found the process of `name`. Campaign soon if that is the leader, and it has disconnected."""
        if name == self._context.core.leader and self._has_leader_disconnected:
            # Hasten only once. The earliest of several random deadlines would bring the candidates closer together.
            self._has_leader_disconnected = False
            self._context.core.hasten_election(2 * self._context.settings.heartbeat_s)

    def on_founders_connected(self) -> None:
        """Start the first election early, because all founders of the new cluster are now connected (M6)."""
        self._context.core.hasten_election(2 * self._context.settings.heartbeat_s)

    def campaign_for_transfer(self) -> None:
        """Start an election at once, without a pre-vote, because the leader is transferring leadership to this node.

        See section 3.10 of the Raft dissertation.
        """
        if self._context.is_electable:
            self._transfer_term = self._context.core.term + 1
            self._context.core.expire_election_timeout()
            self.campaign_if_due()  # now: an append later in the same step would postpone the election

    def _campaign_instead_of_lagging_voter(self) -> None:
        """Start an election early, because another voter is asking for pre-votes but its log is too old to win."""
        context = self._context
        is_deferring = self._deferred and not self._pre_votes
        if context.core.leader is not None or is_deferring:  # otherwise this node is campaigning already
            self._deferred = True  # so that it does not wait for a voter with a higher priority
            # Other voters may do the same, so the random delay grows with their number.
            rivals = max(len(context.voters) - 3, 0)  # all but the leader, the lagging voter and this one
            context.core.hasten_election(rivals * context.settings.heartbeat_s)
