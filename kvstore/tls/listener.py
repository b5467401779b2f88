"""TLS handshakes: those that a listener accepts, and those that this process starts.

While too many are in progress, the oldest is dropped: slow clients cannot lock others out, because an honest handshake
takes milliseconds.

Answering a client's hello is expensive, so each listener has its own budget of time for that in each turn of the event
loop. A probe then waits neither behind large requests nor behind the clients of another port. A handshake that waits
for its turn is not slow, so it neither counts nor is dropped meanwhile.
"""

import asyncio
import ssl
from collections.abc import Callable
from time import thread_time
from typing import Final

from kvstore import limits
from kvstore.errors import LocalError
from kvstore.tls.counts import ListenerName, TlsCounts
from kvstore.tls.reasons import CROWDED
from kvstore.tls.stream import TlsStream

TLS_HELLOS_TURN_S_MAX: Final = 0.03  # of processor time, at one listener in one turn of the event loop


class HandshakeFailed(LocalError):
    """A TLS handshake with a server that this process dialed has failed; the message has the reason."""

    exit_code = 3


class TlsListener:
    """TLS for one listener. Give it to `create_server` in place of `accept`, which makes a connection's protocol."""

    def __init__(
        self,
        listener: ListenerName,
        context: Callable[[], ssl.SSLContext],
        accept: Callable[[], asyncio.BaseProtocol],
        counts: TlsCounts,
        plain_answer: Callable[[], bytes] = bytes,
        may_hold: Callable[[TlsStream], bool] = lambda _stream: True,
    ) -> None:
        """`context` returns the current certificates. `plain_answer` is the response to a client without TLS.
        `may_hold` returns whether the process can spare the descriptor of a new connection.
        """
        self._may_hold = may_hold
        self._listener: ListenerName = listener
        self._context = context
        self._accept = accept
        self._counts = counts
        self._plain_answer = plain_answer

        self._pending: dict[TlsStream, None] = {}  # oldest first; refused ones too, until they are closed
        self._queued: dict[TlsStream, Callable[[], None]] = {}  # those of them that wait for a turn
        self._turn_scheduled = False
        self._idle = asyncio.Event()

    def __call__(self) -> TlsStream:
        """The protocol of a new connection."""
        return TlsStream(self._context, self, server_side=True, plain_answer=self._plain_answer)

    def started(self, stream: TlsStream) -> None:
        """Admit a new handshake, and drop the oldest if too many are in progress."""
        if not self._may_hold(stream):
            stream.refuse(CROWDED)
            stream.abort()
            return

        while len(self._pending) - len(self._queued) >= limits.TLS_HANDSHAKES_PENDING_MAX:
            oldest = next(pending for pending in self._pending if pending not in self._queued)
            oldest.refuse(CROWDED)
            oldest.abort()
            self._pending.pop(oldest, None)

        self._pending[stream] = None
        self._counts.pending[self._listener] = len(self._pending)

    def schedule(self, stream: TlsStream, respond: Callable[[], None]) -> None:
        """Queue the response to a hello for a later turn, except on the peer port."""
        if self._listener == "peer":  # consensus must not wait
            respond()
        else:
            self._queued[stream] = respond
            self._schedule_turn()

    def _schedule_turn(self) -> None:
        if self._queued and not self._turn_scheduled:
            self._turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._answer_hellos)

    def _answer_hellos(self) -> None:
        self._turn_scheduled = False
        # Bounded in time and not in number, because a signature takes ten times as long with some keys as with others.
        until = thread_time() + TLS_HELLOS_TURN_S_MAX
        while self._queued and thread_time() < until:
            stream = next(iter(self._queued))
            self._pending[stream] = self._pending.pop(stream)  # its wait does not make it the oldest
            respond = self._queued.pop(stream)
            respond()
        self._schedule_turn()

    def done(self, stream: TlsStream) -> asyncio.BaseProtocol:
        """See Handshakes."""
        self._forget(stream)
        self._counts.handshakes[self._listener] += 1
        return self._accept()

    def failed(self, stream: TlsStream, reason: str, detail: str) -> None:
        """See Handshakes."""
        self._counts.refuse(self._listener, reason, detail, address=address_of(stream))

    def closed(self, stream: TlsStream) -> None:
        """See Handshakes."""
        self._forget(stream)

    def _forget(self, stream: TlsStream) -> None:
        self._pending.pop(stream, None)
        self._queued.pop(stream, None)
        self._counts.pending[self._listener] = len(self._pending)
        if not self._pending:
            self._idle.set()

    async def close(self) -> None:
        """Abort the pending handshakes and wait until their connections are closed."""
        for stream in list(self._pending):
            stream.abort()
        while self._pending:
            self._idle.clear()
            await self._idle.wait()


class ClientHandshake:
    """The client side of one TLS handshake. `accept` creates the application protocol once it succeeds."""

    def __init__(self, context: Callable[[], ssl.SSLContext], accept: Callable[[], asyncio.BaseProtocol]) -> None:
        self._accept = accept
        self._finished = asyncio.Event()
        self._closed = asyncio.Event()
        self._problem = ""
        self.stream = TlsStream(context, self, server_side=False)
        self.reason: str | None = None
        """Why it failed, one of kvstore.tls.reasons."""

    async def wait_finished(self) -> None:
        """Wait for the handshake. Raises HandshakeFailed. Cancelling aborts the connection."""
        try:
            await self._finished.wait()
            if self.reason is not None:
                await self._closed.wait()  # the other side has received the alert, or has had the time to
                raise HandshakeFailed(self._problem)
        except asyncio.CancelledError:
            self.stream.abort()
            raise

    def started(self, stream: TlsStream) -> None:
        """See Handshakes."""

    def schedule(self, stream: TlsStream, respond: Callable[[], None]) -> None:
        """See Handshakes."""
        respond()

    def done(self, stream: TlsStream) -> asyncio.BaseProtocol:
        """See Handshakes."""
        self._finished.set()
        return self._accept()

    def failed(self, stream: TlsStream, reason: str, detail: str) -> None:
        """See Handshakes."""
        self.reason = reason
        self._problem = detail
        self._finished.set()

    def closed(self, stream: TlsStream) -> None:
        """See Handshakes."""
        self._closed.set()


def address_of(stream: TlsStream) -> str:
    """HOST:PORT of the other side, as far as it is known."""
    peer = stream.get_extra_info("peername")
    return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else ""
