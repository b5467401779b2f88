"""The audit log: each request with its user and outcome, as JSON lines in rotated files.

It holds keys, names, addresses and outcomes, but no values or secrets. It never blocks the event loop: a thread writes
the entries from a bounded queue, and entries that do not fit or cannot be written are counted. It is not synced.

At AUDIT_FILE_BYTES_MAX, `path` is renamed to `path.1`, that to `path.2`, and so on, up to AUDIT_FILES_MAX files.
"""

import contextlib
import json
import os
import queue
import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import structlog

from kvstore import limits

log = structlog.get_logger("kvstore.audit")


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
        self._waiting: queue.Queue[dict[str, Any] | None] = queue.Queue(limits.AUDIT_WAITING_MAX)
        self._file = self._open()  # fails before the node serves
        self._size = self._file.tell()
        self._failure_logged = False
        self._thread = threading.Thread(target=self._write, name="audit", daemon=True)
        self._thread.start()

    def note(self, *, keys: Sequence[bytes] = (), **entry: Any) -> None:
        record = {"time": datetime.now(UTC).isoformat(timespec="milliseconds"), "node": self._node, **entry}
        if keys:
            record["keys"] = [_shown(key) for key in keys[: limits.AUDIT_KEYS_MAX]]
            if len(keys) > limits.AUDIT_KEYS_MAX:
                record["keys_total"] = len(keys)
        try:
            self._waiting.put_nowait(record)
        except queue.Full:
            self.lost_total += 1

    def close(self) -> None:
        """Write the queued entries and stop, within a few seconds."""
        with contextlib.suppress(queue.Full):
            self._waiting.put(None, timeout=1.0)
        self._thread.join(timeout=2.0)

    # -- the thread

    def _write(self) -> None:
        while (entry := self._waiting.get()) is not None:
            line = json.dumps(entry, ensure_ascii=True).encode() + b"\n"
            try:
                if self._size + len(line) > limits.AUDIT_FILE_BYTES_MAX and self._size:
                    self._rotate()
                self._file.write(line)
                if self._waiting.empty():
                    self._file.flush()
                self._size += len(line)
                self.written_total += 1
                self._failure_logged = False
            except (OSError, ValueError) as error:
                self.lost_total += 1
                if not self._failure_logged:
                    log.error("audit_log_failed", file=self._path, error=str(error))
                    self._failure_logged = True
                with contextlib.suppress(OSError, ValueError):
                    self._file.close()
                with contextlib.suppress(OSError):
                    self._file = self._open()
                    self._size = self._file.tell()
        with contextlib.suppress(OSError, ValueError):
            self._file.close()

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


def _shown(key: bytes) -> str:
    head = key[: limits.AUDIT_KEY_BYTES_MAX]
    return head.decode("utf-8", "backslashreplace") + ("..." if len(key) > len(head) else "")
