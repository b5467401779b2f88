"""TLS over a stream, against the standard library's TLS: data integrity, backpressure, and every way to close."""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore import limits
from kvstore.tls.counts import TlsCounts
from kvstore.tls.listener import ClientHandshake, TlsListener
from tests.support.security.pki import Pki
from tests.support.store.peers import on_every_loop

LARGE_PAYLOAD = os.urandom(1 << 20) * 12


class RecordingProtocol(asyncio.Protocol):
    """The protocol above TLS: records what it receives, and its transport."""

    def __init__(self, *, half_close: bool = False) -> None:
        self.half_close = half_close
        self.data = bytearray()
        self.seen: list[str] = []
        self.connected = asyncio.Event()
        self.lost = asyncio.Event()
        self.changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.connected.set()

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.changed.set()

    def eof_received(self) -> bool:
        self.seen.append("eof")
        self.changed.set()
        return self.half_close

    def pause_writing(self) -> None:
        self.seen.append("pause")
        self.changed.set()

    def resume_writing(self) -> None:
        self.seen.append("resume")
        self.changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.seen.append("lost" if exc is None else f"lost {type(exc).__name__}")
        self.lost.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self.changed.clear()
            await self.changed.wait()


ClientScript = Callable[[RecordingProtocol, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def serve_and_run(protocol: RecordingProtocol, client: ClientScript) -> None:
    """Serves `protocol` behind a TLS listener, and runs `client` as a client that uses the event loop's own TLS."""
    with TemporaryDirectory() as directory:
        pki = Pki(Path(directory))
        reloader = pki.reloader("n1")
        listener = TlsListener("http", reloader.clients, lambda: protocol, reloader.counts)
        server = await asyncio.get_running_loop().create_server(listener, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=pki.context())
        await protocol.connected.wait()

        try:
            await client(protocol, reader, writer)
        finally:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()
            await protocol.lost.wait()
            server.close()
            await server.wait_closed()
            await listener.close()


@on_every_loop
async def test_slow_reader_applies_backpressure_and_receives_everything() -> None:
    async def client(protocol: RecordingProtocol, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        protocol.transport.set_write_buffer_limits(high=100_000)
        protocol.transport.write(LARGE_PAYLOAD)
        assert protocol.seen == ["pause"]
        assert protocol.transport.get_write_buffer_size() > len(LARGE_PAYLOAD) // 2

        assert await reader.readexactly(len(LARGE_PAYLOAD)) == LARGE_PAYLOAD
        await protocol.until(lambda: protocol.seen == ["pause", "resume"])
        assert protocol.transport.get_write_buffer_size() < 100_000

    await serve_and_run(RecordingProtocol(), client)


@on_every_loop
async def test_pausing_reads_loses_no_data() -> None:
    async def client(protocol: RecordingProtocol, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"first")
        await protocol.until(lambda: protocol.data == b"first")

        protocol.transport.pause_reading()
        assert not protocol.transport.is_reading()
        writer.write(LARGE_PAYLOAD)
        for _ in range(50):
            await asyncio.sleep(0)
        held = len(protocol.data)
        assert held < 1 << 20  # at most the data that was already being delivered

        protocol.transport.resume_reading()
        await protocol.until(lambda: len(protocol.data) == 5 + len(LARGE_PAYLOAD))
        assert protocol.data[5:] == LARGE_PAYLOAD

    await serve_and_run(RecordingProtocol(), client)


@on_every_loop
async def test_close_flushes_buffered_data_before_eof() -> None:
    async def client(protocol: RecordingProtocol, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        protocol.transport.write(LARGE_PAYLOAD)
        protocol.transport.close()
        assert protocol.transport.is_closing()
        protocol.transport.write(b"never")

        assert await reader.read() == LARGE_PAYLOAD
        writer.close()
        await protocol.lost.wait()
        assert protocol.seen[-1] == "lost"

    await serve_and_run(RecordingProtocol(), client)


@on_every_loop
async def test_remote_eof_is_reported_and_closes_unless_kept_open() -> None:
    async def end(protocol: RecordingProtocol, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"last")
        writer.close()
        await protocol.lost.wait()
        assert (bytes(protocol.data), protocol.seen) == (b"last", ["eof", "lost"])

    await serve_and_run(RecordingProtocol(), end)

    async def reset(protocol: RecordingProtocol, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()
        await protocol.lost.wait()

    await serve_and_run(RecordingProtocol(), reset)


@on_every_loop
async def test_either_stream_may_half_close_first() -> None:
    with TemporaryDirectory() as directory:
        pki = Pki(Path(directory))
        near_side = pki.reloader("a")
        far_side = pki.reloader("b")
        near = RecordingProtocol(half_close=True)
        far = RecordingProtocol(half_close=True)
        loop = asyncio.get_running_loop()
        listener = TlsListener("peer", far_side.peers, lambda: far, TlsCounts())
        server = await loop.create_server(listener, "127.0.0.1", 0)
        dialing = ClientHandshake(near_side.dialing, lambda: near)
        await loop.create_connection(lambda: dialing.stream, *server.sockets[0].getsockname()[:2])
        await dialing.wait_finished()
        await far.connected.wait()

        for here, there in ((near, far), (far, near)):
            here.transport.write(LARGE_PAYLOAD)
            await there.until(lambda there=there: len(there.data) == len(LARGE_PAYLOAD))  # type: ignore[misc]

        near.transport.write_eof()
        await far.until(lambda: "eof" in far.seen)
        far.transport.write(b"still")
        await near.until(lambda: near.data.endswith(b"still"))

        far.transport.close()
        await near.until(lambda: "eof" in near.seen)
        near.transport.close()
        await near.lost.wait()
        await far.lost.wait()
        assert near.seen[-1] == far.seen[-1] == "lost"

        server.close()
        await server.wait_closed()


@on_every_loop
async def test_application_data_does_not_count_toward_the_handshake_size_limit() -> None:
    original = limits.TLS_HANDSHAKE_BYTES_MAX
    limits.TLS_HANDSHAKE_BYTES_MAX = 2_000  # type: ignore[misc]
    try:
        with TemporaryDirectory() as directory:
            pki = Pki(Path(directory))
            reloader = pki.reloader("n1")
            protocol = RecordingProtocol()
            listener = TlsListener("http", reloader.clients, lambda: protocol, reloader.counts)
            server = await asyncio.get_running_loop().create_server(listener, "127.0.0.1", 0)
            address = server.sockets[0].getsockname()[:2]
            reader, writer = await asyncio.open_connection(*address)
            incoming = ssl.MemoryBIO()
            out = ssl.MemoryBIO()
            client = pki.context().wrap_bio(incoming, out, server_hostname="localhost")

            while True:
                try:
                    client.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    writer.write(out.read())
                    incoming.write(await reader.read(65_536))

            for start in range(0, 1 << 19, 1 << 14):
                client.write(LARGE_PAYLOAD[start : start + (1 << 14)])
            writer.write(out.read())  # the end of the handshake and half a MiB of data, in one write
            await protocol.until(lambda: len(protocol.data) == 1 << 19)
            assert protocol.data == LARGE_PAYLOAD[: 1 << 19]
            writer.close()
            await protocol.lost.wait()

            # An endless handshake is refused as garbled.
            reader, writer = await asyncio.open_connection(*address)
            writer.write(b"\x16\x03\x01\x3f\xff\x01\x00\xff\xff" + bytes(4_000))
            assert await reader.read() == b""
            assert reloader.counts.refused == {("http", "garbled"): 1}
            writer.close()

            server.close()
            await server.wait_closed()
            await listener.close()
    finally:
        limits.TLS_HANDSHAKE_BYTES_MAX = original  # type: ignore[misc]


@on_every_loop
async def test_tampered_record_ends_the_connection() -> None:
    with TemporaryDirectory() as directory:
        pki = Pki(Path(directory))
        reloader = pki.reloader("n1")
        protocol = RecordingProtocol()
        listener = TlsListener("http", reloader.clients, lambda: protocol, reloader.counts)
        loop = asyncio.get_running_loop()
        server = await loop.create_server(listener, "127.0.0.1", 0)
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname()[:2], ssl=pki.context())
        await protocol.connected.wait()
        writer.write(b"good")
        await protocol.until(lambda: protocol.data == b"good")

        raw = writer.get_extra_info("socket")
        os.write(raw.fileno(), b"\x17\x03\x03\x00\x20" + os.urandom(32))
        await protocol.lost.wait()
        assert protocol.seen[-1] == "lost SSLError"
        assert bytes(protocol.data) == b"good"

        writer.transport.abort()
        server.close()
        await server.wait_closed()
        await asyncio.sleep(0)
