"""Follows the changes of a node's role: begins and ends its leaderships, and reports each change.

PySyncObj changes the role, the term and the leader while it handles a message. The rest of the node learns of that
here, once in each step.
"""

from kvstore import write_failures
from kvstore.errors import NoLeader
from kvstore.raft.busy_reports import BusyReports
from kvstore.raft.context import Context
from kvstore.raft.core import FOLLOWER, LEADER
from kvstore.raft.follower import Follower
from kvstore.raft.interfaces import DoneCallback, Host, Loop
from kvstore.raft.leader import Leadership
from kvstore.raft.proposals import PendingProposals
from kvstore.raft.tracing import RoleState, trace_role_change
from kvstore.raft.transfer import LeadershipTransfer, best_transfer_target
from kvstore.transport.messages import TimeoutNow


class Roles:
    """`leadership` is set exactly while this node leads, and `transfer` while it is handing the leadership over."""

    def __init__(
        self,
        context: Context,
        loop: Loop,
        host: Host,
        follower: Follower,
        pending: PendingProposals,
        busy_reports: BusyReports,
    ) -> None:
        self._context = context
        self._core = context.core
        self._loop = loop
        self._host = host
        self._follower = follower
        self._pending = pending
        self._busy_reports = busy_reports

        self.leadership: Leadership | None = None
        self.transfer: LeadershipTransfer | None = None
        self.leader_changes_total = 0
        self._last_leader_term = 0
        self._reported = RoleState(FOLLOWER, term=0, leader=None)
        self._reads_of_earlier_terms = (0, 0)  # `reads_served` at the end of the last leadership

    @property
    def leader(self) -> str | None:
        """The name of the current term's leader, or None if it is unknown or this node has stopped."""
        if self._context.stopped:
            return None
        if self.leadership is None and not self._follower.log_verified:
            # The leader may lack entries that this node has applied. Its read index would then confirm a state that the
            # cluster does not have (R12).
            return None
        return self._core.leader

    def reads_served(self) -> tuple[int, int]:
        """The number of ReadIndex rounds that this process has started as leader, and the number of reads in them."""
        rounds, reads = self._reads_of_earlier_terms
        if self.leadership is None:
            return rounds, reads
        return rounds + self.leadership.reads.round, reads + self.leadership.reads.reads_total

    def update(self) -> None:
        """Begin or end a leadership if the role has changed, and notify the host of any change."""
        core = self._core
        if self.leadership is not None and not self.leadership.is_current:
            self._end_leadership(self.leadership)
            if core.role != LEADER:
                core.postpone_election()  # its election deadline dates from before it led
            # The next leader usually commits or replaces the pending proposals soon, which decides their outcome.
            self._loop.call_later(2 * self._context.settings.election_s_max, self._fail_stale_proposals)

        if core.role == LEADER and self.leadership is None:
            self._follower.abort_snapshot()  # no append will end it now
            self.leadership = Leadership(self._context)

        self._busy_reports.set_leader(core.leader)
        self._report(RoleState(core.role, core.term, self.leader))

    def begin_transfer(self, target: str | None, done: DoneCallback) -> None:
        """Begin to hand the leadership to `target` (default: the best voter). Raises NoLeader."""
        if self.leadership is None:
            raise NoLeader("this node does not lead")
        if self.transfer is not None:
            raise NoLeader("another leadership transfer is in progress")
        target = target or best_transfer_target(self._context, self.leadership)
        if target not in self.leadership.peers:
            raise NoLeader("there is no other voter to hand over to")

        self.transfer = LeadershipTransfer(self._context, self.leadership, target, done)
        self._context.trace("handover", term=self._core.term, to=target)

    def step_down_for(self, lead: Leadership, successor: str) -> None:
        """End the leadership `lead`, which cannot commit, and ask `successor` to campaign at once (R16)."""
        self._context.send(successor, TimeoutNow(lead.term))
        lead.cannot_commit = True
        self._core.resign()
        self.update()

    def stop(self) -> None:
        """Give up the present role, because the node is stopping."""
        self._busy_reports.set_leader(None)
        self._follower.abort_snapshot()
        if self.leadership is not None:
            self._end_leadership(self.leadership)

    def _report(self, state: RoleState) -> None:
        if state == self._reported:
            return
        # A follower may lose its leader and find it again in the same term. That is no change of leader.
        if state.leader is not None and state.term != self._last_leader_term:
            self.leader_changes_total += 1
            self._last_leader_term = state.term
        trace_role_change(self._context.trace, self._reported, state)
        self._reported = state
        self._host.leadership_changed()

    def _end_leadership(self, lead: Leadership) -> None:
        self._context.trace("leadership_ended", term=lead.term, reason=self._reason_for_end(lead))
        self._reads_of_earlier_terms = self.reads_served()
        # Its state stays as fresh as its last confirmation shows, although no append has said so.
        self._follower.staleness.record(self._core.commit_index, lead.contact.confirmed_s())
        self.leadership = None
        if self.transfer is not None:
            self._pending.defer(self.transfer.report_success)
            self.transfer = None
        lead.end()

    def _reason_for_end(self, lead: Leadership) -> str:
        if self._context.stopped:
            return "stopped"
        if lead.cannot_commit:
            return "cannot_commit"
        if self.transfer is not None:
            return "handed_over"
        if self._context.stalled:
            return "no_room"
        if self._core.term > lead.term:
            return "higher_term"
        return "no_majority"

    def _fail_stale_proposals(self) -> None:
        """Fail the pending proposals of earlier leaderships. They may still commit, so their outcome is unknown."""
        leading_term = None if self.leadership is None else self._core.term
        self._pending.fail_with_unknown_outcome(write_failures.LEADERSHIP_LOST, but_term=leading_term)
        self._pending.resolve()
