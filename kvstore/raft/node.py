"""One member of the Raft group. It connects PySyncObj, the journal and the network, and does its work in steps.

A step is one pass over all pending events. It does the following, in this order (R1 to R17 are listed in `rules`):

1. Process received messages (filtered by `rules`) and connection events.
2. Start an election if one is due (R8, R14). A leader advances its commit index (R13), steps down if it has lost its
   majority (R10), and applies committed entries.
3. Append the gathered proposals as one entry (a few if large).
4. Send append_entries. This is safe before the leader's own fsync: its term became durable with its vote for itself,
   and it counts its own copy of an entry only once that is durable.
5. Sync the journal: term, vote, truncations and entries in one write. If that fails, the messages that wait for the
   sync are discarded and the node stops. If the disk is full, they are discarded and the node stalls until there is
   space. The sync runs in a thread (dissertation 10.2.1), and may outlast the step; see `journal_sync`.
6. Send the messages that waited for the sync: vote requests, votes, and replies to appends and snapshots. A follower
   then applies committed entries; for a level ALL write it applies them before it replies. ReadIndex rounds and
   pre-votes depend on no durable state, so they never wait for the sync.
7. Complete the waiters: applied proposals, confirmed reads, and level ALL writes that every voter has.

A step runs on the event loop, is triggered by an event or a deadline, and is never re-entered. A peer's message
triggers it at once; proposals wait briefly, so that they share an entry.

Most steps only carry client entries and take the fast path, a lean step: the same phases in the same order, without
those that have nothing to do. `_allows_lean_step` alone decides. A full step would make the same changes and send the
same messages.
"""

import math
import random
from collections.abc import Callable
from typing import Any, Final

from kvstore import limits, write_failures
from kvstore.errors import NoLeader, StorageFull
from kvstore.model.membership import Configuration, Member
from kvstore.raft.admission import ProposalAppender
from kvstore.raft.applier import Applier
from kvstore.raft.busy_reports import BusyReports
from kvstore.raft.compaction import LogCompaction
from kvstore.raft.context import Context, RaftSettings
from kvstore.raft.core import LEADER, ROLE_NAMES, Core
from kvstore.raft.elections import Elections, FirstElection
from kvstore.raft.follower import Follower
from kvstore.raft.interfaces import Backlog, DoneCallback, Host, Loop, Objection, ProposalCallback, ReadCallback, Status
from kvstore.raft.journal_sync import JournalSync
from kvstore.raft.leader import Leadership
from kvstore.raft.membership import ActiveConfiguration
from kvstore.raft.proposals import PendingProposals
from kvstore.raft.staleness import TokenClock
from kvstore.raft.timer import StepTimer
from kvstore.raft.tracing import RoleState, end_of_leadership_reason, trace_role_change
from kvstore.raft.transfer import LeadershipTransfer, best_transfer_target
from kvstore.storage.disk import DiskExecutor
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore
from kvstore.storage.sync_latency import SyncLatency
from kvstore.telemetry.protocol_trace import Trace, untraced
from kvstore.transport import messages as wire
from kvstore.transport.interfaces import Peer, Transport
from kvstore.util.clock import Clock

_RPC_MESSAGE_TYPES: Final = (wire.Call, wire.Return)


class RaftNode:
    """The consensus engine of one member; implements `interfaces.Engine`. Call it only on the event loop."""

    def __init__(
        self,
        *,
        name: str,
        settings: RaftSettings,
        clock: Clock,
        rng: random.Random,
        loop: Loop,
        journal: Journal,
        snapshots: SnapshotStore,
        host: Host,
        applied_index: int,
        initial: Configuration,
        executor: DiskExecutor,
        synced: Callable[[float], None],
        trace: Trace = untraced,
    ) -> None:
        self.name = name
        self._settings = settings
        self._clock = clock
        self._loop = loop
        self._journal = journal
        self._rng = rng
        self._host = host
        self._context = context = Context(name, settings, journal, snapshots)
        context.trace = trace
        self._first_election = FirstElection(context, incomplete=settings.bootstrap_incomplete)
        self._elections = Elections(context, self._first_election)
        self.busy_reports = BusyReports(context, self._elections)
        self._journal_sync = JournalSync(context, clock, executor, synced, self._on_synced)
        self._configuration_tracker = ActiveConfiguration(context, initial, self._members_changed)
        self._pending = PendingProposals()
        self._compaction = LogCompaction(context, host, self._pending, self._configuration_tracker)
        self._follower = Follower(
            context,
            host,
            self._elections.on_leader_message,
            self._configuration_tracker.recompute,
            self._compaction.install,
        )
        self.leadership: Leadership | None = None  # exactly while this node leads
        self._inbox: list[tuple[str, wire.Message]] = []
        self._appender = ProposalAppender(context, host, self._pending)
        self._applier = Applier(context, clock, host, self._pending)
        self._transfer: LeadershipTransfer | None = None
        self._append_due = False
        self._stalled = False
        self._stall_timer: Any = None
        self._timer = StepTimer(context, clock, loop, self._step)
        self._stopped = False
        self._last_role_state: RoleState = (0, 0, None)
        self.leader_changes_total = self._last_leader_term = 0
        self._reads_before = (0, 0)
        self._core = context.core = Core(
            name=name,
            store=journal,
            sink=self._elections.on_engine_message,
            rng=random.Random(rng.getrandbits(64)),
            heartbeat_s=settings.heartbeat_s,
            election_s_min=settings.election_s_min,
            election_s_max=settings.election_s_max,
            applied_index=applied_index,
            commit_index=max(journal.commit_index, applied_index),
        )
        self._configuration_tracker.apply_to_engine()

    # -- queries

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect."""
        return self._journal.configuration

    @property
    def leads(self) -> bool:
        """Whether this node believes that it is the leader. It may have been deposed without knowing it yet."""
        return self.leadership is not None

    @property
    def leader(self) -> str | None:
        """The name of the current term's leader, or None if it is unknown or this node has stopped.

        A follower returns None until it has verified that the leader's log contains all its committed entries (R12).
        """
        return self._core.leader if not self._stopped and (self.leads or self._follower.log_verified) else None

    @property
    def term(self) -> int:
        """Current term."""
        return self._core.term

    @property
    def applied_index(self) -> int:
        """Highest index applied."""
        return self._core.applied_index

    @property
    def has_log(self) -> bool:
        """Whether the log has grown beyond entry 1, the no-op with which every log begins."""
        return self._journal.last_index > 1

    @property
    def is_founder(self) -> bool:
        """Whether this node and all other initial members started with empty data directories, as a new cluster."""
        return self._first_election.is_founder

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The initial members that must report an empty log before this node may vote in the first election (M6)."""
        return self._first_election.waits_for

    @property
    def dropped_total(self) -> int:
        """The number of peer messages that were dropped as stale or malformed."""
        return self._context.dropped_total

    def staleness_s(self) -> float:
        """An upper bound on the staleness of the applied state, in seconds; infinity if unknown.

        The state contains every write that was acknowledged longer ago than that.
        """
        self._read_clock()
        core = self._core
        if self.leadership is None:
            return self._context.now_s - self._follower.staleness.as_of(core.applied_index)
        if core.applied_index < core.commit_index:
            return float("inf")
        return self._context.now_s - self.leadership.confirmed_s()

    def reads_served(self) -> tuple[int, int]:
        """The number of ReadIndex rounds that this process has started as leader, and the number of reads in them."""
        rounds, reads = self._reads_before
        if self.leadership is None:
            return rounds, reads
        return rounds + self.leadership.reads.round, reads + self.leadership.reads.reads_total

    def status(self) -> Status:
        """This node's role, term and log indices, and on a leader the progress of each follower."""
        core, lead = self._core, self.leadership
        return Status(
            ROLE_NAMES[core.role],
            self.leader,
            core.term,
            core.commit_index,
            core.applied_index,
            self._journal.last_index,
            {peer: progress.match for peer, progress in lead.progress.items()} if lead else {},
            {peer: progress.applied for peer, progress in lead.progress.items()} if lead else {},
        )

    def storage_full(self) -> bool:
        """Whether this node leads and fewer than a majority of the voters have disk space for more entries."""
        return self.leadership is not None and self.leadership.storage_full

    @property
    def full(self) -> bool:
        """Whether this node's disk has no space for new entries, apart from the journal's reserve."""
        return self._context.full

    @property
    def disk(self) -> SyncLatency:
        """The durations of the journal's recent syncs."""
        return self._context.syncs

    @property
    def disk_may_be_slow(self) -> bool:
        """Whether a sync of the journal is running, or the next one may take longer than a heartbeat interval."""
        return self._journal.background_sync is not None or self._journal_sync.may_be_slow

    def is_sync_overdue(self, limit_s: float = limits.SYNC_OVERDUE_S) -> bool:
        """Whether the journal's syncs take `limit_s` or longer."""
        return self._context.syncs.is_overdue(self._clock.monotonic(), limit_s)

    def configuration_at(self, index: int) -> Configuration:
        """The configuration that was in effect at log index `index`, for a snapshot that ends there."""
        return self._configuration_tracker.configuration_at(index)

    def count_voters_holding(self, index: int) -> int:
        """The number of voters that are known to have the log entry `index` on disk."""
        if self.leadership is None:
            return int(self._journal.durable_index >= index)
        return self.leadership.count_voters_holding(index)

    def behind(self, index: int) -> list[str]:
        """The voters that have not yet reported both applying the entry `index` and recording its commit on disk."""
        return self.leadership.behind(index) if self.leadership else list(self._context.voters)

    def unreachable(self) -> list[str]:
        """The voters to which this node has no connection. A leader adds those silent for an election timeout."""
        others = [name for name in self._context.voters if name != self.name]
        self._read_clock()
        lead, patience = self.leadership, self._context.settings.election_s_min
        return [
            name
            for name in others
            if self._context.transport.peer(name) is None or (lead is not None and lead.silence_s(name) > patience)
        ]

    def is_responsive(self, name: str, since_s: float = -math.inf) -> bool:
        """Whether this leader has a connection to `name` and a recent reply to an append sent after `since_s`."""
        self._read_clock()
        lead = self.leadership
        return (
            lead is not None
            and lead.has_replied_since(name, since_s)
            and self._context.transport.peer(name) is not None
            and lead.seconds_since_reply(name) <= self._context.settings.election_s_min
        )

    def has_contact_within(self, name: str, seconds: float) -> bool:
        """Whether this node leads and has had a message or busy report from its follower `name` within `seconds`."""
        progress = None if self.leadership is None else self.leadership.progress.get(name)
        if progress is None or progress.confirmed_s == -math.inf:  # until it replies, the time is that of the election
            return False
        return self._clock.monotonic() - max(progress.last_message_s, progress.busy_s) < seconds

    def busy_peers(self) -> dict[str, float]:
        """The seconds since the last message of each follower that is in a long turn; empty unless this node leads."""
        self._read_clock()
        return {} if self.leadership is None else self.leadership.busy_followers()

    def backlogs(self) -> dict[str, Backlog]:
        """The followers that are catching up, by name; empty unless this node leads."""
        return {} if self.leadership is None else self.leadership.backlogs()

    def keepalive(self, peer: str) -> wire.Message | None:
        """The keepalive for a large transfer to `peer`, or None unless one of the two nodes leads the other (R15)."""
        if self.leadership is not None:
            return wire.ReadRound(self.leadership.term, wire.KEEPALIVE) if peer in self.leadership.progress else None
        follows = not self._stopped and not self._stalled and peer == self._core.leader
        return wire.ReadRoundReply(self._core.term, wire.KEEPALIVE) if follows else None

    def peer(self, name: str) -> Peer | None:
        """What `name` reported about itself in the connection handshake, or None if it is not connected."""
        return self._context.transport.peer(name)

    def refusal(self, name: str) -> str | None:
        """Why the handshake with `name` was rejected by either side, or None."""
        return self._context.transport.refusal(name)

    # -- requests of the service layer

    def read_index(self, done: ReadCallback, count: int = 1) -> None:
        """Confirm with a majority that this node leads, then call `done(read index, None)` or `done(0, error)`."""
        if self.leadership is None:
            done(0, NoLeader("this node does not lead", read=True))
            return
        self.leadership.read(done, count)
        self._schedule_step()

    def probe(self) -> float:
        """Send every follower a heartbeat now. Returns the time, to be passed to `is_responsive` as `since_s`."""
        self._append_due = True
        self._schedule_step()
        return math.nextafter(self._clock.monotonic(), -math.inf)

    def send_commit(self, peer: str | None = None) -> None:
        """If this node leads, send the commit index to `peer` at once, or to every follower in the next step."""
        if self.leadership is not None and self.leadership.send_commit(peer):
            self._schedule_step()

    def when_all_have(self, index: int, done: DoneCallback) -> None:
        """Call `done` once every voter has applied `index` and recorded its commit on disk, or with an error."""
        if self.leadership is None:
            done(NoLeader("this node does not lead"))
            return
        self.leadership.when_all_have(index, done)
        self._schedule_step()

    def transfer(self, target: str | None, done: DoneCallback) -> None:
        """Transfer leadership to `target` (default: the best voter). Calls `done` with None or with an error."""
        self._read_clock()
        if self.leadership is None or self._transfer is not None:
            done(NoLeader("another leadership transfer is in progress" if self.leads else "this node does not lead"))
            return
        target = target or best_transfer_target(self._context, self.leadership)
        if target not in self.leadership.peers:
            done(NoLeader("there is no other voter to hand over to"))
            return
        self._transfer = LeadershipTransfer(self._context, self.leadership, target, done)
        self._context.trace("handover", term=self._core.term, to=target)
        self._schedule_step()

    def step_down_for(self, successor: str) -> None:
        """Stop leading, and ask `successor` to campaign at once (R16). Unlike a transfer, this awaits no reply."""
        if (lead := self.leadership) is not None:
            self._read_clock()
            self._context.send(successor, wire.TimeoutNow(lead.term))
            lead.cannot_commit = True
            self._core.resign()
            self._handle_role_change()
            self._schedule_step()

    def change(self, members: tuple[Member, ...], done: ProposalCallback) -> Objection | None:
        """Change the membership to `members`, effective at once. Returns None, or why the change is not allowed now."""
        self._read_clock()
        objection = self._configuration_tracker.change(members, self._pending, done, leads=self.leads)
        self._schedule_step()
        return objection

    def learn_members(self, configuration: Configuration) -> None:
        """On a joining node, adopt a member list obtained from the cluster, unless its log has a configuration."""
        self._configuration_tracker.adopt_if_joining(configuration)

    def send(self, peer: str, message: wire.Call | wire.Return) -> bool:
        """Send an RPC request or response to the service layer of `peer`. Returns False if it is not connected."""
        return self._context.transport.send(peer, message)

    # -- events of the transport (TransportEvents)

    def peer_connected(self, peer: Peer) -> None:
        """Called by the transport when the outgoing connection to `peer` is ready for messages."""
        self._read_clock()
        self._core.connected(peer.name)
        if self._first_election.on_handshake(peer):
            self._elections.on_founders_connected()
        if self.leadership is not None:
            self.leadership.connected(peer.name)
            self._append_due = True
        self._schedule_step()

    def peer_disconnected(self, name: str) -> None:
        """Called by the transport when the outgoing connection to `name` has closed. Messages in flight are lost."""
        self._core.disconnected(name)
        if self.leadership is not None:
            self.leadership.disconnected(name)
        self._host.peer_gone(name)

    def peer_lost(self, name: str) -> None:
        """Called by the transport when the peer `name` has closed its connection to this node."""
        if name == self._core.leader:
            self._read_clock()
            self._elections.on_leader_disconnected()
            self._schedule_step()
        self._host.peer_gone(name)

    def peer_message(self, name: str, message: wire.Message, more: bool = False) -> None:
        """Handle a validated message from the peer `name`. `more` is true if other messages arrived with it.

        RPC requests and responses go straight to the service layer; Raft messages are queued for the next step.
        """
        if isinstance(message, _RPC_MESSAGE_TYPES):
            self._host.call(name, message)
            return
        if type(message) is wire.Busy:
            self._read_clock()
            self.busy_reports.receive(name, message, self.leadership)
            return
        self._inbox.append((name, message))
        if not (more or self._timer.is_step_queued) or len(self._inbox) >= limits.INBOX_MESSAGES_MAX:
            self._step()
        else:
            self._schedule_step()

    # -- scheduling

    def _read_clock(self) -> None:
        """Update the cached current time, `now_s`, which the Raft components use instead of reading the clock."""
        self._context.now_s = self._core.now_s = self._clock.monotonic()

    def start(self, transport: Transport) -> None:
        """Start Raft over `transport`. The only voter of a cluster campaigns at once, other voters after a timeout."""
        self._context.transport = transport
        self._read_clock()
        self._context.tokens = TokenClock(self._context.now_s, self._rng.getrandbits(40))
        self._core.postpone_election()
        if self._context.voters == (self.name,):
            self._core.expire_election_timeout()
        self._schedule_step()

    def stop(self) -> None:
        """Stop running Raft. Journal records that are not synced yet are lost, as in a crash."""
        self._stopped = True
        self._timer.cancel()
        self.busy_reports.set_leader(None)
        self._follower.abort_snapshot()
        if self.leadership is not None:
            self._end_leadership(self.leadership)

    def notify_proposals(self) -> None:
        """Tell Raft that `Host.proposals` has new commands to append."""
        self._appender.requested = True
        self._schedule_step()

    def _schedule_step(self) -> None:
        """Schedule a step after the loop's ready callbacks, so that simultaneous events are batched."""
        if not self._stopped:
            self._timer.queue_step()

    # -- the step

    def _step(self) -> None:
        if self._stopped:
            return
        try:
            self._context.now_s = self._core.now_s = self._clock.monotonic()
            if not self._allows_lean_step():
                self._full_step()
            elif self.leadership is None:
                self._lean_follower_step()
            else:
                self._lean_leader_step(self.leadership)
        except StorageFull:
            self._stall_on_full_disk()
        except Exception as error:
            self._fail(error)
        else:
            lead = self.leadership
            due_s = self._core.election_deadline if lead is None else lead.next_deadline_s
            self._timer.schedule(due_s)

    def _allows_lean_step(self) -> bool:
        """Whether the fast path suffices: only client entries, their acknowledgements and reads are pending.

        Elections, membership changes, snapshots, transfers, a full disk, level ALL and due timers need a full step.
        """
        if self._stalled or self._context.full or not self._settings.lean_steps:
            return False
        if self.leadership is None:
            return self._follower.allows_lean_step(self._inbox)
        return self._transfer is None and not self._append_due and self.leadership.allows_lean_step(self._inbox)

    def _lean_follower_step(self) -> None:
        core, journal = self._core, self._journal
        inbox, self._inbox = self._inbox, []
        for peer, message in inbox:
            if type(message) is wire.Append:
                self._follower.append(peer, message)
            elif type(message) is wire.ReadRound:
                self._follower.on_read_round(peer, message)
        if journal.dirty or journal.failed or journal.background_sync:
            self._journal_sync.sync(None, commit_too=False)
        if self._context.held:
            self._context.send_held_messages()
        if core.applied_index < core.commit_index:
            self._applier.apply_slice()
        if self._pending.completions:
            self._pending.resolve()
        if core.applied_index < core.commit_index:
            self._schedule_step()

    def _lean_leader_step(self, lead: Leadership) -> None:
        core, journal = self._core, self._journal
        inbox, self._inbox = self._inbox, []
        highest = journal.durable_index  # the highest acknowledged index: only a new one moves the commit index
        for peer, message in inbox:
            if type(message) is wire.AppendReply:
                lead.on_append_reply(peer, message)
                if message.index > highest:
                    highest = message.index
            elif type(message) is wire.ReadRoundReply:
                lead.on_read_reply(peer, message)
        if highest > core.commit_index:
            lead.commit()
        if core.applied_index < core.commit_index:
            self._applier.apply_slice()
        if self._appender.requested:
            self._appender.append_waiting(lead)
        if lead.reads.waiting:
            lead.send_read_round()
        lead.replicate(False)
        if journal.dirty or journal.failed:
            self._journal_sync.sync(lead, commit_too=False)
        if self._pending.completions:
            self._pending.resolve()
        if lead.reads.in_round or lead.level_all_waiters:
            lead.complete_waiters()
        if core.applied_index < core.commit_index:
            self._schedule_step()

    def _full_step(self) -> None:
        if self._stalled:
            self._sync()
            self._stalled = False
        inbox, self._inbox = self._inbox, []
        for peer, message in inbox:
            self._receive(peer, message)
        if self._timer.may_campaign:
            self._elections.run_pre_vote_if_due()
            self._core.tick()
        if self.leadership is not None:
            self._advance_leader(self.leadership)
        replies_first = self.leadership is None and not self._follower.sync_commit
        if not replies_first:
            self._applier.apply_slice()
        self._handle_role_change()
        # The only voter of a cluster is elected before its term is durable, and must not replicate to learners yet.
        if self.leadership is not None and self._journal.is_term_durable:
            self._append_proposals(self.leadership)
            self._send_to_followers(self.leadership)
        self._sync()
        self._context.send_held_messages()
        if replies_first:
            self._applier.apply_slice()
        self._complete_waiters()

    def _receive(self, peer: str, message: wire.Message) -> None:
        core = self._core
        if self._first_election.must_wait and not isinstance(message, wire.Append | wire.SnapshotChunk):
            self._context.count_dropped_message()  # M6: adopting a term would make it look as if it had voted
            return
        if not core.knows(peer):
            core.add_unknown_peer(peer)
        match message:
            case wire.Append():
                self._follower.append(peer, message)
            case wire.SnapshotChunk():
                self._follower.on_snapshot_chunk(peer, message)
            case wire.VoteRequest():
                self._elections.on_vote_request(peer, message)
            case wire.VoteReply():
                self._elections.on_vote_reply(peer, message)
            case wire.ReadRound():
                self._follower.on_read_round(peer, message)
            case wire.TimeoutNow():
                if message.term == core.term and peer == core.leader:
                    self._elections.campaign_for_transfer()
            case wire.AppendReply() | wire.SnapshotReply() | wire.ReadRoundReply():
                self._receive_reply(peer, message)
            case _:
                self._context.count_dropped_message()

    def _receive_reply(self, peer: str, message: wire.AppendReply | wire.SnapshotReply | wire.ReadRoundReply) -> None:
        """Dispatch a follower's reply. If its term is higher, step down; if it is lower, drop the reply (R4)."""
        lead = self.leadership
        if message.term > self._core.term:
            self._core.step_down(message.term)
        elif lead is None or message.term != lead.term or self._core.term != lead.term:
            self._context.count_dropped_message()
        elif isinstance(message, wire.AppendReply):
            lead.on_append_reply(peer, message)
        elif isinstance(message, wire.SnapshotReply):
            lead.on_snapshot_reply(peer, message)
        else:
            lead.on_read_reply(peer, message)

    def _advance_leader(self, lead: Leadership) -> None:
        """On the leader: commit (R13), step down without a majority (R10), and schedule heartbeats."""
        if self._core.role != LEADER or self._core.term != lead.term:
            return
        lead.commit()
        if not lead.has_majority():
            self._core.resign()
        elif lead.heartbeat_due():
            self._append_due = True

    def _handle_role_change(self) -> None:
        """Create or end the `Leadership` if this node's role has changed, and notify the service layer."""
        core = self._core
        leads = core.role == LEADER
        if self.leadership is not None and not (leads and core.term == self.leadership.term):
            self._end_leadership(self.leadership)
            if not leads:
                core.postpone_election()  # its election deadline dates from before it led
            self._loop.call_later(2 * self._settings.election_s_max, self._fail_stale_proposals)
        if leads and self.leadership is None:
            self.leadership = Leadership(self._context)
            self._append_due = True
        self.busy_reports.set_leader(core.leader)
        seen = (core.role, core.term, self.leader)
        if seen != self._last_role_state:
            if seen[2] is not None and core.term != self._last_leader_term:  # not the same leader, found again
                self.leader_changes_total, self._last_leader_term = self.leader_changes_total + 1, core.term
            trace_role_change(self._context.trace, self._last_role_state, seen)
            self._last_role_state = seen
            self._host.leadership_changed()

    def _end_leadership(self, lead: Leadership) -> None:
        why = end_of_leadership_reason(
            stopped=self._stopped,
            handed_over=self._transfer is not None,
            outdated=self._core.term > lead.term and not self._stalled,
            no_room=self._stalled,
            cannot_commit=lead.cannot_commit,
        )
        self._context.trace("leadership_ended", term=lead.term, reason=why)
        self._reads_before = self.reads_served()
        self.leadership = None
        if self._transfer is not None:
            self._pending.defer(self._transfer.report_success)
            self._transfer = None
        lead.end()

    def _on_synced(self) -> None:
        """After a sync has completed or failed, schedule a step if there is anything left to do."""
        lead, journal = self.leadership, self._journal
        may_commit = lead is not None and journal.durable_index > self._core.commit_index and lead.sync_could_commit()
        is_awaited = self._context.held or (lead is not None and lead.level_all_waiters)
        if may_commit or is_awaited or journal.dirty or journal.failed:
            self._schedule_step()

    def _fail_stale_proposals(self) -> None:
        """Fail the proposals of earlier leaderships that are still pending, reporting their outcome as unknown."""
        self._pending.fail_with_unknown_outcome(
            write_failures.LEADERSHIP_LOST, but_term=self._core.term if self.leads else None
        )
        self._pending.resolve()

    def _append_proposals(self, lead: Leadership) -> None:
        """Append the waiting proposals. Also rechecks disk space, at each heartbeat and while the disk is full."""
        if self._transfer is not None or not (self._appender.requested or self._append_due or self._context.full):
            return
        self._appender.append_waiting(lead)

    def _send_to_followers(self, lead: Leadership) -> None:
        if self._append_due:
            lead.repeat_read_round()
        lead.send_read_round()
        lead.replicate(self._append_due)
        self._append_due = False
        if self._transfer is not None and not self._transfer.step():
            self._transfer = None
            self._schedule_step()

    def _sync(self) -> None:
        lead = self.leadership
        commit_too = self._follower.sync_commit or (lead is not None and lead.must_sync_commit_index)
        self._follower.sync_commit = False
        self._journal_sync.sync(lead, commit_too=commit_too)

    def _stall_on_full_disk(self) -> None:
        """Pause Raft because even the space reserved for elections is full. Nothing that needs a sync is sent."""
        self._stalled = self._context.full = self._context.reserve_used = True
        self._context.discard_held_messages()
        self._inbox.clear()
        if self.leadership is not None and self.leadership.peers:
            self._core.step_down(self._core.term)
            self._handle_role_change()
        if self._stall_timer is None:
            self._stall_timer = self._loop.call_later(self._settings.heartbeat_s, self._retry_after_stall)

    def _retry_after_stall(self) -> None:
        self._stall_timer = None
        self._schedule_step()

    def _complete_waiters(self) -> None:
        self._pending.resolve()
        if self.leadership is not None:
            self.leadership.complete_waiters()
        if self._core.applied_index < self._core.commit_index:
            self._schedule_step()

    def _fail(self, error: Exception) -> None:
        self.stop()
        self._pending.fail_with_unknown_outcome(write_failures.STOPPED)
        self._pending.resolve()
        self._host.failed(error)

    # -- membership

    def _members_changed(self) -> None:
        if self.leadership is not None:
            self.leadership.members_changed()
            self._append_due = True
        self._host.configuration_changed()

    # -- snapshots

    def compact(self, info: SnapshotInfo) -> bool:
        """Drop the log entries that the snapshot `info` covers, except recent ones and those that followers need.

        Each call does only part of the work. Returns True if it should be called again.
        """
        if self._stopped:
            return False
        self._read_clock()
        try:
            self._compaction.compact(info, self.leadership)
        except Exception as error:
            self._fail(error)
        return self._journal.compacting and not self._stopped
