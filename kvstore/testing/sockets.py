"""TCP connections between clients and simulated nodes, with the kernels at both ends.

`kvstore.testing.network` carries the traffic between members. A server for clients depends on more of TCP, so these
connections also model:

- **acknowledgements**: a sender's kernel holds each segment until the other machine has acknowledged it.
- **flow control**: if one end does not read, the other's kernel buffer fills, and then its transport's.
- **FIN and RST**: each direction ends by itself. A socket that is closed with unread data, or gets data after it was
  closed, answers with a reset.
- **a machine that vanishes**: it sends no further packet, not even an acknowledgement.

Partitions of the members do not affect them: a client reaches every node.
"""

import asyncio
import errno
import os
import random
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from kvstore.testing.loop import SimLoop

KERNEL_BUFFER_BYTES: Final = 2 << 10
"""Of each direction, at each end. Small, so that little data fills it."""

_DELAY_S: Final = (0.0001, 0.002)
_SPIKE_S: Final = (0.01, 0.08)
_SPIKE_CHANCE: Final = 0.01
_SPLIT_CHANCE: Final = 0.15
_WRITE_BUFFER_BYTES: Final = 64 << 10


class SimSocket(asyncio.Transport):
    """One end of a connection: the asyncio transport, its socket, and what the kernel knows (`kvstore.net.tcp`).

    The transport's callbacks run on the loop of its process. The kernel runs on `wire`, also while that is paused.
    """

    other: SimSocket
    family = None  # aiohttp sets TCP options only for the internet families

    def __init__(self, loop: SimLoop, wire: SimLoop, rng: random.Random, address: tuple[str, int]) -> None:
        super().__init__()
        self.address = address
        self.vanished = False
        self.transmitted = bytearray()
        """The bytes that the kernel has sent, whether or not they were received."""
        self._loop = loop
        self._wire = wire
        self._rng = rng
        self._protocol: Any = None
        self._keepalive = False

        # The transport.
        self._write_buffer = bytearray()
        self._high_water_bytes = _WRITE_BUFFER_BYTES
        self._writing_paused = False
        self._reading_paused = False
        self._closing = False  # takes no more writes, and closes the socket once the buffer is empty
        self._eof_wanted = False  # sends a FIN once the buffer is empty
        self._eof_reported = False  # the protocol has got `eof_received`
        self._poll_scheduled = False

        # The kernel. A packet in flight has its due time, and the other end's handler with its arguments.
        self._packets: deque[tuple[float, Callable[..., None], tuple[Any, ...]]] = deque()
        self._unacknowledged = 0  # bytes
        self._beyond_window: deque[bytes] = deque()  # segments that have arrived, and wait for room in `_unread`
        self._unread = bytearray()
        self._closed = False
        self._fin_sent = False
        self._fin_received = False
        self._error: OSError | None = None

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Start to serve `protocol`. This is what `SimLoop.connect_accepted_socket` calls."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._poll_soon()

    @property
    def disconnected(self) -> bool:
        """Whether the transport has seen the end of the connection, or of its input."""
        return self._closed or self._eof_reported

    @property
    def was_reset(self) -> bool:
        """Whether a reset has arrived with no FIN before it."""
        return isinstance(self._error, ConnectionResetError)

    # -- faults

    def reset(self) -> None:
        """Close the socket with a reset, as with SO_LINGER 0."""
        if not self._closed:
            self._send(self.other._on_reset)
            self._fin_sent = True
            self.abort()

    def vanish(self) -> None:
        """The machine is gone. Only the packets that have left it still arrive."""
        self.vanished = True
        self.abort()

    def time_out(self) -> None:
        """Skip the minutes until the kernel gives up on a vanished peer, which it does only if it sends something."""
        if self.other.vanished and (self._keepalive or self._unacknowledged):
            self._fail(errno.ETIMEDOUT)

    # -- asyncio.Transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        known = {"socket": self, "tcp_state": self, "sockname": self.address, "peername": self.other.address}
        return known.get(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._poll_soon()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = _WRITE_BUFFER_BYTES if high is None else high

    def get_write_buffer_size(self) -> int:
        return len(self._write_buffer)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing:
            return
        self._write_buffer += data
        self._flush()
        if len(self._write_buffer) > self._high_water_bytes and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._eof_wanted = True
        self._flush()

    def close(self) -> None:
        self._closing = True
        self._flush()

    def abort(self) -> None:
        self._close_socket(None)

    # -- the socket, and the kernel's state of it

    def fileno(self) -> int:
        """A placeholder: there is no file descriptor."""
        return -1

    def setsockopt(self, level: int, option: int, value: object) -> None:
        """Only SO_KEEPALIVE has an effect: see `time_out`."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_KEEPALIVE):
            self._keepalive = bool(value)

    def unacknowledged_bytes(self) -> int:
        """The bytes that have left the transport, and that the other machine has not acknowledged."""
        return self._unacknowledged

    def unsent_bytes(self) -> int:
        """The bytes for which the other machine has no room. A real kernel would not have sent them."""
        return sum(map(len, self.other._beyond_window))

    def peer_has_closed(self) -> bool:
        """Whether a FIN or a reset has arrived, even behind unread data."""
        return self._fin_received or self._error is not None

    def take_error(self) -> OSError | None:
        """Why the connection has broken."""
        return self._error

    # -- the transport's work, on the loop of its process

    def _poll_soon(self) -> None:
        if not self._poll_scheduled and not self._closed:
            self._poll_scheduled = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        self._poll_scheduled = False
        if self._protocol is None or self._closed:
            return
        if not (self._reading_paused or self._closing or self._eof_reported):
            self._read()
        if self._write_buffer:
            self._flush()
        low_water_bytes = self._high_water_bytes // 4  # as in asyncio
        if self._writing_paused and not self._closed and len(self._write_buffer) <= low_water_bytes:
            self._writing_paused = False
            self._protocol.resume_writing()

    def _read(self) -> None:
        """One call of `recv`. As on Linux, it returns what arrived before a FIN or a reset first."""
        if self._unread:
            data = bytes(self._unread)
            self._unread.clear()
            self._fill_window()
            if self._unread or self.peer_has_closed():
                self._poll_soon()
            self._protocol.data_received(data)
        elif self._fin_received:
            self._eof_reported = True
            if not self._protocol.eof_received():
                self.close()
        elif self._error is not None:
            self._close_socket(self._error)

    def _flush(self) -> None:
        buffer = self._write_buffer
        if buffer and self._error is not None:
            self._close_socket(self._error)

        while size := min(len(buffer), KERNEL_BUFFER_BYTES - self._unacknowledged):
            if self._rng.random() < _SPLIT_CHANCE:
                size = self._rng.randint(1, size)
            self._unacknowledged += size
            self.transmitted += buffer[:size]
            self._send(self.other._on_segment, bytes(buffer[:size]))
            del buffer[:size]

        if not buffer and self._closing:
            self._close_socket(None)
        elif not buffer and self._eof_wanted:
            self._send_fin()

    def _close_socket(self, error: OSError | None) -> None:
        if self._closed:
            return

        self._closing = True
        self._closed = True
        self._write_buffer.clear()
        if self._unread:
            self._send(self.other._on_reset)
        else:
            self._send_fin()
        if self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, error)

    # -- the kernel's work

    def _send(self, on_arrival: Callable[..., None], *arguments: Any) -> None:
        """Send a packet. Packets do not overtake each other."""
        if self.vanished or self._error is not None:
            return
        lowest_s, highest_s = _SPIKE_S if self._rng.random() < _SPIKE_CHANCE else _DELAY_S
        delay_s = self._rng.uniform(lowest_s, highest_s)
        self._packets.append((self._wire.now + delay_s, on_arrival, arguments))
        if len(self._packets) == 1:
            self._wire.call_later(delay_s, self._deliver_packets)

    def _deliver_packets(self) -> None:
        packets = self._packets
        now = self._wire.now
        while True:
            _, on_arrival, arguments = packets.popleft()
            if not self.other.vanished and self.other._error is None:
                on_arrival(*arguments)
            if not packets:
                return
            next_due, _, _ = packets[0]
            if next_due > now:
                self._wire.call_later(next_due - now, self._deliver_packets)
                return

    def _send_fin(self) -> None:
        if not self._fin_sent:
            self._fin_sent = True
            self._send(self.other._on_segment, b"")

    def _on_segment(self, data: bytes) -> None:
        """An empty segment is the FIN."""
        if not self._closed:
            self._beyond_window.append(data)
            self._fill_window()
            self._poll_soon()
        elif data:
            self._send(self.other._on_reset)

    def _fill_window(self) -> None:
        waiting = self._beyond_window
        accepted = 0
        while waiting and len(self._unread) < KERNEL_BUFFER_BYTES:
            data = waiting.popleft()
            self._unread += data
            accepted += len(data)
            self._fin_received = not data
        if accepted:
            self._send(self.other._on_acknowledgement, accepted)

    def _on_acknowledgement(self, size: int) -> None:
        self._unacknowledged -= size
        if self._write_buffer:
            self._poll_soon()

    def _on_reset(self) -> None:
        self._fail(errno.EPIPE if self._fin_received else errno.ECONNRESET)  # as on Linux

    def _fail(self, number: int) -> None:
        self._error = OSError(number, os.strerror(number))
        self._beyond_window.clear()
        self._poll_soon()
