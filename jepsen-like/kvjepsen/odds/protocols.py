"""Sends one request of a trial to a node, as a client of HTTP, Redis or etcd does.

A request is a template, whose `$names` are filled in from a `Call`. Each has a connection of its own, and none is
retried here. Real and simulated nodes get the same bytes, so client libraries, with their own sockets, cannot be used.
"""

import asyncio
import base64
import json
import shlex
import struct
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial
from string import Template
from typing import Any, Final, Literal, NamedTuple

import hiredis
from google.protobuf import json_format

from kvjepsen.run.connection import Connection, HttpResponse
from kvstore.errors import CannotConnect, ConnectionLost, InternalError, KvError, from_problem
from kvstore.etcd.errors import to_store_error
from kvstore.etcd.methods import METHODS
from kvstore.net.http2.headers import encoded
from kvstore.redis.wire.error_replies import parse_error

# The values that trials write.
OLD: Final = "old-value"
NEW: Final = "new-value"

_JSON_HEADERS: Final = {"Accept": "application/json", "Content-Type": "application/json"}
# These errors say what the key holds, so the request was served.
_RESULT_CODES: Final = frozenset({"key_not_found", "stream_not_found", "precondition_failed"})
_READ_BYTES: Final = 64 << 10

Listener = Literal["http", "redis", "etcd"]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[Listener], Awaitable[Streams]]
"""Opens a connection to one listener of a node. Raises OSError."""


class Reply(NamedTuple):
    """The response to a request that was served. The other fields than `text` are those of the HTTP API."""

    text: str = ""
    status: int = 0
    revision: int | None = None
    receipt: str | None = None
    stamp: str = ""
    required: int | None = None
    acked: int | None = None


class Call(NamedTuple):
    """What fills in a template. `number` is unique to the key, and `write` is the reply that a read follows."""

    connect: Connect
    key: str
    level: str
    timeout_s: float
    number: int = 0
    write: Reply = Reply()

    def fill(self, template: str, **more: object) -> str:
        """Replace each `$name` in `template`. Those that end in 64 are in base64, and `$end64` ends the key's range."""
        return Template(template).substitute(
            more,
            key=self.key,
            key64=to_base64(self.key),
            end64=to_base64(f"{self.key}~"),
            old=OLD,
            old64=to_base64(OLD),
            new=NEW,
            new64=to_base64(NEW),
            level=self.level,
            LEVEL=self.level.upper(),
            serializable=json.dumps(self.level == "one"),
            number=self.number,
            revision=self.write.revision or 0,
            stamp=self.write.stamp,
        )

    async def open(self, listener: Listener) -> Streams:
        """Connect to the node. Raises CannotConnect."""
        try:
            return await self.connect(listener)
        except OSError as error:
            raise CannotConnect(str(error)) from error


def to_base64(text: str) -> str:
    """`text` as JSON carries bytes."""
    return base64.b64encode(text.encode()).decode()


async def exchange(streams: Streams, method: str, target: str, body: str = "", **headers: str) -> HttpResponse:
    """Send one HTTP request, and close the connection. Raises ConnectionLost."""
    with closing(Connection(*streams)) as connection:
        try:
            return await connection.request(method, target, body.encode(), _JSON_HEADERS | headers)
        except (OSError, EOFError) as error:
            raise ConnectionLost(repr(error)) from error


@dataclass(frozen=True)
class Http:
    """A request of the HTTP API. `line` has its method and target, and `header` is NAME: VALUE.

    With `adds_level`, the level is added to the query. The request `needs` is sent first, and creates the `$id`.
    """

    line: str
    body: str = ""
    header: str = ""
    adds_level: bool = True
    needs: Http | None = None

    async def send(self, call: Call) -> Reply:
        """Raises KvError, CannotConnect or ConnectionLost."""
        created = json.loads((await self.needs.send(call)).text) if self.needs else {}
        fill = partial(call.fill, id=created.get("id", created.get("session")))
        method, target = fill(self.line).split()
        target += f"{'&' if '?' in target else '?'}timeout_ms={max(int(call.timeout_s * 1000), 1)}"
        if self.adds_level:
            target += f"&level={call.level}"
        name, _, value = fill(self.header).partition(": ")
        headers = {name: value} if value else {}

        response = await exchange(await call.open("http"), method, target, fill(self.body), **headers)
        is_json = "json" in response.headers.get("content-type", "")
        document = response.json() if is_json and response.body else {}
        # A batch reports the error of an operation in its results. The last operation is the one that is judged.
        result = document["results"][-1] if target.startswith("/v1/batch") and "results" in document else document
        if result.get("code") in _RESULT_CODES:
            return Reply(status=result["status"])
        if response.status >= 300 or "code" in result:
            raise from_problem(result)

        text = response.body.decode() if is_json else ""
        stamp = response.headers.get("kv-stamp", "")
        counts = (result.get("required"), result.get("acked"))
        return Reply(text, response.status, result.get("revision"), result.get("receipt"), stamp, *counts)


@dataclass(frozen=True)
class Redis:
    """A pipeline of Redis commands, separated by semicolons. KV.LEVEL precedes it, unless the level is the default."""

    pipeline: str
    adds_level: bool = True

    @property
    def commands(self) -> list[list[str]]:
        """The words of each command."""
        return _split_pipeline(self.pipeline)

    async def send(self, call: Call) -> Reply:
        """Return the last reply. Raises KvError, CannotConnect or ConnectionLost."""
        commands = [tuple(map(call.fill, command)) for command in self.commands]
        if self.adds_level and call.level != "quorum":
            commands.insert(0, ("KV.LEVEL", call.level))

        reader, writer = await call.open("redis")
        parser = hiredis.Reader(replyError=parse_error)
        replies: list[Any] = []
        with closing(writer):
            writer.write(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]
            while len(replies) < len(commands):
                if (reply := parser.gets()) is False:
                    parser.feed(await _read(reader))
                else:
                    replies.append(reply)

        # The outcome is that of the last command. The errors of a transaction's commands are in the reply to EXEC.
        last = replies[-1]
        for reply in last if isinstance(last, list) else [last]:
            if isinstance(reply, KvError):
                raise reply
        return Reply(repr(last))


@cache
def _split_pipeline(pipeline: str) -> list[list[str]]:
    return [shlex.split(command) for command in pipeline.split(";")]


async def _read(reader: asyncio.StreamReader) -> bytes:
    try:
        data = await reader.read(_READ_BYTES)
    except OSError as error:
        raise ConnectionLost(repr(error)) from error
    if not data:
        raise ConnectionLost("the node has closed the connection")
    return data


@dataclass(frozen=True)
class Etcd:
    """A call of etcd's JSON gateway. Its level is QUORUM, or ONE for a read that is `$serializable`.

    The call `needs` is sent first, and creates the `$id`.
    """

    path: str
    body: str
    needs: Etcd | None = None

    async def send(self, call: Call) -> Reply:
        """Raises KvError, CannotConnect or ConnectionLost."""
        created = json.loads((await self.needs.send(call)).text) if self.needs else {}
        body = call.fill(self.body, id=created.get("ID"))
        response = await exchange(await call.open("etcd"), "POST", f"/v3/{self.path}", body)
        if response.status != 200:
            message = response.json()["message"]
            raise to_store_error(message, read=False) or InternalError(message)
        return Reply(response.body.decode())


# The parts of HTTP/2 (RFC 9113) that one small call needs.
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEAD: Final = struct.Struct(">xHBBI")  # length, type, flags, stream
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING = 0, 1, 3, 4, 6
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_MESSAGE_HEAD: Final = struct.Struct(">xI")  # gRPC's: not compressed, and the length


@dataclass(frozen=True)
class Grpc:
    """A call of etcd's service KV over gRPC, for which a node has other code than for the gateway. `body` is as there.

    Its errors are not decoded, so their outcome is unknown.
    """

    method: str
    body: str

    async def send(self, call: Call) -> Reply:
        """Raises CannotConnect or ConnectionLost."""
        method = METHODS[f"/etcdserverpb.KV/{self.method}"]
        message = json_format.Parse(call.fill(self.body), method.request()).SerializeToString()
        fields = {":method": "POST", ":scheme": "http", ":path": method.path, "content-type": "application/grpc"}
        headers = encoded([(name.encode(), value.encode()) for name, value in fields.items()])

        reader, writer = await call.open("etcd")
        with closing(writer):
            writer.write(
                _PREFACE
                + _frame(_SETTINGS, 0, 0, b"")
                + _frame(_HEADERS, _END_HEADERS, 1, headers)
                + _frame(_DATA, _END_STREAM, 1, _MESSAGE_HEAD.pack(len(message)) + message)
            )
            try:
                response = await _read_message(reader, writer)
            except (OSError, EOFError) as error:
                raise ConnectionLost(repr(error)) from error
        return Reply(json_format.MessageToJson(method.response.FromString(response[_MESSAGE_HEAD.size :])))


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME_HEAD.pack(len(payload), kind, flags, stream) + payload


async def _read_message(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    """Return the response's message, which fits into one frame. A call that fails ends without one."""
    while True:
        length, kind, flags, _ = _FRAME_HEAD.unpack(await reader.readexactly(_FRAME_HEAD.size))
        payload = await reader.readexactly(length)
        if kind == _DATA:
            return payload
        if kind == _RST_STREAM or (kind == _HEADERS and flags & _END_STREAM):
            raise ConnectionLost("the call has failed")
        if kind == _PING:  # after a stall, a node holds calls until their client has responded
            writer.write(_frame(_PING, _ACK, 0, payload))


Request = Http | Redis | Etcd | Grpc
