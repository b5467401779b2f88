"""A log handler for pipes, sockets and terminals, whose reader may hang: it drops lines instead of blocking."""

import logging
import os
import select
import threading
from collections import deque
from collections.abc import Callable

from kvstore import limits


class DroppingHandler(logging.Handler):
    """Writes to a file descriptor from a daemon thread, through a bounded queue.

    `on_resume` is called in that thread with the number of lines that were dropped, once the queue is empty again.
    """

    def __init__(self, descriptor: int, on_resume: Callable[[int], None]) -> None:
        super().__init__()
        self.dropped_total = 0
        self._descriptor = descriptor
        self._on_resume = on_resume
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()  # the first one stays until it is written
        self._queued_bytes = 0
        self._unreported = 0
        self._closing = False
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line, or drop it if the queue is full."""
        try:
            line = (self.format(record) + "\n").encode(errors="backslashreplace")
        except Exception:
            self.handleError(record)
            return

        with self._changed:
            if self._queued_bytes >= limits.LOG_QUEUE_BYTES_MAX:
                self.dropped_total += 1
                self._unreported += 1
                return
            self._lines.append(line)
            self._queued_bytes += len(line)
            self._changed.notify_all()

    def close(self) -> None:
        """Wait a moment for the queued lines to be written. `logging` calls this at exit."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._lines, limits.LOG_CLOSE_S_MAX)
        super().close()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._closing)
                if not self._lines:
                    return
                line = self._lines[0]

            is_written = self._write(line)

            dropped = 0
            with self._changed:
                self._queued_bytes -= len(self._lines.popleft())
                if not is_written:
                    self.dropped_total += 1
                elif not self._lines:
                    dropped = self._unreported
                    self._unreported = 0
                self._changed.notify_all()

            if dropped:
                self._on_resume(dropped)

    def _write(self, line: bytes) -> bool:
        """False if the reader has closed its end."""
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]
            except BlockingIOError:  # another process has made the shared descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True
