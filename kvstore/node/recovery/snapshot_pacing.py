"""Keeps a snapshot in progress ahead of the writes.

Until a snapshot is complete, the log grows on disk, and the old values of overwritten keys stay in memory. So for each
byte of new log, a snapshot serializes `SNAPSHOT_BYTES_PER_LOG_BYTE` bytes of the state. If it still falls behind, a
leader delays its next log entries.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kvstore import limits
from kvstore.storage.journal import Journal

# The pace of a snapshot under load, and its work in one turn of the event loop.
SNAPSHOT_BYTES_PER_LOG_BYTE: Final = 3
SNAPSHOT_BATCH_BYTES_MAX: Final = 16 << 20
SNAPSHOT_WRITE_DELAY_S_MAX: Final = 0.1


class SnapshotPacing:
    """Paces one snapshot at a time. `resume_writes` is called at the end of each delay."""

    def __init__(self, loop: asyncio.AbstractEventLoop, journal: Journal, resume_writes: Callable[[], None]) -> None:
        self._loop = loop
        self._journal = journal
        self._resume_writes = resume_writes
        self._start_index = self._serialized_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_running = self._delay_has_expired = False
        self.delays_total = 0
        self.full_speed = False
        """Set once the node has stopped serving."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """The time in which the frames of a snapshot are written."""
        self._start_index, self._serialized_bytes = self._journal.last_index, 0
        self._is_running = True
        try:
            yield
        finally:
            self._is_running = False
            self._end_delay()

    def next_batch(self, frames: Iterator[bytes]) -> list[bytes]:
        """Take the frames for this turn of the event loop: one, or more if the snapshot is behind. Empty at the end."""
        until_bytes = self._serialized_bytes + SNAPSHOT_BATCH_BYTES_MAX
        if not self.full_speed:
            until_bytes = min(until_bytes, SNAPSHOT_BYTES_PER_LOG_BYTE * self._new_log_bytes())
        batch = []
        for frame in frames:
            batch.append(frame)
            self._serialized_bytes += len(frame)
            if self._serialized_bytes >= until_bytes or len(batch) == limits.SNAPSHOT_BATCH_FRAMES_MAX:
                break
        if not self._is_far_behind():
            self._end_delay()
        return batch

    def delays_writes(self) -> bool:
        """Whether the leader must hold back the entries that it is about to append."""
        if not self._is_running or self._delay_has_expired or not self._is_far_behind():
            self._delay_has_expired = False
            return False
        if self._timer is None:
            # The delay is bounded, because locks and leases wait too, and the snapshot may hang.
            self._timer = self._loop.call_later(SNAPSHOT_WRITE_DELAY_S_MAX, self._on_delay_expired)
            self.delays_total += 1
        return True

    def _new_log_bytes(self) -> int:
        return self._journal.bytes_since(self._start_index)

    def _is_far_behind(self) -> bool:
        paced_bytes = self._serialized_bytes // SNAPSHOT_BYTES_PER_LOG_BYTE
        return self._new_log_bytes() > paced_bytes + limits.SNAPSHOT_LAG_SEGMENTS_MAX * self._journal.segment_bytes

    def _on_delay_expired(self) -> None:
        self._delay_has_expired = True
        self._end_delay()

    def _end_delay(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._resume_writes()
