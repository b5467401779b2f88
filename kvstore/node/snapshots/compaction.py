"""Log compaction.

Snapshots are taken while the node serves. The state yields small frames on the event loop, a thread compresses and
writes them. The file is then read back and checked as a loader would check it. Only then does it replace the previous
snapshot and the log. `snapshot_interval` decides when one is due, and `snapshot_pacing` how fast it proceeds.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

import structlog

from kvstore.errors import CorruptData, InternalError, StorageFull
from kvstore.model.membership import Configuration
from kvstore.node.base.alarms import SNAPSHOT_FAILED, Alarm, Alarms
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.snapshots.snapshot_interval import STAGGER_SHARE, SnapshotInterval
from kvstore.node.snapshots.snapshot_pacing import SnapshotPacing, take_frames
from kvstore.raft.context import RaftSettings
from kvstore.state.machine import Machine, MachineOwner
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.state.snapshots.snapshot_verifier import SnapshotVerifier
from kvstore.storage.disk import File
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore, SnapshotWriter
from kvstore.util.shrinkage import ShrinkDetector
from kvstore.util.tasks import Tasks

# A stopping node takes a snapshot if the log exceeds this share of the interval, within these bounds.
FINAL_SNAPSHOT_INTERVAL_SHARE_MIN: Final = 1 / 32
FINAL_SNAPSHOT_STATE_BYTES_MAX: Final = 1 << 30
FINAL_SNAPSHOT_S_MAX: Final = 5.0
# Disk space is returned only once the state has shrunk by this share of `snapshot_log_bytes`.
RECLAIM_SNAPSHOT_INTERVAL_SHARE_MIN: Final = 0.25
READ_BACK_TURN_SLICES_MAX: Final = 8  # in one turn of the event loop

log = structlog.get_logger()


# Runs a blocking function in a thread; the simulator runs it in place.
Offload = Callable[[Callable[[], Any]], Awaitable[Any]]


class Compaction:
    """Takes a snapshot when the log has grown by `interval`, when the state has shrunk, and when the node stops.

    At most one snapshot is in progress at a time. `state_bytes` is the size of the state in the newest snapshot.
    """

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        deadlines: RequestTimeouts,
        journal: Journal,
        snapshots: SnapshotStore,
        settings: RaftSettings,
        state_bytes: int,
        offload: Offload,
        configuration_at: Callable[[int], Configuration],
        done: Callable[[SnapshotInfo], None],
        resume_writes: Callable[[], None],
        alarms: Alarms,
        node: str,
    ) -> None:
        self._loop = loop
        self._deadlines = deadlines
        self._journal = journal
        self._snapshots = snapshots
        self._log_keep_bytes = settings.log_keep_bytes

        log_bytes = settings.snapshot_log_bytes
        self.interval = SnapshotInterval(snapshots, log_bytes, grows=settings.snapshot_log_grows)
        self.interval.update(state_bytes, self.log_bytes_since_snapshot)
        self.pacing = SnapshotPacing(loop, journal, resume_writes)
        self._shrinkage = ShrinkDetector(int(log_bytes * RECLAIM_SNAPSHOT_INTERVAL_SHARE_MIN), state_bytes)
        self._snapshot_state_bytes = state_bytes

        self._offload = offload
        self._configuration_at = configuration_at
        self._done = done
        self._alarms = alarms
        self._node = node

        self._tasks = Tasks("compaction", loop, essential=True)
        self._task: asyncio.Task[None] | None = None  # takes the snapshot in progress
        self._waiting: list[asyncio.Future[None]] = []  # for the end of that task
        self._abandoned = False  # tells that task to give up
        newest = snapshots.latest()
        self._last_snapshot_index = 1 if newest is None else newest.index
        """The log's growth counts from here. A failed attempt moves it too. A new log begins at index 1."""

        self.pinned_state_bytes = 0
        """The size of the state that is being written, or 0. Data that is deleted meanwhile stays in memory."""
        self.taken_total = 0
        self.installed_total = 0
        self.failed_total = 0

    @property
    def log_bytes_since_snapshot(self) -> int:
        """The size of the log after the newest snapshot."""
        newest = self._snapshots.latest()
        return self._journal.bytes_since(1 if newest is None else newest.index)

    @property
    def progress(self) -> int:
        """A count that grows while a snapshot is being written, read back or verified."""
        return self.pacing.frames_total + self._snapshots.checked_frames_total

    @property
    def reclaimable_bytes(self) -> int:
        """About how much disk space the next snapshot may free: the log, and the older file while there are two."""
        newest = self._snapshots.latest()
        replaced_bytes = newest.size if newest is not None and self._task is not None else 0
        return self.log_bytes_since_snapshot + replaced_bytes

    def next_snapshot_bytes_min(self, machine: Machine) -> int:
        """A low estimate of the size of a snapshot of `machine`."""
        newest = self._snapshots.latest()
        if newest is None:
            return 0
        # Scale the newest snapshot down if the state has shrunk since, but never up.
        remaining_share = min(machine.contents.size_bytes() / max(self._snapshot_state_bytes, 1), 1)
        # Any write since then may have replaced a value by one that compresses better.
        return max(int(newest.size * remaining_share) - self.log_bytes_since_snapshot, 0)

    def snapshot_if_log_grew(self, machine: Machine) -> None:
        """Begin a snapshot of `machine` as it is now, if the log has grown enough."""
        if self._task is None:
            self.interval.update(machine.contents.size_bytes(), self.log_bytes_since_snapshot)
            if self._is_due(self._log_bytes_to_cover(machine)):
                self._start_snapshot_task(machine)

    def _is_due(self, log_bytes: int) -> bool:
        if log_bytes < self.interval.bytes * (1 - STAGGER_SHARE):
            return False  # saves asking the disk for its free space

        # Members that are short of room do not stagger: one whose disk filled before the others' would miss deletes.
        if len(self._journal.configuration.members) == 1 or not self.has_spare_room():
            return log_bytes >= self.interval.bytes
        return log_bytes >= self.interval.staggered_bytes(self._node, self._last_snapshot_index)

    def has_spare_room(self) -> bool:
        """Whether more log can stay on disk without taking the room of the next snapshot, or of a backup of it."""
        newest = self._snapshots.latest()
        # A snapshot in progress already occupies up to a backup's size, which it frees when it ends.
        backup_bytes = newest.size if newest is not None and self._task is None else 0
        try:
            return self.interval.free_bytes() >= self.interval.reserved_bytes() + backup_bytes
        except OSError:  # the next snapshot reports it
            return False

    def _log_bytes_to_cover(self, machine: Machine) -> int:
        """The size of the log that a snapshot of `machine` would replace."""
        return self._journal.bytes_since(self._last_snapshot_index) - self._journal.bytes_since(machine.applied_index)

    def snapshot_if_state_shrank(self, machine: Machine) -> None:
        """Called periodically: begin a snapshot if it would be much smaller than the one that it replaces."""
        if self._shrinkage.has_shrunk(machine.contents.size_bytes()) and self._task is None:
            self._start_snapshot_task(machine)

    async def open_current_snapshot(
        self, state: MachineOwner, deadline: float, min_index: int = 0
    ) -> tuple[SnapshotInfo, File]:
        """Return a snapshot of the current applied state and its open file, which the caller must close.

        The newest snapshot is reused if it uses the active encryption key, and is up to date or reaches `min_index`.
        Raises StorageFull, InternalError and OSError. Raises Expired at `deadline`, in which case the snapshot
        continues in the background.
        """
        wanted_index = min_index or state.machine.applied_index
        while True:
            newest = self._snapshots.latest()
            is_current = newest is not None and newest.index >= wanted_index and self._snapshots.uses_active_key
            if is_current and (opened := self._snapshots.open_latest_raw()) is not None:
                return opened

            if self._task is None:
                self._start_snapshot_task(state.machine)
            ended: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append(ended)
            await self._deadlines.wait(ended, deadline)

    def _start_snapshot_task(self, machine: Machine) -> asyncio.Task[None]:
        self._abandoned = False
        self._shrinkage.reset(machine.contents.size_bytes())
        self._task = self._tasks.start(self._take_snapshot(machine))
        return self._task

    def on_snapshot_installed(self, machine: Machine) -> None:
        """Abandon any local snapshot in progress, because a snapshot from the leader has replaced the state."""
        self._last_snapshot_index = max(self._last_snapshot_index, machine.applied_index)
        self._shrinkage.reset(machine.contents.size_bytes())
        self._snapshot_state_bytes = machine.contents.size_bytes()
        self._abandoned = True
        self.installed_total += 1

    async def _take_snapshot(self, machine: Machine) -> None:
        failure: Exception | None = None
        state_bytes = machine.contents.size_bytes()
        try:
            info = await self._write(machine)
        except Exception as error:  # waiters must receive any failure, or they would start another snapshot
            failure = self._report_failure(error)
            # Wait for more log before the next attempt; `disk_recovery` retries on a full disk.
            self._last_snapshot_index = self._journal.last_index
        else:
            if info is not None:
                self._last_snapshot_index = max(self._last_snapshot_index, info.index)
                self._snapshot_state_bytes = state_bytes
                self.taken_total += 1
                self._alarms.clear(SNAPSHOT_FAILED, self._node)
                self._task = None  # before `_done`, which calls `has_spare_room`
                self._done(info)
        finally:
            self._task = None
            self._wake_waiters(failure)

    def _wake_waiters(self, failure: Exception | None) -> None:
        waiting = self._waiting
        self._waiting = []
        for ended in waiting:
            if ended.done():
                continue
            if failure is None:
                ended.set_result(None)
            else:
                ended.set_exception(failure)

    def _report_failure(self, error: Exception) -> Exception:
        """Count and log a failed snapshot, and return the error for the requests that wait for it."""
        self.failed_total += 1
        if isinstance(error, (OSError, StorageFull)):
            log.warning("snapshot_failed", error=str(error))
            if isinstance(error, OSError):  # a full disk has its own reports
                self._alarms.set(Alarm(SNAPSHOT_FAILED, self._node, f"the snapshot cannot be stored: {error}"))
            return error

        log.exception("snapshot_failed")
        step = "read back" if isinstance(error, (CorruptData, CorruptSnapshot)) else "written"
        # The error itself may quote stored data, and every user can see alarms.
        problem = f"the snapshot cannot be {step}; see the node's log"
        self._alarms.set(Alarm(SNAPSHOT_FAILED, self._node, problem))
        return InternalError(problem)

    async def _write(self, machine: Machine) -> SnapshotInfo | None:
        """Write a snapshot of `machine`, and return its description.

        Returns None if the snapshot was abandoned. An unfinished or unreadable file is removed.
        """
        writer = self._snapshots.writer(
            machine.applied_index, machine.applied_term, self._configuration_at(machine.applied_index)
        )
        self.pinned_state_bytes = machine.contents.size_bytes()
        try:
            with closing(machine.snapshot()) as frames, self.pacing.running():
                while batch := self.pacing.next_batch(frames):
                    await self._offload(partial(_add_frames, writer, batch))
                    if self._abandoned:
                        return None
                self.pinned_state_bytes = 0
                if not await self._read_back(writer):
                    return None
            info: SnapshotInfo = await self._offload(writer.commit)
            return info
        finally:
            self.pinned_state_bytes = 0
            writer.abort()  # does nothing after the commit

    async def _read_back(self, writer: SnapshotWriter) -> bool:
        """Check that the file can be loaded; False if it was abandoned. Raises CorruptData and CorruptSnapshot."""
        verifier = SnapshotVerifier()
        with closing(await self._offload(writer.read_back)) as frames:
            while batch := await self._offload(partial(take_frames, frames, self.pacing.bytes_to_read_back())):
                await _verify_in_turns(verifier, batch)
                self.pacing.advance(batch)
                if self._abandoned:
                    return False
        verifier.finish()
        return not self._abandoned

    async def take_final_snapshot(self, machine: Machine) -> None:
        """Take a snapshot of a stopped node, so that its next start replays no log. `close` must follow.

        It is left out if the log is short, or if it would delay the stop for too long.
        """
        if machine.contents.size_bytes() > FINAL_SNAPSHOT_STATE_BYTES_MAX:
            return

        self.pacing.full_speed = True
        deadline = self._loop.time() + FINAL_SNAPSHOT_S_MAX
        while self._log_bytes_to_cover(machine) > self.interval.bytes * FINAL_SNAPSHOT_INTERVAL_SHARE_MIN:
            task = self._task or self._start_snapshot_task(machine)
            await asyncio.wait([task], timeout=deadline - self._loop.time())
            if not task.done():
                return

        # Remove the segments that the snapshot covers, one for each call: the next start would verify them all.
        while (newest := self._snapshots.latest()) is not None and not self._journal.failed:
            self._journal.compact(min(newest.index, machine.applied_index), self._log_keep_bytes)
            if not self._journal.compacting:
                with suppress(StorageFull):
                    self._journal.sync()  # compaction may request a sync, which `Journal.close` would skip
                return

    async def close(self) -> None:
        """Abandon a snapshot in progress, after its current batch of frames."""
        self._abandoned = True
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)


async def _verify_in_turns(verifier: SnapshotVerifier, frames: list[bytes]) -> None:
    """Verify `frames`, a few slices in each turn. In the queue of `util.slices`, many clients could starve this."""
    slices_done = 0
    for frame in frames:
        for _ in verifier.add_in_slices(frame):
            slices_done += 1
            if slices_done % READ_BACK_TURN_SLICES_MAX == 0:
                await asyncio.sleep(0)


def _add_frames(writer: SnapshotWriter, frames: list[bytes]) -> None:
    for frame in frames:
        writer.add(frame)
