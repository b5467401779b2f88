"""Arbitrary bytes arrive on a TLS port, in any chunks.

The handshake is refused with a reason, or keeps waiting within its bounds. No exception is raised, and no data reaches
the protocol above.
"""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest
import uvloop
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore import limits
from kvstore.tls import authority
from kvstore.tls.reasons import REASONS
from kvstore.tls.stream import TlsStream
from tests.support.examples import examples


class FakeTransport(asyncio.Transport):
    """A fake socket that records written bytes and whether it was closed."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = b""
        self.closed = False

    def write(self, data: Any) -> None:
        self.sent += bytes(data)

    def write_eof(self) -> None:
        """Do nothing."""

    def can_write_eof(self) -> bool:
        return True

    def close(self) -> None:
        self.closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.closed

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        """Do nothing."""

    def resume_reading(self) -> None:
        """Do nothing."""

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing."""


class HandshakeRecorder:
    """Records the outcomes of handshakes."""

    def __init__(self) -> None:
        self.reasons: list[str] = []
        self.finished = 0

    def started(self, stream: TlsStream) -> None:
        """A handshake has started."""

    def schedule(self, stream: TlsStream, respond) -> None:
        respond()

    def done(self, stream: TlsStream) -> asyncio.BaseProtocol:
        self.finished += 1
        return asyncio.Protocol()

    def failed(self, stream: TlsStream, reason: str, detail: str) -> None:
        self.reasons.append(reason)

    def closed(self, stream: TlsStream) -> None:
        """A handshake has ended."""


@pytest.fixture(scope="module")
def context(tmp_path_factory: pytest.TempPathFactory) -> ssl.SSLContext:
    directory: Path = tmp_path_factory.mktemp("pki")
    authority.make_ca(directory)
    authority.make_node(directory, "n1")
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.minimum_version = ssl.TLSVersion.TLSv1_3
    server_context.load_cert_chain(directory / "node-n1.pem", directory / "node-n1-key.pem")
    return server_context


def client_hello() -> bytes:
    """The first bytes that a valid client sends."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    out = ssl.MemoryBIO()
    connection = client.wrap_bio(ssl.MemoryBIO(), out, server_hostname="n1")
    with pytest.raises(ssl.SSLWantReadError):
        connection.do_handshake()
    return out.read()


CLIENT_HELLO = client_hello()
BYTE_CHANGES = st.lists(st.tuples(st.integers(0, len(CLIENT_HELLO) - 1), st.integers(0, 255)), max_size=6)


async def feed_tls_stream(context: ssl.SSLContext, pieces: list[bytes]) -> tuple[HandshakeRecorder, FakeTransport]:
    handshakes = HandshakeRecorder()
    raw = FakeTransport()
    stream = TlsStream(lambda: context, handshakes, server_side=True, plain_answer=lambda: b"this is TLS")
    stream.connection_made(raw)

    for piece in pieces:
        if raw.closed:
            break
        stream.data_received(piece)

    if not raw.closed:
        stream.eof_received()
    stream.connection_lost(None)
    return handshakes, raw


def split_at(data: bytes, cuts: list[int]) -> list[bytes]:
    ends = sorted(cut % (len(data) + 1) for cut in cuts)
    return [part for start, end in zip([0, *ends], [*ends, len(data)], strict=True) if (part := data[start:end])]


@settings(
    max_examples=examples(60),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    BYTE_CHANGES,
    st.binary(max_size=300),
    st.integers(0, len(CLIENT_HELLO)),
    st.lists(st.integers(0, 2_000), max_size=5),
)
def test_damaged_client_hello_never_completes_the_handshake(
    context: ssl.SSLContext, changes: list[tuple[int, int]], behind: bytes, length: int, cuts: list[int]
) -> None:
    data = bytearray(CLIENT_HELLO[:length])
    for at, value in changes:
        if at < len(data):
            data[at] = value

    handshakes, raw = uvloop.run(feed_tls_stream(context, split_at(bytes(data) + behind, cuts)))

    assert handshakes.finished == 0
    assert set(handshakes.reasons) <= set(REASONS)
    assert len(handshakes.reasons) <= 1
    assert len(raw.sent) < 8 << 10, "an unauthenticated peer gets little data"


@settings(
    max_examples=examples(60),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(st.binary(min_size=1, max_size=400), st.lists(st.integers(0, 400), max_size=5))
def test_non_tls_input_is_reported_as_such(context: ssl.SSLContext, data: bytes, cuts: list[int]) -> None:
    handshakes, raw = uvloop.run(feed_tls_stream(context, split_at(data, cuts)))
    assert handshakes.finished == 0
    if data[0] != 0x16:  # the type of a handshake record
        assert handshakes.reasons == ["not_tls"]
        assert raw.sent == b"this is TLS"


def test_oversized_handshake_is_refused(context: ssl.SSLContext) -> None:
    record = b"\x16\x03\x01\x40\x00" + b"\x01\xff\xff\xff" + bytes(16_380)
    handshakes, _ = uvloop.run(feed_tls_stream(context, [record] * (limits.TLS_HANDSHAKE_BYTES_MAX // len(record) + 2)))
    assert handshakes.finished == 0
    assert handshakes.reasons
