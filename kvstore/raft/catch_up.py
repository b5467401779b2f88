"""Followers that lag: how far each is behind, and how much of the log the leader keeps for them."""

from typing import Final

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.interfaces import Backlog
from kvstore.raft.progress import Progress
from kvstore.raft.tracker import ProgressTracker

# The log is kept for a follower that has been silent for at most this long.
FOLLOWER_ABSENCE_S_MAX: Final = 300.0


class CatchUp:
    """Measures the followers' progress against the leader's log. It changes nothing."""

    def __init__(self, context: Context, tracker: ProgressTracker) -> None:
        self._context = context
        self._tracker = tracker

    def oldest_index_followers_need(self, live_bytes_max: int, absent_bytes_max: int) -> int | None:
        """The index after which the log must be kept for followers to catch up, or None if none needs it.

        Followers that need more log than their bound are ignored. One that is receiving a snapshot counts as live even
        while it is silent.
        """
        context = self._context
        journal = self._context.journal
        needed_indices = []
        for peer, progress in self._tracker.followers:
            silence_s = context.now_s - progress.silent_since_s
            if silence_s > FOLLOWER_ABSENCE_S_MAX or not progress.room:
                continue  # waiting for it would fill this node's disk

            if progress.snapshot is None:
                index = progress.presumed_match
                is_live = context.transport.peer(peer) is not None and silence_s <= context.settings.election_s_min
            else:
                index = progress.snapshot.info.index
                is_live = True
            bytes_max = live_bytes_max if is_live else absent_bytes_max
            if index >= journal.log.first_index and journal.bytes_since(index) <= bytes_max:
                needed_indices.append(index)
        return min(needed_indices, default=None)

    def backlogs(self) -> dict[str, Backlog]:
        """The backlog of each connected follower that receives a snapshot or lags by more than `log_keep_bytes`."""
        context = self._context
        backlogs = {}
        for peer, progress in self._tracker.followers:
            if (transfer := progress.snapshot) is not None:
                log_bytes = context.journal.bytes_since(transfer.info.index)
                backlogs[peer] = Backlog(
                    transfer.info.size, transfer.acknowledged, log_bytes, progress.snapshots_installed
                )
            elif progress.match and context.transport.peer(peer) is not None and not self.is_caught_up(progress):
                log_bytes = context.journal.bytes_since(progress.match)
                backlogs[peer] = Backlog(
                    snapshot_bytes=0,
                    snapshot_received_bytes=0,
                    log_bytes=log_bytes,
                    snapshots_installed=progress.snapshots_installed,
                )
        return backlogs

    def is_caught_up(self, progress: Progress) -> bool:
        """Whether the follower needs no snapshot, and lacks at most `log_keep_bytes` of committed entries."""
        context = self._context
        journal = self._context.journal
        committed_bytes = self._committed_bytes_after(progress.match)
        return progress.match >= journal.log.first_index and committed_bytes <= context.settings.log_keep_bytes

    def is_far_behind(self, progress: Progress) -> bool:
        """Whether the follower lacks more committed entries than one message carries."""
        return self._committed_bytes_after(progress.presumed_match) > limits.APPEND_BYTES_MAX

    def _committed_bytes_after(self, index: int) -> int:
        journal = self._context.journal
        return journal.bytes_since(index) - journal.bytes_since(self._context.core.commit_index)
