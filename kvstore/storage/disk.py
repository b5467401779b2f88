"""The file system interface that Raft's storage uses, its real implementation, and a thread for background syncs.

The journal and the snapshot store use the disk only through these protocols. The simulator provides another
implementation, which loses unsynced bytes at a crash. Creating, renaming or removing a file is durable only after
`sync_dir`. A file's content is durable only after `File.sync`.
"""

import asyncio
import builtins
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Final, Protocol

from kvstore import limits
from kvstore.util import file_calls, file_status

# A larger file that was removed is closed in a thread.
CLOSE_IN_PLACE_BYTES_MAX: Final = limits.SEGMENT_BYTES

# The syncs by which `kv doctor` judges a disk.
LATEST_SYNCS_MAX: Final = 100
LATEST_SYNCS_S_MAX: Final = 300.0


class File(Protocol):
    """An open file, written at explicit offsets."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`. Raises OSError (ENOSPC for a full disk)."""

    def pread(self, size: int, offset: int) -> bytes:
        """At most `size` bytes from `offset`; fewer at the end of the file."""

    def size(self) -> int:
        """Length in bytes."""

    def allocate(self, size: int) -> None:
        """Preallocate disk blocks, so that writes to the first `size` bytes cannot fail on a full disk.

        A shorter file is extended with zeros.
        """

    def truncate(self, size: int) -> None:
        """Shorten or extend the file to `size` bytes."""

    def sync(self) -> None:
        """Return once every byte written so far is durable (fdatasync)."""

    def close(self) -> None:
        """Release the file; does not sync."""


class DiskExecutor(Protocol):
    """A background executor: runs one blocking call at a time off the event loop."""

    def start(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work` in the background. No other work may be in progress.

        When it ends, `done` is called once on the event loop, with the OSError that `work` raised or with None.
        """

    def start_and_wait(self, work: Callable[[], None], done: Callable[[OSError | None], None], wait_s: float) -> None:
        """Like `start`, but block for up to `wait_s`. If `work` ends by then, `done` has been called on return."""

    def finish(self) -> None:
        """Block until the current work, if any, has completed and its `done` has been called."""


class Disk(Protocol):
    """The file system operations that storage needs. Paths are strings, and may be relative."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. With `create`, create the file, and fail if it already exists."""

    def exists(self, path: str) -> bool:
        """Whether `path` exists."""

    def list(self, directory: str) -> builtins.list[str]:
        """Names in `directory`, sorted."""

    def mkdir(self, directory: str) -> None:
        """Create the directory and its parents, unless it already exists."""

    def rename(self, source: str, target: str) -> None:
        """Atomically replace `target` with `source`."""

    def remove(self, path: str) -> None:
        """Remove a file."""

    def sync_dir(self, directory: str) -> None:
        """Make creations, renames and removals in `directory` durable."""

    def free_bytes(self, directory: str) -> int:
        """The free space that an unprivileged process can use on the file system of `directory`."""

    def is_nocow(self, path: str) -> bool:
        """Whether the file exists, and has the attribute `C` (no copy on write)."""

    def is_on_fuse(self, path: str) -> bool:
        """Whether `path` is on a FUSE file system, such as a mounted bucket."""


class OsFile:
    """A `File` backed by a real file descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pwrite(self, data: bytes, offset: int) -> None:
        written = os.pwrite(self._fd, data, offset)
        while written < len(data):
            written += os.pwrite(self._fd, memoryview(data)[written:], offset + written)

    def pread(self, size: int, offset: int) -> bytes:
        pieces = []
        while size:
            piece = os.pread(self._fd, size, offset)
            if not piece:
                break
            pieces.append(piece)
            offset += len(piece)
            size -= len(piece)
        return b"".join(pieces)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def allocate(self, size: int) -> None:
        if size > self.size():
            file_calls.allocate(self._fd, size)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def sync(self) -> None:
        file_calls.sync_data(self._fd)

    def close(self) -> None:
        """Close the file without stalling the event loop.

        The last close of a deleted file frees its blocks, which takes up to a second per GiB. That happens when a
        snapshot is replaced while it is being sent.
        """
        with suppress(OSError):
            status = os.fstat(self._fd)
            is_removed = status.st_nlink == 0
            if is_removed and status.st_size > CLOSE_IN_PLACE_BYTES_MAX:
                threading.Thread(target=os.close, args=(self._fd,), name="close", daemon=True).start()
                return
        os.close(self._fd)


class OsDisk:
    """A `Disk` backed by the real file system."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_CLOEXEC | os.O_RDWR
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return OsFile(os.open(path, flags, 0o600))

    def exists(self, path: str) -> bool:
        return file_status.exists(path)

    def list(self, directory: str) -> builtins.list[str]:
        return sorted(os.listdir(directory))

    def mkdir(self, directory: str) -> None:
        Path(directory).mkdir(parents=True, exist_ok=True, mode=0o700)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def sync_dir(self, directory: str) -> None:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            file_calls.sync(fd)
        finally:
            os.close(fd)

    def free_bytes(self, directory: str) -> int:
        status = os.statvfs(directory)
        return status.f_bavail * status.f_frsize

    def is_nocow(self, path: str) -> bool:
        with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
            return file_calls.is_nocow(file.fileno())
        return False

    def is_on_fuse(self, path: str) -> bool:
        return file_calls.is_on_fuse(path)


def make_durable_directory(disk: Disk, directory: str) -> None:
    """Create `directory` unless it exists, and sync all folders above it, so that no power loss can lose it.

    Folders that exist are synced too, because an installer or an interrupted start may have just made them.
    """
    disk.mkdir(directory)
    parent = Path(os.path.normpath(directory)).parent
    disk.sync_dir(str(parent))
    for ancestor in parent.parents:
        with suppress(OSError):  # it may be unreadable, or on a read-only file system
            disk.sync_dir(str(ancestor))


def read_file(disk: Disk, path: str, bytes_max: int) -> bytes:
    """Read the whole file at `path`. Raises OSError if it is larger than `bytes_max`."""
    file = disk.open(path)
    try:
        if file.size() > bytes_max:
            raise OSError(f"{path} is larger than {bytes_max} bytes")
        return file.pread(file.size(), 0)
    finally:
        file.close()


def write_file_atomically(disk: Disk, directory: str, name: str, pieces: Iterable[bytes]) -> None:
    """Durably put a file in place: temporary file, fsync, rename, directory fsync."""
    temporary = os.path.join(directory, name + ".tmp")
    if disk.exists(temporary):
        disk.remove(temporary)

    file = disk.open(temporary, create=True)
    try:
        offset = 0
        for piece in pieces:
            file.pwrite(piece, offset)
            offset += len(piece)
        file.sync()
    finally:
        file.close()

    disk.rename(temporary, os.path.join(directory, name))
    disk.sync_dir(directory)


# -- a thread for the disk, so that requests are served while it works

_WorkDoneCallback = Callable[[OSError | None], None]


class DiskThread:
    """A `DiskExecutor` with its own thread. It avoids futures, which would cost several times as much per call.

    Each sync is timed in the thread, because a busy event loop sees its end late. `on_duration` is called on the event
    loop, with the seconds that it took.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_duration: Callable[[float], None] = lambda _seconds: None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._loop = loop
        self._on_duration = on_duration
        self._monotonic = monotonic
        self._running_since_s: float | None = None
        self._latest: deque[tuple[float, float]] = deque(maxlen=LATEST_SYNCS_MAX)  # start and end of each sync

        self._requests: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None stops the thread
        self._busy = threading.Lock()  # the loop acquires it to start a job, and the thread releases it at the end
        self._failed: OSError | None = None  # what the latest job has raised
        self._done: _WorkDoneCallback | None = None  # the callback of the latest job, until it is called
        self._number = 0  # counts the jobs, so that a late wake-up for one does not complete the next
        self._awaited = False  # the loop is blocked on `_busy`, and needs no wake-up
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        self._thread.start()

    def start(self, work: Callable[[], None], done: _WorkDoneCallback) -> None:
        assert self._done is None
        self._busy.acquire()
        self._failed = None
        self._done = done
        self._number += 1
        self._requests.put(work)

    def start_and_wait(self, work: Callable[[], None], done: _WorkDoneCallback, wait_s: float) -> None:
        self._awaited = True
        self.start(work, done)
        ended = self._busy.acquire(timeout=wait_s)
        self._awaited = False

        # The work may have ended just after the timeout, while the thread still saw `_awaited`.
        if ended or self._busy.acquire(blocking=False):
            self._busy.release()
            self._complete(self._number)

    def finish(self) -> None:
        if self._done is not None:
            with self._busy:
                pass  # the thread releases the lock when the work ends
            self._complete(self._number)

    def longest_recent_sync_s(self) -> float:
        """The duration of the longest recent sync, including a running one; 0 if there was none."""
        now_s = self._monotonic()
        running_since_s = self._running_since_s
        running_s = 0.0 if running_since_s is None else now_s - running_since_s

        latest = self._latest.copy()  # the thread may append meanwhile
        completed_s = (end - start for start, end in latest if end >= now_s - LATEST_SYNCS_S_MAX)
        return max(0.0, running_s, *completed_s)

    def close(self) -> None:
        """Stop the thread after its current work."""
        self.finish()
        self._requests.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (work := self._requests.get()) is not None:
            number = self._number
            self._running_since_s = self._monotonic()
            try:
                work()
            except OSError as error:
                self._failed = error
            self._latest.append((self._running_since_s, self._monotonic()))
            self._running_since_s = None

            self._busy.release()
            if not self._awaited:
                with suppress(RuntimeError):  # the loop is closed, so there is no waiter
                    self._loop.call_soon_threadsafe(self._complete, number)

    def _complete(self, number: int) -> None:
        """Call the `done` callback of job `number` on the event loop, unless `finish` has already called it."""
        if number == self._number and self._done is not None:
            began_s, ended_s = self._latest[-1]
            self._on_duration(ended_s - began_s)
            done = self._done
            self._done = None  # first, because the callback may start the next job
            done(self._failed)
