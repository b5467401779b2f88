"""Fixtures of the integration tests."""

from collections.abc import AsyncIterator

import pytest

from kvstore.http import connection
from tests.support.servers.etcd_server import EtcdFixture
from tests.support.servers.http_server import HttpFixture


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpFixture]:
    monkeypatch.setitem(connection._CONNECTION_BOUNDS, "lingering_time", 0.05)
    node = HttpFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


@pytest.fixture
async def etcd() -> AsyncIterator[EtcdFixture]:
    node = EtcdFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()
