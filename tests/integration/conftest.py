"""Fixtures of the integration tests."""

from collections.abc import AsyncIterator, Iterator
from unittest.mock import patch

import pytest

from kvstore import limits
from kvstore.http import connection
from kvstore.http.server import HttpServer
from kvstore.model.features import LEVEL
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.etcd_server import EtcdFixture
from tests.support.servers.http_server import HttpFixture
from tests.support.servers.loop_clock import LoopClock
from tests.support.servers.memory_store import MemoryStore


@pytest.fixture(autouse=True)
def _one_clock() -> Iterator[None]:
    """Nodes and workers in this process read the clock that their timers use."""
    with patch("kvstore.server.SystemClock", LoopClock), patch("kvstore.workers.process.SystemClock", LoopClock):
        yield


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpFixture]:
    """An HTTP server with an in-memory store."""
    monkeypatch.setitem(connection._CONNECTION_BOUNDS, "lingering_time", 0.05)
    node = HttpFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


@pytest.fixture
async def etcd() -> AsyncIterator[EtcdFixture]:
    """An etcd server with an in-memory store."""
    node = EtcdFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()


@pytest.fixture
async def store(request: pytest.FixtureRequest) -> MemoryStore:
    """A store at the newest feature level, unless the test names another as an indirect parameter."""
    return MemoryStore(getattr(request, "param", LEVEL))


@pytest.fixture
async def endpoint(store: MemoryStore) -> AsyncIterator[str]:
    """The URL of an HTTP server for `store`."""
    server = HttpServer(store, Metrics(), listen=("127.0.0.1", 0))
    await server.start()
    yield "http://{}:{}".format(*server.address)
    await server.close()


@pytest.fixture
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the client's pauses between retries, for tests that cause hundreds of them."""
    monkeypatch.setattr(limits, "RETRY_BACKOFF_S_MIN", 0.001)
    monkeypatch.setattr(limits, "RETRY_BACKOFF_S_MAX", 0.005)
