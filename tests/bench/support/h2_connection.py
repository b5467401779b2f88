"""A server connection built on the `h2` library, which `tests.bench.fast_paths` compares with kvstore.net.http2.

It favours `h2`: headers are not validated, there are no limits on clients, and only calls for a single key are served.
"""

import asyncio
from collections.abc import Callable
from functools import cache

import hpack
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded

from kvstore.net.http2.headers import Headers

_CONFIGURATION = H2Configuration(
    client_side=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)


@cache
def _shared_headers(fields: tuple[tuple[bytes, bytes], ...]) -> Headers:
    headers = Headers()
    headers.update(fields)
    return headers


@cache
def _decode(block: bytes) -> list[tuple[bytes, bytes]]:
    return list(hpack.Decoder().decode(block, raw=True))


class _Stream:
    """The part of kvstore.net.http2.stream.Stream that kvstore.etcd.key_calls uses."""

    address = ""
    certificate = None

    def __init__(self, connection: Connection, request: RequestReceived) -> None:
        fields = dict(request.headers)
        self.timeout = fields.pop(b"grpc-timeout", b"")
        self.headers = _shared_headers(tuple(fields.items()))
        self.body = bytearray()
        self._connection = connection
        self._id = request.stream_id

    def answer(self, data: bytes = b"", *, head: bytes = b"", trailers: bytes) -> None:
        h2 = self._connection.h2
        if head:
            h2.send_headers(self._id, _decode(head))
            h2.send_data(self._id, data)
        h2.send_headers(self._id, _decode(trailers), end_stream=True)
        self._connection.flush_soon()

    def answer_by_task(self) -> None:
        """Resets the stream, so that the load generator reports an error.

        This server does not support calls that need a task.
        """
        self._connection.h2.reset_stream(self._id)
        self._connection.flush_soon()


class Connection(asyncio.Protocol):
    """Takes over `transport`, and passes each complete request to `begin`. Calls `lost` when the connection ends."""

    def __init__(self, transport: asyncio.Transport, begin: Callable[[_Stream], bool], lost: Callable[[], object]):
        self.h2 = H2Connection(_CONFIGURATION)
        self.h2.initiate_connection()
        self._transport = transport
        self._begin = begin
        self._lost = lost
        self._streams: dict[int, _Stream] = {}
        self._flush_pending = False
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            if isinstance(event, RequestReceived):
                self._streams[event.stream_id] = _Stream(self, event)
            elif isinstance(event, DataReceived):
                self._streams[event.stream_id].body += event.data
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, StreamEnded) and not self._begin(stream := self._streams.pop(event.stream_id)):
                stream.answer_by_task()
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost()

    def flush_soon(self) -> None:
        """Schedules a write to the socket.

        All responses of one event loop iteration share it, as in kvstore.net.http2.
        """
        if not self._flush_pending:
            self._flush_pending = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_pending = False
        if (data := self.h2.data_to_send()) and not self._transport.is_closing():
            self._transport.write(data)
