"""Whether a leader still hears from a majority, and from each follower.

A leader that is cut off must step down (R10), but not for silence that its own stall, bulk data or a busy follower
explains (R14, R15, R17). So there are two measures: any message shows that a follower is alive, but only a reply to an
append confirms the leader as of the time when that append was sent.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from kvstore.raft import rules
from kvstore.raft.context import Context
from kvstore.raft.tracker import ProgressTracker

# With more uncommitted bytes than this, a leader blames late replies on its load, and does not step down for them.
LIGHT_LOAD_BYTES_MAX: Final = 64 << 10

_LONG_AGO = float("-inf")

_get_silent_since_s = attrgetter("silent_since_s")
_get_confirmed_s = attrgetter("confirmed_s")


class Contact:
    """Judges the times at which the followers were last heard, during one term."""

    def __init__(self, context: Context, tracker: ProgressTracker) -> None:
        self._context = context
        self._tracker = tracker
        self._term = context.core.term
        self.majority_until_s = _LONG_AGO
        """A lower bound of when `has_majority` turns false."""
        self.keepalive_received_s = _LONG_AGO
        """When any follower last sent a keepalive (R15)."""

    # -- the majority

    def has_majority(self, heartbeat_at: float) -> bool:
        """Whether a majority has been in contact with this leader within an election timeout (check-quorum, R10).

        `heartbeat_at` is when the next heartbeat is due, or was due if this node has stalled.
        """
        context = self._context
        late_s = context.now_s - heartbeat_at
        if late_s > context.settings.heartbeat_s:
            # This node itself has stalled, so its followers had nothing to reply to. Counting that time against them
            # would depose a leader after each long turn (R14).
            for _, progress in self._tracker.followers:
                progress.excused_until_s = min(progress.silent_since_s + late_s, context.now_s)

        contact_s = self._majority_contact_time_s(map(_get_silent_since_s, self._tracker.voters))
        self.majority_until_s = contact_s + context.settings.election_s_min
        return context.now_s < self.majority_until_s

    def confirmed_s(self) -> float:
        """A lower bound on the monotonic time at which a majority last confirmed this node as leader.

        Returns minus infinity if no majority has confirmed it yet, or if no entry of this term is committed yet. Until
        such an entry is committed, the commit index may not cover all writes that earlier leaders acknowledged.
        """
        if not self._context.has_committed_in(self._term):
            return _LONG_AGO
        return self._majority_contact_time_s(map(_get_confirmed_s, self._tracker.voters))

    def has_late_replies(self, late_s: float) -> bool:
        """Whether a majority has answered no message of the last `late_s`, although the load is light.

        It is not light if much is uncommitted, if keepalives show bulk data (R15), or if a voter is busy (R17).
        """
        context = self._context
        voters = self._tracker.voters
        since_s = context.now_s - late_s
        confirmed_s = self._majority_contact_time_s(map(_get_confirmed_s, voters))
        # A recent confirmation means that replies are not late. A recent keepalive or busy report explains them.
        if max(confirmed_s, self.keepalive_received_s, *(progress.busy_s for progress in voters)) >= since_s:
            return False
        return context.journal.bytes_since(context.core.commit_index) <= LIGHT_LOAD_BYTES_MAX

    def _majority_contact_time_s(self, others_s: Iterable[float]) -> float:
        """The latest time at which a majority was in contact with this leader.

        `others_s` has the last contact time of each other voter. This node counts as in contact now.
        """
        times_s = [self._context.now_s, *others_s] if self._tracker.is_voter else [*others_s]
        return rules.majority_confirmation_time(times_s, self._tracker.voters_total)

    # -- single followers

    def seconds_since_reply(self, peer: str) -> float:
        """Seconds since `peer` last replied to an append or a snapshot chunk."""
        return self._context.now_s - self._tracker.progress[peer].last_reply_s

    def is_prompt(self, peer: str) -> bool:
        """Whether the disk and the link of `peer` keep up. Behind a congested link it answers only old appends."""
        context = self._context
        progress = self._tracker.progress[peer]
        return progress.syncs_promptly and context.now_s - progress.confirmed_s <= context.settings.election_s_min

    def silence_s(self, peer: str) -> float:
        """Seconds since the last reply or keepalive from `peer`, not counting time in which either node was busy."""
        return self._context.now_s - self._tracker.progress[peer].silent_since_s

    def busy_followers(self) -> dict[str, float]:
        """For each follower that has lately reported being busy, and sent nothing since: its last message's age."""
        now_s = self._context.now_s
        since_s = now_s - self._context.settings.election_s_min
        return {
            peer: now_s - progress.last_message_s
            for peer, progress in self._tracker.followers
            if progress.busy_s > max(since_s, progress.last_message_s)
        }

    def has_replied(self, peer: str) -> bool:
        """Whether the member `peer` has replied to an append that was sent since it last joined the cluster."""
        progress = self._tracker.progress.get(peer)
        return progress is not None and progress.confirmed_s > _LONG_AGO
