"""The etcd server: gRPC, and the JSON gateway over HTTP/1.1 and HTTP/2, on one port."""

import asyncio
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NamedTuple

import structlog
from aiohttp import hdrs

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.config import Address
from kvstore.errors import BadRequest, KvError, TooLarge
from kvstore.etcd.errors import INTERNAL, STOPPED, TOO_MANY_REQUESTS, Code, EtcdError, of_error
from kvstore.etcd.gateway import Gateway, Reply, refusal
from kvstore.etcd.grpc import PATHS_NEVER_HELD, Grpc
from kvstore.etcd.key_calls import KeyCalls
from kvstore.etcd.members import Members
from kvstore.etcd.metrics import EtcdMetrics, requests_of
from kvstore.etcd.service import Call
from kvstore.etcd.services import Services
from kvstore.http import parse
from kvstore.http.answer import JSON, NO_PROXY_BUFFERING, Answer, StreamAnswer, content_type
from kvstore.http.connection import Connections, PlainConnection
from kvstore.http.cross_origin import CrossOrigin, Request
from kvstore.http.request import LongWaits, read_body
from kvstore.http.request import Request as Http1Request
from kvstore.http.routes import KNOWN, OPEN, Permission
from kvstore.net.http2.frames import PREFACE
from kvstore.net.http2.headers import encoded
from kvstore.net.http2.server import Http2Server
from kvstore.net.http2.stream import Stream
from kvstore.net.listener import Listener, client_address
from kvstore.net.stalls import StallGuard
from kvstore.net.tcp import is_disconnected
from kvstore.node.store import NodeStore
from kvstore.service import Service
from kvstore.telemetry.meters import EtcdMeter
from kvstore.telemetry.metrics import Metrics
from kvstore.telemetry.slow_requests import SlowRequests
from kvstore.tls.reloader import CertificateReloader
from kvstore.util.request_context import CLIENT_HAS_LEFT, REQUEST, attach_to_client

_log = structlog.get_logger("kvstore.etcd")

_HEADERS: Final = content_type(JSON)
_REQUEST_ID: Final = "X-Request-Id"
_HAS_LEADER: Final = "Grpc-Metadata-Hasleader"


class _Route(NamedTuple):
    """What the cross-origin check needs to know about a path."""

    read: bool
    permission: Permission


_ROUTES: Final = {"GET": _Route(read=True, permission=OPEN), "POST": _Route(read=False, permission=KNOWN)}


class EtcdServer:
    """Serves `store` at `listen`, a host and a port (0 for a free one); by TLS and nothing else, if there is `tls`.
    `advertise`: its address for clients. `allowed_hosts`, `allowed_origins`: see `kvstore.http.cross_origin`.
    """

    def __init__(
        self,
        store: NodeStore,
        metrics: Metrics,
        *,
        members: Members,
        listen: tuple[str, int],
        advertise: Address | None = None,
        gate: Authenticator | None = None,
        tls: CertificateReloader | None = None,
        slow: SlowRequests | None = None,
        allowed_hosts: Collection[str] = (),
        allowed_origins: Collection[str] = (),
        per_address: int = limits.HTTP_CONNECTIONS_PER_ADDRESS_MAX,
        shutdown_s: float = limits.HTTP_SHUTDOWN_S_MAX,
        drain_s: float = limits.HTTP_DRAIN_S_MAX,
    ) -> None:
        self.services = Services(Service("etcd", store, gate, slow), members, EtcdMeter(metrics))
        metrics.requests.add_protocol("etcd", lambda: requests_of(self.services.meter))
        self.gateway = Gateway(self.services, EtcdMetrics(metrics))
        self._grpc = Grpc(self.services, self.serve_http2)
        self._http2: Http2Server | None = None

        self._advertise = advertise or Address(*listen)
        self._cross_origin = CrossOrigin(Address(*listen), allowed_hosts, allowed_origins)
        self._tls = tls
        self.listener = Listener("etcd", self, listen, tls, per_address)
        self._shutdown_s = shutdown_s
        self._drain_s = drain_s

        self.budget = store.budget
        self.stalls = StallGuard(store.has_peers)
        self._waiting = LongWaits()
        self._connections: _Connections | None = None
        metrics.watch("kv_etcd_connections", lambda: self.listener.connections)

    @property
    def address(self) -> tuple[str, int]:
        """The host and the actual port. Raises RuntimeError before `start`."""
        return self.listener.address

    @property
    def url(self) -> str:
        """The URL with the configured host name rather than its current address, because certificates are for names."""
        host, port = self._advertise
        if not port:  # the system has chosen one
            _, port = self.address
        scheme = "http" if self._tls is None else "https"
        return f"{scheme}://{Address(host, port)}"

    async def start(self, listening: socket.socket | None = None) -> None:
        """Listens, or accepts on a socket that is `listening` already. Raises OSError if the address is unavailable."""
        loop = asyncio.get_running_loop()
        http2 = Http2Server(
            self._grpc.serve,
            loop,
            self.budget,
            begin=KeyCalls(self.services).begin,
            stop=self._grpc.stop,
            stalls=self.stalls,
            paths_never_held=PATHS_NEVER_HELD,
        )
        connections = _Connections(self, loop, http2)
        await self.listener.start(connections.accept, listening)
        self.stalls.start()
        self._connections = connections
        self._http2 = http2
        self.services.members.url = self.url

    async def close(self) -> None:
        """Stop listening. Watches end with an error that makes clients fail over; running calls get `shutdown_s`."""
        if self._connections is None or self._http2 is None or self.services.stopping:
            return

        self.services.stopping = True
        await self.listener.stop_accepting()
        await self.services.end_watches()
        await asyncio.gather(
            self._connections.drain(self._drain_s, self._shutdown_s), self._http2.close(self._shutdown_s)
        )
        self._waiting.end()
        self.stalls.close()
        await self.listener.close()

    # -- requests

    async def serve(self, request: Http1Request) -> Answer:
        """Answers one request of HTTP/1; every error becomes an answer."""
        request_id = self._begin(request)
        path, query = parse.split_target(request.raw_path)
        transport = request.transport
        certificate = None if transport is None else transport.get_extra_info("peercert")
        call = _call(request, client_address(transport), certificate)
        call.disconnected = partial(is_disconnected, transport)
        CLIENT_HAS_LEFT.set(call.disconnected)

        reply = await self._reply(request, path, query, call, partial(self._post, request, path, call))
        preflight = self._cross_origin.preflight(request, self.gateway.methods(path))
        if preflight is not None:  # it replaces the gateway's refusal of OPTIONS
            answer = preflight
        elif reply.parts is None:
            answer = Answer(reply.status, content_type(reply.content_type), reply.body)
        else:
            answer = StreamAnswer(
                reply.status, _HEADERS + NO_PROXY_BUFFERING, self._while_connected(request, reply.parts)
            )

        answer.request_id = request_id.encode()
        answer.headers += self._cross_origin.shared(request)
        # After a refusal the rest of the body may still be on its way, and must not be taken for a request.
        is_body_consumed = reply.status < 400 or request.content.is_eof()
        answer.keep_alive = request.keep_alive and not self.services.stopping and is_body_consumed
        return answer

    def _begin(self, request: Request) -> str:
        """Assign the request its id for logs and traces, and return it."""
        request_id = parse.request_id(request.headers.get(_REQUEST_ID)) or self.services.next_id()
        REQUEST.set((request_id, request.headers.get("traceparent")))
        return request_id

    async def _reply(
        self, request: Request, path: str, query: str, call: Call, post: Callable[[], Awaitable[Reply]]
    ) -> Reply:
        """The reply of the gateway, in either version of HTTP. `post` is called for a POST to a path that takes one."""
        try:
            methods = self.gateway.methods(path)
            if not methods:
                return refusal(EtcdError(Code.NOT_FOUND, "Not Found"), 404)
            main_method = methods[0]  # GET, which also stands for HEAD, or POST
            if request.method not in methods:
                return refusal(EtcdError(Code.UNIMPLEMENTED, f"Method Not Allowed: this takes {main_method}"), 405)

            self._cross_origin.check(_ROUTES[main_method], request)
            if main_method == "GET":
                return await self.gateway.get(path, query, call, request.headers.get(hdrs.ACCEPT) or "")
            return await post()
        except EtcdError as error:
            return refusal(error)
        except KvError as error:
            return refusal(of_error(error), error.status)
        except Exception:
            _log.exception("request_failed", path=path)
            return refusal(EtcdError(*INTERNAL))

    async def _post(self, request: Http1Request, path: str, call: Call) -> Reply:
        with self.budget.account("requests") as account:
            body, _ = await read_body(request, limits.ETCD_BODY_BYTES_MAX, account)
            answering = self.gateway.post(path, body, call)
            if not self.gateway.is_long_lived(path):
                return await answering
            reply = await self._waiting.client(request, answering)
            if reply is None:  # the client has disconnected, or the server stops
                return refusal(EtcdError(*STOPPED))
            return reply

    async def _while_connected(self, request: Http1Request, parts: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """The parts of a response, until the client disconnects. There may be long pauses between them."""
        try:
            while part := await self._waiting.client(request, _next(parts)):
                yield part
        finally:
            await parts.aclose()

    async def serve_http2(self, stream: Stream) -> None:
        """Answers one request of HTTP/2 that is not gRPC."""
        request = _Http2Request(stream)
        request_id = self._begin(request)
        path, query = parse.split_target(request.path)
        if self.gateway.is_long_lived(path):
            stream.on_cancel = _current_task().cancel
        # The body is read first, because some clients fail on a response before their request has ended.
        body = await _body(stream)

        call = _call(request, stream.address, stream.certificate)
        call.disconnected = lambda: stream.finished
        attach_to_client(stream)
        reply = await self._reply(request, path, query, call, partial(self._post_http2, path, body, call))

        preflight = self._cross_origin.preflight(request, self.gateway.methods(path))
        answer = preflight or Answer(reply.status, content_type(reply.content_type), reply.body)
        fields = _header_fields(Answer.CACHING + answer.headers + self._cross_origin.shared(request))
        head = encoded([(b":status", b"%d" % answer.status), (b"x-request-id", request_id.encode()), *fields])

        # The head goes out with the first piece that is sent; after that, the stream is `answering`.
        if reply.parts is not None:
            async with aclosing(reply.parts) as parts:
                async for part in parts:
                    await stream.send(part, head=b"" if stream.answering else head)
        response_body = b"" if request.method == "HEAD" else answer.body
        await stream.send(response_body, head=b"" if stream.answering else head, trailers=b"")

    async def _post_http2(self, path: str, body: bytes | None, call: Call) -> Reply:
        if body is None:
            raise BadRequest("the body did not arrive in time")
        if len(body) > limits.ETCD_BODY_BYTES_MAX:
            raise TooLarge(f"a body may have at most {limits.ETCD_BODY_BYTES_MAX} bytes")
        return await self.gateway.post(path, body, call)

    # -- called by connections

    def malformed(self, status: int, error: BaseException | None) -> Answer:
        """The response to invalid HTTP or an oversized request head. The connection is closed after it."""
        code = Code.INVALID_ARGUMENT if status < 500 else Code.INTERNAL
        return self._closing_response(
            EtcdError(code, "the request is not well-formed HTTP, or its head is too large"), status
        )

    def too_many_connections(self, detail: str) -> bytes:
        """See `kvstore.net.listener.Refusals`. Clients of etcd recognize the error by its fixed text."""
        answer = self._closing_response(EtcdError(*TOO_MANY_REQUESTS), 429)
        return answer.head() + answer.body

    def not_tls(self) -> bytes:
        """The complete response to plain HTTP on a TLS port."""
        answer = self._closing_response(EtcdError(Code.INVALID_ARGUMENT, "this port requires TLS: use https://"), 400)
        return answer.head() + answer.body

    def disconnected(self, connection: asyncio.BaseProtocol) -> None:
        """A client has disconnected."""
        self._waiting.lost(connection)

    def _closing_response(self, error: EtcdError, status: int) -> Answer:
        answer = Answer(status, _HEADERS, refusal(error).body)
        answer.request_id = self.services.next_id().encode()
        return answer


class _Http2Request:
    """An HTTP/2 request as the gateway needs it. It also serves as its own `headers`."""

    def __init__(self, stream: Stream) -> None:
        self._fields = stream.headers
        self.method = self._fields[b":method"].decode("latin-1")
        self.path = self._fields[b":path"].decode("latin-1")

    @property
    def headers(self) -> _Http2Request:
        """The request itself, which has `get` and `in`."""
        return self

    def get(self, name: str, /) -> str | None:
        """The value of a header. HTTP/2 has all names in lower case."""
        value = self._fields.get(name.lower().encode())
        if value is None and name == hdrs.HOST:
            value = self._fields.get(b":authority")
        return None if value is None else value.decode("latin-1")

    def __contains__(self, name: object, /) -> bool:
        return isinstance(name, str) and self.get(name) is not None


def _header_fields(lines: bytes) -> list[tuple[bytes, bytes]]:
    """The header lines of HTTP/1, which an Answer has, as the names and values of HTTP/2."""
    fields = []
    for line in lines.splitlines():
        name, _, value = line.partition(b": ")
        fields.append((name.lower(), value))
    return fields


async def _body(stream: Stream) -> bytes | None:
    """The request body, cut one byte above the limit if it is too large; None on timeout."""
    try:
        async with asyncio.timeout(limits.HTTP_BODY_READ_S_MAX):
            return await stream.read(limits.ETCD_BODY_BYTES_MAX + 1)
    except TimeoutError:
        return None


def _call(request: Request, address: str, certificate: Mapping[str, Any] | None) -> Call:
    headers = request.headers
    has_leader = headers.get(_HAS_LEADER) == "true"
    return Call(address, headers.get(hdrs.AUTHORIZATION), certificate, has_leader=has_leader)


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


async def _next(parts: AsyncGenerator[bytes]) -> bytes:
    """The next part, or b"" after the last. Unlike `anext` this is a coroutine, which a task can run."""
    return await anext(parts, b"")


class _Connections(Connections):
    """Hands connections that begin with the HTTP/2 preface to the HTTP/2 server."""

    def __init__(self, server: EtcdServer, loop: asyncio.AbstractEventLoop, http2: Http2Server) -> None:
        super().__init__(server, loop)
        self._http2 = http2

    def hand_over(self, connection: PlainConnection, transport: asyncio.Transport, chunk: bytes) -> None:
        """Takes a connection whose input is not a plain request of HTTP/1."""
        if chunk.startswith(PREFACE):
            self._plain.discard(connection)
            self._http2.take(transport, chunk, partial(self.server.listener.release, transport))
        elif PREFACE.startswith(chunk):  # too few bytes to tell
            transport.set_protocol(_PrefaceDetector(self, connection, transport, chunk))
        else:
            super().hand_over(connection, transport, chunk)


class _PrefaceDetector(asyncio.Protocol):
    """The protocol of a connection until enough bytes have arrived to recognize the HTTP/2 preface."""

    def __init__(
        self, connections: _Connections, connection: PlainConnection, transport: asyncio.Transport, chunk: bytes
    ) -> None:
        self._connections = connections
        self._connection = connection
        self._transport = transport
        self._chunk = chunk

    def data_received(self, data: bytes) -> None:
        self._connections.hand_over(self._connection, self._transport, self._chunk + data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)
