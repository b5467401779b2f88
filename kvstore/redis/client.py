"""A Redis client for benchmarks, imports and the harness: it sends each command once.

Nothing is retried, whatever its outcome, so what is counted or recorded is what was requested. There is one connection
at a time. It is opened on demand, and dropped as soon as replies can no longer be matched to commands: after a timeout,
a loss, or unexpected bytes.

An *answer* is a reply (bytes, int, None, or a list of them) or an error. Errors have the classes of the HTTP API
(`error_replies.parse_error`), whose `outcome` says whether the command took effect. A write that was sent but not
answered has the outcome `unknown`. After CannotConnect, nothing was sent.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, cast

import hiredis

from kvstore import limits
from kvstore.errors import CannotConnect, ConnectionLost, DeadlineExceeded, KvError, LocalError
from kvstore.redis.commands import find
from kvstore.redis.wire.error_replies import parse_error
from kvstore.tls.certificates import Tls

Command = tuple[bytes, ...]
Answer = Any
"""A reply, or a KvError or LocalError in its place."""

_PORT_MAX: Final = 65_535


def parsed(address: str) -> tuple[str, int]:
    """Host and port of HOST:PORT. Raises ValueError."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not (port.isascii() and port.isdigit() and 0 < int(port) <= _PORT_MAX):
        raise ValueError(f"{address!r} is not HOST:PORT")
    return host, int(port)


class RedisClient:
    """A client for one caller, with one `request` at a time.

    Every new connection begins with the commands `first`, such as KV.LEVEL. A reply above `reply_bytes_max` ends it.
    """

    def __init__(
        self,
        address: str,
        *first: Command,
        tls: Tls | None = None,
        reply_bytes_max: int = 2 * limits.REDIS_REPLY_BYTES_MAX,
    ) -> None:
        """Raises ValueError, BadCertificates."""
        self._host, self._port = parsed(address)
        self._setup_commands = first
        self._new_connection = lambda: _Connection(reply_bytes_max)
        self._context = None if tls is None else tls.context()
        self._connection: _Connection | None = None

    async def __aenter__(self) -> RedisClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the connection."""
        if self._connection is not None:
            self._connection.end("it was closed")
            self._connection = None

    async def request(self, *commands: Command, timeout_s: float) -> list[Answer]:
        """Send the commands as one pipeline, and return the answer to each. `timeout_s` covers them all."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            connection = await self._connected(deadline)
        except CannotConnect as error:
            return [error] * len(commands)
        return await connection.request(commands, deadline)

    async def one(self, *command: bytes, timeout_s: float) -> Answer:
        """The reply to one command. Raises KvError, or LocalError."""
        (answer,) = await self.request(command, timeout_s=timeout_s)
        if isinstance(answer, (KvError, LocalError)):
            raise answer
        return answer

    async def _connected(self, deadline: float) -> _Connection:
        if self._connection is not None and not self._connection.lost:
            return self._connection

        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout_at(deadline):
                _, connection = await loop.create_connection(
                    self._new_connection, self._host, self._port, ssl=self._context
                )
        except (OSError, TimeoutError) as error:
            raise CannotConnect(f"{self._host}:{self._port}: {str(error) or type(error).__name__}") from error
        self._connection = connection

        if self._setup_commands:
            for answer in await connection.request(self._setup_commands, deadline):
                if isinstance(answer, (KvError, LocalError)):
                    connection.end("the server refused the connection's setup commands")
                    raise CannotConnect(f"{self._host}:{self._port}: {answer}")
        return connection


class _Refusal(Exception):
    """An error reply as received."""


class _Connection(asyncio.Protocol):
    """One connection. `lost`: it can no longer be used."""

    def __init__(self, reply_bytes_max: int) -> None:
        self._reply_bytes_max = reply_bytes_max
        self.lost = False
        self._reader = hiredis.Reader(replyError=_Refusal)

        # The current request.
        self._answers: list[Any] = []
        self._expected_count = 0
        self._reply_bytes = 0  # received since the last complete reply
        self._waiter: asyncio.Future[None] | None = None

        # How the connection was lost.
        self._timed_out = False
        self._why = ""

    async def request(self, commands: Sequence[Command], deadline: float) -> list[Answer]:
        """See RedisClient."""
        assert self._waiter is None, "one at a time"
        loop = asyncio.get_running_loop()
        self._answers = []
        self._expected_count = len(commands)
        self._reply_bytes = 0
        self._waiter = loop.create_future()
        self._transport.write(b"".join([hiredis.pack_command(command) for command in commands]))  # type: ignore[arg-type]

        timer = loop.call_at(deadline, self._on_timeout)
        try:
            await self._waiter
        except asyncio.CancelledError:
            self.end("the caller was cancelled")  # the next request would get the answers to this one
            raise
        finally:
            timer.cancel()
            self._waiter = None

        answers = [
            _to_exception(command, reply) if isinstance(reply, _Refusal) else reply
            for command, reply in zip(commands, self._answers, strict=False)
        ]
        unanswered_commands = commands[len(answers) :]  # there are some only if the connection has ended
        return answers + [self._unanswered(command) for command in unanswered_commands]

    def _unanswered(self, command: Command) -> KvError | LocalError:
        if self._timed_out:
            return DeadlineExceeded("no answer in time", read=_only_reads(command))
        return ConnectionLost(f"the connection was lost before the reply arrived: {self._why}")

    def _on_timeout(self) -> None:
        self._timed_out = True
        self.end("no answer in time")

    def end(self, why: str) -> None:
        """Close the connection."""
        if not self.lost:
            self.lost = True
            self._why = why
            self._transport.abort()
        self._wake_requester()

    def _wake_requester(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it

    def data_received(self, data: bytes) -> None:
        if self.lost:
            return
        self._reply_bytes += len(data)
        try:
            self._reader.feed(data)
            while (reply := self._reader.gets()) is not False:  # False: no complete reply is left
                self._answers.append(reply)
                self._reply_bytes = 0
        except hiredis.HiredisError as error:
            self.end(f"the server sent an invalid reply: {error}")
            return

        if len(self._answers) > self._expected_count:
            self.end("the server sent an unexpected reply")
        elif self._reply_bytes > self._reply_bytes_max:
            self.end("the reply exceeds the size limit")
        elif len(self._answers) == self._expected_count:
            self._wake_requester()

    def connection_lost(self, exc: Exception | None) -> None:
        self.end(str(exc or "the other side closed it"))


def _only_reads(command: Command) -> bool:
    row = find(command[0])
    return row is not None and row.only_reads


def _to_exception(command: Command, refusal: _Refusal) -> KvError:
    return parse_error(str(refusal), read=_only_reads(command))
