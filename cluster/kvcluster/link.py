"""One directed link between two nodes: a TCP proxy that one of them dials to reach the other's peer port.

A node sends to a peer only on the connection that it dialed itself, so a fault on the link from A to B affects A's
messages to B, and not B's messages to A. A link is in one of three states:

    open      bytes are forwarded, each `delay_s` after it arrived
    stalled   connections stay up and new ones are accepted, but nothing is forwarded, not even a close. Held data is
              released when the link is healed: late, in order, and even on connections that have since been closed.
              Reading stops at LINK_BUFFER_BYTES_MAX for each connection and direction
    reset     connections are reset, new ones at once

Delay and stall apply to both directions of a connection, so the handshake's response waits too. A throttled link has a
bandwidth that its connections share in turns.

A link may also cut each connection after a number of bytes, even in the middle of a message (`cut_after`). Its
counters: `cuts_total`, connections cut in this way; `resets_total`, connections reset on command; `held_bytes_total`,
bytes that were stalled or delayed.
"""

import asyncio
import math
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Literal, cast

from kvcluster import limits
from kvstore.util.tasks import Tasks

State = Literal["open", "stalled", "reset"]
Address = tuple[str, int]

_END_OF_STREAM: Final = b""  # queued like data, so that a close is delayed and stalled too
_NO_LINGER: Final = struct.pack("ii", 1, 0)  # SO_LINGER on, for 0 s: a close then sends a reset


class Link:
    """The TCP proxy for one directed link between two nodes. It runs on the current event loop."""

    def __init__(self, listen: Address, target: Address, cut_after: Callable[[], float] = lambda: math.inf) -> None:
        """Create a link that forwards connections from `listen` to `target`.

        `cut_after` is called for each direction of a new connection. It returns how many bytes to forward before the
        connection is reset.
        """
        # The faults.
        self.state: State = "open"
        self.cut_after = cut_after
        self.delay_s = 0.0
        self.bytes_per_s = math.inf
        self._busy_until = 0.0  # when a throttled link will have sent all that is reserved

        self.cuts_total = 0
        self.resets_total = 0
        self.held_bytes_total = 0

        self.target = target
        self.pipes: set[_ProxiedConnection] = set()
        self._listen = listen
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Start listening. Raises OSError."""
        self._server = await asyncio.get_running_loop().create_server(
            lambda: _ProxiedConnection(self).client, *self._listen
        )

    @property
    def port(self) -> int:
        """The listening port, once started."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening, and abort all connections."""
        if self._server is not None:
            self._server.close()
        for pipe in list(self.pipes):
            pipe.abort()

    def stall(self) -> None:
        """Hold back all data until the link is healed."""
        self.state = "stalled"

    def reset(self) -> None:
        """Reset existing and new connections until the link is healed. Stalled data is lost."""
        self.state = "reset"
        self.resets_total += len(self.pipes)
        for pipe in list(self.pipes):
            pipe.abort()

    def delay(self, seconds: float) -> None:
        """Delay all data by `seconds` from now on. A stalled link remains stalled."""
        self.delay_s = seconds

    def reserve(self, size: int, now: float) -> float:
        """Reserve the bandwidth to send `size` bytes on a throttled link, after the data that is already queued.
        Returns the time at which they will have been sent.
        """
        starts_at = max(self._busy_until, now - limits.LINK_BURST_S_MAX)  # an idle link has saved up a short burst
        self._busy_until = starts_at + size / self.bytes_per_s
        return self._busy_until

    def heal(self) -> None:
        """End all faults, and release the stalled data."""
        self.state = "open"
        self.delay_s = 0.0
        self.bytes_per_s = math.inf
        for pipe in list(self.pipes):
            pipe.release()


class _ProxiedConnection:
    """One proxied connection: its two sockets, and the data in flight between them. `client` is the socket to the node
    that opened the connection.
    """

    def __init__(self, link: Link) -> None:
        self.link = link
        self.client = _Endpoint(self)
        self.upstream = _Endpoint(self)
        self.client.flow = _ForwardingQueue(self, source=self.client, target=self.upstream)
        self.upstream.flow = _ForwardingQueue(self, source=self.upstream, target=self.client)
        self._tasks = Tasks("link")
        self._dialing: asyncio.Task[None] | None = None

    def on_accept(self) -> None:
        self.link.pipes.add(self)
        if self.link.state == "reset":
            self.link.resets_total += 1
            self.abort()
        else:
            self.release()

    def release(self) -> None:
        """Forward the queued data, provided that the link is open. If there is no connection to the target node yet,
        open it first.
        """
        if self.link.state == "open" and self._dialing is None:
            self._dialing = self._tasks.start(self._dial())
        self.client.flow.pump()
        self.upstream.flow.pump()

    async def _dial(self) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: self.upstream, *self.link.target)
        except OSError:
            self.abort()

    def abort(self) -> None:
        """Reset both sockets of the connection, and discard the queued data."""
        self._tasks.cancel()
        for end in (self.client, self.upstream):
            end.flow.drop()
            end.abort()
        self.link.pipes.discard(self)

    def cut(self) -> None:
        """Reset the connection because it has forwarded the number of bytes that `Link.cut_after` allows."""
        self.link.cuts_total += 1
        self.abort()

    def on_endpoint_closed(self) -> None:
        """Handle the close of one socket. Once both are closed, the link forgets the connection."""
        if self.client.closed and self.upstream.closed:
            self.link.pipes.discard(self)


class _Endpoint(asyncio.Protocol):
    """One socket of a proxied connection. `flow` queues the data that is read from it."""

    flow: _ForwardingQueue

    def __init__(self, pipe: _ProxiedConnection) -> None:
        self.write_paused = True  # until it is connected
        self.closed = False
        self._pipe = pipe
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.write_paused = False
        if self is self._pipe.client:
            self._pipe.on_accept()
        else:
            self._pipe.release()

    def data_received(self, data: bytes) -> None:
        self.flow.push(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self.flow.push(_END_OF_STREAM)
        self._pipe.on_endpoint_closed()

    def pause_writing(self) -> None:
        self.write_paused = True

    def resume_writing(self) -> None:
        self.write_paused = False
        self._pipe.release()

    def set_reading_paused(self, paused: bool) -> None:
        """Pause or resume reading."""
        if self._transport is not None and not self._transport.is_closing():
            if paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def write(self, data: bytes) -> None:
        """Write `data`; empty data closes the connection."""
        if self._transport is None or self.closed:
            return
        if data:
            self._transport.write(data)
        else:
            self._transport.close()

    def abort(self) -> None:
        """Reset the socket, if it is connected."""
        if self._transport is not None and not self.closed:
            with suppress(OSError):
                sock = self._transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            self._transport.abort()


class _ForwardingQueue:
    """The queue of data in flight in one direction of a connection. Each chunk is queued with the time at which it
    should be forwarded.
    """

    def __init__(self, pipe: _ProxiedConnection, source: _Endpoint, target: _Endpoint) -> None:
        self._pipe = pipe
        self._link = pipe.link
        self._source = source
        self._target = target

        self._chunks: deque[tuple[float, bytes]] = deque()
        self._queued_bytes = 0
        self._reading_paused = False
        self._dropped = False
        self._timer: asyncio.TimerHandle | None = None
        self._bytes_until_cut = pipe.link.cut_after()
        self._reserved = False
        """Whether the first chunk has had its turn on a throttled link."""

    def push(self, data: bytes) -> None:
        """Queue data that was read. Empty `data` marks the end of the stream."""
        if self._dropped:
            return

        self._chunks.append((asyncio.get_running_loop().time() + self._link.delay_s, data))
        self._queued_bytes += len(data)
        if self._link.state == "stalled" or self._link.delay_s:
            self._link.held_bytes_total += len(data)

        self.pump()
        if self._queued_bytes > limits.LINK_BUFFER_BYTES_MAX and not self._reading_paused:
            self._reading_paused = True
            self._source.set_reading_paused(True)

    def pump(self) -> None:
        """Forward the queued chunks whose delay has passed."""
        loop = asyncio.get_running_loop()
        while self._chunks and self._link.state == "open" and not self._target.write_paused:
            is_throttled = self._link.bytes_per_s < math.inf
            if is_throttled and not self._reserved:
                self._reserve_bandwidth(loop.time())
            due, data = self._chunks[0]
            wait_s = due - loop.time()
            if wait_s > 0:
                if self._timer is None:
                    self._timer = loop.call_later(wait_s, self._on_timer)
                return

            self._chunks.popleft()
            self._reserved = False
            self._queued_bytes -= len(data)
            if len(data) > self._bytes_until_cut:
                if self._bytes_until_cut >= 1:  # an empty write would close the connection instead of resetting it
                    self._target.write(data[: int(self._bytes_until_cut)])
                self._pipe.cut()
                return
            self._bytes_until_cut -= len(data)
            self._target.write(data)

        if self._reading_paused and self._queued_bytes <= limits.LINK_BUFFER_BYTES_MAX // 2:
            self._reading_paused = False
            self._source.set_reading_paused(False)

    def _reserve_bandwidth(self, now: float) -> None:
        """Split one turn's worth of bytes off the first chunk, and make it due when the link has had time for it."""
        due, data = self._chunks.popleft()
        head = data[: limits.LINK_THROTTLE_CHUNK_BYTES]
        rest = data[limits.LINK_THROTTLE_CHUNK_BYTES :]
        if rest:
            self._chunks.appendleft((due, rest))

        sent_at = self._link.reserve(len(head), now)
        self._chunks.appendleft((max(due, sent_at), head))
        self._reserved = True

    def _on_timer(self) -> None:
        self._timer = None
        self.pump()

    def drop(self) -> None:
        """Discard the queued data, and any data that is pushed later."""
        self._dropped = True
        self._chunks.clear()
        if self._timer is not None:
            self._timer.cancel()
