"""One HTTP/1.1 connection: it writes a request, parses the response, and times the wait.

`Connection.exchange` is the main path. A silent node may be slow or frozen, so four things can fall due while a request
waits. One timer serves them all (`_schedule_check`):

    the deadline       the request fails
    the idle timeout   it fails because nothing has arrived for too long
    a probe            the pool tests whether the node is frozen. If so, a *movable* request, one that can be repeated
                       at another endpoint, is given up
    a copy             a *hedged* request stays open, and is also sent to another node. It has no idle timeout

A response passes through three states: awaited, `_head_received`, and `_done`. A caller that wants the `_whole`
response is woken at the last, and the reader of a stream at the second.
"""

import asyncio
import math
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final, cast

import httptools

from kvstore import limits
from kvstore.client._http.interface import AttemptFailed, Broken, Frozen, Hedge, NotSent, Reply, Request, TimedOut
from kvstore.client._http.reasons import os_reason, tls_reason
from kvstore.client._http.trace_context import with_trace_context
from kvstore.tls.reasons import is_rejection

_NO_LINGER: Final = struct.pack("ii", 1, 0)  # SO_LINGER on, for 0 seconds: closing then resets the connection


class Contact:
    """What the connections to one endpoint know about it together."""

    def __init__(self) -> None:
        self.received_at = float("-inf")  # when it last sent anything
        self.response_s = 0.0  # how long its last response took; at first, how long connecting took
        self.last_stream: Connection | None = None  # the stream that was closed last
        self.probing = False  # whether a probe is checking if its node is frozen

        # The endpoint may be a load balancer. The pool then searches for another node behind it, on new connections.
        self.searches: list[Connection] = []  # the connections whose probes are unanswered, oldest first
        self.searched_at = -math.inf
        self.nodes: set[str] = set()  # the nodes that recent searches have found; "" stands for a silent one

    @property
    def patience_s(self) -> float:
        """How long silence is normal. A distant or busy node gets more time."""
        return limits.CLIENT_PROBE_S_MIN + 2 * self.response_s


class _Headers(Mapping[str, str]):
    """Headers with case-insensitive lookup. Most are never read, so they are decoded on demand."""

    __slots__ = ("raw",)

    def __init__(self) -> None:
        self.raw: dict[bytes, bytes] = {}  # by lower-case name

    def get(self, name: str, default: str | None = None) -> str | None:  # type: ignore[override]
        value = self.raw.get(name.lower().encode())
        return default if value is None else value.decode("utf-8", "surrogateescape")

    def __getitem__(self, name: str) -> str:
        value = self.get(name)
        if value is None:
            raise KeyError(name)
        return value

    def __iter__(self) -> Iterator[str]:
        return (name.decode("latin-1") for name in self.raw)

    def __len__(self) -> int:
        return len(self.raw)


class Connection(asyncio.Protocol):
    """One connection, with at most one request in progress."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        endpoint: str,
        authority: str,
        context: ssl.SSLContext | None,
        buffer: memoryview,
    ) -> None:
        self.loop = loop
        self.endpoint = endpoint
        self.context = context

        # What the dialer and the pool record about this connection.
        self.contact = Contact()
        self.address = ""  # the address, among those of its host name, that accepted it
        self.has_expired_address = False  # whether that address had expired by then (resolver.py)
        self.began_ms = 0  # when the cluster at the other end began (lineage.py); 0 until that has been checked
        self.idle_since = -math.inf

        self._authority = authority
        self._buffer = buffer
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._failure: AttemptFailed | None = None  # why the connection has ended

        # The request that waits for its response.
        self.hedge: Hedge | None = None
        self.movable = False
        self._on_silence: Callable[[Connection], None] | None = None

        # The latest response.
        self.status = 0
        self.headers = _Headers()
        self._parts: deque[bytes] = deque()  # the body received so far, and not read yet
        self._size = 0  # the bytes in `_parts`
        self._whole = True  # False for a stream
        self._head_received = False
        self._done = True  # whether it is complete, so that no more input is expected
        self._keep_alive = True

        # The wait for the response. All times are loop times.
        self._waiter: asyncio.Future[None] | None = None
        self._deadline = 0.0
        self._idle_s = 0.0  # the longest silence that is allowed
        self.silent_since = 0.0  # when the wait began, or data last arrived
        self._check_at = math.inf  # when a timeout, a probe or a copy may be due
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf  # when the timer fires: before `_check_at` if it was set for an earlier request

    @property
    def reusable(self) -> bool:
        """Whether another request may follow: the last response was complete, and the connection is still open."""
        return self._done and self._keep_alive and self._failure is None

    @property
    def is_streaming(self) -> bool:
        """Whether a streamed response is in progress."""
        return self._head_received and not self._whole and not self._done

    @property
    def silent_s(self) -> float:
        """How long it has waited without receiving anything."""
        return self.loop.time() - self.silent_since

    @property
    def is_overdue(self) -> bool:
        """Whether its request is hedged, has waited for long enough to get a copy, and may get one."""
        if self.hedge is None or self._waiter is None or self._waiter.done():
            return False
        return self.loop.time() >= self.silent_since + self.hedge.delay_s and self.hedge.may_copy()

    @property
    def node(self) -> str:
        """Identifies the process that sent the last response; empty if that is unknown."""
        return self.headers.get("KV-Node") or ""

    def reply(self) -> Reply:
        """The complete response."""
        parts = self._parts
        return Reply(self.status, self.headers, parts[0] if len(parts) == 1 else b"".join(parts))

    async def exchange(
        self,
        request: Request,
        ends: float,
        idle_s: float,
        *,
        whole: bool,
        on_silence: Callable[[Connection], None] | None = None,
    ) -> None:
        """Sends `request` and waits for the `whole` response, or only its head. Raises AttemptFailed: TimedOut at
        `ends`, and after being idle for `idle_s`. `on_silence` is called at intervals while a movable or hedged
        request waits.
        """
        head = _head(request, self._authority)

        self._parts = deque()
        self._size = 0
        self._whole = whole
        self._head_received = False
        self._done = False

        self.movable = request.movable
        self.hedge = request.hedge
        self._on_silence = on_silence if request.movable or request.hedge else None
        if request.hedge:
            idle_s = math.inf  # it gets copies instead of timing out

        assert self._transport is not None
        if request.body is None:
            self._transport.write(head)
        elif len(request.body) > limits.CLIENT_JOINED_BYTES_MAX:  # too large to copy
            self._transport.write(head)
            self._transport.write(request.body)
        else:
            self._transport.write(head + request.body)

        try:
            await self._wait(ends, idle_s)
        finally:
            self._on_silence = None
            self.hedge = None
            self.movable = False

    async def read(self, idle_s: float) -> bytes:
        """The body received since the last call, b"" at its end. Raises AttemptFailed."""
        if not self._parts and not self._done:
            await self._wait(deadline=math.inf, idle_s=idle_s)

        data = b"".join(self._parts)
        self._parts.clear()
        if self._size >= limits.CLIENT_STREAM_BYTES_MAX and self._transport is not None:
            self._transport.resume_reading()  # `on_body` has paused it
        self._size = 0
        return data

    def abort(self, reason: str = "closed on this side") -> None:
        """Closes the connection and fails its waiter. If its request has no response yet, it is reset."""
        is_unanswered = self._failure is None and not self._done and not self._head_received
        self._end(Broken(reason))
        if self._transport is not None:
            if is_unanswered:
                _reset_on_close(self._transport)
            self._transport.abort()

    def send_copy_if_overdue(self) -> None:
        """Lets the request's hedge send a copy of it, if the request `is_overdue`."""
        if self.hedge is not None and self._waiter is not None and self.is_overdue:
            self.hedge.send_copy(self._waiter)

    def give_up_if_movable(self) -> None:
        """Fails the waiting request because its node is frozen, if it can be repeated at another endpoint."""
        if self.movable:
            self._wake(Frozen("no response, not even to a probe"))

    async def _wait(self, deadline: float, idle_s: float) -> None:
        if self._failure is not None:
            raise self._failure

        self._deadline = deadline
        self._idle_s = idle_s
        self.silent_since = self.loop.time()
        self._waiter = self.loop.create_future()
        self._schedule_check(self.silent_since)
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _schedule_check(self, now: float) -> None:
        """Sets the timer for whichever is due first: the deadline, the idle timeout, a copy or a probe."""
        check_at = self.silent_since + self._idle_s
        probe_at = math.inf if self._on_silence is None else now + self.contact.patience_s
        if self.hedge is not None:
            overdue_at = self.silent_since + self.hedge.delay_s
            if now < overdue_at:
                check_at = overdue_at
                if not self.movable:
                    # No probe is due before the request is overdue, and thousands of long polls may be waiting.
                    probe_at = math.inf
            elif not self.hedge.may_copy():
                check_at = now + limits.CLIENT_PROBE_S_MIN  # the budget may allow a copy long before the next probe
        self._check_at = min(self._deadline, check_at, probe_at)

        # The timer of an earlier request is kept unless it is too late, so most requests need none of their own.
        if self._check_at < self._timer_at:
            self._start_timer()

    def _start_timer(self) -> None:
        self._stop_timer()
        self._timer = self.loop.call_at(self._check_at, self._on_timer)
        self._timer_at = self._check_at

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_at = math.inf

    def _on_timer(self) -> None:
        was_set_for_earlier_request = self._timer_at < self._check_at
        self._timer = None
        self._timer_at = math.inf
        if self._waiter is None:
            return

        now = self.loop.time()
        if was_set_for_earlier_request:
            self._start_timer()
        elif now >= min(self._deadline, self.silent_since + self._idle_s):
            self._wake(TimedOut("no response in time"))
        else:
            if self._on_silence is not None:
                self._on_silence(self)
            self._schedule_check(now)

    def _wake(self, failure: AttemptFailed | None = None) -> None:
        if self._waiter is not None and not self._waiter.done():
            if failure is None:
                self._waiter.set_result(None)
            else:
                self._waiter.set_exception(failure)

    def _end(self, failure: AttemptFailed) -> None:
        """Notes why the connection has ended, and wakes the waiter. A response that is complete still succeeds."""
        self._stop_timer()
        if self._failure is None:
            self._failure = failure
        self._wake(None if self._done else self._failure)

    # -- called by the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is no subclass, but acts like one

    def data_received(self, data: bytes | memoryview) -> None:
        self.silent_since = self.loop.time()
        self.contact.received_at = self.silent_since
        if self._done:
            self.abort("the server sent an unsolicited response")
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.abort(f"the response is not HTTP ({error})")

    def connection_lost(self, error: Exception | None) -> None:
        is_in_body = self._head_received and not self._done
        if is_in_body and error is None and self._body_ends_with_connection():
            self._done = True

        if isinstance(error, ssl.SSLError) and is_rejection(error):
            # In TLS 1.3 the server checks the certificate after the client's handshake, and before it reads a request.
            self._end(NotSent(tls_reason(error)))
        elif error is not None:
            self._end(Broken(os_reason(error)))
        elif self._head_received:
            self._end(Broken("the connection ended in the middle of the response"))
        else:
            self._end(Broken("the other side closed the connection"))

    def _body_ends_with_connection(self) -> bool:
        """Whether the body of this response ends with the connection, as in HTTP/1.0."""
        return "content-length" not in self.headers and "transfer-encoding" not in self.headers

    # -- called by the parser

    def on_message_begin(self) -> None:
        if self._done:
            self._keep_alive = False  # an unsolicited response
        else:
            self.headers = _Headers()

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._done:
            return
        raw = self.headers.raw
        name = name.lower()
        if name in raw:  # the values of a repeated header are joined
            raw[name] += b", " + value
        else:
            raw[name] = value

    def on_headers_complete(self) -> None:
        if self._done or self._parser.get_status_code() < 200:
            return  # an unsolicited response, or an interim one that the final one follows
        self.status = self._parser.get_status_code()
        self._head_received = True
        if not self._whole:
            self._wake()

    def on_body(self, body: bytes) -> None:
        if self._done:
            return
        self._parts.append(body)
        self._size += len(body)
        if not self._whole:
            if self._size >= limits.CLIENT_STREAM_BYTES_MAX and self._transport is not None:
                self._transport.pause_reading()
            self._wake()
        elif self._size > limits.CLIENT_ANSWER_BYTES_MAX:
            self.abort("the response is longer than any response of a node")

    def on_message_complete(self) -> None:
        if self._head_received and not self._done:
            self._done = True
            self._keep_alive = self._parser.should_keep_alive()
            self._wake()


class PlainConnection(Connection, asyncio.BufferedProtocol):
    """Reads into a shared buffer. With TLS that would lose data: asyncio fills the buffer once per iteration of the
    loop, and drops what it has not decrypted when the connection ends.
    """

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(self._buffer[:nbytes])


def _reset_on_close(transport: asyncio.Transport) -> None:
    """Makes closing the connection discard its unsent data.

    After an ordinary close, the kernel goes on sending. An abandoned write could then arrive at the end of a network
    outage, and replace a newer one.
    """
    sock = None if transport.is_closing() else transport.get_extra_info("socket")
    if sock is not None:
        with suppress(OSError):  # the peer may have reset it already
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


def _head(request: Request, authority: str) -> bytes:
    """The request line and the headers. Raises NotSent if one of them holds a line break."""
    headers = with_trace_context(request.headers)
    target = f"{request.path}?{request.query}" if request.query else request.path
    lines = [f"{request.method} {target} HTTP/1.1", f"Host: {authority}"]
    lines += map(": ".join, headers.items())
    if request.body is not None:
        lines.append(f"Content-Length: {len(request.body)}")
    elif request.method in ("POST", "PUT"):
        lines.append("Content-Length: 0")

    text = "\r\n".join(lines) + "\r\n\r\n"
    line_ends = len(lines) + 1  # with that of the empty line at the end
    if text.count("\r") != line_ends or text.count("\n") != line_ends or "\0" in text:
        raise NotSent("a header holds a line end")
    return text.encode("utf-8", "surrogateescape")
