"""A Redis server on loopback with an in-memory store, and RESP2 connections to it."""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from hiredis import Reader, ReplyError

from kvstore.model.features import LEVEL
from kvstore.redis import RedisServer
from kvstore.redis.wire.error_replies import MEANINGS
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.memory_store import MemoryStore
from tests.support.steady import PATIENCE_S, eventually


class RedisConnection:
    """A raw connection. Replies are bytes, and an error reply is returned as a ReplyError."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._parser = Reader()

    def write(self, *words: bytes | str | int) -> None:
        parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        self.writer.write(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts))

    async def read(self) -> Any:
        while (reply := self._parser.gets()) is False:
            data = await asyncio.wait_for(self.reader.read(65_536), PATIENCE_S)
            if not data:
                raise EOFError
            self._parser.feed(data)
        return reply

    async def call(self, *words: bytes | str | int) -> Any:
        self.write(*words)
        return await self.read()

    async def read_until_closed(self) -> list[Any]:
        replies = []
        with suppress(EOFError):
            while True:
                replies.append(await self.read())
        return replies

    async def closed(self) -> bool:
        return await asyncio.wait_for(self.reader.read(1), timeout=10) == b""

    def close(self) -> None:
        self.writer.close()


class TextRedisConnection(RedisConnection):
    """A connection that is called with text: `await redis("SET k v")` or `await redis("SET", "k", "v")`.

    Replies are text, and an error reply is returned as "-ERR ...".
    """

    def __init__(self, reader, writer):
        super().__init__(reader, writer)
        self._parser = Reader(encoding="utf-8", replyError=lambda text: f"-{text}")

    def write(self, *words):
        super().write(*(words[0].split() if len(words) == 1 else words))

    async def __call__(self, *words):
        return await self.call(*words)

    async def pipeline(self, script):
        """Send commands that are separated by semicolons in one packet, and return their replies."""
        lines = script.split(";")
        self.writer.write("".join(f"{line.strip()}\r\n" for line in lines).encode())
        return [await self.read() for _ in lines]

    async def transaction(self, *queued):
        """Send the commands between MULTI and EXEC, and return the reply to EXEC."""
        for command in ("MULTI", *queued, "EXEC"):
            self.write(command)
        return [await self.read() for _ in range(len(queued) + 2)][-1]


class RedisFixture:
    """A Redis server with its metrics, and its store at the feature `level`.

    It listens inside `async with`. `options` go to RedisServer.
    """

    connection_class = RedisConnection

    def __init__(self, level: int = LEVEL, **options: Any) -> None:
        self.store = MemoryStore(level)
        self.metrics = Metrics()
        self.server = RedisServer(self.store, self.metrics, listen=("127.0.0.1", 0), **{"flush_all": True, **options})
        self.connections: list[RedisConnection] = []

    async def __aenter__(self):
        await self.server.start()
        return self

    async def __aexit__(self, *_):
        for connection in self.connections:
            connection.close()
        await self.server.close()

    async def connect(self, **options):
        connection = self.connection_class(*await asyncio.open_connection(*self.server.address, **options))
        self.connections.append(connection)
        return connection

    async def connect_with_small_buffers(self):
        """A connection for which the kernel holds little, so that unread data soon slows its sender."""
        client = await self.connect()
        await client.call("PING")
        for transport in (client.writer.transport, self.server_side(client)._transport):
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
                transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, 64 << 10)
        return client

    def server_side(self, client):
        port = client.writer.get_extra_info("sockname")[1]
        (connection,) = (each for each in self.server._connections if each.session.address.endswith(f":{port}"))
        return connection

    def add_replicas(self, lags):
        """Make the store report a further voter for each of `lags`, which is so many entries behind."""
        cluster = self.store.cluster

        async def with_replicas():
            view = await cluster()
            (leader,) = view.members
            replicas = [leader._replace(role="follower", applied_index=leader.applied_index - lag) for lag in lags]
            return view._replace(members=[leader, *replicas])

        self.store.cluster = with_replicas

    def value(self, key: bytes) -> bytes | None:
        record = self.store.records.get(key)
        return None if record is None else record.value


class TextRedisFixture(RedisFixture):
    """A Redis server at the given feature level, with text connections."""

    connection_class = TextRedisConnection

    def __init__(self, level=LEVEL, **options):
        super().__init__(level, drain_s=0.0, **options)

    async def blocked(self, command, **options):
        """Send a blocking command on a new connection, and return the connection once the command blocks."""
        connection = await self.connect(**options)
        before = self.blocked_clients
        connection.write(command)
        await eventually(lambda: self.blocked_clients > before)
        return connection

    @property
    def blocked_clients(self):
        return self.server._services.blocked_clients

    @property
    def handouts(self):
        return self.store.machine.collections.handouts


async def send_as_group(server: RedisServer, key: str, scripts: Sequence[tuple[RedisConnection, str]]) -> None:
    """Send each script on its connection, declaring `key`, so that all share one group in this order."""
    await send_commands_as_group(
        server, key, [(connection, ("EVAL", script, 1, key)) for connection, script in scripts]
    )


async def send_commands_as_group(
    server: RedisServer, key: str, commands: Sequence[tuple[RedisConnection, Sequence[str | int]]]
) -> None:
    """Like `send_as_group`, for any commands that read and write only `key`."""
    executor = server._services.executor
    async with executor.key_locks.hold([key.encode()]):
        for count, (connection, words) in enumerate(commands, start=1):
            connection.write(*words)
            await eventually(lambda count=count: sum(map(len, executor._waiting.values())) == count)


def error_text(reply: object) -> str:
    """The text of an error reply, which must begin with a documented error code."""
    assert isinstance(reply, ReplyError), reply
    assert str(reply).split(" ", 1)[0] in MEANINGS
    return str(reply)
