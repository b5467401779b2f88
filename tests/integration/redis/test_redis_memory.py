"""A closed connection is freed by reference counting, because a node rarely scans old objects for cycles."""

import weakref

import pytest

from kvstore.model.features import LEVEL
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.steady import eventually


@pytest.mark.usefixtures("no_cycle_collector")
@pytest.mark.parametrize("command", ["SET k v", "HSET h f v", "SUBSCRIBE channel"])
async def test_closed_connection_is_freed_without_the_cycle_collector(command):
    async with TextRedisFixture(LEVEL) as server:
        client = await server.connect()
        await client(command)
        (connection,) = map(weakref.ref, server.server._connections)
        client.close()
        await eventually(lambda: connection() is None)


@pytest.mark.usefixtures("no_cycle_collector")
@pytest.mark.parametrize("command", ["BLPOP queue 0", "BZPOPMIN jobs 0", "XREAD BLOCK 0 STREAMS events $"])
async def test_connection_that_closes_while_blocked_is_freed_too(command):
    async with TextRedisFixture(LEVEL) as server:
        client = await server.blocked(command)
        (connection,) = map(weakref.ref, server.server._connections)
        client.close()
        await eventually(lambda: connection() is None)
