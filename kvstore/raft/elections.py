"""Voting, pre-votes, campaigning, and the first election of a new cluster.

**The first election** of a new cluster (rule M6 of `membership`) limits when a node with an empty directory may vote.

A founder with an empty directory cannot tell whether the cluster is new, or whether it has lost its disk,
with its votes and acknowledged entries. If two of three members lost their disks, restarted with their old flags and
voted, they would found a second, empty cluster although the third still has the log.

So a node whose directory is empty neither votes nor campaigns until

- every other founder has reported, in a handshake since this start, that it has no log either: then none of
  them holds a committed entry, and they may found the cluster; or
- a leader has reached it: then the cluster was founded without this directory. The node records that durably. Like
  any joining node, it takes part in elections once its log lists its directory (M7).

A node that has a log, or has voted before, does not wait. Two cases are undecidable. If all founders have lost
their disks, they look like a new cluster. And an unreachable member may or may not have a log; with `incomplete`, an
operator asserts that the unreachable members have no log. A member counts as unreachable if no handshake with it has
taken place within `UNREACHABLE_AFTER_S`. Any other member must still report that it has no log, even if it fails later.
That includes one that refuses this node, as a member with a log does when it knows another directory under this name.
"""

import math
from collections.abc import Callable
from typing import Final

from kvstore.raft import assertions, rules
from kvstore.raft.context import Context
from kvstore.raft.core import CANDIDATE, LEADER
from kvstore.storage.entry import EntryId
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import VoteReply, VoteRequest

# How much longer than an election timeout a candidate with a slow disk waits for votes.
SLOW_VOTES_S_MAX: Final = 10.0
# Long enough for several attempts to connect, in either direction.
UNREACHABLE_AFTER_S: Final = 2.0


class FirstElection:
    """Keeps a node with an empty directory from voting until all other founders have reported an empty log.

    `record_join` durably marks the directory as one that has joined an existing cluster.
    """

    def __init__(self, context: Context, record_join: Callable[[], None], *, incomplete: bool) -> None:
        journal = context.journal
        self._context = context
        self._record_join = record_join
        self._incomplete = incomplete

        # A founder's new directory has only the initial no-op and the first configuration, both at index 1.
        is_empty = journal.last_index == 1 and journal.term == 0 and journal.configuration.index == 1
        self._missing = set(journal.configuration.voters) - {context.name} if is_empty else set()
        """The founders that have not reported an empty log yet."""
        self._founds = is_empty  # until `join`
        self._may_have_logs: set[str] = set()  # members that were reachable, and have not reported an empty log
        self._skips_unreachable_from_s = math.inf  # never, unless `incomplete`

    def start(self) -> None:
        """Begin the time in which the other members can connect."""
        if self._incomplete:
            self._skips_unreachable_from_s = self._context.now_s + UNREACHABLE_AFTER_S

    @property
    def is_founder(self) -> bool:
        """Whether this node and all other founders started with empty data directories, as a new cluster.

        If so, this node cannot have voted before. Otherwise it may be a member that has lost its disk, and with it the
        record of its votes.
        """
        return self._founds and not self.waits_for

    @property
    def is_undecided(self) -> bool:
        """Whether it is still open if this node founds the cluster or joins it."""
        # With `incomplete`, a node takes part in the first election, and so gets a term, although members are missing.
        return bool(self._missing) and self._context.journal.term == 0

    @property
    def must_wait(self) -> bool:
        """Whether this node may not vote yet."""
        return bool(self.waits_for)

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The members that keep this node from voting: they may have a log, or have not connected yet."""
        if not self.is_undecided:
            return ()
        skips_unreachable = self._context.now_s >= self._skips_unreachable_from_s
        return tuple(sorted(self._may_have_logs if skips_unreachable else self._missing))

    def on_handshake(self, peer: Peer) -> bool:
        """Record whether `peer` has a log. Returns True if this node had to wait until now, and may now vote."""
        had_to_wait = self.must_wait
        if peer.has_log:
            self._record_log(peer)
        else:
            self._missing.discard(peer.name)
            self._may_have_logs.discard(peer.name)
        return had_to_wait and not self.must_wait

    def on_incoming(self, peer: Peer) -> None:
        """Record the log of a `peer` that has dialed this node, which may be unable to dial back."""
        if peer.has_log:
            self._record_log(peer)

    def on_refusal(self, name: str) -> None:
        """Record that `name` is reachable, although its handshake has failed."""
        if name in self._missing:
            self._may_have_logs.add(name)

    def _record_log(self, peer: Peer) -> None:
        # The log of a member that was added later counts too. A node that only waits to join does not: no applied
        # entry lists its directory, so it reports no position.
        is_registered = peer.identity_position not in (None, (0, 0))
        if self.is_undecided and (peer.name in self._missing or is_registered):
            self._may_have_logs.add(peer.name)

    def join(self) -> None:
        """Become a joining node for good, because the cluster already has a leader. Raises StorageFull."""
        self._record_join()
        self._context.has_joined = True
        self._founds = False
        self._missing.clear()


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

    def on_leader_message(self) -> None:
        """Record contact with the current leader, and abandon any pre-vote (R7, R8)."""
        self._leader_contact_s = self.leader_message_s = self._context.now_s
        self._has_leader_disconnected = False
        self._pre_votes.clear()
        self._pre_vote_won = self._deferred = False

    def on_leader_busy(self) -> None:
        """Neither campaign nor vote for another election timeout, because the leader is in a long turn (R17)."""
        self._leader_contact_s = self._context.now_s
        self._context.core.postpone_election()

    def on_leader_disconnected(self) -> None:
        """Grant votes from now on, but campaign only after a failed redial or at the election timeout.

        The connection may only have been reset, and the TLS handshakes of a busy leader outlast several heartbeats.
        """
        self._leader_contact_s = self.leader_message_s = float("-inf")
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

    # -- messages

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

    def _campaign_instead_of_lagging_voter(self) -> None:
        """Start an election early, because another voter is asking for pre-votes but its log is too old to win."""
        context = self._context
        is_deferring = self._deferred and not self._pre_votes
        if context.core.leader is not None or is_deferring:  # otherwise this node is campaigning already
            self._deferred = True  # so that it does not wait for a voter with a higher priority
            # Other voters may do the same, so the random delay grows with their number.
            rivals = max(len(context.voters) - 3, 0)  # all but the leader, the lagging voter and this one
            context.core.hasten_election(rivals * context.settings.heartbeat_s)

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
