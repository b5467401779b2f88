"""A node's own snapshots: for log compaction, as backups, and for key rotation."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from functools import partial
from typing import Any

import structlog

from kvstore import limits
from kvstore.encryption.envelope import Vault
from kvstore.errors import DeadlineExceeded, InternalError, KvError, Overloaded, StorageFull
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.context import Deadlines, Expired, NodeContext
from kvstore.node.hinted.hints import HintLog
from kvstore.state.machine import Machine
from kvstore.storage.disk import File
from kvstore.storage.journal import Journal
from kvstore.storage.segments import last_by_other_key
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore
from kvstore.util.shrinkage import ShrinkDetector

# Snapshots are taken while the node serves. The state yields small frames on the event loop, a thread compresses and
# writes them, and the log is truncated only once the file is durable.

log = structlog.get_logger()

# Runs a blocking function in a thread; the simulator runs it in place.
Offload = Callable[[Callable[[], Any]], Awaitable[Any]]


class Compaction:
    """Takes a snapshot when the log has grown by `log_bytes` since the last one, or the state has shrunk. One at a
    time. `state_bytes` is the size of the state in the newest snapshot.
    """

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        journal: Journal,
        snapshots: SnapshotStore,
        log_bytes: int,
        state_bytes: int,
        offload: Offload,
        configuration_at: Callable[[int], Configuration],
        done: Callable[[SnapshotInfo], None],
    ) -> None:
        self._loop = loop
        self._deadlines = deadlines
        self._journal = journal
        self._snapshots = snapshots
        self._log_bytes = log_bytes
        self._shrinkage = ShrinkDetector(int(log_bytes * limits.RECLAIM_SNAPSHOT_INTERVAL_SHARE_MIN), state_bytes)
        self._offload = offload
        self._configuration_at = configuration_at
        self._done = done
        self._task: asyncio.Task[None] | None = None
        self._waiting: list[asyncio.Future[None]] = []
        self._abandoned = False
        self._covered = info.index if (info := snapshots.latest()) is not None else 1
        self.taken_total = 0
        self.installed_total = 0
        self.failed_total = 0

    @property
    def uncovered_bytes(self) -> int:
        """The size of the log after the newest snapshot."""
        newest = self._snapshots.latest()
        return self._journal.bytes_since(1 if newest is None else newest.index)

    def consider(self, machine: Machine) -> None:
        """Begin a snapshot of `machine` as it is now, if the log has grown enough."""
        if self._task is None and self._journal.bytes_since(self._covered) >= self._log_bytes:
            self._begin(machine)

    def consider_shrinkage(self, machine: Machine) -> None:
        """Called periodically: begin a snapshot if it would be much smaller than the one that it replaces."""
        if self._shrinkage.has_shrunk(machine.size_bytes) and self._task is None:
            self._begin(machine)

    async def fresh(self, machine: Callable[[], Machine], at: float) -> tuple[SnapshotInfo, File]:
        """A snapshot of the current applied state, with its open file, which the caller closes. A new one is taken
        unless the newest is current and uses the active key. Raises StorageFull, InternalError, OSError, and Expired at
        loop time `at`; the snapshot then continues in the background.
        """
        wanted = machine().applied_index
        while True:
            newest = self._snapshots.open_stored()
            if newest is not None:
                if newest[0].index >= wanted and self._snapshots.current:
                    return newest
                newest[1].close()
            if self._task is None:
                self._begin(machine())
            ended: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append(ended)
            await self._deadlines.wait(ended, at)

    def _begin(self, machine: Machine) -> None:
        self._abandoned = False
        self._shrinkage.reset(machine.size_bytes)
        self._task = self._loop.create_task(self._take(machine))

    def installed(self, machine: Machine) -> None:
        """A leader's snapshot replaced the state, so a local one in progress is abandoned."""
        self._covered = max(self._covered, machine.applied_index)
        self._shrinkage.reset(machine.size_bytes)
        self._abandoned = True
        self.installed_total += 1

    async def _take(self, machine: Machine) -> None:
        failed: Exception | None = None
        try:
            info = await self._write(machine)
        except Exception as error:  # waiters must receive any failure, or they would start another snapshot
            failed = error
            self.failed_total += 1
            if isinstance(error, (OSError, StorageFull)):
                log.warning("snapshot_failed", error=str(error))
            else:
                log.exception("snapshot_failed")
                failed = InternalError("the snapshot cannot be written; the log of the node says more")
            # Wait for more log before the next attempt; `disk_recovery` retries on a full disk.
            self._covered = self._journal.entries[-1][1]
        else:
            if info is not None:
                self._covered = max(self._covered, info.index)
                self.taken_total += 1
                self._done(info)
        finally:
            self._task = None
            waiting, self._waiting = self._waiting, []
            for ended in waiting:
                if not ended.done():
                    ended.set_result(None) if failed is None else ended.set_exception(failed)

    async def _write(self, machine: Machine) -> SnapshotInfo | None:
        """The finished snapshot, or None if it was abandoned. An unfinished file is removed."""
        writer = self._snapshots.writer(
            machine.applied_index, machine.applied_term, self._configuration_at(machine.applied_index)
        )
        try:
            with closing(machine.snapshot()) as frames:
                for frame in frames:
                    await self._offload(partial(writer.add, frame))
                    if self._abandoned:
                        return None
            info: SnapshotInfo = await self._offload(writer.commit)
            return info
        finally:
            writer.abort()

    async def close(self) -> None:
        """Abandon a snapshot in progress, after its current frame."""
        self._abandoned = True
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)


# A backup is the node's newest snapshot, taken first if it does not cover the applied state.
#
# It is read from disk at the client's pace, so a slow reader delays nothing. It lacks writes at level ONE that have not
# reached the leader. With encryption, reading it takes the key that was active on this node.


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
    """Opens backups, a bounded number at a time. `catch_up` waits until this node has applied everything that was
    acknowledged before.
    """

    def __init__(
        self,
        context: NodeContext,
        compaction: Compaction,
        offload: Offload,
        machine: Callable[[], Machine],
        catch_up: Callable[[float], Awaitable[None]],
    ) -> None:
        self._context = context
        self._compaction = compaction
        self._offload = offload
        self._machine = machine
        self._catch_up = catch_up
        self._open = 0

    async def take(self, level: Level, timeout_s: float) -> Backup:
        """A backup with everything that was acknowledged before (QUORUM), or that this node has applied (ONE). Raises
        Overloaded, StorageFull, DeadlineExceeded.
        """
        self._context.fence.check(read=True, level=level)
        if self._open >= limits.BACKUPS_MAX:
            raise Overloaded(f"{self._open} backups are being read from this node already", read=True)
        self._open += 1
        try:
            info, file = await self._fresh(level, self._context.in_s(timeout_s))
        except BaseException:
            self._ended()
            raise
        return Backup(info, file, self._offload, self._ended)

    async def _fresh(self, level: Level, at: float) -> tuple[SnapshotInfo, File]:
        try:
            if level is not Level.ONE:
                await self._catch_up(at)
            return await self._compaction.fresh(self._machine, at)
        except Expired:
            raise DeadlineExceeded("the backup's snapshot was not written in time; retry shortly", read=True) from None
        except OSError as failed:
            raise InternalError(f"the snapshot for it cannot be written: {failed}", read=True) from failed

    def _ended(self) -> None:
        self._open -= 1


# Key rotation: files that use another key than the active one are replaced, even without any writes.
#
# The log and the hint log start a new segment at once, and a snapshot is taken with the active key. After followers
# have had some time to fetch the old segments, these are dropped, including the tail that is usually kept. Until then
# `in_use` reports the keys that are still needed. Backups are not rewritten.


class KeyRotation:
    """The key rotation of one node. Does nothing without keys."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        vault: Vault,
        journal: Journal,
        hints: HintLog,
        snapshots: SnapshotStore,
        compaction: Compaction,
        machine: Callable[[], Machine],
        on_failure: Callable[[Exception], None],
        settle_s: float = limits.ENCRYPTION_SETTLE_S,
    ) -> None:
        self._loop = loop
        self._vault = vault
        self._journal = journal
        self._hints = hints
        self._snapshots = snapshots
        self._compaction = compaction
        self._machine = machine
        self._on_failure = on_failure
        self._settle_s = settle_s
        self._rotated = asyncio.Event()
        self._since_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._complained = False

    def start(self) -> None:
        """Start, and also replace the files that an earlier process left."""
        if self._vault.has_keys:
            self.rotated()
            self._task = self._loop.create_task(self._run())

    def rotated(self) -> None:
        """Notify it that the active key has changed."""
        self._since_s = self._loop.time()
        self._rotated.set()

    def close(self) -> None:
        """Stop."""
        if self._task is not None:
            self._task.cancel()

    def in_use(self) -> Mapping[int, int]:
        """The number of files by key number; 0 stands for unencrypted files."""
        files = Counter(segment.key_id for segment in (*self._journal.segments, *self._hints.segments))
        if (newest := self._snapshots.latest()) is not None:
            files[newest.key_id] += 1
        return files

    @property
    def done(self) -> bool:
        """Whether all files use the active key."""
        return set(self.in_use()) == {self._vault.active}

    async def _run(self) -> None:
        while True:
            await self._rotated.wait()
            self._rotated.clear()
            if self.done:
                continue
            while not self.done:
                try:
                    await self._renew()
                except (KvError, OSError, Expired) as failed:
                    if not self._complained:
                        log.warning("renewal_waits", error=str(failed), active=self._vault.active)
                    self._complained = True
                except Exception as failed:  # a failed journal, for example, must stop the node
                    self._on_failure(failed)
                    return
                # Polled: it may be waiting for disk space, for entries to be applied, or for followers.
                await asyncio.sleep(limits.ENCRYPTION_RENEWAL_S)
            self._complained = False
            log.info("all_files_by_active_key", active=self._vault.active)

    async def _renew(self) -> None:
        self._journal.renew()
        self._hints.renew(self._vault.active)
        machine, behind = self._machine(), last_by_other_key(self._journal.segments, self._vault.active)
        newest = self._snapshots.latest()
        lacks = not self._snapshots.current or (behind and (newest is None or newest.index < behind))
        if lacks and machine.applied_index >= behind:
            at = self._loop.time() + limits.TIMEOUT_MS_MAX / 1000
            newest, file = await self._compaction.fresh(self._machine, at)
            file.close()
        if behind and newest is not None and self._loop.time() >= self._since_s + self._settle_s:
            self._journal.compact(min(behind, newest.index, machine.applied_index), 0)
