"""A disk that loses unsynced writes when its process exits. Unlike a disk image, it needs no root.

`install` puts this layer between a node and the operating system. It buffers writes in memory until `File.sync`, and
creations, renames and removals until `sync_dir`. Reads see the buffered changes, but the real files do not. So SIGKILL,
or any other exit, leaves exactly what must survive a power loss; a clean shutdown has synced everything that matters. A
node that skips an fsync loses acknowledged writes. So does one that does not wait for its end, or counts on it for
writes that came after its beginning.

Data, file sizes, truncations and file names are buffered. A new file has a hidden name until its directory is synced,
and the next process removes leftover hidden files. Creating a directory is not buffered. Unsynced data is always lost
entirely; for partial loss, see `TornTail` in `nemesis/disks.py` and the simulator's disk.

Install a mutant after this layer, so that a mutant which skips an fsync skips this layer's sync.
"""

import builtins
import errno
import functools
import itertools
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvstore.storage.disk import OsDisk, OsFile
from kvstore.util import file_calls

ENV_VARIABLE: Final = "KV_HELD_DISK"


_HIDDEN_PREFIX: Final = ".held-"
_SYNC_S: Final = 0.001  # other threads go on meanwhile. The page cache counts as durable, so no real sync is needed


class _FileBuffer:
    """A file's unsynced changes, in order: (offset, data) for a write and (size, None) for a resize."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._changes: list[tuple[int, bytes | None]] = []
        self._flushed = 0  # the number of earlier changes

    @property
    def changes_total(self) -> int:
        """The number of changes so far, synced or not."""
        return self._flushed + len(self._changes)

    def write(self, data: bytes, offset: int) -> None:
        self._changes.append((offset, bytes(data)))
        self.size = max(self.size, offset + len(data))

    def resize(self, size: int) -> None:
        self._changes.append((size, None))
        self.size = size

    def overlay(self, on_disk_data: bytes, size: int, offset: int) -> bytes:
        """Return `size` bytes at `offset`: the real file's `on_disk_data`, overlaid with the unsynced changes."""
        content = bytearray(on_disk_data.ljust(size, b"\0"))
        for position, data in self._changes:
            start = position - offset  # within `content`; negative if the change begins before it
            if data is None:  # a resize: everything after it reads as zeros
                if start < size:
                    first = max(start, 0)
                    content[first:] = bytes(size - first)
            elif start < size and start + len(data) > 0:  # a write that overlaps the range
                begin = max(start, 0)
                part = data[begin - start : size - start]
                content[begin : begin + len(part)] = part
        bytes_until_end_of_file = max(self.size - offset, 0)
        return bytes(content[:bytes_until_end_of_file])

    def flush(self, fd: int, changes_total: int) -> None:
        """Apply the changes up to an earlier `changes_total` to the real file, and clear them."""
        due = self._changes[: max(changes_total - self._flushed, 0)]
        for position, data in due:
            if data is not None:
                _write_fully(fd, data, position)
            elif position > os.fstat(fd).st_size:
                file_calls.allocate(fd, position)
            else:
                os.ftruncate(fd, position)
        del self._changes[: len(due)]
        self._flushed += len(due)


class _DirectoryBuffer:
    """A directory's unsynced creations, renames and removals.

    `real` maps each changed name to the file's name on the real disk, or to None if the name was removed.
    """

    _numbers = itertools.count()

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.real: dict[str, str | None] = {}
        self._created: set[str] = set()  # the hidden names of the new files

        # Hidden files are creations that an earlier process never synced.
        for name in os.listdir(directory):
            if name.startswith(_HIDDEN_PREFIX):
                os.unlink(os.path.join(directory, name))

    def list(self) -> builtins.list[str]:
        on_disk = {name for name in os.listdir(self.directory) if not name.startswith(_HIDDEN_PREFIX)}
        removed = {name for name, real in self.real.items() if real is None}
        added = {name for name, real in self.real.items() if real is not None}
        return sorted((on_disk - removed) | added)

    def path(self, name: str) -> str:
        """Return the file's path on the real disk. Raises FileNotFoundError."""
        real = self.real.get(name, name)
        if real is None:
            raise FileNotFoundError(os.path.join(self.directory, name))
        return os.path.join(self.directory, real)

    def exists(self, name: str) -> bool:
        real = self.real.get(name, name)
        return real is not None and os.path.lexists(os.path.join(self.directory, real))

    def create(self, name: str) -> str:
        hidden = f"{_HIDDEN_PREFIX}{next(self._numbers)}"
        self.real[name] = hidden
        self._created.add(hidden)
        return os.path.join(self.directory, hidden)

    def rename(self, source: str, target: str) -> None:
        real = os.path.basename(self.path(source))
        self.real[source] = None
        self.real[target] = real

    def remove(self, name: str) -> None:
        if not self.exists(name):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        self.real[name] = None

    def flush(self, forget: Callable[[str], None]) -> None:
        """Apply the buffered changes to the real directory, and clear them.

        A file is renamed away before another takes its name. `forget` is called for each file that is deleted or
        replaced.
        """
        # The renames to make on the real disk, from source to target.
        moves = {real: name for name, real in self.real.items() if real not in (None, name)}
        still_named = set(self.real.values())
        removed = {name for name, real in self.real.items() if real is None and name not in moves}

        while moves:
            # Choose a move whose target is not itself waiting to be moved.
            source = next(old_name for old_name, new_name in moves.items() if new_name not in moves)
            target = os.path.join(self.directory, moves.pop(source))
            if os.path.exists(target):
                forget(target)
            os.replace(os.path.join(self.directory, source), target)

        # Also delete the new files that were removed or replaced before this sync.
        for name in removed | (self._created - still_named):
            path = os.path.join(self.directory, name)
            if os.path.exists(path):
                forget(path)
                os.unlink(path)
        self.real.clear()
        self._created.clear()


class _UnsyncedChanges:
    """All unsynced changes of this process, by file and by directory."""

    def __init__(self) -> None:
        self._files: dict[tuple[int, int], _FileBuffer] = {}
        self._directories: dict[str, _DirectoryBuffer] = {}

    def file_buffer(self, file: OsFile) -> _FileBuffer:
        """Return the file's buffer. Buffers are keyed by inode, so all handles share them, as in the page cache."""
        stat = os.fstat(file._fd)
        return self._files.setdefault((stat.st_dev, stat.st_ino), _FileBuffer(stat.st_size))

    def directory_buffer(self, directory: str) -> _DirectoryBuffer:
        real = os.path.realpath(directory)
        if real not in self._directories:
            self._directories[real] = _DirectoryBuffer(real)
        return self._directories[real]

    def forget(self, path: str) -> None:
        """Drop the buffer of a file that is new, or about to be deleted: inode numbers are reused."""
        stat = os.stat(path)
        self._files.pop((stat.st_dev, stat.st_ino), None)


def install_if_enabled() -> None:
    """Call `install`, at most once, if the environment variable requests it."""
    if os.environ.pop(ENV_VARIABLE, ""):
        install()


def install() -> None:
    """Patch OsFile and OsDisk so that this process buffers all unsynced changes."""
    unsynced = _UnsyncedChanges()
    lock = threading.RLock()  # snapshots are written by a thread
    real_pread = OsFile.pread

    def pwrite(file: OsFile, data: bytes, offset: int) -> None:
        unsynced.file_buffer(file).write(data, offset)

    def pread(file: OsFile, size: int, offset: int) -> bytes:
        return unsynced.file_buffer(file).overlay(real_pread(file, size, offset), size, offset)

    def size(file: OsFile) -> int:
        return unsynced.file_buffer(file).size

    def allocate(file: OsFile, size: int) -> None:
        if size > unsynced.file_buffer(file).size:
            unsynced.file_buffer(file).resize(size)

    def truncate(file: OsFile, size: int) -> None:
        unsynced.file_buffer(file).resize(size)

    def sync(file: OsFile) -> None:
        with lock:
            buffer = unsynced.file_buffer(file)
            changes_total = buffer.changes_total
        time.sleep(_SYNC_S)
        with lock:
            buffer.flush(file._fd, changes_total)

    def open_file(disk: OsDisk, path: str, *, create: bool = False) -> OsFile:
        directory, name = os.path.split(path)
        names = unsynced.directory_buffer(directory)
        if not create:
            return OsFile(os.open(names.path(name), os.O_RDWR | os.O_CLOEXEC))
        if exists(disk, path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)

        hidden = names.create(name)
        file = OsFile(os.open(hidden, os.O_RDWR | os.O_CLOEXEC | os.O_CREAT | os.O_EXCL, 0o600))
        unsynced.forget(hidden)  # its inode may be that of a file which was still read after its removal
        return file

    def exists(_disk: OsDisk, path: str) -> bool:
        directory, name = os.path.split(path)
        return Path(directory).is_dir() and unsynced.directory_buffer(directory).exists(name)

    def list_directory(_disk: OsDisk, directory: str) -> list[str]:
        return unsynced.directory_buffer(directory).list()

    def rename(_disk: OsDisk, source: str, target: str) -> None:
        unsynced.directory_buffer(os.path.dirname(source)).rename(os.path.basename(source), os.path.basename(target))

    def remove(_disk: OsDisk, path: str) -> None:
        unsynced.directory_buffer(os.path.dirname(path)).remove(os.path.basename(path))

    def sync_dir(_disk: OsDisk, directory: str) -> None:
        time.sleep(_SYNC_S)
        with lock:
            unsynced.directory_buffer(directory).flush(unsynced.forget)

    for owner, name, replacement in (
        (OsFile, "pwrite", pwrite),
        (OsFile, "pread", pread),
        (OsFile, "size", size),
        (OsFile, "allocate", allocate),
        (OsFile, "truncate", truncate),
        (OsDisk, "open", open_file),
        (OsDisk, "exists", exists),
        (OsDisk, "list", list_directory),
        (OsDisk, "rename", rename),
        (OsDisk, "remove", remove),
    ):
        setattr(owner, name, _with_lock(lock, replacement))
    for owner, name, locks_by_itself in ((OsFile, "sync", sync), (OsDisk, "sync_dir", sync_dir)):
        setattr(owner, name, locks_by_itself)


def _with_lock[T](lock: threading.RLock, function: Callable[..., T]) -> Callable[..., T]:
    """Wrap `function` so that it runs under `lock`."""

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> T:
        with lock:
            return function(*arguments, **keywords)

    return call


def _write_fully(fd: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        view = view[written:]
        offset += written
