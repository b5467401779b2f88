"""One HTTP/2 connection: parses incoming frames and writes outgoing ones.

After a stall of this process (`kvstore.net.stalls`), the input may contain requests whose cancellations follow much
later, or have not even left the client. So the connection holds its requests until the client has acknowledged two
pings in a row. By then it has read every cancellation from the stall.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import Any, Final, NamedTuple, cast

import structlog

from kvstore import limits
from kvstore.net.http2 import frames as f
from kvstore.net.http2.bounds import Rate
from kvstore.net.http2.frames import ConnectionFault
from kvstore.net.http2.headers import HeaderCache, HeaderDecoder, MalformedRequest
from kvstore.net.http2.stream import Stream, StreamGone
from kvstore.net.stalls import StallGuard
from kvstore.util.memory_budget import MemoryBudget
from kvstore.util.tasks import Tasks

Serve = Callable[[Stream], Awaitable[None]]
"""Answers a request. An exception resets its stream."""

Begin = Callable[[Stream], bool]
"""Starts to answer a complete request without a task, calling `stream.answer` now or later. If it returns False,
`Serve` handles the request. It must not raise.
"""

_log = structlog.get_logger("kvstore.http2")

_WHOLE_CONNECTION: Final = 0  # the stream id of a frame that belongs to no stream
_FRAME_SIZE_SETTING_MAX: Final = (1 << 24) - 1  # the length of a frame has 24 bits

_OPENING: Final = f.settings(
    {
        f.HEADER_TABLE_SIZE: 0,  # see kvstore.net.http2.headers
        f.MAX_CONCURRENT_STREAMS: limits.HTTP2_STREAMS_MAX,
        f.MAX_HEADER_LIST_SIZE: limits.HTTP2_HEADERS_BYTES_MAX,
    }
) + f.window_update(_WHOLE_CONNECTION, limits.HTTP2_WINDOW_BYTES - f.WINDOW_BYTES)
_FLUSH_BYTES: Final = 4 * f.FRAME_BYTES  # more output than this does not wait for the end of the turn
_BANDWIDTH_PROBE: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))  # the payload of a ping of gRPC for Go

# Sizes in the payloads of frames (RFC 9113, section 6).
_PRIORITY_BYTES: Final = 5
_PING_BYTES: Final = 8
_WORD_BYTES: Final = 4  # a window increment, or an error code
_SETTING_BYTES: Final = 6


class _PartialBlock(NamedTuple):
    """A header block that awaits CONTINUATION frames."""

    stream_id: int
    ends_stream: bool
    parts: list[bytes]


class _Rates:
    """Rate limits for the frames that a client can send without making a request."""

    def __init__(self) -> None:
        self.pings = Rate(limits.HTTP2_PINGS_PER_S_MAX, "pings")
        self.settings = Rate(limits.HTTP2_SETTINGS_PER_S_MAX, "changes of settings")
        self.resets = Rate(limits.HTTP2_RESETS_PER_S_MAX, "resets")
        self.empty = Rate(limits.HTTP2_EMPTY_FRAMES_PER_S_MAX, "empty frames")
        self.frames = Rate(limits.HTTP2_FRAMES_PER_S_MAX, "frames")


class Connection(asyncio.Protocol):
    """One HTTP/2 connection, from the preface on. `lost` is called once, when it has closed."""

    def __init__(
        self,
        serve: Serve,
        begin: Begin,
        loop: asyncio.AbstractEventLoop,
        cache: HeaderCache,
        budget: MemoryBudget,
        stalls: StallGuard,
        paths_never_held: Container[bytes],
        lost: Callable[[], object],
    ) -> None:
        self.loop = loop
        self._stalls = stalls
        self._paths_never_held = paths_never_held
        self.account = budget.account("http2", lambda error: self.end(f.ENHANCE_YOUR_CALM, error.detail))
        """Unread requests and unsent responses."""
        self.transport: asyncio.Transport | None = None
        self.address = ""
        self.certificate: Mapping[str, Any] | None = None

        # Flow control of the output.
        self.writable = True
        self.send_window = f.WINDOW_BYTES
        self.queue: dict[Stream, None] = {}
        """Streams that wait for this connection to take more, in their order."""
        self.running: set[Stream] = set()
        """Streams whose handlers are running, including those that the client has reset."""

        # Signs of life, and stalls.
        self.received_at = loop.time()
        self.idle_since = self.received_at
        self.pinged_at: float | None = None
        """When an unanswered keepalive ping was sent."""
        self.held_since: float | None = None
        """Since when requests are held after a stall; None if they are not."""
        self._stall_count = 0  # the number of stalls so far, as of the last hold

        # Handling requests.
        self._serve = serve
        self._begin_without_task = begin
        self._lost = lost
        self._decoder = HeaderDecoder(cache)
        self._rates = _Rates()

        # Streams, and their windows.
        self._streams: dict[int, Stream] = {}
        self._new: list[Stream] = []  # not dispatched yet
        self._last_stream_id = 0
        self._receive_window = limits.HTTP2_WINDOW_BYTES
        self._initial_window = f.WINDOW_BYTES  # of each stream, as the client wants it

        # Frames on their way in and out.
        self._rest = b""  # input that is not parsed yet
        self._out: list[bytes] = []  # what goes to the socket together, at the end of this turn of the loop
        self._out_bytes = 0
        self._receiving = False  # inside `data_received`, which flushes the output at its end
        self._block: _PartialBlock | None = None
        self._probed_at = float("-inf")  # when the last bandwidth probe was acknowledged, or will be

        # The stages of the connection.
        self._has_preface = False
        self._draining = False  # GOAWAY has been sent
        self._closed = False  # nothing more is read or written
        self.tasks = Tasks("HTTP/2 connection", loop)

    # -- for the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if isinstance(peer, tuple) else ""
        self.certificate = transport.get_extra_info("peercert")
        self.transport.write(_OPENING)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._closed = True
        for stream in list(self._streams.values()):
            stream.on_client_gone()
        self._answer_new()  # only releases the held requests, which are cancelled now

        # Both callbacks refer back to this connection, and would keep it in memory.
        self.account.evict = None
        lost = self._lost
        self._lost = lambda: None
        lost()

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self.next_turn()

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        self.received_at = self.loop.time()
        self.pinged_at = None
        if self.received_at > self._stalls.fresh_until_s:  # this input may have waited through a stall
            if self._stalls.is_stale(self.transport):
                self.abort()
                return
            self._hold_once_per_stall()

        if self._rest:
            data = self._rest + data
        self._receiving = True
        try:
            if not self._has_preface:
                data = self._strip_preface(data)
            self._rest = self._parse_frames(data)
        except ConnectionFault as error:
            self.end(error.code, error.text)

        if self._new:
            self._answer_new()
        self._receiving = False
        if self._out:
            self._flush()

    def _answer_new(self) -> None:
        """Dispatch the requests that have just begun or were held; most are already complete."""
        new_streams = self._new
        self._new = []
        for stream in new_streams:
            if stream.finished:  # given up already
                self.answered(stream)
            elif self.is_held(stream):
                self._new.append(stream)
            else:
                has_begun = stream.ended and self._begin_without_task(stream)
                if not has_begun:
                    self.answer_by_task(stream)

    def answer_by_task(self, stream: Stream) -> None:
        """Serves a request whose body has not been consumed."""
        self.tasks.start(self._answer(stream))

    def _strip_preface(self, data: bytes) -> bytes:
        """`data` without the connection preface; unchanged until the head of the first frame has arrived too."""
        if not f.PREFACE.startswith(data[: len(f.PREFACE)]):
            raise ConnectionFault(f.PROTOCOL_ERROR, "the HTTP/2 connection preface is missing")
        if len(data) < len(f.PREFACE) + f.HEAD_BYTES:
            return data

        _, _, kind, flags, _ = f.head_of(data, len(f.PREFACE))
        if kind != f.SETTINGS or flags & f.ACK:
            raise ConnectionFault(f.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        self._has_preface = True
        return data[len(f.PREFACE) :]

    # -- after a stall

    def _hold_once_per_stall(self) -> None:
        stall_count = self._stalls.stall_count(self.received_at)
        if stall_count > self._stall_count:
            self._stall_count = stall_count
            self.held_since = self.received_at
            self._send_ping(self._ping_payload(round_trip=1))

    def _send_ping(self, payload: bytes) -> None:
        self.write(f.frame(f.PING, 0, _WHOLE_CONNECTION, payload))

    def _ping_payload(self, round_trip: int) -> bytes:
        """A payload that names the stall: an acknowledgment that has waited through another stall proves nothing."""
        return struct.pack(">II", self._stall_count, round_trip)

    def _on_ping_acknowledged(self, payload: bytes) -> None:
        if payload == self._ping_payload(round_trip=1):
            # A client may send an acknowledgment ahead of the frames that it has queued (RFC 9113, section 6.7).
            self._send_ping(self._ping_payload(round_trip=2))
        elif payload == self._ping_payload(round_trip=2):
            self.held_since = None
            for stream in self._streams.values():
                stream.wake_reader()

    def is_held(self, stream: Stream) -> bool:
        """Whether this request has to wait for the client's acknowledgments."""
        return self.held_since is not None and stream.headers[b":path"] not in self._paths_never_held

    # -- frames in

    def _parse_frames(self, data: bytes) -> bytes:
        """Process the complete frames in `data` and return the rest. Yields to other connections after a number of
        frames.
        """
        if not self._has_preface:
            return data

        offset = 0
        end = len(data)
        frames_left = limits.HTTP2_FRAMES_AT_ONCE_MAX
        while end - offset >= f.HEAD_BYTES:
            size_high, size_low, kind, flags, stream_id = f.head_of(data, offset)
            size = size_high << 8 | size_low
            if size > f.FRAME_BYTES:
                raise ConnectionFault(f.FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            payload_start = offset + f.HEAD_BYTES
            if payload_start + size > end:
                break
            if not frames_left:
                self._resume_parsing_later()
                break

            frames_left -= 1
            offset = payload_start + size
            payload = data[payload_start:offset]
            stream_id &= f.WINDOW_BYTES_MAX  # as a mask of 31 bits, which drops the reserved one
            if self._block is not None and (kind != f.CONTINUATION or stream_id != self._block.stream_id):
                raise ConnectionFault(f.PROTOCOL_ERROR, "a header block was not finished")

            if kind == f.HEADERS:
                self._on_headers(stream_id, flags, payload)
            elif kind == f.DATA:
                self._on_data(stream_id, flags, payload)
            else:
                self._on_control_frame(kind, stream_id, flags, payload)

        frames_parsed = limits.HTTP2_FRAMES_AT_ONCE_MAX - frames_left
        self._rates.frames.count(self.received_at, frames_parsed)
        return data[offset:] if offset else data

    def _resume_parsing_later(self) -> None:
        if self.transport is not None:
            self.transport.pause_reading()
        self.loop.call_soon(self._resume_parsing)

    def _resume_parsing(self) -> None:
        if self.transport is not None and not self._closed:
            self.transport.resume_reading()
            self.data_received(b"")  # continues with `_rest`

    def _on_headers(self, stream_id: int, flags: int, payload: bytes) -> None:
        if flags & (f.PADDED | f.PRIORITY_GIVEN):
            payload = _unpadded(payload, flags)
            if flags & f.PRIORITY_GIVEN:
                if len(payload) < _PRIORITY_BYTES:
                    raise ConnectionFault(f.FRAME_SIZE_ERROR, "a HEADERS frame is too short for its priority")
                payload = payload[_PRIORITY_BYTES:]

        if flags & f.END_HEADERS:
            self._on_header_block(stream_id, payload, ends=bool(flags & f.END_STREAM))
        else:
            self._block = _PartialBlock(stream_id, bool(flags & f.END_STREAM), [payload])

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        if self._block is None:
            raise ConnectionFault(f.PROTOCOL_ERROR, "nothing to continue")
        stream_id, ends, parts = self._block
        parts.append(payload)
        if len(parts) > limits.HTTP2_BLOCK_FRAMES_MAX or sum(map(len, parts)) > limits.HTTP2_BLOCK_BYTES_MAX:
            raise ConnectionFault(f.ENHANCE_YOUR_CALM, "a header block is too large")
        if flags & f.END_HEADERS:
            self._block = None
            self._on_header_block(stream_id, b"".join(parts), ends=ends)

    def _on_header_block(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        """Handle a complete header block: a new request, or the trailers of one."""
        if stream_id <= self._last_stream_id:
            self._on_trailers(stream_id, block, ends=ends)
            return
        # A client's streams have odd ids.
        if not stream_id & 1:
            raise ConnectionFault(f.PROTOCOL_ERROR, f"stream {stream_id} is not a valid client stream id")
        if self._draining:  # GOAWAY has informed the client that it is not processed
            self._decoder.fields(block)  # the decoder must see every block
            return

        self._last_stream_id = stream_id
        try:
            headers, timeout = self._decoder.request(block)
        except MalformedRequest:
            self._refuse(stream_id, f.PROTOCOL_ERROR)
            return
        if len(self.running) >= limits.HTTP2_STREAMS_MAX:
            self._refuse(stream_id, f.REFUSED_STREAM)
            return

        stream = Stream(self, stream_id, headers, timeout, self._initial_window)
        self._streams[stream_id] = stream
        stream.ended = ends
        self.running.add(stream)
        self._new.append(stream)

    def _on_trailers(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        self._decoder.fields(block)  # trailers are ignored, but the decoder must see every block
        stream = self._streams.get(stream_id)
        if stream is None:
            self._rates.empty.count(self.received_at)
        elif stream.ended:
            self._reset_for_violation(stream, f.STREAM_CLOSED)
        elif not ends:
            self._reset_for_violation(stream, f.PROTOCOL_ERROR)  # trailers must end the request
        else:
            stream.received(b"", 0, ends=True)

    def _reset_for_violation(self, stream: Stream, code: int) -> None:
        self._rates.resets.count(self.received_at)
        stream.reset(code)
        stream.on_client_gone()

    def _refuse(self, stream_id: int, code: int) -> None:
        self._rates.resets.count(self.received_at)
        self.write(f.rst_stream(stream_id, code))

    async def _answer(self, stream: Stream) -> None:
        try:
            await self._serve(stream)
        except StreamGone, asyncio.CancelledError:
            pass
        except Exception:
            _log.exception("stream_failed", path=stream.headers[b":path"].decode("latin-1"))
        finally:
            stream.reset(f.INTERNAL_ERROR)  # if the answer did not come to its end
            self.answered(stream)

    def _on_data(self, stream_id: int, flags: int, payload: bytes) -> None:
        size = len(payload)
        if flags & f.PADDED:
            payload = _unpadded(payload, flags)
        ends = bool(flags & f.END_STREAM)

        self._receive_window -= size
        if self._receive_window < limits.HTTP2_WINDOW_BYTES // 2:
            # This window reopens at once. The windows of the streams and the memory budget bound the unread data.
            self.write(f.window_update(_WHOLE_CONNECTION, limits.HTTP2_WINDOW_BYTES - self._receive_window))
            self._receive_window = limits.HTTP2_WINDOW_BYTES
        if not payload and not ends:
            self._rates.empty.count(self.received_at)

        stream = self._streams.get(stream_id)
        if stream is not None and not stream.ended:
            stream.received(payload, size, ends=ends)
        elif self._has_not_begun(stream_id) or stream_id == _WHOLE_CONNECTION:
            raise ConnectionFault(f.PROTOCOL_ERROR, f"data of stream {stream_id}, which has not begun")
        elif stream is not None:
            self._reset_for_violation(stream, f.STREAM_CLOSED)  # data after the end of the request

    def _has_not_begun(self, stream_id: int) -> bool:
        """Whether the client is known not to have opened this stream. After GOAWAY, new streams are not recorded."""
        return stream_id > self._last_stream_id and not self._draining

    def _on_control_frame(self, kind: int, stream_id: int, flags: int, payload: bytes) -> None:
        if kind == f.WINDOW_UPDATE:
            self._on_window_update(stream_id, payload)
        elif kind == f.PING:
            self._on_ping(stream_id, flags, payload)
        elif kind == f.RST_STREAM:
            self._on_rst_stream(stream_id, payload)
        elif kind == f.SETTINGS:
            self._on_settings(stream_id, flags, payload)
        elif kind == f.CONTINUATION:
            self._on_continuation(flags, payload)
        elif kind == f.PUSH_PROMISE:
            raise ConnectionFault(f.PROTOCOL_ERROR, "a client must not send PUSH_PROMISE")
        elif kind == f.GOAWAY and stream_id == _WHOLE_CONNECTION:
            self.drain()
        else:  # priorities and extensions of the protocol are ignored
            if kind == f.PRIORITY and (stream_id == _WHOLE_CONNECTION or len(payload) != _PRIORITY_BYTES):
                raise ConnectionFault(f.PROTOCOL_ERROR, "a priority is malformed")
            self._rates.empty.count(self.received_at)

    def _on_ping(self, stream_id: int, flags: int, payload: bytes) -> None:
        if stream_id != _WHOLE_CONNECTION:
            raise ConnectionFault(f.PROTOCOL_ERROR, "a ping is malformed")
        if len(payload) != _PING_BYTES:
            raise ConnectionFault(f.FRAME_SIZE_ERROR, "a ping is malformed")

        if not flags & f.ACK:
            self._acknowledge_ping(payload)
        elif self.held_since is not None:
            self._on_ping_acknowledged(payload)
        self._rates.pings.count(self.received_at)

    def _acknowledge_ping(self, payload: bytes) -> None:
        """gRPC for Go probes the bandwidth after each response, as soon as its last probe is acknowledged. Pacing the
        acknowledgments saves both sides a read and a write for most responses.
        """
        acknowledgment = f.frame(f.PING, f.ACK, _WHOLE_CONNECTION, payload)
        is_delaying_another = self._probed_at > self.received_at
        if payload == _BANDWIDTH_PROBE and not is_delaying_another:
            self._probed_at = max(self.received_at, self._probed_at + limits.HTTP2_PROBE_INTERVAL_S)
            if self._probed_at > self.received_at:
                self.loop.call_at(self._probed_at, self.write, acknowledgment)
                return
        self.write(acknowledgment)

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != _WORD_BYTES:
            raise ConnectionFault(f.FRAME_SIZE_ERROR, "a WINDOW_UPDATE frame is malformed")

        increment = f.word_of(payload)[0] & f.WINDOW_BYTES_MAX  # without the reserved bit
        if stream_id == _WHOLE_CONNECTION:
            self.send_window += increment
            if not increment or self.send_window > f.WINDOW_BYTES_MAX:
                raise ConnectionFault(f.FLOW_CONTROL_ERROR, "no such window")
            self.next_turn()
        elif self._has_not_begun(stream_id):
            raise ConnectionFault(f.PROTOCOL_ERROR, f"a window update for stream {stream_id}, which has not begun")
        elif (stream := self._streams.get(stream_id)) is not None:
            stream.send_window += increment
            if not increment or stream.send_window > f.WINDOW_BYTES_MAX:
                stream.reset(f.FLOW_CONTROL_ERROR)
                stream.on_client_gone()
            stream.wake_sender()

    def _on_rst_stream(self, stream_id: int, payload: bytes) -> None:
        if stream_id == _WHOLE_CONNECTION or len(payload) != _WORD_BYTES or self._has_not_begun(stream_id):
            raise ConnectionFault(f.PROTOCOL_ERROR, "a reset is malformed, or of a stream that has not begun")
        self._rates.resets.count(self.received_at)
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.on_client_gone()

    def _on_settings(self, stream_id: int, flags: int, payload: bytes) -> None:
        if stream_id != _WHOLE_CONNECTION:
            raise ConnectionFault(f.PROTOCOL_ERROR, "settings are malformed")
        is_nonempty_acknowledgment = flags & f.ACK and payload
        if len(payload) % _SETTING_BYTES or is_nonempty_acknowledgment:
            raise ConnectionFault(f.FRAME_SIZE_ERROR, "settings are malformed")

        self._rates.settings.count(self.received_at)
        if flags & f.ACK:
            return

        for name, value in f.settings_of(payload):
            if name == f.INITIAL_WINDOW_SIZE:
                if value > f.WINDOW_BYTES_MAX:
                    raise ConnectionFault(f.FLOW_CONTROL_ERROR, "no such window")
                increment = value - self._initial_window
                self._initial_window = value
                for stream in self._streams.values():
                    stream.send_window += increment
                    stream.wake_sender()
            elif not _is_valid_setting(name, value):
                raise ConnectionFault(f.PROTOCOL_ERROR, "no such setting")
        self.write(f.frame(f.SETTINGS, f.ACK, _WHOLE_CONNECTION))

    # -- for streams

    async def finish(self, stream: Stream, data: bytes, head: bytes, trailers: bytes) -> None:
        """Send a response as flow control allows."""
        try:
            await stream.send(data, head=head, trailers=trailers)
        except StreamGone, asyncio.CancelledError:
            pass
        finally:
            self.answered(stream)

    def answered(self, stream: Stream) -> None:
        """Record that the server has finished its work on `stream`."""
        self.running.discard(stream)
        if not self.running:
            self.idle_since = self.loop.time()
            if self._draining and not self._closed:
                self._close_transport()

    def write(self, data: bytes) -> None:
        """Buffer `data`; everything written in one loop iteration is sent together."""
        if self.transport is None or self._closed or not data:
            return
        if not self._out and not self._receiving:
            self.loop.call_soon(self._flush)
        self._out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > _FLUSH_BYTES:
            self._flush()

    def _flush(self) -> None:
        """Writes the buffered frames. A client that keeps requesting without reading is disconnected."""
        frames = self._out
        self._out = []
        self._out_bytes = 0
        if self.transport is None or not frames:
            return
        self.transport.write(frames[0] if len(frames) == 1 else b"".join(frames))
        if not self.writable and self.transport.get_write_buffer_size() > limits.HTTP2_WRITE_BUFFER_BYTES_MAX:
            self.abort()

    def can_send(self, size: int) -> bool:
        """Whether `size` bytes of data may be sent now."""
        return self.writable and self.send_window >= size

    def next_turn(self) -> None:
        """Resumes the next stream that waits for this connection to accept data."""
        while self.queue and self.can_send(1):
            longest_waiting = next(iter(self.queue))
            del self.queue[longest_waiting]
            if longest_waiting.wake_sender():
                return

    def forget(self, stream: Stream) -> None:
        """Remove a closed stream."""
        self._streams.pop(stream.id, None)
        self.queue.pop(stream, None)

    # -- the end

    def ping(self, now: float) -> None:
        """Sends a keepalive ping."""
        self.pinged_at = now
        self._send_ping(bytes(_PING_BYTES))

    def drain(self) -> None:
        """Accept no new requests, and close after the last response."""
        if not self._draining:
            self.write(f.goaway(self._last_stream_id, f.NO_ERROR))
            self._draining = True
            if not self.running:
                self._close_transport()

    def _close_transport(self) -> None:
        if self.transport is not None:
            self._flush()
            self.transport.close()

    def end(self, code: int, text: str) -> None:
        """Close the connection with the error `code` and the reason `text`."""
        transport = self.transport
        if self._closed or transport is None:
            return

        self.write(f.goaway(self._last_stream_id, code, text))
        self._flush()
        self._closed = True
        self._draining = True
        for stream in list(self._streams.values()):
            stream.on_client_gone()

        # A socket that is closed while something unread arrives is reset, and the client might never read why.
        if transport.can_write_eof():
            transport.write_eof()
        self.loop.call_later(limits.HTTP_REFUSAL_S_MAX, transport.abort)

    def abort(self) -> None:
        """Close the connection at once."""
        if self.transport is not None:
            self.transport.abort()


def _is_valid_setting(name: int, value: int) -> bool:
    """Whether `value` is in the range that the protocol allows, for a setting that this server otherwise ignores."""
    if name == f.ENABLE_PUSH:
        return value <= 1
    if name == f.MAX_FRAME_SIZE:
        return f.FRAME_BYTES <= value <= _FRAME_SIZE_SETTING_MAX
    return True


def _unpadded(payload: bytes, flags: int) -> bytes:
    """The payload without its padding, whose length is in the first byte."""
    if not flags & f.PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise ConnectionFault(f.PROTOCOL_ERROR, "the padding is longer than the frame")
    padding_bytes = payload[0]
    return payload[1 : len(payload) - padding_bytes]
