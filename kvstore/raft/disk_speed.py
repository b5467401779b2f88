"""Measures this node's sync latency and adapts its election timeouts to it.

An election needs two syncs in a row, the candidate's and the voter's, and a follower replies only once its
term is durable. With fixed timeouts, disks that are slower than an election timeout would never keep a leader. So the
timeouts grow with the duration of recent syncs, and shrink again when the disk recovers. Safety does not depend on it.
"""

from collections import deque

from kvstore import limits
from kvstore.storage.snapshots import SnapshotStore


class DiskSpeed:
    """Tracks how long recent journal syncs took. `syncing_since_s` is the start time of a running background sync."""

    def __init__(self, heartbeat_s: float, election_s_min: float, snapshots: SnapshotStore) -> None:
        self._snapshots = snapshots
        self._heartbeat_s = heartbeat_s
        self._election_s_min = election_s_min
        self._sync_s = 0.0
        self._valid_until_s = 0.0
        self._latest: deque[tuple[float, float]] = deque(maxlen=limits.LATEST_SYNCS_MAX)  # start and end of each
        self.syncing_since_s: float | None = None
        self._overdue = False  # the running sync has taken longer than a heartbeat interval

    @property
    def may_be_slow(self) -> bool:
        """Whether waiting for a sync could delay a heartbeat: recent ones did, or a large snapshot is written."""
        return self._sync_s > self._heartbeat_s or self._overdue or self._snapshots.writes_large_snapshot

    @property
    def hung_after_s(self) -> float:
        """How long a sync may take before the disk counts as hung, and no longer as slow."""
        return min(max(2 * self._sync_s, limits.DISK_HUNG_S_MIN), limits.DISK_HUNG_S_MAX)

    def hangs(self, now_s: float) -> bool:
        """Whether a background sync has been running for `hung_after_s`."""
        return self.syncing_since_s is not None and now_s - self.syncing_since_s >= self.hung_after_s

    def observe_running(self, now_s: float) -> None:
        """Take into account that the background sync has not ended yet."""
        self._overdue = self.syncing_since_s is not None and now_s - self.syncing_since_s > self._heartbeat_s

    def observe(self, began_s: float, ended_s: float) -> None:
        """Update the estimated sync duration with a completed sync.

        The new estimate is that sync's duration or half the old estimate, whichever is larger.
        """
        self._sync_s = max(ended_s - began_s, self._sync_s / 2)
        self._overdue = False
        self._valid_until_s = ended_s + limits.DISK_SPEED_VALID_S
        self._latest.append((began_s, ended_s))

    def longest_recent_sync_s(self, now_s: float) -> float:
        """The duration of the longest recent sync, including a running one; 0 if there was none."""
        running = [] if self.syncing_since_s is None else [(self.syncing_since_s, now_s)]
        since_s = now_s - limits.LATEST_SYNCS_S_MAX
        return max((end - start for start, end in (*self._latest, *running) if end >= since_s), default=0.0)

    def election_timeout_factor(self, now_s: float) -> float:
        """The factor by which to lengthen election timeouts because syncs are slow; 1 on a healthy disk."""
        sync_s = self._sync_s if now_s < self._valid_until_s else 0.0
        if self.syncing_since_s is not None:
            sync_s = max(sync_s, now_s - self.syncing_since_s)
        wanted = limits.ELECTION_SYNCS_MIN * sync_s / self._election_s_min
        return min(max(wanted, 1.0), limits.ELECTION_STRETCH_MAX)
