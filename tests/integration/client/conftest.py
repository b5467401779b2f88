"""Fixtures for the tests of the Python client."""

from collections.abc import AsyncIterator, Iterator

import pytest

from kvstore.client import AsyncClient
from tests.support.servers.http_server import HttpFixture, ThreadedHttpServer, connect


@pytest.fixture
async def kv(node: HttpFixture) -> AsyncIterator[AsyncClient]:
    async with connect(node) as client:
        yield client


@pytest.fixture
def http_server() -> Iterator[ThreadedHttpServer]:
    server = ThreadedHttpServer()
    yield server
    server.thread.close(server.server.close())
