"""Snapshots on disk: written to a temporary file, installed by a rename, and fully verified before use.

    magic 8 | crc32c u32 | length u32 | version u16, flags u16, key id u32, index u64, term u64, configuration
    frame:    crc32c u32 | stored u32 | plain u32 | `stored` bytes of lz4, which unpack to `plain` bytes
    trailer:  crc32c u32 | 0 u32 | 0 u32 | number of frames u64, length of the file u64, crc32c of all before it u32

Each checksum covers the rest of its line above. A file gets its final name only when all of it is durable. So a
wrong checksum in such a file is never a torn write, and raises `CorruptData`. There is no fallback to an older
snapshot, because the log may already be compacted up to the newer one. Files ending in `.tmp` are unfinished snapshots.

The whole snapshot may be wrapped in an encrypted file (`encrypted_file`). A follower gets the decrypted content, and
encrypts it with its own key; a backup is the file as it is stored.

A `SnapshotWriter` or `IncomingSnapshot` may be used in a thread while the event loop uses the `SnapshotStore`.
"""

import errno
import os
import struct
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, NamedTuple

import google_crc32c
import lz4.frame
import msgpack

from kvstore import limits
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.encryption.keys import PLAIN
from kvstore.errors import CorruptData, NewerFormat, StorageFull
from kvstore.model.membership import Configuration
from kvstore.storage.disk import Disk, File
from kvstore.storage.encrypted_file import create_encrypted, open_decrypted
from kvstore.storage.entry import EntryId
from kvstore.storage.journal_format import CORRUPTION_ADVICE
from kvstore.storage.large_file import LargeFileWriter
from kvstore.storage.segments import reporting_full_disk

MAGIC: Final = b"kvsnap\r\n"
FORMAT_VERSION: Final = 1
_NEWER_VERSION_ADVICE: Final = "Start the version of kvstore that wrote it, or a later one."
_SUFFIX: Final = ".snap"
_TEMPORARY_SUFFIX: Final = ".tmp"
_TRANSIENT_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})

_PREAMBLE = struct.Struct("<8sII")  # magic, checksum of the rest, length of the whole header
_HEADER = struct.Struct("<HHIQQ")  # version, flags, key id, index, term
_FRAME_HEADER = struct.Struct("<III")  # checksum, compressed size, plain size
_FRAME_SIZES = struct.Struct("<II")  # the same without the checksum
_TRAILER = struct.Struct("<QQI")  # number of frames, length of the file, checksum of all before the trailer
_CRC = struct.Struct("<I")
_TRAILER_BYTES = _FRAME_HEADER.size + _TRAILER.size
_HEADER_BYTES_MAX = limits.SEGMENT_HEADER_BYTES * 4
# The worst-case size of an incompressible frame.
_COMPRESSED_FRAME_BYTES_MAX: Final = limits.DECOMPRESSED_BYTES_MAX + (limits.DECOMPRESSED_BYTES_MAX >> 7) + 1024

_crc32c = google_crc32c.value
_extend_crc32c = google_crc32c.extend


class SnapshotInfo(NamedTuple):
    """Describes a snapshot file, which holds the state after the log entry (`index`, `term`).

    `size` is its decrypted size in bytes. `key_id` identifies its encryption key, and is 0 if it is not encrypted.
    """

    # This field shadows tuple.index, which is never used on a snapshot.
    index: int  # type: ignore[assignment]
    term: int
    size: int
    path: str
    configuration: Configuration
    key_id: int = PLAIN


def has_snapshot(disk: Disk, directory: str) -> bool:
    """Whether `directory` exists and holds a finished snapshot."""
    return bool(snapshot_paths(disk, directory))


def snapshot_paths(disk: Disk, directory: str) -> list[str]:
    """The finished snapshots in `directory`, oldest first. The directory need not exist."""
    names = disk.list(directory) if disk.exists(directory) else []
    return [os.path.join(directory, name) for name in names if name.endswith(_SUFFIX)]


def check_snapshot(
    disk: Disk, path: str, vault: Vault = NO_KEYS, on_frame: Callable[[], None] = lambda: None
) -> SnapshotInfo:
    """Read the whole snapshot at `path` and verify its checksums. Raises CorruptData and WrongKey."""
    file, key_id = open_decrypted(disk, path, vault)
    try:
        for _ in _read_frames(file, path, unpack=False):
            on_frame()
        return _read_info(file, path, key_id)
    finally:
        file.close()


def read_snapshot_header(disk: Disk, path: str, vault: Vault = NO_KEYS) -> SnapshotInfo:
    """Read only the header of the snapshot at `path`. Raises CorruptData and WrongKey."""
    file, key_id = open_decrypted(disk, path, vault)
    try:
        return _read_info(file, path, key_id)
    finally:
        file.close()


def read_snapshot(disk: Disk, path: str, vault: Vault = NO_KEYS) -> Generator[bytes]:
    """Yield the decompressed frames (blocks of data) of the snapshot at `path`, verifying each checksum.

    Raises CorruptData and WrongKey.
    """
    file, _ = open_decrypted(disk, path, vault)
    return _read_frames_and_close(file, path)


class SnapshotStore:
    """The snapshots in `directory`. Only the newest is kept; new ones are encrypted with the vault's active key."""

    def __init__(self, disk: Disk, directory: str, vault: Vault = NO_KEYS) -> None:
        self._vault = vault
        self._disk = disk
        self._directory = directory

        self._lock = threading.Lock()  # held while `_latest` is replaced, or its file is opened
        self._opened = False  # whether the directory has been read; methods call `latest` first to ensure that
        self._latest: SnapshotInfo | None = None
        self._damaged: SnapshotInfo | None = None  # the last one found damaged; it counts only while it is `_latest`
        self._temporary_keys: dict[str, int] = {}  # the encryption key of each unfinished file, by path
        # Files that were renamed, but whose directory could not be synced. A restart may load one of them.
        self._unsynced: tuple[SnapshotInfo, ...] = ()

        self.request_verification: Callable[[], object] = lambda: None
        """Called on the event loop when the newest snapshot may be damaged. It should lead to `find_new_damage`."""
        self.checked_frames_total = 0
        """Grows while `check` makes progress."""
        self.writes_large_snapshot = False
        """Set while this node writes a large snapshot and removes the old one, which can delay syncs of the journal."""

    def latest(self) -> SnapshotInfo | None:
        """The newest snapshot, or None. Raises CorruptData.

        The first call verifies its checksums, and removes temporary files and older snapshots.
        """
        if not self._opened:  # later calls take no lock: the event loop must not wait for a writer's fsync
            with self._lock:
                if not self._opened:
                    self._latest = self._recover_latest()
                    self._opened = True
        return self._latest

    @property
    def is_damaged(self) -> bool:
        """Whether the newest snapshot is known to be damaged."""
        return self._damaged is not None and self._damaged is self._latest

    def find_new_damage(self) -> str | None:
        """Verify the newest snapshot, and describe any damage that was not known yet. It may run in another thread."""
        info = self.latest()
        if info is None or self.is_damaged:
            return None

        try:
            self.check(info.path)
        except CorruptData as error:
            problem = f"{error.problem} at offset {error.offset}"
        except OSError as error:
            if error.errno in _TRANSIENT_ERRNOS:
                return None  # the process lacks descriptors or memory, which says nothing about the file
            problem = str(error.strerror)
        else:
            return None

        self._damaged = info
        # If a newer snapshot has replaced the file meanwhile, the error means nothing, and `is_damaged` is false.
        return f"{info.path}: {problem}" if self.is_damaged else None

    def open_latest(self) -> tuple[SnapshotInfo, File] | None:
        """Open the newest snapshot for reading its plaintext. Returns its description and the file, or None.

        A snapshot that is known to be damaged counts as none. The file is opened under the store's lock, so that a
        concurrent writer cannot remove it first.
        """
        self.latest()
        with self._lock:
            if self._latest is None or self.is_damaged:
                return None
            file, _ = open_decrypted(self._disk, self._latest.path, self._vault)
            return self._latest, file

    def open_latest_raw(self) -> tuple[SnapshotInfo, File] | None:
        """Like `open_latest`, but the file and its size are as stored, without decryption."""
        self.latest()
        with self._lock:
            if self._latest is None or self.is_damaged:
                return None
            file = self._disk.open(self._latest.path)
            return self._latest._replace(size=file.size()), file

    @property
    def uses_active_key(self) -> bool:
        """Whether each snapshot that a restart may load is encrypted with the vault's active key.

        It is also true if there is no snapshot, or if the snapshot is unencrypted and no key is active.
        """
        return all(key_id == self._vault.active for key_id in self._stored_key_ids())

    @property
    def key_ids(self) -> list[int]:
        """The encryption key of each snapshot that a restart may load, or that is being written or received."""
        # They are read in the order of a snapshot's stages, so that none is missed while another thread finishes it.
        return [*self._temporary_keys.values(), *self._stored_key_ids()]

    def _stored_key_ids(self) -> list[int]:
        return [info.key_id for info in (*self._unsynced, self.latest()) if info is not None]

    def free_bytes(self) -> int:
        """The free space of the disk that holds the snapshots. Raises OSError."""
        return self._disk.free_bytes(self._directory)

    def writer(self, index: int, term: int, configuration: Configuration) -> SnapshotWriter:
        """Begin a snapshot of this node's own state. Raises StorageFull."""
        file, path, key_id = self._create_temporary(index, term, "own")
        info = SnapshotInfo(index, term, size=0, path="", configuration=configuration, key_id=key_id)
        return SnapshotWriter(self, self._disk, file, path, info)

    def incoming(self, index: int, term: int, size: int) -> IncomingSnapshot:
        """Begin to receive a snapshot of `size` bytes. Raises StorageFull if there is no room for all of it."""
        file, path, _ = self._create_temporary(index, term, "received")
        incoming = IncomingSnapshot(self, self._disk, file, path, index, term, size)
        incoming.allocate()
        return incoming

    def frames(self, info: SnapshotInfo) -> Generator[bytes]:
        """Yield the decompressed frames of the snapshot `info`, verifying each checksum. Raises CorruptData."""

        def report_errors_of(frames: Iterator[bytes]) -> Generator[bytes]:
            with self._request_verification_on_error():
                yield from frames

        # This method is no generator itself, so that the file is opened now, before a newer snapshot can replace it.
        with self._request_verification_on_error():
            return report_errors_of(self.read(info.path))

    @contextmanager
    def _request_verification_on_error(self) -> Iterator[None]:
        try:
            yield
        except CorruptData, OSError:
            self.request_verification()
            raise

    def read(self, path: str) -> Generator[bytes]:
        """Yield the decompressed frames of the snapshot file at `path`, verifying each checksum."""
        return read_snapshot(self._disk, path, self._vault)

    def _recover_latest(self) -> SnapshotInfo | None:
        if not self._disk.exists(self._directory):
            self._disk.mkdir(self._directory)
            self._disk.sync_dir(os.path.dirname(self._directory) or ".")

        # Make durable any rename that an earlier process did not sync before it died.
        self._disk.sync_dir(self._directory)
        for name in self._disk.list(self._directory):
            if name.endswith(_TEMPORARY_SUFFIX):
                self._disk.remove(os.path.join(self._directory, name))

        names = self._snapshot_file_names()
        if not names:
            return None
        info = self.check(os.path.join(self._directory, names[-1]))
        if self.final_path(info.index, info.term) != info.path:
            raise CorruptData(
                info.path, 0, f"it holds entry {info.index} of term {info.term}, unlike its name", CORRUPTION_ADVICE
            )
        self._remove_older(names[-1])
        return info

    def check(self, path: str) -> SnapshotInfo:
        """Read the whole snapshot at `path` and verify its checksums. Raises CorruptData."""
        return check_snapshot(self._disk, path, self._vault, self._count_frame)

    def _count_frame(self) -> None:
        self.checked_frames_total += 1

    def header(self, path: str) -> SnapshotInfo:
        """Read only the header of the snapshot at `path`. Raises CorruptData."""
        return read_snapshot_header(self._disk, path, self._vault)

    def put(self, temporary: str, info: SnapshotInfo) -> SnapshotInfo:
        """Rename the finished snapshot file `temporary` to its final name, and return the newest snapshot.

        The file must be synced and verified. It is deleted instead if the store already has a newer snapshot, or an
        intact one with the same index, term and encryption key.
        """
        self.latest()
        with self._lock:
            stored = self._latest
            if stored is not None and not self._replaces(info, stored):
                self._disk.remove(temporary)
                return stored

            for failed in self._unsynced:
                if failed.path > info.path and self._disk.exists(failed.path):
                    self._disk.remove(failed.path)  # a restart would prefer it to this one

            self._disk.rename(temporary, info.path)
            if info not in self._unsynced:
                self._unsynced += (info,)
            self._disk.sync_dir(self._directory)  # before older ones are removed, or a crash could leave none
            self._latest = info
            self._unsynced = ()
        self._remove_older(os.path.basename(info.path))  # without the lock: this takes up to a second for each GiB
        return info

    def _replaces(self, new: SnapshotInfo, stored: SnapshotInfo) -> bool:
        new_end = EntryId(new.index, new.term)
        stored_end = EntryId(stored.index, stored.term)
        if new_end != stored_end:
            return new_end > stored_end  # the log may no longer reach back to an older snapshot
        return self.is_damaged or any(old.key_id != new.key_id for old in (*self._unsynced, stored))

    def discard(self, temporary: str) -> None:
        """Remove a temporary file, unless it has been renamed."""
        self._temporary_keys.pop(temporary, None)
        if self._disk.exists(temporary):
            self._disk.remove(temporary)

    def final_path(self, index: int, term: int) -> str:
        """The path of the finished snapshot that ends with the log entry (`index`, `term`)."""
        return os.path.join(self._directory, f"{index:020d}-{term:020d}{_SUFFIX}")

    def _snapshot_file_names(self) -> list[str]:
        return sorted(name for name in self._disk.list(self._directory) if name.endswith(_SUFFIX))

    def _remove_older(self, newest: str) -> None:
        for name in self._snapshot_file_names():
            if name < newest:
                with suppress(FileNotFoundError):  # removed by a concurrent `put`
                    self._disk.remove(os.path.join(self._directory, name))

    @reporting_full_disk("a snapshot")
    def _create_temporary(self, index: int, term: int, origin: str) -> tuple[File, str, int]:
        """Create the file of an unfinished snapshot. Returns it with its path and the id of its encryption key."""
        self.latest()
        path = f"{self.final_path(index, term)}.{origin}{_TEMPORARY_SUFFIX}"
        self.discard(path)
        file, key_id = create_encrypted(self._disk, path, self._vault)
        self._temporary_keys[path] = key_id
        return file, path, key_id


class _TemporarySnapshot:
    """A temporary snapshot file. After `commit` or `abort` it accepts no writes."""

    def __init__(self, store: SnapshotStore, disk: Disk, file: File, path: str) -> None:
        self._store = store
        self._disk = disk
        self._path = path
        self._file: File | None = file  # None after `commit` or `abort`
        self._output = LargeFileWriter(disk, path, file)
        self._is_unlinked = False

    def abort(self) -> None:
        """Remove the temporary file. Does nothing after `commit`.

        It often follows a disk error, which a second one must not hide. The next start removes a file that is left.
        """
        if self._file is None:
            return
        self.unlink()  # first, so that closing frees the blocks: `OsFile.close` leaves that to a thread
        with suppress(OSError):
            self._close()

    def unlink(self) -> None:
        """Remove the file's name. This is safe while another thread uses the file. `abort` must follow."""
        if not self._is_unlinked:
            self._is_unlinked = True
            with suppress(OSError):
                self._store.discard(self._path)

    def _append(self, data: bytes) -> None:
        self._require_open_file()
        self._output.append(data)

    def _sync(self) -> None:
        self._require_open_file()
        self._output.finish()

    def _close(self) -> None:
        file = self._require_open_file()
        self._file = None  # a failed close releases the descriptor too, and another file may get its number
        file.close()

    def _require_open_file(self) -> File:
        if self._file is None:
            raise ValueError("this snapshot was committed or aborted")
        return self._file

    def _finish(self, info: SnapshotInfo) -> SnapshotInfo:
        self._sync()
        try:
            self._close()
            return self._store.put(self._path, info)
        finally:
            self._store.discard(self._path)


class SnapshotWriter(_TemporarySnapshot):
    """Writes a snapshot of this node's own state, frame by frame."""

    def __init__(self, store: SnapshotStore, disk: Disk, file: File, path: str, info: SnapshotInfo) -> None:
        """Use `SnapshotStore.writer` instead of calling this."""
        super().__init__(store, disk, file, path)
        index = info.index
        term = info.term
        self._info = info._replace(path=store.final_path(index, term))
        self._frames = 0
        self._crc = 0  # the checksum of everything written so far
        self._has_trailer = False

        configuration = msgpack.packb(info.configuration.as_wire())
        length = _PREAMBLE.size + _HEADER.size + len(configuration)
        fixed = _HEADER.pack(FORMAT_VERSION, 0, 0, index, term)  # no flags, and no key id
        checksummed = struct.pack("<I", length) + fixed + configuration
        try:
            self._write(MAGIC + _CRC.pack(_crc32c(checksummed)) + checksummed)
        except OSError, StorageFull:
            self.abort()  # the caller gets no writer to abort
            raise

    def add(self, frame: bytes) -> None:
        """Append a frame of 1 to DECOMPRESSED_BYTES_MAX bytes.

        Raises StorageFull, after which the caller must `abort`.
        """
        if not 0 < len(frame) <= limits.DECOMPRESSED_BYTES_MAX:
            raise ValueError(f"a frame of {len(frame)} bytes")
        stored = lz4.frame.compress(frame)
        sizes = _FRAME_SIZES.pack(len(stored), len(frame))
        crc = _extend_crc32c(_crc32c(sizes), stored)
        self._write(_CRC.pack(crc) + sizes + stored)
        self._frames += 1

    @reporting_full_disk("a snapshot")
    def read_back(self) -> Generator[bytes]:
        """End the file, and read its frames again, so that they can be checked before `commit`.

        Raises StorageFull and OSError, and the frames raise CorruptData.
        """
        self._write_trailer()
        self._sync()  # writes the last chunk of an encrypted file
        return self._store.read(self._path)

    @reporting_full_disk("a snapshot")
    def commit(self) -> SnapshotInfo:
        """Sync the snapshot, give it its final name and remove older ones. Raises StorageFull and OSError."""
        self._write_trailer()
        try:
            return self._finish(self._info._replace(size=self._output.size))
        finally:
            self._store.writes_large_snapshot = False

    def abort(self) -> None:
        """Remove the temporary file. Does nothing after `commit`."""
        self._store.writes_large_snapshot = False
        super().abort()

    def _write_trailer(self) -> None:
        if not self._has_trailer:
            size = self._output.size + _TRAILER_BYTES
            # Sizes of 0 tell the trailer from a frame.
            checksummed = _FRAME_SIZES.pack(0, 0) + _TRAILER.pack(self._frames, size, self._crc)
            self._write(_CRC.pack(_crc32c(checksummed)) + checksummed)
            self._has_trailer = True

    @reporting_full_disk("a snapshot")
    def _write(self, data: bytes) -> None:
        self._store.writes_large_snapshot = self._output.size >= limits.SNAPSHOT_UNSYNCED_BYTES_MAX
        self._append(data)
        self._crc = _extend_crc32c(self._crc, data)


class IncomingSnapshot(_TemporarySnapshot):
    """A snapshot that is being received from another node, and written sequentially to a temporary file.

    Every step can raise StorageFull, after which the caller must `abort`.
    """

    def __init__(
        self, store: SnapshotStore, disk: Disk, file: File, path: str, index: int, term: int, size: int
    ) -> None:
        """Use `SnapshotStore.incoming` instead of calling this."""
        super().__init__(store, disk, file, path)
        self._index = index
        self._term = term
        self._size = size
        self._verified: SnapshotInfo | None = None  # set once `frames` has been read to its end

    @property
    def offset(self) -> int:
        """The number of bytes received, which is the offset of the next write."""
        return self._output.size

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have been written."""
        return self.offset == self._size

    @reporting_full_disk("a snapshot")
    def allocate(self) -> None:
        """Allocate disk space for the whole file. If there is none, aborts the snapshot and raises StorageFull."""
        try:
            self._require_open_file().allocate(self._size)
        except OSError:
            self.abort()
            raise

    @reporting_full_disk("a snapshot")
    def write(self, offset: int, data: bytes) -> None:
        """Add `data`. Raises ValueError unless `offset` is the current end and `data` fits the announced size."""
        if offset != self.offset or offset + len(data) > self._size:
            raise ValueError(f"{len(data)} bytes at {offset}: {self.offset} of {self._size} are here")
        self._append(data)

    @reporting_full_disk("a snapshot")
    def frames(self) -> Generator[bytes]:
        """Sync the complete snapshot, and yield its decompressed frames, verifying each checksum."""
        self._sync()  # writes the last chunk of an encrypted file
        return self._read_and_verify()

    def _read_and_verify(self) -> Generator[bytes]:
        yield from self._store.read(self._path)
        self._verified = self._store.header(self._path)

    @reporting_full_disk("a snapshot")
    def commit(self) -> SnapshotInfo:
        """Give the snapshot its final name. If it is damaged, removes the file and raises CorruptData.

        This is quick once `frames` has been read to its end. Otherwise the file is synced and verified first.
        """
        try:
            if not self.is_complete:
                raise CorruptData(self._path, self.offset, "the snapshot was not received to its end", "Send it again.")
            self._sync()
            info = self._verified or self._store.check(self._path)
            if (info.index, info.term) != (self._index, self._term):
                problem = f"it holds entry {info.index} of term {info.term}, not what was announced"
                raise CorruptData(self._path, 0, problem, "Send it again.")
        except CorruptData:
            self.abort()
            raise

        with ExitStack() as open_files:
            # Removing the previous snapshot takes no time while it is open. `OsFile.close` then frees it in a thread.
            if (previous := self._store.latest()) is not None:
                with suppress(OSError):
                    previous_file = self._disk.open(previous.path)
                    open_files.callback(previous_file.close)
            return self._finish(info._replace(path=self._store.final_path(self._index, self._term)))


def _read_info(file: File, path: str, key_id: int) -> SnapshotInfo:
    index, term, configuration, _ = _read_header(file, path)
    return SnapshotInfo(index, term, file.size(), path, configuration, key_id)


def _read_header(file: File, path: str) -> tuple[int, int, Configuration, bytes]:
    """Read a snapshot's header. Returns its index, its term, its configuration and the raw header bytes."""
    data = file.pread(_HEADER_BYTES_MAX, 0)
    if data[: len(MAGIC)] != MAGIC:
        raise CorruptData(path, 0, "this does not begin like a snapshot", CORRUPTION_ADVICE)
    fixed_fields_end = _PREAMBLE.size + _HEADER.size
    if len(data) < fixed_fields_end:
        raise CorruptData(path, len(data), "the file ends within its header", CORRUPTION_ADVICE)

    _, crc, length = _PREAMBLE.unpack_from(data)
    crc_end = len(MAGIC) + _CRC.size
    is_length_possible = fixed_fields_end <= length <= len(data)
    if not is_length_possible or _crc32c(data[crc_end:length]) != crc:
        raise CorruptData(path, len(MAGIC), "the snapshot's header has a wrong checksum", CORRUPTION_ADVICE)

    version, flags, key_id, index, term = _HEADER.unpack_from(data, _PREAMBLE.size)
    if version != FORMAT_VERSION or flags or key_id:
        problem = f"format version {version}, flags {flags}, key {key_id} are not known here"
        raise NewerFormat(path, _PREAMBLE.size, problem, _NEWER_VERSION_ADVICE)

    try:
        configuration = Configuration.from_wire(msgpack.unpackb(data[fixed_fields_end:length]))
    except (ValueError, msgpack.UnpackException) as error:
        problem = f"the snapshot's header is malformed: {error}"
        raise CorruptData(path, _PREAMBLE.size, problem, CORRUPTION_ADVICE) from error
    return index, term, configuration, data[:length]


def _read_frames(file: File, path: str, *, unpack: bool) -> Iterator[bytes]:
    """Yield each frame after verifying it, then verify the trailer. Without `unpack`, frames stay compressed."""
    size = file.size()
    *_, head = _read_header(file, path)
    offset = len(head)
    frame_count = 0
    file_crc = _crc32c(head)

    while True:
        frame_header = file.pread(_FRAME_HEADER.size, offset)
        if len(frame_header) < _FRAME_HEADER.size:
            raise CorruptData(path, offset, "the file ends without its trailer", CORRUPTION_ADVICE)
        crc, stored_size, plain_size = _FRAME_HEADER.unpack(frame_header)
        if not stored_size:
            break  # this is the trailer

        too_large = stored_size > _COMPRESSED_FRAME_BYTES_MAX or plain_size > limits.DECOMPRESSED_BYTES_MAX
        if offset + len(frame_header) + stored_size > size or too_large:
            raise CorruptData(path, offset, "a frame reaches beyond the end, or is too large", CORRUPTION_ADVICE)
        body = file.pread(stored_size, offset + len(frame_header))
        if _extend_crc32c(_crc32c(frame_header[_CRC.size :]), body) != crc:
            raise CorruptData(path, offset, "a frame has a wrong checksum", CORRUPTION_ADVICE)

        file_crc = _extend_crc32c(_extend_crc32c(file_crc, frame_header), body)
        frame_count += 1
        if unpack:
            yield _decompress_frame(body, plain_size, path, offset)
        else:
            yield body
        offset += len(frame_header) + stored_size

    _verify_trailer(file, path, offset, frame_header, expected=(frame_count, size, file_crc))


def _verify_trailer(file: File, path: str, offset: int, frame_header: bytes, expected: tuple[int, int, int]) -> None:
    """Raise CorruptData unless the trailer, which begins with `frame_header` at `offset`, has the `expected` fields."""
    crc, _, plain_size = _FRAME_HEADER.unpack(frame_header)
    trailer = file.pread(_TRAILER.size, offset + len(frame_header))
    if len(trailer) < _TRAILER.size or _extend_crc32c(_crc32c(frame_header[_CRC.size :]), trailer) != crc:
        raise CorruptData(path, offset, "the trailer has a wrong checksum", CORRUPTION_ADVICE)
    if _TRAILER.unpack(trailer) != expected or plain_size != 0:
        raise CorruptData(
            path, offset, "the trailer does not fit the frames before it, or the file's size", CORRUPTION_ADVICE
        )


def _read_frames_and_close(file: File, path: str) -> Generator[bytes]:
    try:
        yield from _read_frames(file, path, unpack=True)
    finally:
        file.close()


def _decompress_frame(body: bytes, plain_size: int, path: str, offset: int) -> bytes:
    try:
        frame = lz4.frame.LZ4FrameDecompressor().decompress(body, max_length=plain_size)
    except RuntimeError as error:
        raise CorruptData(path, offset, f"a frame cannot be unpacked: {error}", CORRUPTION_ADVICE) from error
    if len(frame) != plain_size:
        raise CorruptData(path, offset, f"a frame unpacks to {len(frame)} bytes, not {plain_size}", CORRUPTION_ADVICE)
    return frame
