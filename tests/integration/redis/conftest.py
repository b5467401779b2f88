"""Fixtures for the tests of the Redis protocol."""

from collections.abc import AsyncIterator

import pytest

from tests.support.servers.redis_server import RedisFixture


@pytest.fixture
async def node() -> AsyncIterator[RedisFixture]:
    async with RedisFixture(shutdown_s=2.0, drain_s=0.1) as node:
        yield node


@pytest.fixture
async def redis(server):
    """A text connection to the module's `server` fixture."""
    return await server.connect()
