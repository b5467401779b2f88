"""TLS for one listener: handshakes, counts of refusals, and reloading of certificates when their files change."""

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import Any, Final, Literal

import structlog

from kvstore import limits
from kvstore.errors import LocalError
from kvstore.tls.certificates import BadCertificates, Contexts, ServerFiles, expires_soon, load
from kvstore.tls.reasons import CLOSED, CROWDED
from kvstore.tls.stream import TlsStream
from kvstore.util.reloader import Reloader
from kvstore.util.text_files import read_by_everybody

# Refused handshakes, counted by listener and reason, and logged: the first at once, then at most every few seconds.

_log = structlog.get_logger("kvstore.security")

ListenerName = Literal["http", "redis", "etcd", "peer", "peer_dial"]

_REMOTES: Final[dict[ListenerName, str]] = {
    "http": "a client of the HTTP API",
    "redis": "a client of the Redis protocol",
    "etcd": "a client of the etcd protocol",
    "peer": "a client of the peer port",
    "peer_dial": "the peer that this node dialed",
}


class TlsCounts:
    """The counters of a node's TLS connections, read by its metrics."""

    def __init__(self) -> None:
        self.handshakes: dict[str, float] = dict.fromkeys(_REMOTES, 0)
        """Completed handshakes, by listener."""
        self.refused: dict[tuple[str, ...], float] = {}
        """Refusals by (listener, reason). Reasons are those of kvstore.tls.reasons."""
        self.pending: dict[str, float] = dict.fromkeys(_REMOTES, 0)
        """Pending handshakes, by listener."""
        self.reloads: dict[str, float] = {"ok": 0, "failed": 0}
        """Reloads of the certificates, by outcome."""
        self._said_at: dict[tuple[str, str], float] = {}
        self._unsaid: dict[tuple[str, str], int] = {}

    def refuse(self, listener: ListenerName, reason: str, detail: str, **about: Any) -> None:
        """Counts a refusal, and logs it unless one with this listener and reason was logged a moment ago."""
        which = (listener, reason)
        self.refused[which] = self.refused.get(which, 0) + 1
        now = time.monotonic()
        said_at = self._said_at.get(which)
        if said_at is not None and now - said_at < limits.TLS_REFUSALS_LOG_S:
            self._unsaid[which] = self._unsaid.get(which, 0) + 1
            return
        self._said_at[which] = now
        more = self._unsaid.pop(which, 0)
        # A port check also ends the connection during the handshake.
        log = _log.info if reason == CLOSED else _log.warning
        log(
            "tls_refused",
            door=listener,
            who=_REMOTES[listener],
            reason=reason,
            detail=detail,
            unsaid_before=more,
            **about,
        )


# The handshakes of one listener: how many at once, and what becomes of each.
#
# While too many are in progress, the oldest is dropped: slow clients cannot lock others out,
# because an honest handshake takes milliseconds.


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
        self._idle = asyncio.Event()

    def __call__(self) -> TlsStream:
        """The protocol of a new connection."""
        return TlsStream(self._context, self, server_side=True, plain_answer=self._plain_answer)

    def started(self, stream: TlsStream) -> None:
        """See Handshakes."""
        if not self._may_hold(stream):
            stream.refuse(CROWDED)
            stream.abort()
            return
        if len(self._pending) >= limits.TLS_HANDSHAKES_PENDING_MAX:
            oldest = next(iter(self._pending))
            oldest.refuse(CROWDED)
            oldest.abort()
            self._pending.pop(oldest, None)
        self._pending[stream] = None
        self._counts.pending[self._listener] = len(self._pending)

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

    def done(self, stream: TlsStream) -> asyncio.BaseProtocol:
        """See Handshakes."""
        self._finished.set()
        return self._accept()

    def failed(self, stream: TlsStream, reason: str, detail: str) -> None:
        """See Handshakes."""
        self.reason, self._problem = reason, detail
        self._finished.set()

    def closed(self, stream: TlsStream) -> None:
        """See Handshakes."""
        self._closed.set()


def address_of(stream: TlsStream) -> str:
    """HOST:PORT of the other side, as far as it is known."""
    peer = stream.get_extra_info("peername")
    return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else ""


# The certificates of a node while it runs: checked every few seconds, by content, and reloaded when they change.
#
# New handshakes use the new ones; established connections are unaffected. Files that cannot be used change nothing but
# a counter and the log: the certificates that were good stay. Files that are replaced one after the other do not fit
# together for a moment, so unusable files are checked once more before they are reported.


class CertificateReloader(Reloader):
    """Holds a node's TLS contexts, and reloads them when the files change; checks every `check_s` seconds."""

    def __init__(
        self,
        files: ServerFiles,
        node: str,
        *,
        check_s: float = limits.TLS_FILES_CHECK_S,
        settle_s: float = limits.TLS_FILES_SETTLE_S,
    ) -> None:
        """Reads the files. Raises BadCertificates."""
        super().__init__(check_s)
        self.counts = TlsCounts()
        self._files = files
        self._node = node
        self._settle_s = settle_s
        self._contexts = load(files, node)
        # Called with the files' current problem, or None once it is resolved.
        self.on_problem: Callable[[str | None], None] = lambda _problem: None
        self._refused: bytes | str | None = None  # the content, or the problem, that was logged last
        self._log_warnings()

    @property
    def contexts(self) -> Contexts:
        """The current contexts."""
        return self._contexts

    def clients(self) -> ssl.SSLContext:
        """The current context for client ports."""
        return self._contexts.clients

    def http2(self) -> ssl.SSLContext:
        """The current context for the client port that offers HTTP/2."""
        return self._contexts.http2

    def peers(self) -> ssl.SSLContext:
        """The current context for the peer port."""
        return self._contexts.peers

    def dialing(self) -> ssl.SSLContext:
        """The current context for dialing peers."""
        return self._contexts.dialing

    def refresh_now(self) -> None:
        """Check the files now, without waiting for the next interval."""
        _log.info("certificates_looked_at", node=self._node)
        super().refresh_now()

    async def refresh(self) -> None:
        problem = await self._reload()
        if problem is None:
            return
        await asyncio.sleep(self._settle_s)  # there is no event to wait for: another process writes the files
        problem = await self._reload()
        if problem is None or problem[0] == self._refused:
            return
        self._refused = problem[0]
        self.counts.reloads["failed"] += 1
        self.on_problem(f"the node keeps its previous certificate, but a restart would fail: {problem[1]}")
        _log.error(
            "certificates_not_reloaded",
            node=self._node,
            problem=problem[1],
            kept="the former ones, " + _validity_text(self._contexts.expires_s),
        )

    async def _reload(self) -> tuple[bytes | str, str] | None:
        """Load the files if they have changed. Returns None on success, otherwise their content and the problem."""
        content: bytes | str = ""
        try:
            content = await asyncio.to_thread(self._files.read)
            if content == self._contexts.content:
                self._clear_problem()
                return None
            if content == self._refused:
                return content, ""
            loaded = await asyncio.to_thread(load, self._files, self._node)
        except BadCertificates as error:
            return content or str(error), str(error)
        self._contexts = loaded
        self._clear_problem()
        self.counts.reloads["ok"] += 1
        _log.info("certificates_reloaded", node=self._node, names=loaded.names, valid=_validity_text(loaded.expires_s))
        self._log_warnings()
        return None

    def _clear_problem(self) -> None:
        if self._refused is not None:
            self._refused = None
            self.on_problem(None)

    def _log_warnings(self) -> None:
        if expires_soon(self._contexts):
            _log.warning("certificate_ends_soon", node=self._node, valid=_validity_text(self._contexts.expires_s))
        if read_by_everybody(self._files.key):
            _log.warning("key_readable_by_everybody", key=self._files.key, advice="chmod 600")


def _validity_text(expires_s: float) -> str:
    return time.strftime("valid until %Y-%m-%dT%H:%M:%SZ", time.gmtime(expires_s))
