"""Scheduled backups into a directory. The newest are kept, and optionally one a day; the others are removed.

A backup that is due waits until the node can serve (`kvstore.node.health.health`). Operators restore the newest file,
so it must not come from a member that is new, lags or is cut off. A backup gets its final name once it is durable and
has been verified: `<cluster id>-<node>-<log index>-<UTC time>.kvsnap`. Files with other names are never touched. No
backup is written while nothing has been applied since the last one. A failure raises an alarm and is retried.

Backups are ordered by their time, because the log index starts again when a cluster is rebuilt. The clock can go back
too, so the backup that this process wrote last always counts as the newest, and those with a later time as the oldest.

The directory may be on a network file system that stops responding. So all file operations on it run in a dedicated
thread, which cannot block the event loop, snapshots or the exit of the process.
"""

import asyncio
import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from datetime import UTC, datetime
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, TypeVar

import structlog

from kvstore import limits
from kvstore.encryption.envelope import NO_KEYS, Vault, WrongKey
from kvstore.errors import CorruptData, KvError
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import BACKUP_FAILED, Alarm, Alarms
from kvstore.node.recovery.backups import Backup, Backups
from kvstore.storage.disk import Disk, File
from kvstore.storage.snapshots import check_snapshot
from kvstore.util.tasks import Tasks

log = structlog.get_logger()

T = TypeVar("T")

_SUFFIX: Final = ".kvsnap"
_PARTIAL_SUFFIX: Final = ".partial"
_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"


class Schedule(NamedTuple):
    """Where backups go, how often, how many of the newest are kept, and for how many days one a day."""

    directory: str
    every_s: float
    keep: int
    keep_daily: int = 0


class _BackupFile(NamedTuple):
    """A finished backup. `moment` is its time in _TIME_FORMAT, which sorts chronologically."""

    moment: str
    log_index: int
    name: str


class _DaemonWorker:
    """Runs calls in order in a daemon thread. Unlike an executor's thread, it cannot block the interpreter's exit."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="backup", daemon=True)
        self._thread.start()

    def submit(self, call: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        self._calls.put((call, future))
        return future

    def close(self, timeout_s: float) -> None:
        self._calls.put(None)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        for call, future in iter(self._calls.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except Exception as error:
                    future.set_exception(error)


class ScheduledBackups:
    """Writes backups on a schedule, from `start` until `close`. `not_ready` returns why the node cannot serve."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        disk: Disk,
        schedule: Schedule,
        cluster_id: str,
        node: str,
        backups: Backups,
        alarms: Alarms,
        wall_ms: Callable[[], int],
        not_ready: Callable[[], str | None],
        vault: Vault = NO_KEYS,
    ) -> None:
        self.schedule = schedule
        self._vault = vault
        self._loop = loop
        self._disk = disk
        self._stem = f"{cluster_id}-{node}-"
        self._node = node
        self._backups = backups
        self._alarms = alarms
        self._wall_ms = wall_ms
        self._not_ready = not_ready
        self._pattern = re.compile(re.escape(self._stem) + r"([0-9]{20})-([0-9]{8}T[0-9]{6}Z)" + re.escape(_SUFFIX))
        self._worker = _DaemonWorker()
        self._tasks = Tasks("scheduled backups", loop, essential=True)
        self._newest: _BackupFile | None = None
        self.made_total = 0
        self.failed_total = 0
        self.last_s = 0.0
        """When the newest backup was last known to be current, in seconds since 1970; 0 if there is none."""

    def start(self) -> None:
        """Start the schedule."""
        self._tasks.start(self._run())

    async def close(self) -> None:
        """Stop. A partial backup is removed now if the directory responds, otherwise at the next start."""
        await self._tasks.stop()
        self._worker.close(limits.BACKUP_CLOSE_S_MAX)

    async def _run(self) -> None:
        every_s = self.schedule.every_s
        while True:
            try:
                self.last_s = max(self.last_s, await self._in_thread(self._prepare_directory))
                due_s = self.last_s + every_s - self._wall_ms() / 1000
                await asyncio.sleep(min(max(due_s, 0.0), every_s))
                await self._wait_until_ready()
                await self._take_backup()
            except Exception as error:  # the schedule must survive any failure
                if not isinstance(error, (OSError, KvError, CorruptData, WrongKey)):
                    log.exception("backup_failed")
                self.failed_total += 1
                self._raise_alarm(str(error))
                await asyncio.sleep(min(every_s, limits.BACKUP_RETRY_S_MAX))
            else:
                self._alarms.clear(BACKUP_FAILED, self._node)

    async def _wait_until_ready(self) -> None:
        reason = self._not_ready()
        if reason is not None:
            log.info("backup_waits", reason=reason)
        while reason is not None:
            await asyncio.sleep(limits.HEALTH_CHECK_S)
            reason = self._not_ready()

    async def _in_thread(self, call: Callable[[], T]) -> T:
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

    async def _take_backup(self) -> None:
        backup = await self._backups.take(Level.ONE, limits.TIMEOUT_MS_MAX / 1000)
        try:
            existing = await self._in_thread(self._list_backups)
            # A file of an earlier process can have the same index, and yet hold the data of a former cluster.
            if self._newest is None or self._newest.log_index != backup.index or self._newest not in existing:
                self._newest = await self._write(backup)
                self.made_total += 1
        finally:
            backup.close()
        self.last_s = self._wall_ms() / 1000
        await self._in_thread(partial(self._remove_oldest_backups, self._newest))

    async def _write(self, backup: Backup) -> _BackupFile:
        moment = self._now()
        name = f"{self._stem}{backup.index:020d}-{moment}{_SUFFIX}"
        path = self._path(name)
        file = await self._in_thread(partial(self._disk.open, path + _PARTIAL_SUFFIX, create=True))
        try:
            offset = 0
            while data := await backup.read(offset):
                await self._in_thread(partial(file.pwrite, data, offset))
                offset += len(data)
            await self._in_thread(partial(self._verify_and_rename, file, path))
        finally:
            self._worker.submit(partial(self._clean_up, file, path + _PARTIAL_SUFFIX))
        log.info("backup", path=path, bytes=backup.size)
        return _BackupFile(moment, backup.index, name)

    def _now(self) -> str:
        return datetime.fromtimestamp(self._wall_ms() / 1000, UTC).strftime(_TIME_FORMAT)

    def _path(self, name: str) -> str:
        return os.path.join(self.schedule.directory, name)

    # -- in the thread

    def _prepare_directory(self) -> float:
        """Create the directory and remove partial backups. Returns the time of the newest backup, or 0."""
        if not self._disk.exists(self.schedule.directory):
            self._disk.mkdir(self.schedule.directory)
            self._disk.sync_dir(os.path.dirname(os.path.normpath(self.schedule.directory)) or ".")
        for name in self._disk.list(self.schedule.directory):
            if name.startswith(self._stem) and name.endswith(_SUFFIX + _PARTIAL_SUFFIX):
                self._disk.remove(self._path(name))
        now = self._now()
        past = [each.moment for each in self._list_backups() if each.moment <= now]
        return datetime.strptime(past[-1], _TIME_FORMAT).replace(tzinfo=UTC).timestamp() if past else 0.0

    def _list_backups(self) -> list[_BackupFile]:
        """This node's backups, sorted by time."""
        matches = (self._pattern.fullmatch(name) for name in self._disk.list(self.schedule.directory))
        return sorted(_BackupFile(match[2], int(match[1]), match[0]) for match in matches if match)

    def _verify_and_rename(self, file: File, path: str) -> None:
        file.sync()
        # The node has read back or loaded the snapshot. The checksums show that this is an exact copy of it.
        check_snapshot(self._disk, path + _PARTIAL_SUFFIX, self._vault)
        self._disk.rename(path + _PARTIAL_SUFFIX, path)
        self._disk.sync_dir(self.schedule.directory)

    def _clean_up(self, file: File, partial_path: str) -> None:
        file.close()
        if self._disk.exists(partial_path):
            self._disk.remove(partial_path)

    def _remove_oldest_backups(self, newest: _BackupFile) -> None:
        listed = self._list_backups()
        from_the_future = [each for each in listed if each.moment > newest.moment]
        earlier = [each for each in listed if each.moment <= newest.moment and each != newest]
        backups = [*from_the_future, *earlier, newest]
        first_of_day: dict[str, str] = {}
        for moment, _, name in backups:
            first_of_day.setdefault(moment.partition("T")[0], name)
        days = self.schedule.keep_daily
        # One more for the current day, so that the oldest is a full `days` old.
        daily = set([*first_of_day.values()][-days - 1 :] if days else ())
        for _, _, name in backups[: -self.schedule.keep]:
            if name not in daily:
                self._disk.remove(self._path(name))
