"""The audit log: each request with its user and outcome, as JSON lines in rotated files.

It holds keys, names, addresses and outcomes, but no values or secrets. It never blocks the event loop: a thread writes
the entries in batches from a bounded queue, and entries that do not fit or cannot be written are counted. It is not
synced.

At AUDIT_FILE_BYTES_MAX, `path` is renamed to `path.1`, that to `path.2`, and so on, up to AUDIT_FILES_MAX files.
"""

import contextlib
import json
import os
import threading
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final

import msgspec
import structlog

from kvstore import limits

log = structlog.get_logger("kvstore.audit")

# Waking the thread costs more than an entry does. So it waits this long for more entries, or until there are this many.
_BATCH_S: Final = 0.05
_BATCH_ENTRIES: Final = 1_024
_CLOSE_S_MAX: Final = 5.0


class AuditSink:
    """Takes audit entries. `kinds`: the kinds of requests to log (`audit_kinds`)."""

    def __init__(self, kinds: Sequence[str]) -> None:
        self.kinds = frozenset(kinds)
        self.lost_total = 0

    def wants(self, kind: str | None, *, refused: bool) -> bool:
        """Whether a request of this kind is logged. `refused`: it failed authentication or authorization."""
        return kind in self.kinds or (refused and "refused" in self.kinds)

    def note(self, *, keys: Sequence[bytes] = (), **entry: Any) -> None:
        """Queue an entry that `wants` has accepted. Never blocks."""
        raise NotImplementedError


class AuditLog(AuditSink):
    """Writes the entries to `path`. Raises OSError if the file is not writable."""

    def __init__(self, path: str, kinds: Sequence[str], node: str) -> None:
        super().__init__(kinds)
        self.written_total = 0
        self._path = path
        self._node = node

        self._waiting: deque[bytes] = deque()
        self._batch_begun = threading.Event()
        self._batch_complete = threading.Event()
        self._closing = False

        self._file = self._open()  # fails before the node serves
        self._size = self._file.tell()
        self._failure_logged = False
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def note(self, *, keys: Sequence[bytes] = (), **entry: Any) -> None:
        waiting = len(self._waiting)
        if waiting >= limits.AUDIT_WAITING_MAX:
            self.lost_total += 1
            return

        now_ms = time.time_ns() // 1_000_000
        record = {"time": _time_text(now_ms), "node": self._node, **entry}
        if keys:
            record["keys"] = list(map(key_text, keys[: limits.AUDIT_KEYS_MAX]))
            if len(keys) > limits.AUDIT_KEYS_MAX:
                record["keys_total"] = len(keys)

        self._waiting.append(_line(record))
        if not self._batch_begun.is_set():
            self._batch_begun.set()
        if waiting == _BATCH_ENTRIES:
            self._batch_complete.set()

    def close(self) -> None:
        """Write the queued entries and stop, within a few seconds."""
        self._closing = True
        self._batch_begun.set()
        self._batch_complete.set()
        self._thread.join(_CLOSE_S_MAX)

    # -- the thread

    def _run(self) -> None:
        closing = False
        while not closing:
            self._batch_begun.wait()
            self._batch_complete.wait(_BATCH_S)
            self._batch_begun.clear()
            self._batch_complete.clear()

            closing = self._closing  # read before the queue, which then has every entry that preceded `close`
            lines = [self._waiting.popleft() for _ in range(len(self._waiting))]
            while lines:
                handled = self._write_some(lines)
                del lines[:handled]

        with contextlib.suppress(OSError, ValueError):
            self._file.close()

    def _write_some(self, lines: list[bytes]) -> int:
        """Writes the first lines, as many as fit into one file. Returns how many are now written or lost."""
        try:
            if self._size and self._size + len(lines[0]) > limits.AUDIT_FILE_BYTES_MAX:
                self._rotate()
            line_ends = list(accumulate(map(len, lines)))
            count = max(1, bisect_right(line_ends, limits.AUDIT_FILE_BYTES_MAX - self._size))
            self._size += self._file.write(b"".join(lines[:count]))
            self._file.flush()
        except (OSError, ValueError) as error:
            self.lost_total += len(lines)
            self._reopen_after(error)
            return len(lines)

        self.written_total += count
        self._failure_logged = False
        return count

    def _reopen_after(self, error: Exception) -> None:
        if not self._failure_logged:
            log.error("audit_log_failed", file=self._path, error=str(error))
            self._failure_logged = True
        with contextlib.suppress(OSError, ValueError):
            self._file.close()
        with contextlib.suppress(OSError):
            self._file = self._open()
            self._size = self._file.tell()

    def _open(self) -> Any:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        file = os.fdopen(descriptor, "ab")
        file.seek(0, os.SEEK_END)
        return file

    def _rotate(self) -> None:
        self._file.close()
        for number in range(limits.AUDIT_FILES_MAX - 1, 0, -1):
            older = f"{self._path}.{number}"
            newer = self._path if number == 1 else f"{self._path}.{number - 1}"
            if os.path.exists(newer):
                os.replace(newer, older)
        self._file = self._open()
        self._size = 0


@lru_cache(maxsize=1)
def _time_text(ms: int) -> str:
    return f"{_second_text(ms // 1000)}.{ms % 1000:03}+00:00"


@lru_cache(maxsize=1)
def _second_text(seconds: int) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}"


def _line(record: dict[str, Any]) -> bytes:
    """`record` as a line of ASCII. msgspec is several times as fast as `json`, but cannot escape other characters."""
    try:
        line = msgspec.json.format(msgspec.json.encode(record), indent=0)
        if line.isascii():
            return line + b"\n"
    except UnicodeEncodeError:  # a lone surrogate
        pass
    return json.dumps(record).encode() + b"\n"


def key_text(key: bytes) -> str:
    """A key as the log shows it. A long one is truncated."""
    if len(key) > limits.AUDIT_KEY_BYTES_MAX:
        key = key[: limits.AUDIT_KEY_BYTES_MAX] + b"..."
    return key.decode("utf-8", "backslashreplace")
