"""The Raft step, in which a node does all its work.

A step is one pass over all pending events. It does the following, in this order (R1 to R17 are listed in `rules`):

1. Process received messages (filtered by `rules`) and connection events.
2. Start an election if one is due (R8, R14). A leader advances its commit index (R13), steps down if it has lost its
   majority (R10), and applies committed entries.
3. Append the gathered proposals as one entry (a few if large).
4. Send append_entries. This is safe before the leader's own fsync: it sends none until its term is durable, and it
   counts its own copy of an entry only once that is durable.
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

from kvstore import limits, write_failures
from kvstore.errors import StorageFull
from kvstore.raft import assertions
from kvstore.raft.admission import ProposalAppender
from kvstore.raft.applier import Applier
from kvstore.raft.context import Context
from kvstore.raft.dispatch import Dispatcher
from kvstore.raft.elections import Elections
from kvstore.raft.follower import Follower
from kvstore.raft.interfaces import Host, Loop
from kvstore.raft.journal_sync import JournalSync
from kvstore.raft.leader import Leadership
from kvstore.raft.proposals import PendingProposals
from kvstore.raft.roles import Roles
from kvstore.raft.timer import StepTimer
from kvstore.storage.disk import DiskExecutor
from kvstore.transport import messages as wire
from kvstore.util.clock import Clock


class Stepper:
    """Collects a node's events, and runs its steps."""

    def __init__(
        self,
        context: Context,
        *,
        clock: Clock,
        loop: Loop,
        host: Host,
        executor: DiskExecutor,
        dispatcher: Dispatcher,
        elections: Elections,
        follower: Follower,
        roles: Roles,
        pending: PendingProposals,
    ) -> None:
        self._context = context
        self._core = context.core
        self._journal = context.journal
        self._clock = clock
        self._loop = loop
        self._host = host
        self._dispatcher = dispatcher
        self._elections = elections
        self._follower = follower
        self._roles = roles
        self._pending = pending

        self._appender = ProposalAppender(context, host, pending)
        self._applier = Applier(context, clock, host, pending)
        self._journal_sync = JournalSync(context, clock, executor, self._on_synced)
        self._timer = StepTimer(context, clock, loop, self._step)

        self._inbox: list[tuple[str, wire.Message]] = []
        self._is_retry_scheduled = False

    # -- events

    def schedule(self) -> None:
        """Schedule a step after the loop's ready callbacks, so that simultaneous events share it."""
        if not self._context.stopped:
            self._timer.queue_step()

    def on_message(self, peer: str, message: wire.Message, more: bool) -> None:
        """Handle a Raft message now, or together with others if `more` have arrived or a step is already queued."""
        self._inbox.append((peer, message))
        can_share_step = more or self._timer.is_step_queued
        if can_share_step and len(self._inbox) < limits.INBOX_MESSAGES_MAX:
            self.schedule()
        else:
            self._step()

    def on_proposals(self) -> None:
        """Append the host's new proposals in the next step."""
        self._appender.requested = True
        self.schedule()

    def _on_synced(self) -> None:
        if self._needs_step_after_sync():
            self.schedule()

    def _needs_step_after_sync(self) -> bool:
        """Whether a step has work after a sync: another sync, a failure, held messages, waiters or a commit."""
        journal = self._journal
        lead = self._roles.leadership
        if journal.dirty or journal.failed or self._context.held:
            return True
        if lead is None:
            return False
        if lead.level_all_waiters:
            return True
        return journal.durable_index > self._core.commit_index and lead.sync_could_commit()

    # -- the step

    def _step(self) -> None:
        if self._context.stopped:
            return

        lead = self._roles.leadership
        try:
            self._context.now_s = self._clock.monotonic()
            self._core.now_s = self._context.now_s
            if not self._allows_lean_step(lead):
                self._full_step()
            elif lead is None:
                self._lean_follower_step()
            else:
                self._lean_leader_step(lead)
        except StorageFull:
            self._stall_on_full_disk()
        except Exception as error:
            self.fail(error)
        else:
            lead = self._roles.leadership
            self._timer.schedule(self._core.election_deadline if lead is None else lead.next_deadline_s)

    def _full_step(self) -> None:
        roles = self._roles
        if self._context.stalled:
            self._sync()  # raises StorageFull until there is space
            self._context.stalled = False

        # 1. Receive. The numbers are those at the head of this module.
        commit_before = self._core.commit_index
        inbox = self._inbox
        self._inbox = []
        for peer, message in inbox:
            self._dispatcher.receive(peer, message, roles.leadership)

        if self._context.full and self._core.leader is None:
            # Otherwise only a leader's message would show that there is space again. Until then, this node would not
            # count towards the majority that could replace a leader which it cannot reach (R16).
            self._context.update_free_space_flags()

        # 2. Elect, commit and apply.
        if self._timer.may_campaign:
            self._elections.run_pre_vote_if_due()
            self._elections.campaign_if_due()
        if roles.leadership is not None:
            self._advance_leader(roles.leadership)
        assertions.check_log(self._context, commit_before)

        # A follower's reply need not wait until it has applied the entries, unless level ALL depends on that.
        replies_first = roles.leadership is None and not self._follower.must_sync_commit_index
        if not replies_first:
            self._applier.apply_slice()
        roles.update()

        # 3. Append, and 4. send.
        # The only voter of a cluster is elected before its term is durable. After a crash it could lead the same term
        # again, and its learners would then hold other entries than it does under the same index and term.
        if roles.leadership is not None and self._journal.is_term_durable:
            self._append_proposals(roles.leadership)
            self._send_leader_messages(roles.leadership)

        # 5. Sync, and 6. send what has waited for that.
        self._sync()
        self._context.send_held_messages()
        if replies_first:
            self._applier.apply_slice()

        # 7. Complete the waiters.
        self._pending.resolve()
        if roles.leadership is not None:
            roles.leadership.complete_waiters()
        if self._core.applied_index < self._core.commit_index:
            self.schedule()  # for the next slice of committed entries

    def _advance_leader(self, lead: Leadership) -> None:
        if not lead.is_current:
            return  # it was deposed earlier in this step, and the followers' progress may refer to replaced entries

        commit_before = self._core.commit_index
        lead.commit()
        if self._core.commit_index > commit_before:
            assertions.check_commit(self._context)

        if lead.contact.has_majority(lead.heartbeat_at):
            lead.check_heartbeat_deadline()
        else:
            # It could commit nothing, but its heartbeats might keep the others from electing a new leader (R10).
            self._core.resign()

    def _append_proposals(self, lead: Leadership) -> None:
        if self._roles.transfer is not None:
            return  # the target could never catch up with a growing log
        must_check_disk_space = lead.is_heartbeat_due or self._context.full  # `append_waiting` does that too
        if self._appender.requested or must_check_disk_space:
            self._appender.append_waiting(lead)

    def _send_leader_messages(self, lead: Leadership) -> None:
        if lead.is_heartbeat_due:
            lead.reads.repeat_round()
        lead.reads.send_round()
        lead.replicate()

        transfer = self._roles.transfer
        if transfer is not None and not transfer.step():  # `step` returns whether the transfer goes on
            self._roles.transfer = None
            self.schedule()  # for the proposals that the failed transfer has held up

    def _sync(self) -> None:
        # Level ALL promises that every voter has the write even after a restart, so it needs the commit index on disk.
        lead = self._roles.leadership
        role = lead or self._follower
        self._journal_sync.sync(lead, commit_too=role.must_sync_commit_index)

    # -- the fast path

    def _allows_lean_step(self, lead: Leadership | None) -> bool:
        """Whether the fast path suffices: only client entries, their acknowledgements and reads are pending.

        Elections, membership changes, snapshots, transfers, a full disk, level ALL and due timers need a full step.
        """
        context = self._context
        if context.stalled or context.full or not context.settings.lean_steps:
            return False
        if lead is None:
            return self._follower.allows_lean_step(self._inbox)
        return self._roles.transfer is None and lead.allows_lean_step(self._inbox)

    def _lean_follower_step(self) -> None:
        core = self._core
        journal = self._journal

        inbox = self._inbox
        self._inbox = []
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
            self.schedule()  # for the next slice of committed entries

    def _lean_leader_step(self, lead: Leadership) -> None:
        core = self._core
        journal = self._journal

        inbox = self._inbox
        self._inbox = []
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
            lead.reads.send_round()
        lead.replicate()

        if journal.dirty or journal.failed:
            self._journal_sync.sync(lead, commit_too=False)

        if self._pending.completions:
            self._pending.resolve()
        if lead.reads.in_flight or lead.level_all_waiters:
            lead.complete_waiters()
        if core.applied_index < core.commit_index:
            self.schedule()  # for the next slice of committed entries

    # -- stalling and stopping

    def _stall_on_full_disk(self) -> None:
        """Pause Raft, because even the space that is reserved for elections is full."""
        context = self._context
        context.stalled = True
        context.full = True
        context.reserve_used = True
        context.discard_held_messages()  # they promise votes and entries that are not on disk
        self._inbox.clear()
        self._follower.abort_snapshot()  # it cannot go on, and the journal needs the space of its file

        lead = self._roles.leadership
        if lead is not None and lead.peers:  # without peers, no other node could take over
            self._core.step_down(self._core.term)
            self._roles.update()

        if not self._is_retry_scheduled:
            self._is_retry_scheduled = True
            self._loop.call_later(context.settings.heartbeat_s, self._retry_after_stall)

    def _retry_after_stall(self) -> None:
        self._is_retry_scheduled = False
        self.schedule()

    def stop(self) -> None:
        """Run no further step."""
        self._context.stopped = True
        self._timer.cancel()
        self._roles.stop()

    def fail(self, error: Exception) -> None:
        """Stop for good because of `error`. Memory and disk may disagree now, so no vote or reply could be trusted."""
        try:
            self.stop()
            self._pending.fail_with_unknown_outcome(write_failures.STOPPED)
            self._pending.resolve()
        finally:
            self._host.failed(error)  # even if the clean-up fails, or the process would run on without Raft
