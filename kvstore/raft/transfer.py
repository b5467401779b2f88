"""Leadership transfer (dissertation 3.10): stop proposing, let one follower catch up, make it campaign at once.

The transfer is aborted after one election timeout, and proposals resume. The follower's vote request is flagged
`transfer`, so that voters that are still in contact with the leader respond anyway (rule R7).
"""

from kvstore import limits
from kvstore.errors import NoLeader
from kvstore.raft.context import Context
from kvstore.raft.interfaces import DoneCallback
from kvstore.raft.leader import Leadership
from kvstore.transport.messages import TimeoutNow


class LeadershipTransfer:
    """A transfer of leadership to the voter `target`. The leader appends no proposals while it is in progress."""

    def __init__(self, context: Context, lead: Leadership, target: str, done: DoneCallback) -> None:
        self.target = target
        self._context = context
        self._lead = lead
        self._done = done
        # The target's disk may be as slow as this one. It ends a running sync, and syncs the last entries and its vote.
        syncs_s = min(3 * context.syncs.last_s, limits.SYNC_OVERDUE_S)
        self._deadline_s = context.now_s + context.settings.election_s_max + syncs_s
        self._timeout_now_sent = False

    def step(self) -> bool:
        """Tell the target to start an election once it has the whole log.

        Returns False if the transfer has failed, because it timed out or the target is no longer a voter.
        """
        context = self._context
        if context.now_s > self._deadline_s:
            self._done(NoLeader(f"{self.target} did not take over in time; this node still leads"))
            return False
        if self.target not in context.voters:
            self._done(NoLeader(f"{self.target} was removed meanwhile; this node still leads"))
            return False

        last_index = context.journal.last_index
        if not self._timeout_now_sent and self._lead.progress[self.target].match == last_index:
            self._timeout_now_sent = True
            context.send(self.target, TimeoutNow(self._lead.term))
        return True

    def report_success(self) -> None:
        """Report to the caller that the transfer has succeeded, because this node has stepped down."""
        self._done(None)


def best_transfer_target(context: Context, lead: Leadership) -> str | None:
    """The best voter to transfer leadership to, among responsive voters with disk space; None if there is none.

    Voters that are not lagging are preferred, then a higher leader priority, then a longer log.
    """
    # It is unknown whether a voter that has not replied in this term has room.
    alive = [
        peer
        for peer in lead.peers
        if lead.contact.seconds_since_reply(peer) <= context.settings.election_s_min
        and lead.progress[peer].room
        and lead.progress[peer].match > 0
    ]
    behind = lead.catch_up.backlogs()

    def rank(peer: str) -> tuple[int, int, str]:
        keeps_up = peer not in behind and lead.contact.is_prompt(peer)
        return context.priority_of(peer) if keeps_up else -1, lead.progress[peer].match, peer

    return max(alive, key=rank, default=None)
