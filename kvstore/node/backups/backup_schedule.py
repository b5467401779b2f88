"""Scheduled backups into a directory. `kvstore.node.backups.backup_directory` decides which of them are kept.

A backup that is due waits until the node can serve (`kvstore.node.health.health`). Operators restore the newest file,
so it must not come from a member that is new, lags or is cut off. A backup gets its final name once it is durable and
has been verified. No backup is written while nothing has been applied since the last one. A failure raises an alarm and
is retried. Backups that are removed early raise that alarm too, until one is due that needs no such removal.

The directory may be on a network file system that stops responding. So all file operations on it run in a dedicated
thread, which cannot block the event loop, snapshots or the exit of the process.
"""

import asyncio
import errno
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import structlog

from kvstore import limits
from kvstore.encryption.envelope import NO_KEYS, Vault, WrongKey
from kvstore.errors import CorruptData, KvError
from kvstore.model.primitives import Level
from kvstore.node.backups.backup_directory import BackupDirectory, NodeSpace
from kvstore.node.backups.backup_directory import Schedule as Schedule
from kvstore.node.backups.backups import Backup, Backups
from kvstore.node.base.alarms import BACKUP_FAILED, Alarm, Alarms
from kvstore.storage.disk import Disk
from kvstore.util.plurals import plural
from kvstore.util.tasks import Tasks

log = structlog.get_logger()


ROOM_CHECK_S: Final = 5.0
# btrfs and ZFS report the space of a removed file only after their next commit. An earlier check would remove more.
FREED_SPACE_DELAY_S: Final = 35.0


class _DaemonWorker:
    """Runs calls in order in a daemon thread. Unlike an executor's thread, it cannot block the interpreter's exit."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="backup", daemon=True)
        self._thread.start()

    def submit[T](self, call: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        self._calls.put((call, future))
        return future

    def close(self, timeout_s: float) -> None:
        self._calls.put(None)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        for call, future in iter(self._calls.get, None):  # until `close` queues None
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except Exception as error:
                    future.set_exception(error)


class ScheduledBackups:
    """Writes backups on a schedule, from `start` until `close`. `not_ready` returns why the node cannot serve.

    The first wait is shorter by `stagger_s`, so that members which start together do not take snapshots together.
    """

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        disk: Disk,
        schedule: Schedule,
        cluster_id: str,
        founding: Callable[[], int | None] = lambda: 0,
        node: str,
        backups: Backups,
        alarms: Alarms,
        wall_ms: Callable[[], int],
        not_ready: Callable[[], str | None],
        vault: Vault = NO_KEYS,
        node_space: NodeSpace | None = None,
        stagger_s: float = 0.0,
    ) -> None:
        self.schedule = schedule
        self._loop = loop
        self._directory = BackupDirectory(disk, schedule, f"{cluster_id}-{node}-", wall_ms, vault, node_space, founding)
        self._node = node
        self._node_space = node_space
        self._backups = backups
        self._alarms = alarms
        self._wall_ms = wall_ms
        self._not_ready = not_ready

        self._worker = _DaemonWorker()
        self._tasks = Tasks("scheduled backups", loop, essential=True)
        self._removed_early_s = -math.inf  # loop time
        self._was_disk_full = False  # reset by the next backup that fits
        self._stagger_s = stagger_s

        self.made_total = 0
        self.failed_total = 0
        self.last_s = 0.0
        """When the newest backup was last known to be current, in seconds since 1970; 0 if there is none."""

    def start(self) -> None:
        """Start the schedule."""
        self._tasks.start(self._run())
        if self._node_space is not None:
            self._tasks.start(self._keep_room_for_node())

    async def close(self) -> None:
        """Stop. A partial backup is removed now if the directory responds, otherwise at the next start."""
        await self._tasks.stop()
        self._worker.close(limits.BACKUP_CLOSE_S_MAX)

    async def _run(self) -> None:
        every_s = self.schedule.every_s
        while True:
            try:
                await self._sleep_until_due(every_s)
                await self._wait_until_ready()
                await self._check_room()
                await self._take_backup()
            except Exception as error:  # the schedule must survive any failure
                if not isinstance(error, (OSError, KvError, CorruptData, WrongKey)):
                    log.exception("backup_failed")
                if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                    self._was_disk_full = True
                self.failed_total += 1
                self._raise_alarm(str(error))
                await asyncio.sleep(min(every_s, limits.BACKUP_RETRY_S_MAX))

    async def _sleep_until_due(self, every_s: float) -> None:
        """Prepare the directory, and sleep until its newest backup is `every_s` old."""
        newest_s = await self._in_thread(self._directory.prepare)
        self.last_s = max(self.last_s, newest_s)

        due_in_s = self.last_s + every_s - self._wall_ms() / 1000
        if due_in_s > 0:
            due_in_s -= self._stagger_s
            self._stagger_s = 0.0
        await asyncio.sleep(min(max(due_in_s, 0.0), every_s))  # at most one interval, even if the clock has gone back

    async def _keep_room_for_node(self) -> None:
        """Keep making room between backups too: the data grows, and a node with a full disk takes no further backup."""
        while True:
            await asyncio.sleep(ROOM_CHECK_S)
            if self._loop.time() - self._removed_early_s >= FREED_SPACE_DELAY_S:
                with suppress(OSError):  # the next backup reports a directory that fails
                    await self._make_room()

    async def _make_room(self, backup_bytes: int = 0) -> bool:
        """See `BackupDirectory.make_room`. Returns whether a backup was removed."""
        removed = await self._in_thread(partial(self._directory.make_room, backup_bytes))
        if removed:
            self._removed_early_s = self._loop.time()
            log.warning("backups_removed_early", names=[backup.name for backup in removed])
            detail = (
                f"not all backups fit into {self.schedule.directory}, because the node needs the room on that disk: "
                f"removed {plural(len(removed), 'backup')} early, up to {removed[-1].name}"
            )
            self._alarms.set(Alarm(BACKUP_FAILED, self._node, detail))
        return bool(removed)

    async def _wait_until_ready(self) -> None:
        reason = self._not_ready()
        if reason is not None:
            log.info("backup_waits", reason=reason)
        while reason is not None:
            await asyncio.sleep(limits.HEALTH_CHECK_S)
            reason = self._not_ready()

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        """Run `call` in the worker thread, and return its result.

        A call that hangs cannot be interrupted. If it takes too long, the backup alarm is set and the wait continues.
        """
        stalled_s = min(max(self.schedule.every_s, limits.BACKUP_STALLED_S_MIN), limits.BACKUP_STALLED_S_MAX)
        timer = self._loop.call_later(stalled_s, self._raise_alarm, f"it has not responded for {stalled_s:g} s")
        try:
            return await asyncio.wrap_future(self._worker.submit(call))
        finally:
            timer.cancel()

    def _raise_alarm(self, reason: str) -> None:
        self._alarms.set(Alarm(BACKUP_FAILED, self._node, f"no backup into {self.schedule.directory}: {reason}"))

    async def _check_room(self) -> None:
        """Raise StorageFull or OSError if the backup cannot fit, before a snapshot is taken for it in vain."""
        if await self._in_thread(partial(self._directory.has_backup_of, self._backups.next_index)):
            return

        backup_bytes = self._backups.next_bytes_min
        reclaimable_bytes = self._backups.reclaimable_bytes
        await self._in_thread(partial(self._directory.check_room, backup_bytes, reclaimable_bytes))
        if self._was_disk_full:
            await self._in_thread(partial(self._directory.probe_room, backup_bytes))

    async def _take_backup(self) -> None:
        backup = await self._backups.take(Level.ONE, limits.TIMEOUT_MS_MAX / 1000)
        has_removed_early = False
        try:
            if not await self._in_thread(partial(self._directory.has_backup_of, backup.index)):
                has_removed_early = await self._make_room(backup.size)
                await self._write(backup)
                self.made_total += 1
                self._was_disk_full = False
        finally:
            backup.close()
        self.last_s = self._wall_ms() / 1000

        await self._in_thread(self._directory.remove_surplus)
        if not has_removed_early:
            self._alarms.clear(BACKUP_FAILED, self._node)

    async def _write(self, backup: Backup) -> None:
        directory = self._directory
        target, file = await self._in_thread(partial(directory.create, backup.index))
        try:
            while data := await backup.read(file.size):
                await self._in_thread(partial(file.append, data))
            await self._in_thread(partial(directory.commit, target, file))
        finally:
            self._worker.submit(partial(directory.close, target, file))
        log.info("backup", path=directory.path(target), bytes=backup.size)
