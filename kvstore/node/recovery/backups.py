"""Backups. A backup is the node's newest snapshot; if that is older than the applied state, a new one is taken first.

It is read from disk at the client's pace, so a slow reader delays nothing. It lacks writes at level ONE that have not
reached the leader. An encrypted backup can be read only with the key that was active on this node.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from kvstore import limits
from kvstore.errors import DeadlineExceeded, InternalError, Overloaded
from kvstore.model.primitives import Level
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.recovery.snapshot_repair import SnapshotRepair
from kvstore.node.recovery.snapshots import Compaction, Offload
from kvstore.storage.disk import File
from kvstore.storage.snapshots import SnapshotInfo


class Backup:
    """An open backup; the caller closes it."""

    def __init__(self, info: SnapshotInfo, file: File, offload: Offload, closed: Callable[[], None]) -> None:
        self.index, self.term, self.size = info.index, info.term, info.size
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

    `catch_up` and `wait_for_replay` are the methods of `kvstore.node.reads.reads.Reads`.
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

    async def take(self, level: Level, timeout_s: float) -> Backup:
        """Open a backup. Raises Overloaded, StorageFull, DeadlineExceeded.

        At level QUORUM it contains every write acknowledged before the call; at level ONE, what this node has applied.
        """
        self._context.fence.check(read=True, level=level)
        if self._open >= limits.BACKUPS_MAX:
            raise Overloaded(f"{self._open} backups are being read from this node already", read=True)
        self._open += 1
        try:
            info, file = await self._open_snapshot(level, self._context.deadline_in(timeout_s))
        except BaseException:
            self._release()
            raise
        return Backup(info, file, self._offload, self._release)

    async def _open_snapshot(self, level: Level, deadline: float) -> tuple[SnapshotInfo, File]:
        try:
            await self._wait_for_replay(deadline)
            # A member that has received nothing yet would save an empty store.
            if level is not Level.ONE or self._state.machine.applied_index <= 1:
                await self._catch_up(deadline)
            await self._repair.verify_if_current()
            return await self._compaction.open_current_snapshot(self._state, deadline)
        except Expired:
            raise DeadlineExceeded("the backup's snapshot was not written in time; retry shortly", read=True) from None
        except OSError as error:
            raise InternalError(f"the backup's snapshot cannot be written: {error}", read=True) from error

    def _release(self) -> None:
        self._open -= 1
