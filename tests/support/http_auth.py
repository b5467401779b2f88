"""An HTTP server with auth enabled."""

import json
from typing import Any

from kvstore.http import HttpServer
from kvstore.telemetry.metrics import Metrics
from tests.integration.accounts import Accounts
from tests.integration.http_fixture import HttpFixture, Reply


class Guarded(Accounts, HttpFixture):
    """The HTTP server with auth enabled."""

    def __init__(self) -> None:
        Accounts.__init__(self)
        self.metrics = Metrics()
        self.server = HttpServer(self.store, self.metrics, listen=("127.0.0.1", 0), shutdown_s=2.0, gate=self.gate)
        self.wires = []

    async def of(self, user: str, method: str, target: str, *lines: str, body: bytes | None = None) -> Reply:
        return await self.ask(method, target, f"Authorization: Bearer {self.token(user)}", *lines, body=body)


def body(**members: Any) -> bytes:
    return json.dumps(members).encode()
