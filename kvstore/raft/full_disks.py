"""What a leader does about members whose disks are full.

While a majority has room, writes go on, and a full follower gets no entries. Once it has not, the cluster accepts only
what frees space, such as deletes. Each disk keeps a reserve for those, which must not be spent on anything else.
"""

from operator import attrgetter

from kvstore.raft.catch_up import CatchUp
from kvstore.raft.context import Context
from kvstore.raft.progress import Progress
from kvstore.raft.tracker import ProgressTracker

_get_has_room = attrgetter("room")
_get_has_reserve = attrgetter("reserve")


class FullDisks:
    """Judges the free space that the followers report, together with this node's. It changes nothing."""

    def __init__(self, context: Context, tracker: ProgressTracker, catch_up: CatchUp) -> None:
        self._context = context
        self._tracker = tracker
        self._catch_up = catch_up

    @property
    def storage_full(self) -> bool:
        """Whether fewer than a majority of the voters have room for more entries."""
        tracker = self._tracker
        # Each true value counts one voter: first the others, then this node.
        able_voters: int = sum(map(_get_has_room, tracker.voters)) + (tracker.is_voter and not self._context.full)
        return 2 * able_voters <= tracker.voters_total

    @property
    def reserve_used(self) -> bool:
        """Whether the disk reserve is used up on so many voters that no majority can store even a delete."""
        tracker = self._tracker
        has_own_reserve = tracker.is_voter and not self._context.reserve_used
        able_voters: int = sum(map(_get_has_reserve, tracker.voters)) + has_own_reserve
        return 2 * able_voters <= tracker.voters_total

    def may_use_reserve(self, progress: Progress, heartbeat: bool) -> bool:
        """Whether to send entries to a follower whose disk is full. They would go into its reserve."""
        if not self.storage_full:
            return False  # a majority can do without it, and its reserve is for deletes
        if self._catch_up.is_far_behind(progress) and self._majority_can_store_deletes():
            return False  # old entries would use up its reserve before it reaches the deletes
        return heartbeat  # retrying before the next heartbeat would repeat the same refusal endlessly

    def _majority_can_store_deletes(self) -> bool:
        """Whether deletes can commit without the voters that are silent, far behind, or out of reserve."""
        able_voters = int(self._tracker.is_voter)
        for progress in self._tracker.voters:
            is_live = self._context.now_s - progress.silent_since_s <= self._context.settings.election_s_min
            able_voters += is_live and progress.reserve and not self._catch_up.is_far_behind(progress)
        return 2 * able_voters > self._tracker.voters_total

    def has_full_follower_behind(self, index: int) -> bool:
        """Whether a connected follower lacks the entry `index`, and has no room for it."""
        return any(
            not progress.room and progress.match < index and self._context.transport.peer(peer) is not None
            for peer, progress in self._tracker.followers
        )
