"""Output that does not wait for a slow reader.

All pages of a list or an export are read at one revision, which a busy store keeps only for seconds unless the next
page is requested. So a thread writes the output, and what the reader has not taken yet waits in memory, and beyond that
in an encrypted temporary file.

A command that is killed must not leave output that ends with a complete line of JSON (`exporter.JsonLines`). So no
write ends there unless the caller's does, and each is small enough for a pipe to take it whole or not at all.
"""

import io
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Buffer, Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import TYPE_CHECKING, BinaryIO, Final

from kvcli import output

if TYPE_CHECKING:
    from kvcli.transfer.overflow_file import OverflowFile

_CHUNK_BYTES: Final = 64 << 10
_MEMORY_BYTES_MAX: Final = 16 << 20
# A reader that is faster than this, such as a compressor, sets the pace, and so needs no file.
_READER_BYTES_PER_S_MIN: Final = 8 << 20


@contextmanager
def spooled(file: BinaryIO) -> Iterator[BinaryIO]:
    """An output that is passed on to `file`. The block ends once all of it is written. Raises OSError."""
    if not _has_reader(file):
        yield file
        return

    file.flush()
    spool = _Spool(file.fileno())
    buffered = io.BufferedWriter(spool, _CHUNK_BYTES)

    def finish() -> None:
        buffered.flush()
        spool.drain()

    try:
        yield buffered
    except Exception:  # unlike an interrupt, a failure lets the reader have the output so far
        with suppress(OSError):
            finish()
        raise
    else:
        finish()
    finally:
        spool.close()


@contextmanager
def spooled_stdout() -> Iterator[None]:
    """In the block, standard output is `spooled`."""
    if not _has_reader(sys.stdout.buffer):
        yield
        return

    output.flush()
    with spooled(sys.stdout.buffer) as file:
        text = io.TextIOWrapper(file, write_through=True)  # it closes `file` when it is freed, so it has a name
        with redirect_stdout(text):
            yield


def _has_reader(file: BinaryIO) -> bool:
    """Whether a write to `file` may have to wait for another program."""
    try:
        mode = os.fstat(file.fileno()).st_mode
    except io.UnsupportedOperation:  # it is in memory
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or file.isatty()


class _Spool(io.RawIOBase):
    """Writes to `descriptor` in a thread. An error there is raised by the next `write` or `drain`."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._changed = threading.Condition()  # guards the next four
        self._chunks: deque[tuple[Callable[[], bytes], int]] = deque()  # a function that gives each, and its memory
        self._memory_bytes = 0
        self._error: OSError | None = None
        self._overflow: OverflowFile | None = None

        # A daemon, because a reader that never reads must not keep an interrupted command alive.
        threading.Thread(target=self._send_chunks, name="spool", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Buffer) -> int:
        chunk = _head(memoryview(data), _CHUNK_BYTES)
        with self._changed:
            while not self._wait_for(self._has_room, len(chunk) / _READER_BYTES_PER_S_MIN):
                with suppress(OSError):  # without room on the disk, the reader sets the pace
                    self._append(self._stored(chunk), memory_bytes=0)
                    return len(chunk)
                self._wait_for_one_chunk()
            self._append(lambda: chunk, memory_bytes=len(chunk))
        return len(chunk)

    def drain(self) -> None:
        """Waits until everything is written."""
        with self._changed:
            self._wait_for(lambda: not self._chunks)

    def close(self) -> None:
        """Drops what is not written yet."""
        with self._changed:
            super().close()
            if self._overflow is not None:
                self._overflow.close()
            self._changed.notify_all()

    def _has_room(self) -> bool:
        return self._memory_bytes < _MEMORY_BYTES_MAX

    def _wait_for(self, condition: Callable[[], bool], timeout_s: float | None = None) -> bool:
        holds = self._changed.wait_for(lambda: self._error is not None or condition(), timeout_s)
        if self._error is not None:
            raise self._error
        return holds

    def _wait_for_one_chunk(self) -> None:
        """Waits until a chunk is written. That makes room in memory or in the file."""
        waiting = len(self._chunks)
        self._wait_for(lambda: len(self._chunks) < waiting)

    def _append(self, read: Callable[[], bytes], *, memory_bytes: int) -> None:
        self._chunks.append((read, memory_bytes))
        self._memory_bytes += memory_bytes
        self._changed.notify_all()

    def _stored(self, chunk: bytes) -> Callable[[], bytes]:
        """Writes `chunk` to the temporary file, and returns a function that reads it back. Raises OSError."""
        from kvcli.transfer.overflow_file import OverflowFile  # a slow import, which most output does not need

        if self._overflow is None:
            self._overflow = OverflowFile(_CHUNK_BYTES)
        return self._overflow.store(chunk)

    def _send_chunks(self) -> None:
        try:
            while self._send_chunk():
                pass
        except OSError as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _send_chunk(self) -> bool:
        """Waits for a chunk and writes it. Returns False once the spool is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._chunks or self.closed)
            if self.closed:
                return False
            read, memory_bytes = self._chunks[0]
            chunk = read()

        _write_all(self._descriptor, chunk)

        with self._changed:
            self._chunks.popleft()
            self._memory_bytes -= memory_bytes
            self._changed.notify_all()
        return True


def _write_all(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, _head(rest, select.PIPE_BUF)) :]


def _head(data: memoryview, bytes_max: int) -> bytes:
    """The first bytes of `data`, at most `bytes_max`. If more follow, they do not end where a JSON object may."""
    head = bytes(data[:bytes_max])
    if len(data) <= bytes_max:
        return head
    return head.rstrip(b"}\n") or head  # so many braces are within a value
