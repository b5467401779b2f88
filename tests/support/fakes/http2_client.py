"""An HTTP/2 client that can send any frame to a connection without a socket."""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from hpack import Decoder, Encoder

from kvstore.net.http2 import frames as f
from kvstore.net.http2.connection import Begin, Connection, Serve
from kvstore.net.http2.server import Http2Server
from kvstore.util.memory_budget import MemoryBudget

REQUEST_HEADERS = ((":method", "POST"), (":scheme", "http"), (":path", "/"), (":authority", "here"))
IDLE_ITERATIONS = 50


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes


class FakeTransport(asyncio.Transport):
    """Records all writes. `closed` says how the server ended the connection: "eof", "closed" or "aborted"."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.writes = 0
        self.closed = ""
        self.waiting = 0
        self.reading = True

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def write(self, data: Any) -> None:
        self.written += data
        self.writes += 1

    def get_write_buffer_size(self) -> int:
        return self.waiting

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.closed = "eof"

    def close(self) -> None:
        self._end("closed")

    def abort(self) -> None:
        self._end("aborted")

    def _end(self, how: str) -> None:
        if self.closed not in ("closed", "aborted"):
            self.closed = how
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class FrameClient:
    """The client end of one connection to `server`."""

    def __init__(
        self,
        server: Http2Server,
        settings: dict[int, int] | None = None,
        lost: Callable[[], object] = lambda: None,
        preface: bytes = b"",
    ) -> None:
        self.transport = FakeTransport()
        preface = preface or f.PREFACE + f.settings(settings or {})
        self.connection: Connection = server.take(self.transport, preface, lost)
        self._encoder = Encoder()
        self._decoder = Decoder()

    def send(self, *frames: bytes) -> None:
        """Deliver the frames to the server in one read."""
        self.connection.data_received(b"".join(frames))

    def headers(
        self, stream: int, *more: tuple[str, str], ends: bool = False, pseudo_headers: Any = REQUEST_HEADERS
    ) -> bytes:
        """The HEADERS frames that start a request."""
        return f.header_frames(stream, self._encoder.encode([*pseudo_headers, *more]), ends=ends)

    def request(self, stream: int, body: bytes = b"", *more: tuple[str, str]) -> None:
        """Send a complete request."""
        self.send(self.headers(stream, *more), data(stream, body, ends=True))

    def received_frames(self) -> list[Frame]:
        """The frames received since the last call."""
        frames = []
        written = bytes(self.transport.written)
        self.transport.written.clear()
        while written:
            high, low, kind, flags, stream = f.head_of(written)
            end = f.HEAD_BYTES + (high << 8 | low)
            frames.append(Frame(kind, flags, stream, written[f.HEAD_BYTES : end]))
            written = written[end:]
        return frames

    def decode_headers(self, frame: Frame) -> dict[str, str]:
        """The decoded headers of a frame."""
        return dict(self._decoder.decode(frame.payload))

    async def response(self, stream: int) -> tuple[dict[str, str], bytes]:
        """Return the headers (including trailers) and the body of a response, which must need no further input."""
        await run_until_idle()
        fields = {}
        body = b""
        for frame in self.received_frames():
            if frame.stream == stream and frame.kind == f.HEADERS:
                fields |= self.decode_headers(frame)
            elif frame.stream == stream and frame.kind == f.DATA:
                body += frame.payload
        return fields, body

    def goaway(self) -> tuple[int, str] | None:
        """The error code and message of the GOAWAY frame that was received, if any."""
        for frame in self.received_frames():
            if frame.kind == f.GOAWAY:
                return f.word_of(frame.payload, 4)[0], frame.payload[8:].decode()
        return None


def data(stream: int, body: bytes, *, ends: bool = False) -> bytes:
    """A DATA frame."""
    return f.frame(f.DATA, f.END_STREAM if ends else 0, stream, body)


def server(serve: Serve, begin: Begin = lambda _stream: False) -> Http2Server:
    """A server without a listener."""
    loop = asyncio.get_running_loop()
    return Http2Server(serve, loop, MemoryBudget(loop.time), begin=begin)


async def run_until_idle() -> None:
    """Run the loop until all work that needs neither time nor input is done."""
    for _ in range(IDLE_ITERATIONS):
        await asyncio.sleep(0)
