"""The directory of a node's scheduled backups: their names, and which of them are kept.

A backup is named `<cluster id>-<node>-<log index>-<UTC time>.kvsnap`. Files with other names are never touched.

1. The newest `keep` are kept, and optionally one a day.
2. On the node's own disk, the oldest are removed early if the node or the next backup needs their space, but
   only if that frees enough: the node's whole reserve, or else the part of it that keeps it writing.
3. The newest intact backup is never removed.
4. A cluster that is founded again has the same id, and so the same names. The backups of another founding are neither
   counted nor removed: if the new cluster is a mistake, they are all that is left.

Backups are ordered by their time, because the log index starts again when a cluster is rebuilt. The clock can go back
too, so the backup that this process wrote last always counts as the newest, and those with a later time as the oldest.
"""

import os
import re
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple, Protocol

from kvstore.encryption.envelope import Vault, WrongKey
from kvstore.errors import CorruptData, StorageFull
from kvstore.node.snapshots.snapshot_origin import read_origin
from kvstore.storage.disk import Disk, make_durable_directory
from kvstore.storage.large_file import LargeFileWriter
from kvstore.storage.segments import DISK_FULL_ERRNOS
from kvstore.storage.snapshots import check_snapshot
from kvstore.util.plurals import plural

_SUFFIX: Final = ".kvsnap"
_PARTIAL_SUFFIX: Final = ".partial"
_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_MIB: Final = 1 << 20


class Schedule(NamedTuple):
    """Where backups go, how often, how many of the newest are kept, and for how many days one a day."""

    directory: str
    every_s: float
    keep: int
    keep_daily: int = 0


class BackupFile(NamedTuple):
    """A backup in the directory. `moment` is its time in _TIME_FORMAT, which sorts chronologically."""

    moment: str
    log_index: int
    name: str


class NodeSpace(Protocol):
    """The free space on the node's disk, and how much of it the node needs."""

    def free_bytes(self) -> int: ...
    def reserved_bytes(self) -> int: ...
    def partial_reserves(self) -> tuple[int, ...]: ...


class BackupDirectory:
    """The backups whose names begin with `stem`. Its methods block on the disk, and raise OSError.

    `founding` identifies the founding of the cluster in the node's state (`kvstore.model.lineage`).
    """

    def __init__(
        self,
        disk: Disk,
        schedule: Schedule,
        stem: str,
        wall_ms: Callable[[], int],
        vault: Vault,
        node_space: NodeSpace | None,
        founding: Callable[[], int | None],
    ) -> None:
        self._disk = disk
        self._schedule = schedule
        self._stem = stem
        self._wall_ms = wall_ms
        self._vault = vault
        self._node_space = node_space
        self._founding = founding

        index_and_moment = r"(?P<index>[0-9]{20})-(?P<moment>[0-9]{8}T[0-9]{6}Z)"
        self._pattern = re.compile(re.escape(stem) + index_and_moment + re.escape(_SUFFIX))
        self._last_written: BackupFile | None = None
        self._intact: dict[BackupFile, bool] = {}  # for those that were verified
        self._foundings: dict[BackupFile, int | None] = {}  # for those whose header was read

    def prepare(self) -> float:
        """Create the directory, and remove partial and surplus backups. Returns the time of the newest, or 0."""
        directory = self._schedule.directory
        if not self._disk.exists(directory):
            make_durable_directory(self._disk, directory)
        for name in self._disk.list(directory):
            if name.startswith(self._stem) and name.endswith(_SUFFIX + _PARTIAL_SUFFIX):
                self._disk.remove(os.path.join(directory, name))
        with suppress(OSError):  # a failure must not prevent the next backup; the removal after that one reports it
            self.remove_surplus()

        now = self._now()
        past = [backup.moment for backup in self._oldest_first() if backup.moment <= now]
        if not past:
            return 0.0
        return datetime.strptime(max(past), _TIME_FORMAT).replace(tzinfo=UTC).timestamp()

    def has_backup_of(self, log_index: int) -> bool:
        """Whether this process has written a backup at `log_index`. An older file may be of a former cluster."""
        last = self._last_written
        return last is not None and last.log_index == log_index and self._disk.exists(self.path(last))

    def path(self, backup: BackupFile) -> str:
        """The path of `backup` once it is finished."""
        return os.path.join(self._schedule.directory, backup.name)

    # -- a new backup

    def check_room(self, backup_bytes: int, reclaimable_bytes: int) -> None:
        """Raise StorageFull if a backup of `backup_bytes` cannot fit, even after `make_room`. Removes nothing.

        The node's disk may gain `reclaimable_bytes` before the backup is written.
        The free space of another disk is left to `probe_room`, because some network file systems report none.
        """
        missing = self._missing_bytes(backup_bytes) - reclaimable_bytes
        if missing > 0:
            # Called only for its StorageFull, which it does not raise for a size of 0.
            self._choose_for_removal(missing, max(backup_bytes, 1))

    def probe_room(self, backup_bytes: int) -> None:
        """Raise the OSError of a full disk if a file of `backup_bytes` cannot be allocated. A quota counts too."""
        if not backup_bytes or self._missing_bytes(backup_bytes) > 0:  # the probe must not take the node's room
            return

        backup, writer = self.create(log_index=0)
        try:
            with closing(self._disk.open(self.path(backup) + _PARTIAL_SUFFIX)) as file:
                file.allocate(backup_bytes)
        except OSError as error:
            if error.errno in DISK_FULL_ERRNOS:  # a mounted bucket may refuse to allocate, and still take a backup
                raise
        finally:
            self.close(backup, writer)

    def create(self, log_index: int) -> tuple[BackupFile, LargeFileWriter]:
        """Begin a backup under a temporary name. `close` must follow."""
        moment = self._now()
        backup = BackupFile(moment, log_index, f"{self._stem}{log_index:020d}-{moment}{_SUFFIX}")
        path = self.path(backup) + _PARTIAL_SUFFIX
        file = self._disk.open(path, create=True)
        return backup, LargeFileWriter(self._disk, path, file, syncs_in_steps=not self._disk.is_on_fuse(path))

    def commit(self, backup: BackupFile, file: LargeFileWriter) -> None:
        """Sync and verify the backup, and give it its final name. Raises CorruptData."""
        path = self.path(backup)
        file.finish()
        # The node has read back or loaded the snapshot. The checksums show that this is an exact copy of it.
        check_snapshot(self._disk, path + _PARTIAL_SUFFIX, self._vault)
        self._disk.rename(path + _PARTIAL_SUFFIX, path)
        self._disk.sync_dir(self._schedule.directory)
        self._last_written = backup
        self._intact = {backup: True}

    def close(self, backup: BackupFile, file: LargeFileWriter) -> None:
        """Close the file, and remove it unless it was committed."""
        file.close()
        if self._disk.exists(partial_path := self.path(backup) + _PARTIAL_SUFFIX):
            self._disk.remove(partial_path)

    # -- retention

    def remove_surplus(self) -> None:
        """Remove the backups that the schedule does not keep."""
        backups = self._oldest_first()
        first_of_day: dict[str, BackupFile] = {}
        for backup in backups:
            day, _, _ = backup.moment.partition("T")
            first_of_day.setdefault(day, backup)

        daily: set[BackupFile] = set()
        if self._schedule.keep_daily:
            days = self._schedule.keep_daily + 1  # with the current day, so that the oldest is fully `keep_daily` old
            daily = set(list(first_of_day.values())[-days:])

        surplus = [backup for backup in backups[: -self._schedule.keep] if backup not in daily]
        for backup in self._removable(surplus):
            self._disk.remove(self.path(backup))

    def make_room(self, backup_bytes: int = 0) -> list[BackupFile]:
        """Remove the oldest backups until the node has its space, also after a new backup of `backup_bytes`.

        Returns those that were removed: none if they cannot free enough. A new backup then raises StorageFull.
        """
        node = self._node_space
        missing = self._missing_bytes(backup_bytes)
        if node is None or missing <= 0:
            return []

        # If the node's whole reserve cannot be freed, a part of it may be (rule 2).
        free = node.free_bytes()
        smaller_gaps = [reserve - free for reserve in node.partial_reserves()]
        for gap in (missing, *smaller_gaps):
            if removed := self._remove_oldest(gap, backup_bytes):
                return removed
        return []

    def _remove_oldest(self, missing: int, backup_bytes: int) -> list[BackupFile]:
        if missing <= 0 or not self._choose_for_removal(missing, backup_bytes):
            return []

        # Verify afresh and choose again: the backup that stays may have been damaged since it was verified. That is too
        # costly to do unless something will be removed.
        self._intact.clear()
        chosen = self._choose_for_removal(missing, backup_bytes)
        for backup in chosen:
            self._disk.remove(self.path(backup))
        return chosen

    def _choose_for_removal(self, missing: int, backup_bytes: int) -> list[BackupFile]:
        """The oldest backups that free `missing` bytes, or none. Raises StorageFull; see `make_room`."""
        # Sizes are added up, because some file systems report the space of a removed file only later.
        chosen = []
        for backup in self._removable(self._oldest_first()):
            chosen.append(backup)
            with closing(self._disk.open(self.path(backup))) as file:
                missing -= file.size()
            if missing <= 0:
                return chosen

        if backup_bytes:
            raise self._no_room_error(missing, backup_bytes)
        return []

    def _no_room_error(self, missing: int, backup_bytes: int) -> StorageFull:
        detail = (
            f"a backup of {backup_bytes / _MIB:.1f} MiB was skipped, because the node needs the room on that disk; "
            f"{missing / _MIB:.1f} MiB are missing"
        )
        former = set(self._all_backups()) - set(self._own_backups())
        if former:
            detail += f". Move or delete {plural(len(former), 'backup')} of a former cluster, up to {max(former).name}"
        return StorageFull(detail)

    def _missing_bytes(self, backup_bytes: int) -> int:
        """The space that the node would lack after a new backup. 0 if the backups are on another disk."""
        node = self._node_space
        if node is None:
            return 0
        free_before = node.free_bytes()
        missing = node.reserved_bytes() + backup_bytes - free_before
        if missing <= 0:
            return 0

        # Device numbers do not show that space is shared: they differ between subvolumes of btrfs or ZFS. The free
        # space does. It is measured before and after, because the node keeps writing.
        free_for_backups = self._disk.free_bytes(self._schedule.directory)
        free_after = node.free_bytes()
        is_shared = min(free_before, free_after) - _MIB <= free_for_backups <= max(free_before, free_after) + _MIB
        return missing if is_shared else 0

    def _removable(self, candidates: list[BackupFile]) -> list[BackupFile]:
        """The `candidates` except the newest backup and the newest intact one."""
        if not candidates:
            return []
        backups = self._oldest_first()
        if not backups:
            return []

        newest_intact = next(filter(self._is_intact, reversed(backups)), None)
        protected = {backups[-1], newest_intact}
        if self._last_written is None:
            protected.add(max(backups))  # the one with the latest time: the clock may be wrong now, and not then
        return [backup for backup in candidates if backup not in protected]

    def _is_intact(self, backup: BackupFile) -> bool:
        if backup not in self._intact:
            try:
                check_snapshot(self._disk, self.path(backup), self._vault)
            except CorruptData, WrongKey, OSError:
                self._intact[backup] = False
            else:
                self._intact[backup] = True
        return self._intact[backup]

    def _oldest_first(self) -> list[BackupFile]:
        last = self._last_written
        present = self._now() if last is None else last.moment

        def newness(backup: BackupFile) -> tuple[bool, bool, BackupFile]:
            is_from_future = backup.moment > present  # the clock has gone back since, so it counts as old
            return backup == last, not is_from_future, backup

        return sorted(self._own_backups(), key=newness)

    def _all_backups(self) -> list[BackupFile]:
        matches = map(self._pattern.fullmatch, self._disk.list(self._schedule.directory))
        return [BackupFile(match["moment"], int(match["index"]), name=match.string) for match in matches if match]

    def _own_backups(self) -> list[BackupFile]:
        backups = self._all_backups()
        # Forget the cached foundings of the files that are gone.
        self._foundings = {backup: self._foundings[backup] for backup in backups if backup in self._foundings}

        founding = self._founding()
        return [backup for backup in backups if self._belongs_to(backup, founding)]

    def _belongs_to(self, backup: BackupFile, founding: int | None) -> bool:
        """Whether `backup` is of the cluster with this `founding` (rule 4)."""
        if backup not in self._foundings:
            origin = read_origin(self._disk, self.path(backup), self._vault)
            if origin is None:
                # It is unreadable, perhaps only without a former cluster's key. So go by time: the number of a founding
                # is the time at which it took place.
                return founding is not None and backup.moment >= _moment_of(founding)
            self._foundings[backup] = origin.founding

        # A backup has no founding if it was made before its cluster recorded one.
        return self._foundings[backup] in (founding, None)

    def _now(self) -> str:
        return _moment_of(self._wall_ms())


def _moment_of(wall_ms: int) -> str:
    return datetime.fromtimestamp(wall_ms / 1000, UTC).strftime(_TIME_FORMAT)
