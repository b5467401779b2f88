"""Backups. A backup is the node's newest snapshot; if that is older than the applied state, a new one is taken first.

It is read from disk at the client's pace, so a slow reader delays nothing. It lacks writes at level ONE that have not
reached the leader. An encrypted backup can be read only with the key that was active on this node.

The time for a snapshot depends on the size of the store, and under writes a retry would need a newer one. So a request
waits for as long as the snapshot makes progress.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from kvstore import limits
from kvstore.errors import DeadlineExceeded, InternalError, Overloaded
from kvstore.model.primitives import Level
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import NOT_CAUGHT_UP_DETAIL, Expired
from kvstore.node.snapshots.compaction import Compaction, Offload
from kvstore.node.snapshots.snapshot_repair import SnapshotRepair
from kvstore.node.store import BackupPending
from kvstore.storage.disk import File
from kvstore.storage.snapshots import SnapshotInfo

_PROGRESS_CHECK_S: Final = 0.1
_PENDING_TIMEOUT_SHARE: Final = 0.75  # a caller that can resume gets its answer after this share of its timeout


class Backup:
    """An open backup; the caller closes it."""

    def __init__(self, info: SnapshotInfo, file: File, offload: Offload, closed: Callable[[], None]) -> None:
        self.index = info.index
        self.term = info.term
        self.size = info.size
        self._file: File | None = file
        self._offload = offload
        self._closed = closed

    async def read(self, offset: int) -> bytes:
        """The next chunk from `offset`; empty at the end."""
        if self._file is None:
            raise ValueError("this backup was closed")
        data: bytes = await self._offload(partial(self._file.pread, limits.SNAPSHOT_CHUNK_BYTES, offset))
        return data

    def close(self) -> None:
        """Release the file. Idempotent."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._closed()


class Backups:
    """Opens backups for reading, and limits how many are open at a time.

    `catch_up` is a method of `ReadIndex`, and `wait_for_replay` one of `Reads`.
    """

    def __init__(
        self,
        context: NodeContext,
        compaction: Compaction,
        repair: SnapshotRepair,
        offload: Offload,
        catch_up: Callable[[float], Awaitable[None]],
        wait_for_replay: Callable[[float], Awaitable[None]],
    ) -> None:
        self._context = context
        self._compaction = compaction
        self._repair = repair
        self._offload = offload
        self._state = context.state
        self._catch_up = catch_up
        self._wait_for_replay = wait_for_replay
        self._open = 0

    @property
    def next_index(self) -> int:
        """The log index of a backup that is taken now."""
        return self._state.machine.applied_index

    @property
    def next_bytes_min(self) -> int:
        """A low estimate of the size of a backup that is taken now."""
        return self._compaction.next_snapshot_bytes_min(self._state.machine)

    @property
    def reclaimable_bytes(self) -> int:
        """About how much disk space the snapshot for a backup may free."""
        return self._compaction.reclaimable_bytes

    async def take(self, level: Level, timeout_s: float, resume: int | None = None) -> Backup:
        """Open a backup; see `NodeStore.backup`."""
        self._context.fence.check(read=True, level=level)
        if self._open >= limits.BACKUPS_MAX:
            raise Overloaded(f"{self._open} backups are being read from this node already", read=True)

        self._open += 1
        try:
            info, file = await self._open_snapshot(level, timeout_s, resume)
        except BaseException:
            self._release()
            raise
        return Backup(info, file, self._offload, self._release)

    async def _open_snapshot(self, level: Level, timeout_s: float, resume: int | None) -> tuple[SnapshotInfo, File]:
        deadline = self._context.deadline_in(timeout_s)
        pending_at = math.inf if resume is None else self._context.deadline_in(timeout_s * _PENDING_TIMEOUT_SHARE)
        try:
            await self._wait_for_replay(deadline)
            # A member that has received nothing yet would save an empty store.
            if level is not Level.ONE or self._state.machine.applied_index <= 1:
                await self._catch_up(deadline)
            return await self._wait_for_snapshot(resume, timeout_s, pending_at)
        except Expired:
            raise DeadlineExceeded(NOT_CAUGHT_UP_DETAIL, read=True) from None
        except OSError as error:
            raise InternalError(f"the backup's snapshot cannot be written: {error}", read=True) from error

    async def _wait_for_snapshot(
        self, resume: int | None, timeout_s: float, pending_at: float
    ) -> tuple[SnapshotInfo, File]:
        """Wait for an intact snapshot, until it has made no progress for `timeout_s`.

        From the loop time `pending_at` on, progress raises BackupPending. The client then passes its index as `resume`.
        """
        now = self._context.loop.time
        index = min(resume, self.next_index) if resume else self.next_index
        # If each resumed request began the verification again, a long one might never be seen to end.
        recent_s = limits.TIMEOUT_MS_MAX / 1000 if resume else 0.0
        verification = self._repair.verify_if_it_covers(index, unless_within_s=recent_s)

        progress = self._compaction.progress
        stalled_at = now() + timeout_s
        while True:
            if verification is not None:
                await asyncio.wait([verification], timeout=_PROGRESS_CHECK_S)
            if verification is None or verification.done():
                with suppress(Expired):
                    return await self._compaction.open_current_snapshot(self._state, now() + _PROGRESS_CHECK_S, index)

            if self._compaction.progress > progress:
                if now() >= pending_at:
                    raise BackupPending(index)
                progress = self._compaction.progress
                stalled_at = now() + timeout_s
            elif now() >= stalled_at:
                raise DeadlineExceeded(f"the backup's snapshot has made no progress for {timeout_s:.3g} s", read=True)

    def _release(self) -> None:
        self._open -= 1
