"""Fixtures for the tests of the Redis protocol."""

from collections.abc import AsyncIterator

import pytest

from tests.support.servers.redis_server import RedisFixture


@pytest.fixture
async def node() -> AsyncIterator[RedisFixture]:
    async with RedisFixture(shutdown_s=2.0, drain_s=0.1) as node:
        yield node
