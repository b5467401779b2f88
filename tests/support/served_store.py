"""An in-memory store that is served from another thread, for blocking clients."""

from collections.abc import Iterator

import pytest

from kvstore.client.runner import LoopThread
from kvstore.http.server import HttpServer
from kvstore.telemetry.metrics import Metrics
from tests.integration.memory_store import MemoryStore


class Served:
    """The HTTP server on its own thread, because the test's thread blocks."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.server = HttpServer(self.store, Metrics(), listen=("127.0.0.1", 0))
        self.thread = LoopThread()
        self.thread.run(self.server.start())
        host, port = self.server.address
        self.endpoint = f"http://{host}:{port}"


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served()
    yield served
    served.thread.close(served.server.close())
