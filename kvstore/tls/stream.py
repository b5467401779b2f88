"""TLS over a stream: to the event loop a protocol, to the protocol above it a transport. The same on every loop.

asyncio and uvloop can do this themselves, each in its own way, but neither reports which client failed a handshake and
why: the error of a server's handshake is dropped, the alert that would explain it to the client is never sent, a
protocol is created before the client is authenticated, and a silent connection stays open for a minute. So the
handshake, its deadline and its end are implemented here:

1. The protocol above is created when the handshake is done. Until then, the bytes and the time spent are bounded.
2. A client that fails receives an alert, and `Handshakes` is notified of the reason.
3. A client that speaks no TLS at all gets `plain_answer`, an error in the listener's protocol.
4. All complete records are passed up in one call, so a request in two records arrives as it would without TLS.
5. Unsent data is buffered by the transport below, whose limits and flow control are passed on unchanged.
6. Closing sends a close_notify, and waits briefly for that of the other side: some clients (uvloop's) discard unread
   data when the stream ends. The other side may end without a close_notify, because every protocol here detects a
   truncated message by itself.
7. OpenSSL's memory buffers never shrink. So data passes through them one record at a time, in both directions.
"""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol, cast

from kvstore import limits
from kvstore.tls.reasons import CLOSED, GARBLED, NOT_TLS, REASONS, TIMEOUT, describe_error, reason_of

_HANDSHAKE_RECORD: Final = 0x16  # the first byte that every TLS client sends


def _in_records(data: bytes | bytearray | memoryview) -> Sequence[bytes | bytearray | memoryview]:
    """`data` in parts of at most the size of a record, without copying it."""
    size = limits.TLS_RECORD_BYTES
    if len(data) <= size:
        return (data,)
    view = memoryview(data)
    return [view[start : start + size] for start in range(0, len(view), size)]


class Handshakes(Protocol):
    """The observer of handshakes."""

    def started(self, stream: TlsStream) -> None:
        """A handshake has started."""

    def schedule(self, stream: TlsStream, respond: Callable[[], None]) -> None:
        """Call `respond` now or in a later turn. It answers the other side's hello, which is the expensive step."""

    def done(self, stream: TlsStream) -> asyncio.BaseProtocol:
        """The handshake has succeeded. Returns the application protocol for the connection."""

    def failed(self, stream: TlsStream, reason: str, detail: str) -> None:
        """The handshake has failed: one of REASONS, and a message. `closed` follows."""

    def closed(self, stream: TlsStream) -> None:
        """The connection has ended, whatever its outcome."""


class TlsStream(asyncio.Transport, asyncio.Protocol):
    """One TLS connection: a protocol for the event loop, and a transport for the protocol that `done` returns."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        handshakes: Handshakes,
        *,
        server_side: bool,
        plain_answer: Callable[[], bytes] = bytes,
    ) -> None:
        """`context` is called for each connection: certificates may have changed since the listener started."""
        super().__init__()
        self._context = context
        self._handshakes = handshakes
        self._server_side = server_side
        self._plain_answer = plain_answer

        self._loop = asyncio.get_running_loop()
        self._in = ssl.MemoryBIO()  # received, and not decrypted yet
        self._out = ssl.MemoryBIO()  # encrypted, and not sent yet
        self._protocol: asyncio.Protocol | None = None  # the one above; None during the handshake, and after the end
        self._timer: asyncio.TimerHandle | None = None  # the deadline of the handshake, a refusal or the closing

        self._handshake_bytes = 0  # received before the handshake was done
        self._has_sent = False  # whether this side has sent its hello, so that the expensive step is over
        self._aborted = False  # aborted, refused or lost: further input is discarded
        self._closing = False  # closed, aborted or lost: no more data passes to or from the protocol above
        self._reading_paused = False
        self._writing_paused = False
        self._eof_seen = False  # the other side sends no more
        self._error: Exception | None = None  # a TLS error after the handshake, for `connection_lost` to pass up

    # -- for the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)  # the transport below
        self._timer = self._loop.call_later(limits.TLS_HANDSHAKE_S_MAX, self.refuse, TIMEOUT)
        self._ssl = self._context().wrap_bio(self._in, self._out, server_side=self._server_side)
        self._peer_certificate: dict[str, Any] | None = None
        self._handshakes.started(self)
        if not self._server_side and not self._aborted:  # a client speaks first
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self._aborted:
            return
        if self._protocol is not None:
            if self._closing:
                self._in.write(data)
                self._discard_input()
            else:
                self._deliver(data)
            return

        # The handshake is still in progress.
        if self._server_side and not self._handshake_bytes and data[0] != _HANDSHAKE_RECORD:
            self._raw.write(self._plain_answer())
            self.refuse(NOT_TLS)
            return
        if self._has_sent and len(data) > limits.TLS_RECORD_BYTES:
            # A large request may follow the handshake's end. Split it off, so that it does not enter `_in` all at once.
            self.data_received(data[: limits.TLS_RECORD_BYTES])
            self.data_received(data[limits.TLS_RECORD_BYTES :])
            return

        self._handshake_bytes += len(data)
        self._in.write(data)
        # The response to a hello is expensive, so it waits for its turn. A hello that is larger than a record, which no
        # real one is, does not wait: that bounds the memory of the waiting connections.
        if self._has_sent or self._handshake_bytes > limits.TLS_RECORD_BYTES:
            self._continue_handshake()
        else:
            self._raw.pause_reading()
            self._handshakes.schedule(self, self._respond_to_hello)

    def eof_received(self) -> bool:
        if self._protocol is None or self._closing:
            return False
        self._end()
        return not self._closing  # True keeps the socket open for writing

    def pause_writing(self) -> None:
        self._writing_paused = True
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._writing_paused = False
        if self._protocol is not None:
            self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self._cancel_deadline()
        try:
            if self._protocol is not None:
                self._protocol.connection_lost(self._error or exc)
            elif not self._aborted:
                self._aborted = True
                cause = f" ({exc})" if exc else ""
                self._handshakes.failed(self, CLOSED, REASONS[CLOSED] + cause)
        finally:
            self._protocol = None  # it refers back to this stream
            self._aborted = True
            self._handshakes.closed(self)

    # -- the handshake

    def _respond_to_hello(self) -> None:
        if not self._aborted and not self.is_closing():
            self._raw.resume_reading()
            self._continue_handshake()

    def _continue_handshake(self) -> None:
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            if self._handshake_bytes > limits.TLS_HANDSHAKE_BYTES_MAX:
                self.refuse(GARBLED)
            return
        except ssl.SSLError as error:
            self._flush()  # sends the alert that OpenSSL has written
            self._refuse(reason_of(error), describe_error(error))
            return

        self._cancel_deadline()
        self._flush()
        protocol = cast(asyncio.Protocol, self._handshakes.done(self))
        self._protocol = protocol
        protocol.connection_made(self)
        if self._writing_paused:
            protocol.pause_writing()
        self._deliver()  # data may have arrived together with the end of the handshake

    def refuse(self, reason: str) -> None:
        """Reject a handshake that is still in progress."""
        self._refuse(reason, REASONS[reason])

    def _refuse(self, reason: str, detail: str) -> None:
        """Reports the refusal, and waits briefly for the other side to read the alert: closing a socket with unread
        input resets it, which discards what was sent last.
        """
        if self._aborted or self._protocol is not None:
            return

        self._aborted = True
        self._cancel_deadline()
        self._handshakes.failed(self, reason, detail)

        if reason == TIMEOUT or not self._raw.can_write_eof():
            self._raw.abort()
            return
        self._raw.write_eof()
        self._timer = self._loop.call_later(limits.TLS_REFUSAL_S_MAX, self._raw.abort)

    def _cancel_deadline(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- in

    def _deliver(self, data: bytes = b"") -> None:
        """Decrypt what was received before and `data`, and pass it to the application protocol."""
        if self._reading_paused or self._closing or self._protocol is None:
            self._in.write(data)
            return

        pieces: list[bytes] = []
        ended = False
        error = None
        try:
            for part in _in_records(data):
                self._in.write(part)
                self._decrypt_into(pieces)
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLError as exc:
            error = exc

        if pieces:
            self._protocol.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if error is not None:
            self._fail(error)
        elif ended:
            self._end()
        elif self._out.pending:  # a response of TLS itself, such as to a key update
            self._flush()

    def _decrypt_into(self, pieces: list[bytes]) -> None:
        """Append the contents of all complete records. Raises SSLZeroReturnError at a close_notify, or SSLError."""
        read = self._ssl.read
        incoming = self._in
        try:
            while incoming.pending or self._ssl.pending():
                piece = read(limits.TLS_RECORD_BYTES)
                if not piece:
                    raise ssl.SSLZeroReturnError
                pieces.append(piece)
                if not incoming.pending and len(piece) < limits.TLS_RECORD_BYTES:
                    break  # that was all of a record, and there is no other
        except ssl.SSLWantReadError:
            pass

    def _discard_input(self) -> None:
        """After this side has closed, discard incoming data until the other side closes too."""
        try:
            while True:
                if not self._in.pending and not self._ssl.pending():
                    return  # more may come
                if not self._ssl.read(limits.TLS_RECORD_BYTES):
                    break  # the other side has closed
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError:
            pass  # the other side's close_notify, or unreadable data
        self._raw.close()

    def _end(self) -> None:
        """The other side sends no more."""
        if self._eof_seen or self._protocol is None:
            return
        self._eof_seen = True
        if not self._protocol.eof_received():
            self.close()

    def _fail(self, error: Exception) -> None:
        """Close the connection after an error that makes further input unreadable."""
        if self._error is None:
            self._error = error
            self._flush()
            self._raw.abort()

    # -- for the protocol above

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Also `ssl_object`, `sslcontext`, and `peercert`: the certificate of the other side, {} if it has none."""
        if name == "ssl_object":
            return self._ssl
        if name == "sslcontext":
            return self._ssl.context
        if name == "peercert":
            # A client that authenticates with it needs it for each request, and decoding it is slow.
            if self._peer_certificate is None:
                self._peer_certificate = self._ssl.getpeercert() or {}
            return self._peer_certificate
        return self._raw.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol or self

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self._error is not None or not data:
            return

        records = []
        try:
            for part in _in_records(data):
                sent = self._ssl.write(part)
                while sent < len(part):  # the other side may have negotiated smaller records
                    sent += self._ssl.write(part[sent:])
                records.append(self._out.read())
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._raw.write(b"".join(records))

    def can_write_eof(self) -> bool:
        return self._raw.can_write_eof()

    def write_eof(self) -> None:
        self._send_close_notify()
        self._raw.write_eof()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        expects_close_notify = self._protocol is not None and not self._eof_seen and self._error is None
        self._send_close_notify()
        if not expects_close_notify:
            self._raw.close()
            return

        # Wait briefly for the close_notify of the other side.
        self._raw.resume_reading()
        self._timer = self._loop.call_later(limits.TLS_CLOSE_S_MAX, self._raw.close)

    def abort(self) -> None:
        self._closing = True
        self._aborted = True
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._closing or self._raw.is_closing()

    def pause_reading(self) -> None:
        if not self._reading_paused and not self._closing:
            self._reading_paused = True
            self._raw.pause_reading()

    def resume_reading(self) -> None:
        if self._reading_paused and not self._closing:
            self._reading_paused = False
            self._raw.resume_reading()
            if self._in.pending:
                self._loop.call_soon(self._deliver)

    def is_reading(self) -> bool:
        return not self._reading_paused and not self._closing

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._raw.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    # -- out

    def _send_close_notify(self) -> None:
        """Send the close_notify alert."""
        # `unwrap` raises if the other side's close_notify has not arrived yet, or if the connection is broken.
        with suppress(ssl.SSLError, ValueError):
            self._ssl.unwrap()
        self._flush()

    def _flush(self) -> None:
        if self._out.pending:
            self._has_sent = True
            self._raw.write(self._out.read())
