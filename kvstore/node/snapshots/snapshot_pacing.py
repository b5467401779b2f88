"""Keeps a snapshot in progress ahead of the writes.

Until a snapshot is complete, the log grows on disk, and the old values of overwritten keys stay in memory. So for each
byte of new log, a snapshot writes or reads back `SNAPSHOT_BYTES_PER_LOG_BYTE` bytes. If it still falls behind, a leader
delays its next log entries.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kvstore import limits
from kvstore.storage.journal import Journal

# The pace of a snapshot under load, and its work in one turn of the event loop.
SNAPSHOT_BYTES_PER_LOG_BYTE: Final = 6  # during both passes, the log grows by a third of the snapshot
SNAPSHOT_BATCH_BYTES_MAX: Final = 16 << 20
SNAPSHOT_WRITE_DELAY_S_MAX: Final = 0.1
_READ_BACK_BATCH_BYTES_MIN: Final = 16 << 10


def take_frames(frames: Iterator[bytes], size: int) -> list[bytes]:
    """A batch of about `size` bytes. It has at least one frame, unless `frames` is exhausted."""
    batch = []
    for frame in frames:
        batch.append(frame)
        size -= len(frame)
        if size <= 0 or len(batch) == limits.SNAPSHOT_BATCH_FRAMES_MAX:
            break
    return batch


class SnapshotPacing:
    """Paces one snapshot at a time. `resume_writes` is called at the end of each delay."""

    def __init__(self, loop: asyncio.AbstractEventLoop, journal: Journal, resume_writes: Callable[[], None]) -> None:
        self._loop = loop
        self._journal = journal
        self._resume_writes = resume_writes

        self._start_index = 0  # the end of the log when the snapshot began
        self._progress_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_running = False
        self._delay_has_expired = False  # lets one round of entries pass before the next delay

        self.delays_total = 0
        self.frames_total = 0
        self.full_speed = False
        """Set once the node has stopped serving."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """The time in which the frames of a snapshot are written and read back."""
        self._start_index = self._journal.last_index
        self._progress_bytes = 0
        self._is_running = True
        try:
            yield
        finally:
            self._is_running = False
            self._end_delay()

    def next_batch(self, frames: Iterator[bytes]) -> list[bytes]:
        """Take the frames for this turn of the event loop: one, or more if the snapshot is behind. Empty at the end."""
        batch = take_frames(frames, self._bytes_due())
        self.advance(batch)
        return batch

    def bytes_to_read_back(self) -> int:
        """The size of the next batch of frames to read back."""
        return max(self._bytes_due(), _READ_BACK_BATCH_BYTES_MIN)

    def advance(self, batch: list[bytes]) -> None:
        """Count frames that have been serialized or read back."""
        self.frames_total += len(batch)
        self._progress_bytes += sum(map(len, batch))
        if not self._is_far_behind():
            self._end_delay()

    def delay_writes_if_behind(self) -> bool:
        """Begin or continue a delay if the snapshot is far behind. Returns whether the leader must hold entries."""
        if not self._is_running or self._delay_has_expired or not self._is_far_behind():
            self._delay_has_expired = False
            return False

        if self._timer is None:
            # The delay is bounded, because locks and leases wait too, and the snapshot may hang.
            self._timer = self._loop.call_later(SNAPSHOT_WRITE_DELAY_S_MAX, self._on_delay_expired)
            self.delays_total += 1
        return True

    def _bytes_due(self) -> int:
        if self.full_speed:
            return SNAPSHOT_BATCH_BYTES_MAX
        return min(SNAPSHOT_BYTES_PER_LOG_BYTE * self._new_log_bytes() - self._progress_bytes, SNAPSHOT_BATCH_BYTES_MAX)

    def _new_log_bytes(self) -> int:
        return self._journal.bytes_since(self._start_index)

    def _is_far_behind(self) -> bool:
        paced_bytes = self._progress_bytes // SNAPSHOT_BYTES_PER_LOG_BYTE
        return self._new_log_bytes() > paced_bytes + limits.SNAPSHOT_LAG_SEGMENTS_MAX * self._journal.segment_bytes

    def _on_delay_expired(self) -> None:
        self._delay_has_expired = True
        self._end_delay()

    def _end_delay(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._resume_writes()
