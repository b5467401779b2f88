"""A disk in memory that can lose power, fill up and fail (the interface of `kvstore.storage.disk`).

It tracks visible and durable state separately. A write is visible at once and is durable after `File.sync`; a name is
durable after `sync_dir` of the directory that it is in. Until then a crash may leave

- any of the states that a sector of 512 bytes had since it was last synced, for each sector by itself: writes are lost,
  kept, reordered, or torn in the middle of a sector;
- any size that the file has had since its last sync;
- any subset of a directory's unsynced creations, renames and removals, provided that no surviving change depends on a
  lost one; a rename is atomic.

A *fate* chooses among them: it is a function that returns a number below n, where 0 is the oldest (durable) state and
n - 1 the newest. `LOST` and `KEPT` are the two extremes. A seeded `random.Random(...).randrange` gives the mixtures in
between. Killing a process is no such crash: what it has not synced stays visible, and a later power loss can take it.

A failed sync behaves as on Linux: the bytes can still be read, but no later sync makes them durable unless they are
written again.
"""

import builtins
import copy
import errno
import os
from collections.abc import Callable
from functools import lru_cache
from pathlib import PurePosixPath
from typing import Final

SECTOR_BYTES: Final = 512
_STORED_BYTES_MAX: Final = 1 << 39  # more than a process can keep in memory

Fate = Callable[[int], int]

_split_off_name: Final[Callable[[str], tuple[str, str]]] = lru_cache(maxsize=1_024)(os.path.split)


def LOST(states: int) -> int:  # noqa: N802 - one of two named fates
    """The crash outcome in which no unsynced data survives."""
    return 0


def KEPT(states: int) -> int:  # noqa: N802 - one of two named fates
    """The crash outcome in which all unsynced data survives."""
    return states - 1


class PowerLoss(BaseException):
    """Raised at the moment of a power loss. Not an Exception, so that no handler catches it and continues."""


class _Inode:
    """A file's visible bytes, its durable bytes, and the unsynced versions of each sector."""

    def __init__(self) -> None:
        self.data = bytearray()
        self._durable = bytearray()
        self._sizes = [0]  # the durable size, and each one since
        self._states: dict[int, list[bytearray]] = {}  # the unsynced versions, by sector
        self._dirty: set[int] = set()  # the sectors that the next sync writes
        self._is_cache_damaged = False

    def write(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if end > len(self.data):
            self.resize(end)
        self.data[offset:end] = data
        end_sector = (end + SECTOR_BYTES - 1) // SECTOR_BYTES  # rounded up
        for sector in range(offset // SECTOR_BYTES, end_sector):
            start = sector * SECTOR_BYTES
            self._states.setdefault(sector, []).append(self.data[start : start + SECTOR_BYTES])
            self._dirty.add(sector)

    def resize(self, size: int) -> None:
        old_size = len(self.data)
        if size < old_size:
            self.write(bytes(old_size - size), size)  # a crash may keep the old size, yet lose the bytes
            del self.data[size:]
        elif size > old_size:
            self.data += bytes(size - old_size)
        if size != old_size:
            self._sizes.append(size)

    def dirty_bytes(self) -> int:
        """How much the next sync has to write. Sectors that were cut off are not written."""
        return SECTOR_BYTES * sum(sector * SECTOR_BYTES < len(self.data) for sector in self._dirty)

    def sync(self) -> None:
        size = len(self.data)
        del self._durable[size:]
        self._durable += bytes(size - len(self._durable))
        for sector in self._dirty:
            start = sector * SECTOR_BYTES
            self._durable[start : start + SECTOR_BYTES] = self.data[start : start + SECTOR_BYTES]
            del self._states[sector]
        self._dirty.clear()
        self._sizes = [size]

    def fail_to_sync(self) -> None:
        self._dirty.clear()

    def after_crash(self, fate: Fate) -> _Inode:
        size = self._sizes[fate(len(self._sizes))]
        survived = self._durable[:size]
        survived += bytes(size - len(survived))

        for sector, unsynced in sorted(self._states.items()):
            start = sector * SECTOR_BYTES
            durable = self._durable[start : start + SECTOR_BYTES]
            states = [state.ljust(SECTOR_BYTES, b"\0") for state in (durable, *unsynced)]
            chosen = fate(len(states))
            content = states[chosen]
            # One surviving write in nine is torn. LOST draws 0 and KEPT draws 8, so they tear none.
            if chosen > 0 and fate(9) == 4:
                written_bytes = 1 + fate(SECTOR_BYTES - 1)
                previous_content = states[chosen - 1]
                content = content[:written_bytes] + previous_content[written_bytes:]
            bytes_to_end_of_file = max(size - start, 0)
            survived[start : start + SECTOR_BYTES] = content[:bytes_to_end_of_file]

        inode = _Inode()
        inode.data = survived
        inode._durable = bytearray(survived)
        inode._sizes = [size]
        return inode

    def __deepcopy__(self, _memo: object) -> _Inode:
        """Much faster than the default, which would also copy each state of a sector. Those never change."""
        inode = _Inode()
        inode.data = self.data.copy()
        inode._durable = self._durable.copy()
        inode._sizes = self._sizes.copy()
        inode._states = {sector: states.copy() for sector, states in self._states.items()}
        inode._dirty = self._dirty.copy()
        inode._is_cache_damaged = self._is_cache_damaged
        return inode

    def flip_cached(self, offset: int) -> None:
        self.data[offset] ^= 1
        self._is_cache_damaged = True

    def repair_cache(self) -> None:
        """Undo `flip_cached`, by rebuilding the visible bytes from all that was written."""
        if self._is_cache_damaged:
            self.data = self.after_crash(KEPT).data
            self._is_cache_damaged = False

    def corrupt(self, change: Callable[[bytearray], None]) -> None:
        """Corrupt the visible bytes and make all of them durable, bypassing the file interface."""
        change(self.data)
        self._states.clear()
        self._dirty.clear()
        self._durable[:] = self.data
        self._sizes = [len(self.data)]


class _Directory:
    """A directory's visible entries, its durable entries, and the unsynced changes in order."""

    def __init__(self) -> None:
        self.names: dict[str, _Inode | _Directory] = {}
        self._durable: dict[str, _Inode | _Directory] = {}
        self._changes: list[tuple[str | None, str | None, _Inode | _Directory]] = []

    def change(self, source: str | None, target: str | None, entry: _Inode | _Directory) -> None:
        """Record an unsynced change of an entry: a creation if `source` is None, a removal if `target` is None, else a
        rename.
        """
        self._apply(self.names, source, target, entry)
        self._changes.append((source, target, entry))

    def sync(self) -> None:
        self._durable = dict(self.names)
        self._changes.clear()

    def inodes(self) -> set[_Inode]:
        """The files in this directory and below it."""
        found = set()
        for entry in self.names.values():
            found |= {entry} if isinstance(entry, _Inode) else entry.inodes()
        return found

    def repair_cache(self) -> None:
        for entry in self.names.values():
            entry.repair_cache()

    def after_crash(self, fate: Fate) -> _Directory:
        names = dict(self._durable)
        for source, target, entry in self._changes:
            survives = fate(2)  # 0: lost, 1: kept
            has_source = source is None or names.get(source) is entry  # false if it depends on a lost change
            if survives and has_source:
                self._apply(names, source, target, entry)

        result = _Directory()
        result.names = {name: entry.after_crash(fate) for name, entry in names.items()}
        result._durable = dict(result.names)
        return result

    @staticmethod
    def _apply(
        names: dict[str, _Inode | _Directory], source: str | None, target: str | None, entry: _Inode | _Directory
    ) -> None:
        if source is not None:
            del names[source]
        if target is not None:
            names[target] = entry


class SimFile:
    """An open file of a SimDisk."""

    def __init__(self, disk: SimDisk, inode: _Inode) -> None:
        self._disk = disk
        self._inode: _Inode | None = inode
        disk._open_inodes.append(inode)
        disk.open_files += 1

    def pwrite(self, data: bytes, offset: int) -> None:
        inode = self._open()
        self._disk.take_step("pwrite")
        self._disk.take_room(offset + len(data) - len(inode.data))
        inode.write(data, offset)

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self._open().data[offset : offset + size])

    def size(self) -> int:
        return len(self._open().data)

    def allocate(self, size: int) -> None:
        inode = self._open()
        self._disk.take_step("allocate")
        if size > len(inode.data):
            self._disk.take_room(size - len(inode.data))
            inode.resize(size)

    def truncate(self, size: int) -> None:
        inode = self._open()
        self._disk.take_step("truncate")
        self._disk.take_room(size - len(inode.data))
        inode.resize(size)

    def sync(self) -> None:
        inode = self._open()
        try:
            self._disk.take_step("sync")
        except OSError:
            inode.fail_to_sync()
            raise

        if self._disk.transferring is not None:
            self._disk.transferring(inode.dirty_bytes())
        inode.sync()

    def close(self) -> None:
        if self._inode is not None:
            self._disk._open_inodes.remove(self._inode)
            self._disk.open_files -= 1
        self._inode = None

    def _open(self) -> _Inode:
        if self._inode is None:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return self._inode


class SimDisk:
    """A disk in memory with injectable faults. Relative and absolute paths both start at its root.

    - `operations`: the number of operations so far that changed or synced anything.
    - `crash_at`: the number of the operation at which power is lost. It and all later ones raise PowerLoss, and have no
      effect.
    - `power_lost`: a callback that is called just before PowerLoss is raised.
    - `failing`: the errno with which each kind of operation fails, as in `failing["sync"] = errno.EIO`. The other kinds
      are pwrite, allocate, truncate, open (when creating), rename, remove, mkdir and sync_dir.
    - `capacity_bytes`: the limit on the total size of all files. A removed file counts until it is closed.
    """

    def __init__(self, capacity_bytes: int = 1 << 40) -> None:
        self.capacity_bytes = capacity_bytes
        self.operations = 0
        self.crash_at: int | None = None
        self.power_lost: Callable[[], None] | None = None
        self.syncing: Callable[[], None] | None = None  # called for each sync of a file or directory
        self.transferring: Callable[[int], None] | None = None  # called with the bytes that a file's sync writes
        self.failing: dict[str, int] = {}
        self.open_files = 0
        self._open_inodes: list[_Inode] = []  # one item for each open file
        self._root = _Directory()

    # -- the Disk protocol

    def open(self, path: str, *, create: bool = False) -> SimFile:
        directory, name = self._parent(path)
        if create:
            self.take_step("open")
            if name in directory.names:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            directory.change(source=None, target=name, entry=_Inode())
        return SimFile(self, self._inode(path))

    def exists(self, path: str) -> bool:
        try:
            self._find(path)
        except OSError:
            return False
        return True

    def list(self, directory: str) -> builtins.list[str]:
        return sorted(self._directory(directory).names)

    def mkdir(self, directory: str) -> None:
        self.take_step("mkdir")
        parent = self._root
        for name in self._split_path(directory):
            if name not in parent.names:
                parent.change(source=None, target=name, entry=_Directory())
            child = parent.names[name]
            if not isinstance(child, _Directory):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), directory)
            parent = child

    def rename(self, source: str, target: str) -> None:
        directory, name = self._parent(source)
        target_directory, new_name = self._parent(target)
        assert directory is target_directory, "renames across directories are not modelled"
        inode = self._inode(source)
        self.take_step("rename")
        directory.change(name, new_name, inode)

    def remove(self, path: str) -> None:
        directory, name = self._parent(path)
        inode = self._inode(path)
        self.take_step("remove")
        directory.change(source=name, target=None, entry=inode)

    def sync_dir(self, directory: str) -> None:
        entry = self._directory(directory)
        self.take_step("sync_dir")
        entry.sync()

    def is_on_fuse(self, path: str) -> bool:
        """False: this is a local disk."""
        return False

    def is_nocow(self, path: str) -> bool:
        """False: simulated files have no attributes."""
        return False

    def free_bytes(self, directory: str) -> int:
        inodes = self._root.inodes().union(self._open_inodes)
        return max(self.capacity_bytes - sum(len(inode.data) for inode in inodes), 0)

    # -- faults and inspection

    def after_crash(self, fate: Fate) -> SimDisk:
        """Return a new disk with the contents after a power loss, in which `fate` chooses the surviving unsynced data.

        This disk is unchanged, so a test can try several outcomes.
        """
        disk = SimDisk(self.capacity_bytes)
        disk._root = self._root.after_crash(fate)
        return disk

    def after_kill(self) -> SimDisk:
        """Return a new disk as a killed process leaves it: unsynced data is still visible, and still not durable."""
        disk = SimDisk(self.capacity_bytes)
        disk._root = copy.deepcopy(self._root)
        disk._root.repair_cache()
        return disk

    def fill(self, free_bytes: int = 0) -> None:
        """Lower the capacity so that only `free_bytes` are left. Removing files still frees space."""
        self.capacity_bytes += free_bytes - self.free_bytes("")

    def copy(self) -> SimDisk:
        """A deep copy of the disk, with no open files."""
        duplicate = copy.deepcopy(self)
        duplicate.open_files = 0
        duplicate._open_inodes.clear()
        return duplicate

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file, which also syncs it."""

        def change(data: bytearray) -> None:
            data[offset] ^= 1 << bit

        self._inode(path).corrupt(change)

    def flip_cached(self, path: str, offset: int) -> None:
        """Flip one bit of a synced file in the page cache. After a crash or a kill the file is intact again."""
        self._inode(path).flip_cached(offset)

    def cut(self, path: str, size: int) -> None:
        """Truncate a file to `size` bytes, which also syncs it."""

        def change(data: bytearray) -> None:
            del data[size:]

        self._inode(path).corrupt(change)

    def read(self, path: str) -> bytes:
        """The visible content of a file."""
        return bytes(self._inode(path).data)

    # -- called by SimFile

    def take_step(self, operation: str) -> None:
        """Count an operation, and inject the error or power loss that is scheduled for it."""
        self.operations += 1
        if self.crash_at is not None and self.operations >= self.crash_at:
            if self.power_lost is not None:
                self.power_lost()
            raise PowerLoss
        if operation in self.failing:
            number = self.failing[operation]
            raise OSError(number, os.strerror(number))
        if self.syncing is not None and operation in ("sync", "sync_dir"):
            self.syncing()

    def take_room(self, more: int) -> None:
        """Fail with ENOSPC if the files cannot grow by `more` bytes."""
        if more <= 0 or self.capacity_bytes - more > _STORED_BYTES_MAX:
            return  # it fits for certain, so spare the cost of adding up all files
        if more > self.free_bytes(""):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    # -- paths

    @staticmethod
    @lru_cache(maxsize=1_024)
    def _split_path(path: str) -> tuple[str, ...]:
        return tuple(part for part in PurePosixPath(path).parts if part not in ("/", "."))

    def _find(self, path: str) -> _Inode | _Directory:
        entry: _Inode | _Directory = self._root
        for name in self._split_path(path):
            if not isinstance(entry, _Directory) or name not in entry.names:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            entry = entry.names[name]
        return entry

    def _inode(self, path: str) -> _Inode:
        entry = self._find(path)
        if not isinstance(entry, _Inode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return entry

    def _directory(self, path: str) -> _Directory:
        entry = self._find(path)
        if not isinstance(entry, _Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return entry

    def _parent(self, path: str) -> tuple[_Directory, str]:
        directory, name = _split_off_name(path)
        return self._directory(directory), name
