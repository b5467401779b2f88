"""A Redis server for tests, and a RESP2 connection whose commands and replies are text."""

import asyncio

from hiredis import Reader

from kvstore.model import commands
from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from tests.integration.memory_store import MemoryStore
from tests.support.steady import eventually


class RedisConnection:
    """`await redis("SET k v")`, or with one argument for each word. An error is returned as "-ERR ..."."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self._parser = Reader(encoding="utf-8", replyError=lambda text: f"-{text}")

    def write(self, *words):
        parts = [str(word).encode() for word in (words[0].split() if len(words) == 1 else words)]
        self.writer.write(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts))

    async def read(self):
        while (reply := self._parser.gets()) is False:
            data = await asyncio.wait_for(self.reader.read(65_536), 60)
            if not data:
                raise EOFError
            self._parser.feed(data)
        return reply

    async def __call__(self, *words):
        self.write(*words)
        return await self.read()

    async def transaction(self, *queued):
        for command in ("MULTI", *queued, "EXEC"):
            self.write(command)
        return [await self.read() for _ in range(len(queued) + 2)][-1]

    def close(self):
        self.writer.close()


class Server:
    """A Redis server on loopback with a store in memory, at a feature level."""

    def __init__(self, level, **options):
        self.store = MemoryStore()
        self.store._apply(commands.set_setting("feature_level", level))
        self.server = RedisServer(self.store, Metrics(), listen=("127.0.0.1", 0), drain_s=0.0, **options)
        self.connections = []

    async def __aenter__(self):
        await self.server.start()
        return self

    async def __aexit__(self, *_):
        for connection in self.connections:
            connection.close()
        await self.server.close()

    async def connect(self):
        self.connections.append(RedisConnection(*await asyncio.open_connection(*self.server.address)))
        return self.connections[-1]

    async def blocked(self, command):
        """A connection that has sent `command`, and waits."""
        connection, waiters = await self.connect(), self.server._services.waiters
        before = waiters.blocked
        connection.write(command)
        await eventually(lambda: waiters.blocked > before)
        return connection

    @property
    def handouts(self):
        return self.store.machine.collections.handouts
