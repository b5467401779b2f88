"""The program of the busy reporter (`busy_reporter`). It runs without site-packages, so it can import no library.

Its argument is the node's pid, and its standard input a socket to the node. It keeps a connection to each peer's port.
After each interval without a tick, it sends them the node's report, provided that the node's main thread is computing.
So a node that is frozen, deadlocked or blocked on its disk is not reported. It exits when the node's socket closes.

Whenever the state of a connection changes, it sends the node `[peer, problem]`; the problem is null once connected.
"""

import json
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore import limits
from kvstore.transport.socket_options import tune

if TYPE_CHECKING:
    import ssl

TICK: Final = b"."


class Instructions(NamedTuple):
    """What the node sends as JSON. `hello` and `report` are frames in hex; an empty report is not sent.

    `tls` has the CA, certificate and key files and the lowest version. `peers` has numeric addresses by name.
    """

    interval_s: float
    tls: tuple[str, str, str, str] | None
    hello: str
    report: str
    peers: dict[str, tuple[str, int]]


class ThreadState(NamedTuple):
    """Whether a thread runs or waits for a processor, and a number that grows with its CPU time."""

    is_runnable: bool
    cpu_time: float


def read_main_thread(pid: int) -> ThreadState | None:
    """The state of the main thread of process `pid`, or None if the platform does not show it."""
    try:
        with open(f"/proc/{pid}/task/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # after the program's name, which may contain spaces
    except OSError:
        return None

    cpu_time = int(fields[11]) + int(fields[12])  # utime and stime of proc(5)
    # Most kernels also count nanoseconds, which show a thread that polls for the GIL. Adding two units is harmless,
    # because only the growth matters.
    with suppress(OSError), open(f"/proc/{pid}/task/{pid}/schedstat", "rb") as file:
        cpu_time += int(file.read().split()[0])
    return ThreadState(fields[0] == b"R", cpu_time)


class LongTurnDetector:
    """Decides when to report. The simulator runs it too."""

    def __init__(self, read_thread: Callable[[], ThreadState | None]) -> None:
        self._read_thread = read_thread
        self._previous: ThreadState | None = None

    def is_busy(self, *, has_ticked: bool) -> bool:
        """Called after each interval: whether the node has been computing without a new turn of its event loop."""
        previous = self._previous
        state = None if has_ticked else self._read_thread()
        self._previous = state
        if state is None:
            return False
        return state.is_runnable or (previous is not None and state.cpu_time > previous.cpu_time)


class Reporter:
    """The main thread reads from the node and sends the reports. Each attempt to connect has a thread of its own."""

    def __init__(self, node: socket.socket, pid: int, instructions: Instructions) -> None:
        self._node = node
        self._instructions = instructions
        self._detector = LongTurnDetector(lambda: read_main_thread(pid))
        self._connections: dict[str, socket.socket] = {}
        self._dialers: dict[str, threading.Thread] = {}
        self._problems: dict[str, str | None] = {}  # what the node was last told of each peer; None: connected
        self._tls_context: ssl.SSLContext | None = None

    def run(self) -> None:
        """Report until the node has ended, which raises EOFError or ConnectionError."""
        while True:
            self._maintain_connections()
            time.sleep(self._instructions.interval_s)
            has_ticked = self._read_from_node()
            if self._detector.is_busy(has_ticked=has_ticked) and self._instructions.report:
                self._send_report()

    def _read_from_node(self) -> bool:
        """Read all waiting messages, and return whether there were any."""
        has_ticked = False
        try:
            while message := self._node.recv(limits.BUSY_REPORTER_MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT):
                has_ticked = True
                if message != TICK:
                    self._problems.clear()  # a peer may have left and come back, with the same problem
                    self._instructions = Instructions(*json.loads(message))
        except BlockingIOError:
            return has_ticked
        raise EOFError  # an empty message means that the node has closed the socket

    def _send_report(self) -> None:
        for peer, connection in self._connections.copy().items():
            try:
                connection.sendall(bytes.fromhex(self._instructions.report))
            except OSError as error:  # also a full buffer: one peer must not delay the others
                self._disconnect(peer, str(error))

    def _maintain_connections(self) -> None:
        peers = self._instructions.peers
        connections = self._connections.copy()
        # A peer sends nothing after the handshake, so a readable connection has ended.
        ended, _, _ = select.select(connections.values(), (), (), 0)
        for peer, connection in connections.items():
            if connection in ended or peer not in peers:
                self._disconnect(peer, "the connection has ended")

        self._dialers = {peer: thread for peer, thread in self._dialers.items() if thread.is_alive()}
        for peer, (host, port) in peers.items():
            if peer not in self._dialers and peer not in self._connections:
                self._dialers[peer] = threading.Thread(target=self._dial, args=(peer, host, port), daemon=True)
                self._dialers[peer].start()

    def _disconnect(self, peer: str, problem: str) -> None:
        self._connections.pop(peer).close()
        self._send_status(peer, problem)

    def _send_status(self, peer: str, problem: str | None) -> None:
        if self._problems.get(peer, "") != problem:
            self._problems[peer] = problem
            with suppress(ConnectionError):  # the main thread notices that the node has ended
                self._node.send(json.dumps([peer, problem]).encode())

    # -- in a dialer's thread

    def _dial(self, peer: str, host: str, port: int) -> None:
        try:
            connection = self._connect(peer, host, port)
        except OSError as error:
            self._send_status(peer, str(error))
            time.sleep(limits.PEER_REDIAL_S_MAX)  # no other attempt begins while this thread lives
        else:
            self._send_status(peer, None)
            self._connections[peer] = connection

    def _connect(self, peer: str, host: str, port: int) -> socket.socket:
        connection = socket.create_connection((host, port), limits.HANDSHAKE_S_MAX)
        try:
            tune(connection)
            if self._instructions.tls is not None:
                connection = self._start_tls(connection, peer, *self._instructions.tls)
            hello = bytes.fromhex(self._instructions.hello)
            connection.sendall(hello)
            with connection.makefile("rb") as reply:
                if reply.read(len(hello)) != hello:  # a peer accepts by echoing it
                    raise ConnectionError("the peer has refused the handshake")
        except OSError:
            connection.close()
            raise
        connection.setblocking(False)
        return connection

    def _start_tls(self, plain: socket.socket, peer: str, ca: str, cert: str, key: str, version: str) -> socket.socket:
        # This import takes megabytes of memory, so it is made only with TLS.
        from kvstore.tls.certificates import BadCertificates, client_context, names_of

        try:
            context = client_context(ca, cert, key, version_min=version)
            context.check_hostname = False  # a peer's name is not that of its host
            self._tls_context = context
        except BadCertificates as error:
            if self._tls_context is None:  # otherwise it keeps the previous certificate, as the node does
                raise ConnectionError(str(error)) from None

        connection = self._tls_context.wrap_socket(plain)
        if peer not in names_of(connection.getpeercert() or {}):
            connection.close()
            raise ConnectionError(f"its certificate is not for {peer}")
        return connection


def main() -> None:
    """Run until the node has ended. A service manager signals all processes, but the node needs this one until then."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)

    node = socket.socket(fileno=sys.stdin.fileno())
    with suppress(EOFError, ConnectionError):
        if first_message := node.recv(limits.BUSY_REPORTER_MESSAGE_BYTES_MAX):
            Reporter(node, int(sys.argv[1]), Instructions(*json.loads(first_message))).run()


if __name__ == "__main__":
    main()
