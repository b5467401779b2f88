"""Fixtures for clients of an in-memory store."""

from collections.abc import AsyncIterator

import pytest

from kvstore.client import AsyncClient
from tests.integration.house import House


def connect(house: House, **options) -> AsyncClient:
    host, port = house.server.address
    return AsyncClient(f"http://{host}:{port}", timeout_s=60, **options)


@pytest.fixture
async def kv(house: House) -> AsyncIterator[AsyncClient]:
    async with connect(house) as client:
        yield client
