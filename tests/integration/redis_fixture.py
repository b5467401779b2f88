"""A Redis server on loopback with a store in memory, and raw connections to it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from hiredis import Reader, ReplyError

from kvstore.redis import RedisServer
from kvstore.redis.replies import MEANINGS
from kvstore.telemetry.metrics import Metrics
from tests.integration.memory_store import MemoryStore


class Wire:
    """One raw connection, so that the test controls every byte of a command."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._parser = Reader()

    def send(self, *words: bytes | str | int) -> None:
        parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        self.writer.write(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts))

    async def reply(self) -> Any:
        while (found := self._parser.gets()) is False:
            data = await asyncio.wait_for(self.reader.read(65_536), 10)
            if not data:
                raise EOFError
            self._parser.feed(data)
        return found

    async def ask(self, *words: bytes | str | int) -> Any:
        self.send(*words)
        return await self.reply()

    async def closed(self) -> bool:
        return await asyncio.wait_for(self.reader.read(1), 10) == b""


class RedisFixture:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.metrics = Metrics()
        self.server = RedisServer(self.store, self.metrics, listen=("127.0.0.1", 0), shutdown_s=2.0, drain_s=0.1)
        self.wires: list[Wire] = []

    async def wire(self) -> Wire:
        wire = Wire(*await asyncio.open_connection(*self.server.address))
        self.wires.append(wire)
        return wire

    def value(self, key: bytes) -> bytes | None:
        record = self.store.records.get(key)
        return None if record is None else record.value


@pytest.fixture
async def fixture() -> AsyncIterator[RedisFixture]:
    fixture = RedisFixture()
    await fixture.server.start()
    yield fixture
    for wire in fixture.wires:
        wire.writer.close()
    await fixture.server.close()


def error_text(found: object) -> str:
    assert isinstance(found, ReplyError), found
    word = str(found).split(" ", 1)[0]
    assert word in MEANINGS
    return str(found)
