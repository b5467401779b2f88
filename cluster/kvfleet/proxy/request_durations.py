"""The durations of the requests that this host's HAProxy has handled, from a copy of its access log.

HAProxy sends each log line to the agent as a datagram, without blocking. So lines are lost while the agent is stopped
or far behind.
"""

import asyncio
import os
import pwd
import re
import socket
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvfleet import limits
from kvfleet.proxy.haproxy import socket_path
from kvfleet.proxy.haproxy_config import LOG_SOCKET
from kvstore.telemetry.metrics import Seconds

# The host and the path are quoted, and their quotes escaped, so a client cannot forge the fields after them.
_ACCESS_LOG_LINE: Final = re.compile(
    rb'\S+ \S+ (\S+) (?:(?:"(?:[^"\\]|\\.)*+"|-) ){2}status=(-?\d+) bytes=\S+ ms=\+?(\d+) service=(\S+) '
)
_KNOWN_HTTP_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_VALID_HTTP_STATUSES: Final = range(100, 600)
_DURATION_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_LINES_PER_READ_MAX: Final = 256
_CATCH_ALL_LABEL: Final = "other"


class RequestDurations:
    """Histograms of request durations by service, method and status, for the services in `routed`."""

    def __init__(self, routed: Container[str]) -> None:
        self.histograms: dict[tuple[str, ...], Seconds] = {}
        self._routed = routed
        self._socket: socket.socket | None = None

    def listen(self, directory: Path, user: str) -> None:
        """Start receiving log lines from HAProxy. `user` is the user that its workers run as; "" means the agent's own
        user. Raises OSError.
        """
        (directory / LOG_SOCKET).unlink(missing_ok=True)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        with socket_path(directory, LOG_SOCKET) as path:
            self._socket.bind(path)
        os.chmod(directory / LOG_SOCKET, 0o600)
        if user:
            os.chown(directory / LOG_SOCKET, pwd.getpwnam(user).pw_uid, -1)
        asyncio.get_running_loop().add_reader(self._socket, self._receive_log_lines, self._socket)

    def close(self) -> None:
        """Stop receiving log lines. Idempotent."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def observe(self, line: bytes) -> None:
        """Count one line of the access log; ignore HAProxy's other messages."""
        if (match := _ACCESS_LOG_LINE.match(line)) is None:
            return
        method, status, milliseconds, service = (field.decode("latin-1") for field in match.groups())
        if service not in self._routed or status == "101":  # the duration of a WebSocket is not a latency
            return

        labels = (
            service,
            method if method in _KNOWN_HTTP_METHODS else _CATCH_ALL_LABEL,
            status if int(status) in _VALID_HTTP_STATUSES else _CATCH_ALL_LABEL,
        )
        if labels not in self.histograms and len(self.histograms) >= limits.FLEET_PROXY_SERIES_MAX:
            labels = service, _CATCH_ALL_LABEL, _CATCH_ALL_LABEL

        if labels not in self.histograms:
            self.histograms[labels] = Seconds(_DURATION_BUCKETS_S)
        self.histograms[labels].observe(int(milliseconds) / 1000)

    def _receive_log_lines(self, source: socket.socket) -> None:
        with suppress(BlockingIOError):
            for _ in range(_LINES_PER_READ_MAX):
                self.observe(source.recv(limits.FLEET_PROXY_LINE_BYTES_MAX))
