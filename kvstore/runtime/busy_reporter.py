"""Runs the busy reporter: a child process that tells the peers when this node is in a long turn of its event loop.

Some work cannot run in slices: an atomic write of half a million elements, the resize of a large dict, a full garbage
collection. The node sends no heartbeats meanwhile, and no thread could, because such work may hold the interpreter's
lock. `busy_reporter_child` is the child's program, and rule R17 (`kvstore.raft.rules`) says what its reports achieve.

The child gets a tick within each of its intervals, or new `Instructions` in place of a tick. It starts with the first
peer that understands reports. If it exits or stops reading, another one is started.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

import structlog

from kvstore import limits
from kvstore.raft.busy_reports import BusyReports
from kvstore.runtime import busy_reporter_child
from kvstore.runtime.busy_reporter_child import TICK, Instructions, read_main_thread
from kvstore.tls.certificates import ServerFiles
from kvstore.transport import framing
from kvstore.transport.peers import PeerTransport

# How often reports are sent.
BUSY_REPORTS_PER_TIMEOUT_MIN: Final = 5
BUSY_REPORT_INTERVAL_S_MAX: Final = 0.06
BUSY_TICKS_PER_INTERVAL: Final = 1.5  # above 1, so that a timer that is a little late causes no report
BUSY_REPORTER_RESTART_S: Final = 1.0

log = structlog.get_logger()


def report_interval_s(election_s_min: float) -> float:
    """The time between two reports. The first one of a long turn can take twice as long."""
    return min(election_s_min / BUSY_REPORTS_PER_TIMEOUT_MIN, BUSY_REPORT_INTERVAL_S_MAX)


class BusyReporter:
    """The node's side of the busy reporter. Use it on the event loop, which must run in the main thread.

    The owner calls `tick` every `tick_interval_s`, from `start` until `close`.
    """

    def __init__(
        self, reports: BusyReports, transport: PeerTransport, tls: ServerFiles | None, election_s_min: float
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._reports = reports
        self._transport = transport
        self._tls = None if tls is None else (tls.ca, tls.cert, tls.key, tls.version_min)
        self._interval_s = report_interval_s(election_s_min)
        self.tick_interval_s = self._interval_s / BUSY_TICKS_PER_INTERVAL

        self._child: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None  # None unless the child is running
        self._start_at_s = 0.0
        self._sent: object = None  # the report and the peers of the last instructions
        self._connected: dict[str, bool] = {}
        self.is_supported = read_main_thread(os.getpid()) is not None
        self.failures_total = 0

    def connections(self) -> dict[str, bool]:
        """For each connected peer that understands reports, whether it has accepted the child's connection.

        A peer is left out while the first attempt to connect is in progress.
        """
        peers = self._transport.reporter_addresses()
        return {name: self._connected[name] for name in peers if name in self._connected}

    def start(self) -> None:
        """Begin to report, unless the platform does not show whether a thread is running."""
        if not self.is_supported:
            log.warning("busy_reporter_unsupported", advice="it needs Linux's /proc; large writes can cause elections")
            return
        self._reports.on_change = self._notify_child  # a long turn may begin before the next tick
        self.tick()

    def close(self) -> None:
        """End the child."""
        self._kill_child()
        if self._child is not None:
            self._child.wait()

    def tick(self) -> None:
        """Tell the child that the event loop is turning. Start a child if none is running."""
        if self._channel is None and self.is_supported:
            is_reaped = self._child is None or self._child.poll() is not None
            if is_reaped and self._loop.time() >= self._start_at_s and self._transport.reporter_addresses():
                self._start_child()
        self._notify_child()

    def _start_child(self) -> None:
        self._start_at_s = self._loop.time() + BUSY_REPORTER_RESTART_S

        # Without site-packages (-S) it starts sooner and is smaller. The event loop's own way to start a process would
        # copy this one's page tables, which takes long with much data.
        command = [sys.executable, "-S", "-P", "-m", busy_reporter_child.__name__, str(os.getpid())]
        environment = os.environ | {"PYTHONPATH": str(Path(limits.__file__).parents[1])}
        try:
            self._channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with other_end:
                self._child = subprocess.Popen(
                    command, stdin=other_end.fileno(), stdout=subprocess.DEVNULL, env=environment, process_group=0
                )
        except OSError as error:
            self._on_failure(f"it cannot be started: {error}")
            return

        self._channel.setblocking(False)
        self._loop.add_reader(self._channel, self._read_status, self._channel)

    def _notify_child(self) -> None:
        if self._channel is None:
            return

        report = self._reports.own
        peers = self._transport.reporter_addresses()
        message = TICK
        if (report, peers) != self._sent:
            self._sent = (report, peers)
            frame = b"" if report is None else framing.encode_message(report)
            hello = framing.encode_greeting(self._transport.reporter_hello)
            message = json.dumps(Instructions(self._interval_s, self._tls, hello.hex(), frame.hex(), peers)).encode()

        try:
            self._channel.send(message)
        except BlockingIOError:
            self._on_failure("it has stopped reading")
        except OSError:
            self._on_failure("it has exited")

    def _read_status(self, channel: socket.socket) -> None:
        try:
            message = channel.recv(limits.BUSY_REPORTER_MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message:
            self._on_failure("it has exited")
            return

        peer, problem = json.loads(message)
        if problem is None:
            self._connected[peer] = True
        elif peer not in self._transport.reporter_addresses():  # the peer itself is down, and may come back
            self._connected.pop(peer, None)
        else:
            self._connected[peer] = False
            log.info("busy_reporter_disconnected", peer=peer, problem=problem)

    def _on_failure(self, problem: str) -> None:
        self.failures_total += 1
        if self.failures_total.bit_count() == 1:  # only the 1st, 2nd, 4th, 8th..., because it may fail every second
            log.warning("busy_reporter_failed", problem=problem, times=self.failures_total)
        self._kill_child()

    def _kill_child(self) -> None:
        if self._channel is not None:
            self._loop.remove_reader(self._channel)
            self._channel.close()
        if self._child is not None:
            self._child.kill()

        self._channel = None
        self._sent = None
        self._connected = dict.fromkeys(self._transport.reporter_addresses(), False)
