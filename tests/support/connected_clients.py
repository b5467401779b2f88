"""Fixtures for clients of an in-memory store."""

from collections.abc import AsyncIterator

import pytest

from kvstore.client import AsyncClient
from tests.integration.http_fixture import HttpFixture


def connect(fixture: HttpFixture, **options) -> AsyncClient:
    host, port = fixture.server.address
    return AsyncClient(f"http://{host}:{port}", timeout_s=60, **options)


@pytest.fixture
async def kv(fixture: HttpFixture) -> AsyncIterator[AsyncClient]:
    async with connect(fixture) as client:
        yield client
