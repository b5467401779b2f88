"""Valid and invalid requests generated from /openapi.json, over a real socket: every response is a documented one."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.http import HttpServer
from kvstore.http.routes import ROUTES
from kvstore.model import commands
from kvstore.telemetry.metrics import Metrics
from tests.support.openapi.fuzzing import fuzz
from tests.support.servers.memory_store import MemoryStore

KEY_COUNT = 20
ENABLE_AUTH = "/v1/auth/enable"
# No user has a password, there is no report directory, and few generated names match a stream and its group.
GROUP_ROUTES = tuple(f"/v1/streams/{{stream}}/{each}" for each in ("groups", "consume", "acknowledge"))
ROUTES_WITHOUT_SUCCESS = ("/v1/auth/token", "/v1/reports/{path}", *GROUP_ROUTES)


class FuzzedServer:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.metrics = Metrics()
        self.server = HttpServer(self.store, self.metrics, listen=("127.0.0.1", 0), shutdown_s=2.0)

    @property
    def endpoint(self) -> str:
        host, port = self.server.address
        return f"http://{host}:{port}"

    def returned_statuses(self) -> dict[tuple[str, str], set[int]]:
        """Maps method and path to the statuses that were returned."""
        found: dict[tuple[str, str], set[int]] = {}
        sample = r'^kv_http_requests_total\{method="(\w+)",route="([^"]+)",status="(\d+)"\}'
        for method, path, status in re.findall(sample, self.metrics.exposition("")[0].decode(), re.MULTILINE):
            found.setdefault((method, path), set()).add(int(status))
        return found


@pytest.fixture
async def fuzzed_server() -> AsyncIterator[FuzzedServer]:
    fuzzed_server = FuzzedServer()
    # Leases and keys with small ids and revisions, so that some generated requests hit them.
    for number in range(KEY_COUNT):
        fuzzed_server.store.apply(commands.grant(ttl_ms=60_000))
        fuzzed_server.store.apply(commands.put(b"%d" % number, b"v"))
    await fuzzed_server.server.start()
    yield fuzzed_server
    await fuzzed_server.server.close()


@pytest.mark.long
async def test_every_response_to_valid_and_invalid_requests_is_documented(
    fuzzed_server: FuzzedServer, tmp_path: Path
) -> None:
    # HEAD is GET without a body. Transactions account for most boundary cases, so here they get only random cases.
    # tests/e2e/security/test_openapi.py covers both in full.
    for options in (
        # Reads come first, because generated deletes may remove the keys and leases that they should find.
        ("--phases", "fuzzing", "--max-examples", "3", "--include-method", "GET"),
        (
            "--phases",
            "coverage,fuzzing",
            "--max-examples",
            "3",
            "--exclude-method",
            "HEAD",
            "--exclude-path",
            "/v1/txn",
            "--exclude-path",
            ENABLE_AUTH,
        ),
        ("--phases", "fuzzing", "--max-examples", "50", "--include-path", "/v1/txn"),
        # After this, unauthenticated requests are refused (tests/integration/auth/test_auth_http.py).
        ("--phases", "coverage,fuzzing", "--max-examples", "3", "--include-path", ENABLE_AUTH),
    ):
        result = await asyncio.to_thread(fuzz, fuzzed_server.endpoint, tmp_path, *options, seed=1, bound_s=300)
        assert not result.failures, result.failures
        assert result.cases >= 20

    returned = fuzzed_server.returned_statuses()
    for route in ROUTES:
        statuses = returned[route.method, route.path]
        assert 500 not in statuses, route
        assert min(statuses) < 300 or route.path in ROUTES_WITHOUT_SUCCESS, (
            f"{route.method} {route.path} never did anything: {statuses}"
        )
        has_input = route.operation.query.parameters or route.operation.body
        assert not has_input or any(400 <= status < 500 for status in statuses), f"{route.path} refused nothing"


async def test_the_document_is_plain_json(fuzzed_server: FuzzedServer) -> None:
    reader, writer = await asyncio.open_connection(*fuzzed_server.server.address)
    writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    head, _, body = (await asyncio.wait_for(reader.read(), 10)).partition(b"\r\n\r\n")
    writer.close()

    assert head.startswith(b"HTTP/1.1 200 ")
    assert b"\r\nContent-Type: application/json" in head
    assert b"ETag" not in head
    assert json.loads(body)["openapi"] == "3.1.0"
