"""The client's HTTP/1.1: a connection pool with a C parser.

1. A request is sent once. A pooled connection may turn out to be closed after the request was written. That is reported
   (`Broken`) and never retried here, or a conditional write that took effect would report a failed condition.
   failover.py decides what may be retried.
2. Paths are sent unchanged. There are no redirects, no decompression and no cookies.
3. A connection whose exchange did not complete normally is not reused.
4. Connections belong to the process and the event loop that opened them. A forked child leaves them alone: closing one
   would remove it from the epoll set that it shares with its parent, which would then receive nothing on it.
5. Short requests, requests that wait (streams and long polls) and keepalives have separate budgets of connections.
6. A node that leaves a movable request unanswered and sends nothing else is probed on another connection. A slow node
   responds to the probe and keeps its requests; those at a frozen node time out at once. A request with `probe_s` is
   preceded by the probe, unless the node has just sent something.
7. No connection to the predecessor of a restored cluster is used (lineage.py).
8. Only a few connections to an endpoint are opened at a time (dials.py). Keepalives and probes do not wait for a turn.
"""

import asyncio
import logging
import math
import os
import re
import socket
import ssl
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, cast

import httptools

from kvstore import limits
from kvstore.client._http.dials import DialQueue
from kvstore.client._http.lineage import PREDECESSOR, LastRestore, header_ms
from kvstore.client.transport import (
    AttemptFailed,
    Broken,
    LoopBinding,
    NotSent,
    Reply,
    Request,
    Stream,
    TimedOut,
    WrongLoop,
    with_trace_context,
)
from kvstore.tls.certificates import ClientContext, Tls
from kvstore.tls.expiry import explain_server
from kvstore.tls.reasons import EXPIRED, NOT_TLS, NOT_YET_VALID, REJECTED, describe_error, is_rejection, reason_of

CLIENT_LEASE_CONNECTIONS_MAX: Final = 64

_log: Final = logging.getLogger("kvstore.client")
_FORGOTTEN: Final = (
    "a client of kvstore was not closed: write 'with Client(...) as client:' or 'async with AsyncClient(...) as "
    "client:', or call its close() at the end"
)

# The delay before the next address of a host is tried in parallel (RFC 8305).
_NEXT_S: Final = 0.25
_READ_BYTES: Final = 64 << 10
_TIMER_SLACK_S: Final = 0.01
_PROBE: Final = Request("GET", "/livez", "", {}, None, write=False, timed=False, urgent=True)
_ENDPOINT: Final = re.compile(r"(https?)://(\[([^\]]+)\]|([^:/]+))(?::([0-9]+))?")


class HttpTransport:
    """A connection pool. It belongs to the event loop of its first request."""

    def __init__(self, tls: Tls | None = None, last_restore: LastRestore | None = None) -> None:
        """`tls`: for https endpoints. Raises BadCertificates for files that cannot be used."""
        self._tls = None if tls is None else ClientContext(tls)
        self._last_restore = last_restore or LastRestore()
        self._parsed: dict[str, _Address] = {}
        self._context: ssl.SSLContext | None = None  # for new TLS connections
        self._idle: dict[str, list[_Connection]] = {}  # by endpoint
        self._dial_queues: defaultdict[str, DialQueue[_Connection]] = defaultdict(DialQueue)  # by endpoint
        self._free = asyncio.Semaphore(limits.CLIENT_CONNECTIONS_MAX)
        self._free_streams = asyncio.Semaphore(limits.CLIENT_STREAMS_MAX)
        self._free_urgent = asyncio.Semaphore(CLIENT_LEASE_CONNECTIONS_MAX)
        # All connections read into it, and parse it at once. Otherwise asyncio allocates 256 KiB for each read.
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._open: set[_Connection] = set()
        self._contacts: dict[str, _Contact] = {}  # by endpoint
        self._probes: dict[str, asyncio.Task[None]] = {}  # by endpoint
        self._binding: LoopBinding | None = None
        self._finalizer: weakref.finalize[Any, HttpTransport] | None = None

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """See Transport.send. A connection is tried for at most `CONNECT_S_MAX`."""
        loop = self._bind().loop
        ends = loop.time() + total_s
        slots = self._free_streams if request.waits_s else self._free_urgent if request.urgent else self._free
        await _acquire(slots, total_s)
        try:
            connection = await self._connection(endpoint, request, ends, idle_s)
            try:
                if self._needs_check(connection, request):
                    connection = await self._check_before_use(connection, request, ends, idle_s)
                started = loop.time()
                on_silence = self._probe_if_silent if request.movable else None
                await connection.exchange(request, ends, idle_s, whole=True, on_silence=on_silence)
                if not request.waits_s:
                    connection.contact.response_s = loop.time() - started
                self._check_response(connection)
                return connection.reply()
            finally:
                self._release(connection)
        finally:
            slots.release()

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """See Transport.open."""
        binding = self._bind()
        loop = binding.loop
        ends = loop.time() + begin_s
        await _acquire(self._free_streams, begin_s)
        connection: _Connection | None = None
        try:
            connection = await self._connection(endpoint, request, ends, begin_s, stream=True)
            if self._needs_check(connection, request):
                connection = await self._check_before_use(connection, request, ends, idle_s)
            on_silence = self._probe_if_silent if request.movable else None
            await connection.exchange(request, ends, idle_s, whole=False, on_silence=on_silence)
            self._check_response(connection)
        except BaseException:
            self._free_streams.release()
            if connection is not None:
                self._discard(connection)
            raise
        return _HttpStream(self, connection, idle_s, binding)

    async def close(self) -> None:
        """Closes every connection; those of a closed loop are gone already. Raises WrongLoop."""
        if self._binding is None or self._finalizer is None:
            return
        dead = self._binding.forked or self._binding.loop.is_closed()
        if not dead:
            self._binding.check()
        self._finalizer.detach()
        self._binding = None
        connections, self._open = self._open, set()
        self._idle.clear()
        probes, self._probes = self._probes, {}
        queues, self._dial_queues = self._dial_queues, defaultdict(DialQueue)
        if not dead:
            for queue in queues.values():
                queue.fail_all("closed on this side")
            for probe in probes.values():
                probe.cancel()
            for connection in connections:
                connection.abort()
            # The loop closes the sockets in its next iteration; if it stopped before that, they would stay open.
            await asyncio.sleep(0)

    def _bind(self) -> LoopBinding:
        """The process and loop of the first use. Raises WrongLoop in any other."""
        if self._binding is None:
            self._binding = LoopBinding(asyncio.get_running_loop())
            self._finalizer = weakref.finalize(self, _forgotten, self._binding, self._open)
        try:
            self._binding.check()
        except WrongLoop:
            if self._finalizer is not None and self._binding.loop.is_closed():
                self._finalizer.detach()  # the error explains it; no warning is needed
            raise
        return self._binding

    def _needs_check(self, connection: "_Connection", request: Request) -> bool:
        contact = connection.contact
        if request.probe_s and connection.loop.time() - contact.received_at >= limits.CLIENT_PROBE_S_MIN:
            return True
        return connection.began_ms < self._last_restore.ms

    async def _check_before_use(
        self, connection: "_Connection", request: Request, ends: float, idle_s: float
    ) -> "_Connection":
        """Rules 6 and 7, before `request` is sent. Returns the connection to send it on. Raises NotSent."""
        on_silence = self._probe_if_silent if request.movable else None
        try:
            await connection.exchange(_PROBE, ends, request.probe_s or idle_s, whole=True, on_silence=on_silence)
        except AttemptFailed as error:
            raise NotSent(str(error)) from error
        # A proxy may not serve /livez. Then only the responses are checked.
        began_ms = header_ms(connection.headers, "KV-Began") if connection.status == 200 else self._last_restore.ms
        if began_ms < self._last_restore.ms:
            raise NotSent(PREDECESSOR)
        if not connection.reusable:  # a proxy may allow only one request per connection
            self._discard(connection)
            connection = await self._connection(connection.endpoint, request, ends, idle_s)
        connection.began_ms = began_ms
        return connection

    def _check_response(self, connection: "_Connection") -> None:
        """Rule 7, after the head of a response. Raises Broken."""
        restored_ms, last = header_ms(connection.headers, "KV-Restored"), self._last_restore
        if restored_ms > last.ms:
            connection.began_ms = last.ms = restored_ms
            for other in self._open:
                if other.is_streaming and header_ms(other.headers, "KV-Restored") < restored_ms:
                    other.abort(PREDECESSOR)
        # A cluster that was founded after the restore sends no such header, and nor does a proxy with an error.
        elif restored_ms < last.ms and connection.began_ms <= last.ms and "X-Request-Id" in connection.headers:
            connection.began_ms = 0
            raise Broken(PREDECESSOR)

    def _probe_if_silent(self, connection: "_Connection") -> None:
        """Rule 6."""
        endpoint, contact = connection.endpoint, connection.contact
        probe = self._probes.get(endpoint)
        if (probe is None or probe.done()) and connection.loop.time() - contact.received_at >= contact.patience_s / 2:
            self._probes[endpoint] = connection.loop.create_task(self._probe(endpoint, contact))

    async def _probe(self, endpoint: str, contact: "_Contact") -> None:
        received_at = contact.received_at
        ends = asyncio.get_running_loop().time() + contact.patience_s
        try:
            await self.send(endpoint, _PROBE, total_s=contact.patience_s, idle_s=contact.patience_s)
        except AttemptFailed:
            # A node that refuses the connection is stopping, and still answers the requests that it has.
            if contact.received_at == received_at and asyncio.get_running_loop().time() >= ends - _TIMER_SLACK_S:
                for connection in self._open:
                    if connection.endpoint == endpoint:
                        connection.give_up_if_movable()

    def stream_ended(self, connection: "_Connection") -> None:
        """Releases the slot of a stream."""
        if connection in self._open:
            self._free_streams.release()
        self._discard(connection)

    def _release(self, connection: "_Connection") -> None:
        current = connection.context is None or connection.context is self._context
        if current and connection.reusable and connection in self._open:
            connection.idle_since = connection.loop.time()
            if not self._dial_queues[connection.endpoint].offer(connection):
                self._idle.setdefault(connection.endpoint, []).append(connection)
        else:
            self._discard(connection)

    def _discard(self, connection: "_Connection") -> None:
        self._open.discard(connection)
        connection.abort()

    async def _connection(
        self, endpoint: str, request: Request, ends: float, dial_s: float, *, stream: bool = False
    ) -> "_Connection":
        """A pooled connection that is still open, or a new one, whose dial may take `dial_s`. Raises NotSent."""
        if (connection := self._idle_connection(endpoint)) is not None:
            return connection
        now = asyncio.get_running_loop().time
        if request.urgent:
            return await self._dial(endpoint, min(dial_s, ends - now()))
        queue, lasting = self._dial_queues[endpoint], stream or request.waits_s > 0
        while (connection := await queue.wait(ends, self._release, lasting=lasting)) is not None:
            if connection.reusable:
                return connection
            self._discard(connection)
        within_s = min(dial_s, ends - now())
        try:
            return await self._dial(endpoint, within_s)
        except NotSent as error:
            # A dial that was cut short by its caller's deadline says nothing about the endpoint.
            if within_s >= limits.CONNECT_S_MAX or not isinstance(error.__cause__, TimeoutError):
                queue.fail_all(str(error))
            raise
        finally:
            queue.end_turn()

    def _idle_connection(self, endpoint: str) -> "_Connection | None":
        address = self._parsed.get(endpoint)
        if address is None:
            address = self._parsed[endpoint] = _Address.of(endpoint)
        if address.tls:
            self._refresh_context()
        idle = self._idle.get(endpoint)
        while idle:
            connection = idle.pop()
            if connection.reusable and connection.loop.time() - connection.idle_since < limits.CLIENT_KEEP_ALIVE_S_MAX:
                return connection
            self._discard(connection)
        return None

    async def _dial(self, endpoint: str, within_s: float) -> "_Connection":
        address, started = self._parsed[endpoint], asyncio.get_running_loop().time()
        connection = await _connect(endpoint, address, self._context if address.tls else None, self._buffer, within_s)
        connection.contact.response_s = connection.loop.time() - started
        connection.contact = self._contacts.setdefault(endpoint, connection.contact)
        self._open.add(connection)
        return connection

    def _refresh_context(self) -> None:
        """Updates the TLS context. If the certificates have changed, idle connections of the old one are closed now,
        and busy ones after their response.
        """
        if self._tls is None:
            self._tls = ClientContext(Tls())
        context = self._tls.now()
        if context is not self._context:
            self._context = context
            for endpoint in [endpoint for endpoint in self._idle if self._parsed[endpoint].tls]:
                for connection in self._idle.pop(endpoint):
                    self._discard(connection)


def _forgotten(binding: LoopBinding, connections: "set[_Connection]") -> None:
    """Finalizer of a transport that was never closed."""
    if binding.forked:
        return
    if binding.loop.is_running():
        for connection in list(connections):
            binding.loop.call_soon_threadsafe(connection.abort)
    _log.warning(_FORGOTTEN)


class _Address(NamedTuple):
    """A parsed endpoint. `authority` is the value of the Host header."""

    tls: bool
    host: str
    port: int
    authority: str

    @classmethod
    def of(cls, endpoint: str) -> "_Address":
        match = _ENDPOINT.fullmatch(endpoint)
        if match is None:
            raise NotSent(f"not an address ({endpoint!r})")
        tls = match[1] == "https"
        return cls(tls, match[3] or match[4], int(match[5] or (443 if tls else 80)), endpoint.partition("://")[2])


class _Contact:
    """When an endpoint last sent anything, and how long its last response took (at first: connecting to it)."""

    def __init__(self) -> None:
        self.received_at = float("-inf")
        self.response_s = 0.0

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


class _Connection(asyncio.BufferedProtocol):
    """One connection, with at most one request in progress. `_parts` holds the body received so far."""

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
        self.contact = _Contact()
        self.idle_since = 0.0
        self.began_ms = 0  # of the cluster at the other end, once that has been checked
        self.status = 0
        self.headers = _Headers()
        self._authority = authority
        self._buffer = buffer
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._parts: deque[bytes] = deque()
        self._size = 0
        self._whole = True
        self._head_received = False  # the head of the response has been received
        self._done = True
        self._keep_alive = True
        self._failure: AttemptFailed | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = self._check_at = math.inf
        self._on_silence: Callable[[_Connection], None] | None = None
        self._ends = self._idle_s = self._received_at = 0.0

    @property
    def reusable(self) -> bool:
        """Whether another request may follow: the last response was complete, and the connection is still open."""
        return self._done and self._keep_alive and self._failure is None

    @property
    def is_streaming(self) -> bool:
        """Whether a streamed response is in progress."""
        return self._head_received and not self._whole and not self._done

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
        on_silence: "Callable[[_Connection], None] | None" = None,
    ) -> None:
        """Sends `request` and waits for the `whole` response, or only its head. Raises AttemptFailed: TimedOut at
        `ends`, and after being idle for `idle_s`. `on_silence` is called at intervals while a movable request waits.
        """
        head = _head(request, self._authority)
        self._parts = deque()
        self._size = 0
        self._whole = whole
        self._on_silence = on_silence
        self._head_received = self._done = False
        assert self._transport is not None
        if request.body is None or len(request.body) > limits.CLIENT_JOINED_BYTES_MAX:
            self._transport.write(head)
            if request.body is not None:
                self._transport.write(request.body)
        else:
            self._transport.write(head + request.body)
        try:
            await self._wait(ends, idle_s)
        finally:
            self._on_silence = None

    async def read(self, idle_s: float) -> bytes:
        """The body received since the last call, b"" at its end. Raises AttemptFailed."""
        if not self._parts and not self._done:
            await self._wait(float("inf"), idle_s)
        data = b"".join(self._parts)
        self._parts.clear()
        if self._size >= limits.CLIENT_STREAM_BYTES_MAX and self._transport is not None:
            self._transport.resume_reading()
        self._size = 0
        return data

    def abort(self, reason: str = "closed on this side") -> None:
        """Closes the connection and fails its waiter."""
        self._end(Broken(reason))
        if self._transport is not None:
            self._transport.abort()

    def give_up_if_movable(self) -> None:
        """The node is frozen."""
        if self._on_silence is not None:
            self._wake(TimedOut("no response, not even to a probe"))

    async def _wait(self, ends: float, idle_s: float) -> None:
        if self._failure is not None:
            raise self._failure
        self._ends, self._idle_s, self._received_at = ends, idle_s, self.loop.time()
        self._waiter = self.loop.create_future()
        self._schedule_check(self._received_at)
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _schedule_check(self, now: float) -> None:
        self._check_at = min(self._ends, self._received_at + self._idle_s)
        if self._on_silence is not None:
            self._check_at = min(self._check_at, now + self.contact.patience_s)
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
        self._timer, self._timer_at = None, math.inf

    def _on_timer(self) -> None:
        of_earlier_request = self._timer_at < self._check_at
        self._timer, self._timer_at = None, math.inf
        if self._waiter is None:
            return
        now = self.loop.time()
        if of_earlier_request:
            self._start_timer()
        elif now >= min(self._ends, self._received_at + self._idle_s):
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
        self._stop_timer()
        if self._failure is None:
            self._failure = failure
        self._wake(None if self._done else self._failure)

    # -- called by the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # that of uvloop is no instance of it

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(self._buffer[:nbytes])

    def data_received(self, data: bytes | memoryview) -> None:
        self._received_at = self.contact.received_at = self.loop.time()
        if self._done:
            self.abort("the server sent an unsolicited response")
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.abort(f"the response is not HTTP ({error})")

    def connection_lost(self, error: Exception | None) -> None:
        if self._head_received and not self._done and error is None and self._until_end():
            self._done = True
        if isinstance(error, ssl.SSLError) and is_rejection(error):
            # In TLS 1.3 the server checks the certificate after the client's handshake, and before it reads a request.
            self._end(NotSent(_tls_reason(error)))
        elif error is not None:
            self._end(Broken(_reason(error)))
        elif self._head_received:
            self._end(Broken("the connection ended in the middle of the response"))
        else:
            self._end(Broken("the other side closed the connection"))

    def _until_end(self) -> bool:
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
        raw, name = self.headers.raw, name.lower()
        raw[name] = raw[name] + b", " + value if name in raw else value

    def on_headers_complete(self) -> None:
        if self._done or self._parser.get_status_code() < 200:
            return  # an interim response; the final one follows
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


class _HttpStream:
    """See Stream."""

    def __init__(self, transport: HttpTransport, connection: _Connection, idle_s: float, binding: LoopBinding) -> None:
        self.status = connection.status
        self.headers: Mapping[str, str] = connection.headers
        self._transport = transport
        self._connection = connection
        self._idle_s = idle_s
        self._binding = binding

    async def read(self) -> bytes:
        self._binding.check()
        return await self._connection.read(self._idle_s)

    def close(self) -> None:
        loop = self._binding.loop
        if not self._binding.forked and not loop.is_closed():
            loop.call_soon_threadsafe(self._transport.stream_ended, self._connection)


async def _acquire(slots: asyncio.Semaphore, within_s: float) -> None:
    if not slots.locked():
        await slots.acquire()  # returns at once
        return
    try:
        async with asyncio.timeout(within_s):
            await slots.acquire()
    except TimeoutError as error:
        raise NotSent("no connection was free in time") from error


async def _connect(
    endpoint: str, address: _Address, context: ssl.SSLContext | None, buffer: memoryview, within_s: float
) -> _Connection:
    """A new connection to the first address of the host that accepts one. Raises NotSent."""
    loop = asyncio.get_running_loop()
    ends = loop.time() + within_s
    secure: dict[str, Any] = {} if context is None else {"ssl": context, "server_hostname": address.host}
    try:
        # Resolving a name may take longer than connecting.
        async with asyncio.timeout_at(ends):
            addresses = [] if _is_address(address.host) else await _addresses(loop, address)
        async with asyncio.timeout_at(min(ends, loop.time() + limits.CONNECT_S_MAX)):
            if len(addresses) > 1:
                from aiohappyeyeballs import start_connection

                where: dict[str, Any] = {"sock": await start_connection(addresses, happy_eyeballs_delay=_NEXT_S)}
            else:
                where = {"host": addresses[0][4][0] if addresses else address.host, "port": address.port}
            _, connection = await loop.create_connection(
                lambda: _Connection(loop, endpoint, address.authority, context, buffer), **where, **secure
            )
            return connection
    except TimeoutError as error:
        raise NotSent("no connection in time") from error
    except ssl.SSLCertVerificationError as error:
        if reason_of(error) == EXPIRED and (reason := await explain_server(address.host, address.port)):
            raise NotSent(f"no TLS: {reason}") from error
        raise NotSent(_distrust(error)) from error
    except ssl.SSLError as error:
        raise NotSent(_tls_reason(error)) from error
    except (OSError, UnicodeError) as error:
        raise NotSent(_reason(error)) from error


async def _addresses(loop: asyncio.AbstractEventLoop, address: _Address) -> list[Any]:
    return await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)


def _is_address(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
            return True
        except OSError:
            continue
    return False


def _head(request: Request, authority: str) -> bytes:
    """The request line and the headers. Raises NotSent if one of them holds a line break."""
    headers = with_trace_context(request.headers)
    target = f"{request.path}?{request.query}" if request.query else request.path
    lines = [f"{request.method} {target} HTTP/1.1", f"Host: {authority}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    if request.body is not None:
        lines.append(f"Content-Length: {len(request.body)}")
    elif request.method in ("POST", "PUT"):
        lines.append("Content-Length: 0")
    text = "\r\n".join(lines) + "\r\n\r\n"
    if text.count("\r") != len(lines) + 1 or text.count("\n") != len(lines) + 1 or "\0" in text:
        raise NotSent("a header holds a line end")
    return text.encode("utf-8", "surrogateescape")


def _distrust(error: ssl.SSLError) -> str:
    if reason_of(error) in (EXPIRED, NOT_YET_VALID):
        return f"{_tls_reason(error)}; check its dates, and the clock of this machine"
    return (
        f"{_tls_reason(error)}; name its CA with --cacert, KV_CACERT (for kv and Client.from_env()) or "
        "Tls(cacert=...), or a host that it is for"
    )


def _tls_reason(error: ssl.SSLError) -> str:
    reason = f"no TLS: {describe_error(error)}"
    if reason_of(error) == NOT_TLS:
        return reason + "; is this a port for http://?"
    if reason_of(error) == REJECTED and "EXPIRED" in error.reason:
        return (
            "no TLS: the client certificate has expired; renew it with 'kv cert client NAME --force', "
            "'kv cluster renew' or at your CA"
        )
    if reason_of(error) == REJECTED:
        return (
            f"{reason}; show one that is trusted there: --cert and --key, KV_CERT and KV_KEY (for kv and "
            "Client.from_env()), Tls(cert=, key=)"
        )
    return reason


def _reason(error: Exception) -> str:
    if isinstance(error, socket.gaierror) or (isinstance(error, OSError) and getattr(error, "winerror", None)):
        # os.strerror knows neither the resolver's numbers nor those of Windows.
        return str(error.strerror).lower()
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__
