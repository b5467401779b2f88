"""gRPC over HTTP/2: the calls of clients, from their frames to their status."""

import asyncio
import re
import struct
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, Final, Self

from google.protobuf.message import DecodeError, Message

from kvstore import limits
from kvstore.etcd.errors import STOPPED, Code, EtcdError
from kvstore.etcd.events import PROTOBUF, EventsResponse
from kvstore.etcd.methods import METHODS, Method
from kvstore.etcd.proto.rpc_pb2 import RangeRequest, WatchRequest
from kvstore.etcd.service import Call, Parts
from kvstore.etcd.services import Services
from kvstore.net.http2.connection import Serve
from kvstore.net.http2.frames import FRAME_BYTES
from kvstore.net.http2.headers import Headers, encoded
from kvstore.net.http2.stream import Stream, StreamGone
from kvstore.util import slices
from kvstore.util.request_context import REQUEST, attach_to_client

GRPC_MESSAGES_AT_ONCE_MAX: Final = 32
"""The messages of one stream that are read in one turn of the event loop. Thousands fit into its window."""

PATHS_NEVER_HELD: Final = frozenset(
    {b"/etcdserverpb.Lease/LeaseKeepAlive", b"/etcdserverpb.KV/Range", b"/etcdserverpb.Watch/Watch"}
)
"""These calls cannot replace a newer write, so they need not wait after a stall. At a node that stalls again and again,
the wait could outlast a lease.
"""

_METHODS: Final = {path.encode(): method for path, method in METHODS.items()}
_CONTENT_TYPE: Final = re.compile(rb"application/grpc(?:[+;].*)?")
_HEAD: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"))
HEAD: Final = encoded(_HEAD)
"""The header block that starts every response."""

OK_TRAILERS: Final = encoded([(b"grpc-status", b"0")])
"""The trailers of a successful call."""

# The prefix of each message: a compression flag and the length.
_PREFIX: Final = struct.Struct(">BI")
_UNCOMPRESSED: Final = 0
_UNPRINTABLE: Final = re.compile(rb"[^ -$&-~]")  # the percent sign, and everything that is not printable ASCII

_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S: Final = {b"H": 3_600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


class Grpc:
    """Answers calls with `services`. Give `serve` to an Http2Server.

    Streams and blocking calls end when their client cancels them, at their deadline, and when the node stops. Every
    other call runs to its end even if its client disconnects, as in the other protocols.
    """

    def __init__(self, services: Services, ordinary: Serve) -> None:
        """`ordinary` answers the requests that are not gRPC."""
        self._services = services
        self._ordinary = ordinary
        self._lasting: set[_CancellableCall] = set()  # the open streams and blocking calls

    async def serve(self, stream: Stream) -> None:
        """Answer one request."""
        if not _CONTENT_TYPE.fullmatch(stream.headers.get(b"content-type", b"")):
            await self._ordinary(stream)
            return

        parent = stream.headers.get(b"traceparent")
        REQUEST.set((self._services.next_id(), None if parent is None else parent.decode("latin-1")))
        attach_to_client(stream)

        try:
            method = _method(stream)
            call = self._call(stream)
            if method.client_streams or method.server_streams or method.waits:
                with _CancellableCall(self._lasting, stream, call.deadline):
                    serve_call = self._stream if method.server_streams else self._unary
                    await serve_call(stream, method, call)
            else:
                await self._unary(stream, method, call)
        except EtcdError as error:
            with suppress(StreamGone):
                await stream.send(trailers=failure(error, answering=stream.answering))

    def _call(self, stream: Stream) -> Call:
        headers = stream.headers
        return Call(
            stream.address,
            token_of(headers),
            stream.certificate,
            deadline=asyncio.get_running_loop().time() + seconds(stream.timeout) if stream.timeout else None,
            has_leader=headers.get(b"hasleader") == b"true",
            disconnected=lambda: stream.finished,
        )

    async def _unary(self, stream: Stream, method: Method, call: Call) -> None:
        request = _parse_request(method, await _read_single_message(stream))
        if method.request is RangeRequest:
            call.parts = Parts(stream.hold)
        last_part = (await self._services.unary(method, request, call)).SerializeToString()
        if call.parts is None or not call.parts.size:
            await stream.send(framed(last_part), head=HEAD, trailers=OK_TRAILERS)
            return

        # A large range is one message that is sent in parts.
        await stream.send(_PREFIX.pack(_UNCOMPRESSED, call.parts.size + len(last_part)), head=HEAD)
        async for part in call.parts.taken():
            await stream.send(part)
        await stream.send(last_part, trailers=OK_TRAILERS)

    async def _stream(self, stream: Stream, method: Method, call: Call) -> None:
        incoming: Any
        if method.client_streams:
            incoming = _messages(stream, method)
        else:
            incoming = _parse_request(method, await _read_single_message(stream))

        stream.may_pause = method.request is WatchRequest  # see rule 2 of `kvstore.etcd.watch`
        async with aclosing(self._services.stream(method, incoming, call)) as answers:
            async for answer in answers:
                if isinstance(answer, EventsResponse):
                    await _send_events(stream, answer)
                else:
                    await stream.send(framed(answer.SerializeToString()), head=b"" if stream.answering else HEAD)
        await stream.send(head=b"" if stream.answering else HEAD, trailers=OK_TRAILERS)

    def stop(self) -> None:
        """Ends all streams and blocking calls with an error, so that their clients continue at another node. After a
        clean end they would not reconnect.
        """
        for call in self._lasting:
            call.end(EtcdError(*STOPPED))


class _CancellableCall:
    """A context manager around a stream or blocking call, which `end` can interrupt. It joins `open_calls`."""

    def __init__(self, open_calls: set[_CancellableCall], stream: Stream, deadline: float | None) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._open_calls = open_calls
        self._stream = stream
        self._deadline = deadline
        self._timer: asyncio.TimerHandle | None = None
        self._why: EtcdError | None = None

    def __enter__(self) -> Self:
        self._open_calls.add(self)
        self._stream.on_cancel = self._task.cancel
        if self._deadline is not None:
            late = EtcdError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
            self._timer = self._task.get_loop().call_at(self._deadline, self.end, late)
        return self

    def end(self, why: EtcdError) -> None:
        """Ends the call with the error `why`."""
        self._why = why
        self._task.cancel()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        self._open_calls.discard(self)
        self._stream.on_cancel = None
        if self._timer is not None:
            self._timer.cancel()
        if kind is asyncio.CancelledError and self._why is not None:  # `end` has cancelled the task
            self._task.uncancel()
            raise self._why


def _method(stream: Stream) -> Method:
    """The method that `stream` calls. Raises EtcdError."""
    headers = stream.headers
    path = headers[b":path"]
    method = _METHODS.get(path)
    if method is None or headers[b":method"] != b"POST":
        raise EtcdError(Code.UNIMPLEMENTED, f"unknown method {path.decode('latin-1')}")

    encoding = headers.get(b"grpc-encoding", b"identity")
    if encoding != b"identity":
        name = encoding.decode("latin-1")
        raise EtcdError(Code.UNIMPLEMENTED, f'grpc: Decompressor is not installed for grpc-encoding "{name}"')
    return method


def token_of(headers: Headers) -> str | None:
    """The client's token, if it has sent one."""
    token = headers.get(b"token") or headers.get(b"authorization")
    return None if token is None else token.decode("latin-1")


def seconds(timeout: bytes) -> float:
    """The value of `grpc-timeout` in seconds. Raises EtcdError."""
    match = _TIMEOUT.fullmatch(timeout)
    if match is None:
        raise EtcdError(Code.INTERNAL, f"malformed grpc-timeout: {timeout.decode('latin-1')}")
    amount, unit = match.groups()
    return int(amount) * _UNITS_S[unit]


# Messages.


def framed(message: bytes) -> bytes:
    """`message` with gRPC's length prefix."""
    return _PREFIX.pack(_UNCOMPRESSED, len(message)) + message


async def _send_events(stream: Stream, response: EventsResponse) -> None:
    """Send a response with events. Other streams share their encodings, so those are copied a frame at a time."""
    new_sizes: list[int] = []  # only the encodings that are made for this stream are charged to it
    pieces = [response.envelope, *await response.encoded(PROTOBUF, new_sizes.append)]
    size = sum(map(len, pieces))
    if _PREFIX.size + size <= FRAME_BYTES:
        await slices.take(slices.WRITE_ITEMS, size)
        await stream.send(framed(b"".join(pieces)))
        return

    stream.hold(sum(new_sizes))
    async for data in slices.chunks([_PREFIX.pack(_UNCOMPRESSED, size), *pieces], FRAME_BYTES):
        await stream.send(data)
    stream.hold(-sum(new_sizes))


def _parse_request(method: Method, message: bytes) -> Message:
    try:
        return method.request.FromString(message)
    except DecodeError:
        raise EtcdError(Code.INTERNAL, "grpc: error unmarshalling request") from None


def _message_size(prefix: bytes) -> int:
    """The message size in a gRPC length prefix. Raises EtcdError."""
    compressed, size = _PREFIX.unpack_from(prefix)
    if compressed:
        raise EtcdError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    if size > limits.GRPC_MESSAGE_BYTES_MAX:
        largest = limits.GRPC_MESSAGE_BYTES_MAX
        raise EtcdError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {largest})")
    return int(size)


async def _read_single_message(stream: Stream) -> bytes:
    """The one message of a request. Raises EtcdError."""
    body = stream.rest()
    if body is None:  # it is still arriving
        try:
            async with asyncio.timeout(limits.HTTP_BODY_READ_S_MAX):
                message = await _read_message(stream)
        except TimeoutError:
            raise EtcdError(Code.DEADLINE_EXCEEDED, "grpc: the message is incomplete") from None
        if message is not None:
            return message
    elif len(body) >= _PREFIX.size and _message_size(body) == len(body) - _PREFIX.size:
        return body[_PREFIX.size :]
    raise EtcdError(Code.INTERNAL, "grpc: this method takes exactly one message")


async def _read_message(stream: Stream) -> bytes | None:
    """The next message; None if the client sends no more. Raises EtcdError."""
    prefix = await stream.read(_PREFIX.size)
    if not prefix:
        return None
    if len(prefix) == _PREFIX.size:
        size = _message_size(prefix)
        message = await stream.read(size)
        if len(message) == size:
            return message
    raise EtcdError(Code.INTERNAL, "grpc: a message is truncated")


async def _messages(stream: Stream, method: Method) -> AsyncGenerator[Message]:
    with suppress(StreamGone):  # `_CancellableCall` ends the call itself
        count = 0
        while (message := await _read_message(stream)) is not None:
            yield _parse_request(method, message)
            count += 1
            if count % GRPC_MESSAGES_AT_ONCE_MAX == 0:
                await asyncio.sleep(0)  # not `slices.take`: the renewal of a lease must not queue behind other work


# Trailers.


def failure(error: EtcdError, *, answering: bool = False) -> bytes:
    """The trailers of a failed call; the whole response, if none of it has been sent."""
    # gRPC requires the message to be percent-encoded.
    text = _UNPRINTABLE.sub(lambda match: b"%%%02X" % ord(match[0]), error.text.encode("utf-8", "replace"))
    fields = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", text)]
    if error.code == Code.UNIMPLEMENTED:
        fields.append((b"grpc-accept-encoding", b"identity"))
    return encoded(fields if answering else [*_HEAD, *fields])
