"""A network in memory, for the transport of real nodes (kvstore.transport.peers) on `SimLoop`s.

It carries streams of bytes as TCP does: bytes arrive in order or not at all, and each direction has its own delay. What
it models:

- **delay**: every piece from a to b takes `link_delay_s[a, b]` or else `delay_s` (lowest, highest), and now and then
  `spike_s`. `extra_s[a, b]` is added, if that is set. Pieces never overtake each other.
- **reads**: a process that was blocked or paused gets all that has arrived meanwhile in one read.
- **bandwidth**: a host in `bytes_per_s` sends no faster than that, shared evenly by its connections that have data.
  What it writes arrives in packets.
- **packet loss**: each delivery to or from a host in `loss_chance` is lost with that chance, whatever its size. It is
  retransmitted after a timeout that doubles with each loss, and all that follows on its connection waits. This is
  TCP's worst case: there is no fast retransmit. A connection ends once its data has waited for SILENCE_S_MAX.
- **block(a, b)**: nothing gets from a to b. Data in flight is not lost but stalls, and is released late when the
  block ends, as retransmissions are. A stall of SILENCE_S_MAX ends the connection at both ends with ETIMEDOUT.
  Partitions of every shape, one-way ones too, are sets of blocks.
- **block_dialing(a, b)**: a loses the connections that it opened to b, and cannot open new ones. The connections that b
  opens to a still work, as behind a firewall, so this link works in one direction for any length of time.
- **fall_behind(host)**: the host receives data more slowly than it is sent. It stays in contact, but what arrives is
  ever older.
- **reset(a, b)**: a connection breaks; everything in flight on it, both ways, is lost; both ends are notified.
- **forget(a, b)**: a firewall forgets the connections that a opened to b. It drops their data, and resets only the end
  that sent it. An end that sends nothing is reset at its next keepalive probe. New connections work.
- **process_ended(host)**: the kernel closes the sockets: what was written may still arrive (the seed decides), then the
  other side sees the end. Dialing is refused.
- **power_lost(host)**: no peer is notified. What is on the wire arrives; then silence, until the other side writes to
  the host after it is up again (reset) or SILENCE_S_MAX has passed.

Nothing is delivered across a reconnect: a new connection is a new object.
"""

import asyncio
import errno
import hashlib
import math
import os
import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from kvstore.testing.loop import SimLoop, VirtualTime

SILENCE_S_MAX: Final = 5.0
KEEPALIVE_IDLE_S: Final = 2.0
RETRANSMIT_S_MAX: Final = 0.4
RETRANSMIT_TIMEOUT_S: Final = 0.2  # Linux waits for this long, plus a round trip, before it first retransmits data
SYN_TIMEOUT_S: Final = 1.0
LAG_GROWTH: Final = 1.0  # seconds of delay that a host which falls behind adds for each second of traffic
PACKET_S: Final = 0.005  # on a link with a bandwidth, a packet holds what the link carries in this time


def _reset_error() -> ConnectionResetError:
    return ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))


class _Socket:
    """A stub for the socket on which the transport sets options."""

    def setsockopt(self, *_arguments: Any) -> None:
        """Ignore the option."""

    def fileno(self) -> int:
        """Return a placeholder, because a simulated connection has no file descriptor."""
        return -1


_SOCKET: Final = _Socket()


class _Server:
    """The server object that `create_server` returns."""

    def __init__(self, network: SimNetwork, address: tuple[str, int]) -> None:
        self._network = network
        self._address = address

    @property
    def sockets(self) -> list[_Server]:
        """A single listening socket, represented by this object."""
        return [self]

    def getsockname(self) -> tuple[str, int]:
        """Return the host and port on which the server listens."""
        return self._address

    def close(self) -> None:
        """Stop listening."""
        host, _ = self._address
        self._network.listeners.pop(host, None)

    async def wait_closed(self) -> None:
        """Return at once, because a simulated server closes immediately."""


class SimStream(asyncio.Transport):
    """One end of a connection. `other` is the other end; `in_flight` is the data in flight to it."""

    other: SimStream

    def __init__(self, network: SimNetwork, loop: SimLoop, host: str) -> None:
        super().__init__()
        self.dialed = False  # this end opened the connection
        self.opened_s = network.time.now
        self.network = network
        self.loop = loop
        self.host = host
        self.owner = network.hosts.get(host)  # the loop of the node; `loop` may be that of its child process
        self.protocol: asyncio.Protocol | None = None  # None until the connection is accepted

        self.in_flight: deque[tuple[float, bytes | None]] = deque()  # (due time, data); None ends the stream
        self.in_flight_bytes = 0
        self._unread: list[bytes] = []  # has arrived here, and waits for the process
        self.unread_since_s = math.inf  # infinite while nothing is unread
        self.sending_until = 0.0  # when the last packet will have left a host with a bandwidth
        self.delivery_scheduled = False
        self.retransmissions = 0  # how often the first piece in flight has been lost
        self.closed = False  # this end no longer sends or receives
        self.forgotten = False  # see `SimNetwork.forget`
        self.silent_since: float | None = None  # since when a block or a power loss has cut it off

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.closed:
            return
        if self.other.owner is not self.network.hosts.get(self.other.host):
            self.network.reset_later(self)  # the process at the other end is not there any more
            return
        if (rate := self.network.bytes_per_s.get(self.host)) is None:
            self._schedule_delivery(bytes(data))
            return

        now = self.loop.now
        packet_bytes = max(1, int(rate * PACKET_S))
        # The connections of this host that are still sending share its bandwidth.
        other_senders = sum(
            stream.sending_until > now
            for stream in self.network.streams
            if stream.host == self.host and stream is not self
        )
        rate /= 1 + other_senders

        for start in range(0, len(data), packet_bytes):
            packet = bytes(data[start : start + packet_bytes])
            self.sending_until = max(self.sending_until, now) + len(packet) / rate
            self._schedule_delivery(packet, self.sending_until - now)

    def _schedule_delivery(self, data: bytes | None, queued_s: float = 0.0) -> None:
        """Put `data` in flight after `queued_s`, its wait for the host's bandwidth. None is the end of the stream."""
        network = self.network
        link = (self.host, self.other.host)
        due = self.loop.now + queued_s + network.delay(link) + network.extra_s.get(link, 0.0)
        if (behind_since_s := network.behind_since_s.get(self.other.host)) is not None:
            due += LAG_GROWTH * (self.loop.now - max(behind_since_s, self.opened_s))
        if self.in_flight:
            last_due, _ = self.in_flight[-1]
            due = max(due, last_due)  # pieces never overtake each other

        self.in_flight.append((due, data))
        if data is not None:
            self.in_flight_bytes += len(data)
        network.arm(self)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self.protocol = protocol

    def get_write_buffer_size(self) -> int:
        return self.in_flight_bytes

    def is_closing(self) -> bool:
        return self.closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        host = self.other.host
        return {"socket": _SOCKET, "peername": (host, self.network.ports.get(host, 0))}.get(name, default)

    def close(self) -> None:
        """Close after delivering the data already written."""
        if not self.closed:
            self._schedule_delivery(None)
            self.close_with(None)

    def abort(self) -> None:
        """Close at once; data already written may still arrive."""
        if not self.closed:
            self.close_with(None)
            self.network.hang_up(self)

    def close_with(self, error: Exception | None) -> None:
        """Close this end and notify its protocol."""
        if not self.closed:
            self.closed = True
            if self.protocol is not None:
                self.loop.call_soon(self.protocol.connection_lost, error)

    def on_arrival(self, data: bytes) -> None:
        """Buffer `data`, as the kernel does, until the process reads."""
        if not self._unread:
            self.unread_since_s = self.network.time.now
            self.loop.call_soon(self._read)
        self._unread.append(data)

    def _read(self) -> None:
        data = b"".join(self._unread)
        self._unread.clear()
        self.unread_since_s = math.inf
        self.deliver(data)

    def deliver(self, data: bytes) -> None:
        """Deliver received bytes to the protocol."""
        if not self.closed and self.protocol is not None:
            self.protocol.data_received(data)

    def on_peer_closed(self) -> None:
        """Handle the closing of the connection by its other end."""
        if not self.closed:
            self.closed = True
            self.in_flight.clear()
            if self.protocol is not None:
                self.protocol.connection_lost(None)


class SimNetwork:
    """The simulated network, with all hosts and connections. `hosts` maps the name of each running host to its loop."""

    def __init__(self, time: VirtualTime, rng: random.Random) -> None:
        self.time = time
        self.hosts: dict[str, SimLoop] = {}
        self.listeners: dict[str, Callable[[], asyncio.Protocol]] = {}
        self.ports: dict[str, int] = {}  # hosts that accept connections only at this port; others ignore the port
        self.powered_off: set[str] = set()

        # The properties of the links, which the module's docstring describes.
        self.delay_s = (0.0002, 0.002)
        self.link_delay_s: dict[tuple[str, str], tuple[float, float]] = {}
        self.spike_s = (0.01, 0.15)
        self.spike_chance = 0.0
        self.extra_s: dict[tuple[str, str], float] = {}
        self.bytes_per_s: dict[str, float] = {}
        self.loss_chance: dict[str, float] = {}  # by host
        self.behind_since_s: dict[str, float] = {}  # the hosts that fall behind
        self.release_s_max = RETRANSMIT_S_MAX  # maximum delay of stalled data after a heal

        self.streams: dict[SimStream, None] = {}  # every end that may still get or send something
        self.longest_stall_s: dict[str, float] = {}  # by host: the longest that a blocked link has held data for it
        self.delivered_total = 0
        self.lost_total = 0
        self.trace: Callable[[str, str, bytes], None] | None = None

        self._blocked: dict[tuple[str, str], float] = {}  # (source, target) -> since when
        self._cannot_dial: set[tuple[str, str]] = set()
        self._rng = rng
        self._loop = SimLoop(time, name="network")  # type: ignore[abstract]

    # -- faults

    def block(self, source: str, target: str) -> None:
        """Block traffic from `source` to `target`."""
        self._blocked.setdefault((source, target), self.time.now)
        for stream in self.streams:
            if (stream.host, stream.other.host) in ((source, target), (target, source)):
                self._watch_silence(stream)

    def heal(self, source: str, target: str) -> None:
        """Unblock traffic from `source` to `target`; stalled data arrives after a retransmission delay."""
        began = self._blocked.pop((source, target), None)
        if began is None:
            return

        delay_s = self._rng.uniform(0.0, min(self.time.now - began, self.release_s_max))
        for stream in list(self.streams):
            if stream.host == source and stream.other.host == target and stream.in_flight:
                self._loop.call_later(delay_s, self._release_stalled_data, stream)
            if not self._is_silent(stream):
                stream.silent_since = None

    def heal_all(self) -> None:
        """Remove all blocks, also of dialing."""
        self._cannot_dial.clear()
        for source, target in list(self._blocked):
            self.heal(source, target)

    def blocked(self, source: str, target: str) -> bool:
        """Whether traffic from `source` to `target` is blocked."""
        return (source, target) in self._blocked

    def block_dialing(self, source: str, target: str) -> None:
        """Reset the connections that `source` has opened to `target`, and let its attempts to open others fail."""
        self._cannot_dial.add((source, target))
        self.reset_dialed(source, target)

    def heal_dialing(self, source: str, target: str) -> None:
        """Let `source` open connections to `target` again."""
        self._cannot_dial.discard((source, target))

    def fall_behind(self, host: str) -> None:
        """Delay the data for `host` more and more, by LAG_GROWTH. A new connection starts without a backlog."""
        self.behind_since_s.setdefault(host, self.time.now)

    def catch_up(self, host: str) -> None:
        """End `fall_behind`: the backlog arrives together with its first piece."""
        self.behind_since_s.pop(host, None)
        for stream in self.streams:
            if stream.other.host == host and stream.in_flight:
                first_due, _ = stream.in_flight[0]
                # What a blocked process has written is not on the wire before the block ends.
                due = max(first_due, stream.loop.now)
                stream.in_flight = deque((min(piece_due, due), data) for piece_due, data in stream.in_flight)

    def reset(self, source: str, target: str) -> None:
        """Reset the connections between `source` and `target`, dropping the data in flight in both directions."""
        for stream in list(self.streams):
            if stream.host == source and stream.other.host == target:
                self._break_connection(stream, _reset_error())

    def reset_dialed(self, source: str, target: str) -> None:
        """Like `reset`, for only the connections that `source` has opened."""
        for stream in self._dialed(source, target):
            self._break_connection(stream, _reset_error())

    def forget(self, source: str, target: str, *, resets_target: bool = False) -> None:
        """Break the connections that `source` has opened to `target`. Only `resets_target` notifies an end at once."""
        for stream in self._dialed(source, target):
            stream.forgotten = True
            stream.other.forgotten = True
            self._loop.call_later(KEEPALIVE_IDLE_S, self._break_connection, stream, _reset_error())
            if resets_target:
                self._break_end(stream.other, _reset_error())

    def _dialed(self, source: str, target: str) -> list[SimStream]:
        return [end for end in self.streams if end.dialed and (end.host, end.other.host) == (source, target)]

    def process_ended(self, host: str) -> None:
        """Close the sockets of `host`, as its kernel does when the process exits."""
        self.hosts.pop(host, None)
        self.listeners.pop(host, None)
        for stream in list(self.streams):
            if stream.host == host and not stream.closed:
                stream.closed = True
                self.hang_up(stream)

    def power_lost(self, host: str) -> None:
        """Take `host` down without notifying its peers."""
        self.hosts.pop(host, None)
        self.listeners.pop(host, None)
        self.powered_off.add(host)
        for stream in list(self.streams):
            if stream.host == host:
                stream.closed = True
                self._watch_silence(stream.other)

    def up(self, host: str, loop: SimLoop) -> None:
        """Record that `host` is powered on, and that its process runs on `loop`."""
        self.powered_off.discard(host)
        self.hosts[host] = loop
        loop.network = self

    # -- called by SimLoop

    def listen(self, loop: SimLoop, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> _Server:
        """Accept connections to `host`."""
        self.listeners[host] = factory
        return _Server(self, (host, port))

    async def dial(
        self, loop: SimLoop, factory: Callable[[], asyncio.Protocol], host: str, _port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connect to `host`. Raises ConnectionRefusedError if nothing listens, and hangs if the host is unreachable."""
        while self._loses_packet(loop.name, host) or self._loses_packet(host, loop.name):
            await asyncio.sleep(SYN_TIMEOUT_S)
        await asyncio.sleep(self._round_trip_s(loop.name, host))
        if (loop.name, host) in self._cannot_dial:
            raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        if self.blocked(loop.name, host) or self.blocked(host, loop.name) or host in self.powered_off:
            await loop.create_future()  # never done: the SYN gets no answer

        accept = self.listeners.get(host)
        is_wrong_port = host in self.ports and self.ports[host] != _port
        if accept is None or is_wrong_port:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))

        near = SimStream(self, loop, loop.name)
        far = SimStream(self, self.hosts[host], host)
        near.other = far
        far.other = near
        near.dialed = True
        self.streams[near] = None
        self.streams[far] = None

        far.loop.call_soon(self._accept, far, accept)
        protocol = factory()
        near.protocol = protocol
        protocol.connection_made(near)
        return near, protocol

    @staticmethod
    def _accept(far: SimStream, accept: Callable[[], asyncio.Protocol]) -> None:
        if not far.closed:
            far.protocol = accept()
            far.protocol.connection_made(far)

    # -- data in flight

    def delay(self, link: tuple[str, str] = ("", "")) -> float:
        """Draw the transit time of the next piece of data on `link` (source, target), in seconds."""
        random_ = self._rng.random
        if self.spike_chance and random_() < self.spike_chance:
            lowest_s, highest_s = self.spike_s
        else:
            lowest_s, highest_s = self.link_delay_s.get(link, self.delay_s)
        return lowest_s + (highest_s - lowest_s) * random_()

    def _round_trip_s(self, source: str, target: str) -> float:
        return self.delay((source, target)) + self.delay((target, source))

    def arm(self, stream: SimStream) -> None:
        """Schedule the delivery of the first piece in flight on `stream`."""
        if not stream.delivery_scheduled and stream.in_flight:
            stream.delivery_scheduled = True
            first_due, _ = stream.in_flight[0]
            self._loop.call_later(first_due - self.time.now, self._deliver_due_data, stream)

    def _release_stalled_data(self, stream: SimStream) -> None:
        if stream.in_flight and not stream.delivery_scheduled and not self.blocked(stream.host, stream.other.host):
            self._deliver_due_data(stream)

    def _deliver_due_data(self, stream: SimStream) -> None:
        """Deliver all due data as one piece."""
        stream.delivery_scheduled = False
        if not stream.in_flight or (stream.host, stream.other.host) in self._blocked:
            return
        if self._loses_packet(stream.host, stream.other.host):
            self._retransmit_later(stream)
            return
        if stream.forgotten:
            self._break_end(stream, _reset_error())
            return

        stream.retransmissions = 0
        now = self.time.now
        in_flight = stream.in_flight
        other = stream.other
        first_due, _ = in_flight[0]
        self.longest_stall_s[other.host] = max(self.longest_stall_s.get(other.host, 0.0), now - first_due)

        pieces: list[bytes] = []
        has_ended = False
        while in_flight and in_flight[0][0] <= now:
            _, data = in_flight.popleft()
            if data is None:
                has_ended = True
            else:
                pieces.append(data)
                stream.in_flight_bytes -= len(data)

        if pieces and not other.closed:
            data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
            self.delivered_total += len(pieces)
            if self.trace is not None:
                self.trace(stream.host, other.host, data)
            other.on_arrival(data)
        if has_ended:
            if not other.closed:
                other.loop.call_soon(other.on_peer_closed)
            self._remove_connection(stream)
        self.arm(stream)

    def _loses_packet(self, source: str, target: str) -> bool:
        chance = max(self.loss_chance.get(source, 0.0), self.loss_chance.get(target, 0.0))
        return chance > 0 and self._rng.random() < chance

    def _retransmit_later(self, stream: SimStream) -> None:
        due_s, _ = stream.in_flight[0]
        if self.time.now - due_s >= SILENCE_S_MAX:
            self._break_connection(stream, TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            return

        timeout_s = RETRANSMIT_TIMEOUT_S + self._round_trip_s(stream.host, stream.other.host)
        self._loop.call_later(timeout_s * 2**stream.retransmissions, self._deliver_due_data, stream)
        stream.delivery_scheduled = True
        stream.retransmissions += 1

    # -- how connections end

    def hang_up(self, stream: SimStream) -> None:
        """Close `stream` abruptly. The seed decides whether its data in flight arrives before the end of the stream."""
        if self._rng.random() < 0.5:
            self.lost_total += len(stream.in_flight)
            stream.in_flight.clear()
            stream.in_flight_bytes = 0
        stream._schedule_delivery(None)

    def reset_later(self, stream: SimStream) -> None:
        """Reset `stream` after a round trip, because it wrote to a host that no longer knows the connection."""
        if stream.other.host in self.powered_off:
            return
        error = ConnectionResetError(errno.ECONNRESET, "reset")
        self._loop.call_later(self._round_trip_s(stream.host, stream.other.host), self._break_connection, stream, error)

    def _break_connection(self, stream: SimStream, error: Exception) -> None:
        self._break_end(stream, error)
        self._break_end(stream.other, error)
        self._remove_connection(stream)

    def _break_end(self, end: SimStream, error: Exception) -> None:
        self.lost_total += len(end.in_flight)
        end.in_flight.clear()
        end.in_flight_bytes = 0
        end.close_with(error)

    def _remove_connection(self, stream: SimStream) -> None:
        self.streams.pop(stream, None)
        self.streams.pop(stream.other, None)

    # -- silence

    def _is_silent(self, stream: SimStream) -> bool:
        """Whether either direction is blocked, or the process at the other end is gone."""
        host = stream.host
        peer = stream.other.host
        return (
            (host, peer) in self._blocked
            or (peer, host) in self._blocked
            or self.hosts.get(peer) is not stream.other.owner
        )

    def _watch_silence(self, stream: SimStream) -> None:
        if stream.silent_since is None and not stream.closed:
            stream.silent_since = self.time.now
            self._loop.call_later(SILENCE_S_MAX, self._time_out_if_silent, stream)

    def _time_out_if_silent(self, stream: SimStream) -> None:
        since = stream.silent_since
        if since is None or stream not in self.streams or not self._is_silent(stream):
            return
        # A new silence may have begun since this timer was set. The microsecond allows for rounding.
        if self.time.now - since < SILENCE_S_MAX - 1e-6:
            self._loop.call_later(since + SILENCE_S_MAX - self.time.now, self._time_out_if_silent, stream)
            return
        self._break_connection(stream, TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))


def short_hash(data: bytes) -> str:
    """A short hash of `data`, for traces."""
    return hashlib.blake2b(data, digest_size=4).hexdigest()
