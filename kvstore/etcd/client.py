"""A gRPC client of the etcd protocol for benchmarks and for the harness. It never retries.

Nothing is sent a second time, whatever became of it. An error is raised as the class that the HTTP API has for it, so
that its outcome says whether the call took effect. It needs `grpcio`, which is optional: the only file that knows it.
"""

from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from kvstore import limits
from kvstore.errors import BadRequest, CannotConnect, ConnectionLost, DeadlineExceeded, KvError, LocalError
from kvstore.etcd.errors import to_store_error
from kvstore.etcd.methods import METHODS, Method
from kvstore.tls.certificates import Tls

_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),  # or several clients would share a connection
    ("grpc.max_receive_message_length", limits.ETCD_RANGE_BYTES_MAX),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)
_REFUSED: Final = frozenset(
    (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.UNIMPLEMENTED,
    )
)
_BY_NAME: Final = {method.short: method for method in METHODS.values()}


class EtcdClient:
    """One connection to HOST:PORT. `token` identifies the caller where auth is enabled."""

    def __init__(self, address: str, *, token: str | None = None, tls: Tls | None = None) -> None:
        """Raises OSError if a file of `tls` cannot be read."""
        self._metadata = () if token is None else (("token", token),)
        if tls is None:
            self._channel = grpc.aio.insecure_channel(address, _OPTIONS)
        else:
            pem_files = (None if path is None else Path(path).read_bytes() for path in (tls.cacert, tls.key, tls.cert))
            self._channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*pem_files), _OPTIONS)
        self._calls: dict[str, Any] = {}

    async def __aenter__(self) -> EtcdClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    async def call(self, name: str, request: Message, *, timeout_s: float, read: bool = False) -> Any:
        """Calls the method that etcd calls `name`, such as `Range`. `read`: it changes nothing. Raises KvError,
        LocalError.
        """
        stub = self._calls.get(name)
        if stub is None:
            stub = self._make_stub(_BY_NAME[name], "unary_unary")
            self._calls[name] = stub

        try:
            return await stub(request, timeout=timeout_s, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            raise _to_store_error(error, read=read) from None

    async def watch(self, *requests: Message) -> AsyncGenerator[Any]:
        """The responses to requests for watches on one stream, until it is closed. Raises KvError, LocalError."""
        stream = self._make_stub(_BY_NAME["Watch"], "stream_stream")(iter(requests), metadata=self._metadata)
        try:
            async for response in stream:
                yield response
            raise ConnectionLost("the watch has ended")
        except grpc.aio.AioRpcError as error:
            raise _to_store_error(error, read=True) from None
        finally:
            with suppress(Exception):
                stream.cancel()

    def _make_stub(self, method: Method, kind: str) -> Any:
        return getattr(self._channel, kind)(method.path, method.request.SerializeToString, method.response.FromString)


def _to_store_error(failed: grpc.aio.AioRpcError, *, read: bool) -> KvError | LocalError:
    code = failed.code()
    text = failed.details() or ""
    error = to_store_error(text, read=read)
    if error is not None:
        return error

    if code == grpc.StatusCode.DEADLINE_EXCEEDED:
        return DeadlineExceeded("no answer in time", read=read)
    if code == grpc.StatusCode.UNAVAILABLE and text.startswith("failed to connect"):
        return CannotConnect(text)
    if code in _REFUSED:
        return BadRequest(text, read=read)
    return ConnectionLost(f"{code.name}: {text}")
