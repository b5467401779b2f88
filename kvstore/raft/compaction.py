"""Shortening the log: after a snapshot of this node, and when a snapshot from the leader replaces it."""

from collections.abc import Callable
from typing import Final

from kvstore import write_failures
from kvstore.raft.context import Context
from kvstore.raft.interfaces import Host
from kvstore.raft.leader import Leadership
from kvstore.raft.membership import ActiveConfiguration
from kvstore.raft.proposals import PendingProposals
from kvstore.storage.snapshots import SnapshotInfo

# For a follower that catches up, a leader keeps a log of the snapshot's size plus this many `snapshot_log_bytes`.
CATCH_UP_LOG_SNAPSHOT_INTERVALS: Final = 4
# For an absent follower, it keeps this share of the snapshot's size. A longer log would save little over the snapshot.
ABSENCE_LOG_SNAPSHOT_SHARE: Final = 0.5


class LogCompaction:
    """Drops the log entries that a snapshot covers."""

    def __init__(
        self, context: Context, host: Host, pending: PendingProposals, configuration: ActiveConfiguration
    ) -> None:
        self._context = context
        self._host = host
        self._pending = pending
        self._configuration = configuration

    def install(self, info: SnapshotInfo, replace_state: Callable[[], None]) -> None:
        """Install a received snapshot. The log is replaced too, unless it contains the snapshot's last entry."""
        core = self._context.core
        journal = self._context.journal

        # A log that matches the snapshot must keep its later entries: this node may have acknowledged them.
        if journal.log.term_at(info.index) != info.term:
            journal.reset(info.index, info.term, info.configuration)
            self._configuration.on_configuration_replaced()

        # The snapshot does not show whether this node's proposals are among the entries that it covers.
        self._pending.fail_with_unknown_outcome(write_failures.COVERED, up_to=info.index)

        replace_state()
        core.applied_index = info.index
        core.commit_index = max(core.commit_index, info.index)
        journal.set_commit(core.commit_index)
        self._host.on_applied(info.index)
        self._context.trace("snapshot_installed", index=info.index, bytes=info.size)

    def compact(self, info: SnapshotInfo, lead: Leadership | None, *, has_spare_room: bool) -> None:
        """Drop entries that this node's snapshot `info` covers, except recent ones and those that followers need."""
        context = self._context
        journal = self._context.journal
        keep_bytes = context.settings.log_keep_bytes

        # A received snapshot may have taken the place of this one meanwhile, and not be applied yet.
        covered = min(info.index, context.core.applied_index)

        if lead is not None and not context.full:
            live_bytes_max = info.size + CATCH_UP_LOG_SNAPSHOT_INTERVALS * context.settings.snapshot_log_bytes
            absent_bytes_max = int(info.size * ABSENCE_LOG_SNAPSHOT_SHARE) if has_spare_room else 0
            needed_after = lead.catch_up.oldest_index_followers_need(live_bytes_max, absent_bytes_max)
            if needed_after is not None:
                keep_bytes = max(keep_bytes, journal.bytes_since(needed_after) - journal.bytes_since(covered))
        journal.compact(covered, keep_bytes)
