"""How much log lies between two snapshots.

A snapshot rewrites the whole state. So the interval grows with the state, which keeps the cost of snapshots in
proportion to the writes. It grows only into disk space that the next snapshot does not need.
"""

import hashlib
from typing import Final

import structlog

from kvstore import limits
from kvstore.storage.snapshots import SnapshotStore

# The log between two snapshots grows to these shares of the last snapshot or of the state, whichever is more. The disk
# must hold so many intervals: the log, its growth during the next snapshot, the growth of that snapshot, and a margin.
LOG_SNAPSHOT_SHARE: Final = 1 / 3
LOG_STATE_SHARE: Final = 1 / 16
DISK_SNAPSHOT_INTERVALS: Final = 4
# A member's snapshot is early or late by up to this share of the interval.
STAGGER_SHARE: Final = 0.25

log = structlog.get_logger()


class SnapshotInterval:
    """The log size at which a snapshot is due: `bytes_min`, or more if the interval `grows`.

    `bytes` is that size as of the last `update`. `free_bytes_wanted` is the free disk space that the next snapshot and
    the log before it need, if the interval is not to be shortened.
    """

    def __init__(self, snapshots: SnapshotStore, bytes_min: int, *, grows: bool) -> None:
        self._snapshots = snapshots
        self._grows = grows
        self._is_shortened = False
        self.bytes = bytes_min
        self.bytes_min = bytes_min
        self.free_bytes_wanted = 0

    def staggered_bytes(self, member: str, snapshot_index: int) -> int:
        """`bytes`, varied at random for each member and each of its snapshots.

        All members have the same log. If they took their snapshots together, no majority would have an idle disk.
        """
        fraction = hashlib.sha256(f"{member} {snapshot_index}".encode()).digest()[0] / 255
        earliest = 1 - STAGGER_SHARE
        # A configured interval is an upper bound.
        latest = 1 + STAGGER_SHARE if self.bytes > self.bytes_min else 1
        return int(self.bytes * (earliest + fraction * (latest - earliest)))

    def free_bytes(self) -> int:
        """The free space of the node's disk. Raises OSError."""
        return self._snapshots.free_bytes()

    def reserved_bytes(self) -> int:
        """The free space that backups must leave on the node's disk."""
        # Two more segments: the log grows while the next snapshot is written, and only whole segments are dropped.
        return max(self.free_bytes_wanted, self._snapshot_bytes() + self.bytes_min) + 2 * limits.SEGMENT_BYTES

    def partial_reserves(self) -> tuple[int, ...]:
        """The amounts of free space that are worth making if `reserved_bytes` is out of reach, largest first.

        Room for a segment and a snapshot keeps the node writing. Room for a segment does so for a while.
        """
        return (limits.SEGMENT_BYTES + self._snapshot_bytes(), limits.SEGMENT_BYTES)

    def _snapshot_bytes(self) -> int:
        newest = self._snapshots.latest()
        return 0 if newest is None else newest.size

    def update(self, state_bytes: int, log_bytes: int) -> None:
        """Recompute the interval for a state of `state_bytes`, with `log_bytes` of log after the newest snapshot."""
        snapshot_bytes = self._snapshot_bytes()
        # A state that compresses well has a small snapshot, but takes as long to serialize.
        wanted = int(max(snapshot_bytes * LOG_SNAPSHOT_SHARE, state_bytes * LOG_STATE_SHARE))
        if not self._grows or wanted <= self.bytes_min:
            self.bytes = self.bytes_min
            self.free_bytes_wanted = snapshot_bytes
            return

        try:
            free_bytes = self._snapshots.free_bytes()
        except OSError:  # the next snapshot reports it
            free_bytes = 0
        fitting = (free_bytes + log_bytes - snapshot_bytes) // DISK_SNAPSHOT_INTERVALS
        self.bytes = max(self.bytes_min, min(wanted, fitting))
        self.free_bytes_wanted = snapshot_bytes + max(0, DISK_SNAPSHOT_INTERVALS * wanted - log_bytes)

        if fitting < wanted and not self._is_shortened:
            log.warning(
                "snapshot_interval_shortened",
                free_bytes=free_bytes,
                free_bytes_wanted=self.free_bytes_wanted,
                advice="snapshots are taken more often, to keep the log short; enlarge the disk",
            )
        self._is_shortened = fitting < wanted
