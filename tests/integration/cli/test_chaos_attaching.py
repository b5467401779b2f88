"""The check before a chaos run against an external cluster: which endpoints respond, and what is reported."""

import json
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web

from kvcli import main
from kvjepsen import limits
from kvjepsen.run.access import NO_CREDENTIALS
from kvjepsen.run.attach import NoEndpointResponds, attach_notice, probe_endpoints
from kvjepsen.run.plan import Plan
from kvstore.errors import Unauthenticated


@pytest.fixture
def dead_endpoint() -> str:
    """An endpoint where nothing listens."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{free.getsockname()[1]}"


@pytest.fixture
def silent_endpoint() -> Iterator[str]:
    """An endpoint that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"http://127.0.0.1:{listening.getsockname()[1]}"


class FakeNode:
    """A server that responds to GET /v1/cluster as a node does."""

    def __init__(self, status: int, body: dict[str, str]) -> None:
        self._status = status
        self._body = body

    async def __aenter__(self) -> str:
        app = web.Application()
        app.router.add_get("/v1/cluster", self._respond)
        self._runner = web.AppRunner(app)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        return f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def __aexit__(self, *exc_info: object) -> None:
        await self._runner.cleanup()

    async def _respond(self, request: web.Request) -> web.Response:
        kind = "application/json" if self._status == 200 else "application/problem+json"
        return web.json_response(self._body, status=self._status, content_type=kind)


def test_run_against_dead_endpoints_fails_before_it_starts(
    dead_endpoint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    started = time.monotonic()
    assert main.run(["chaos", "run", "--endpoints", dead_endpoint, "--out", str(tmp_path / "out")]) == 3
    assert time.monotonic() - started < 2 * limits.CHAOS_ATTACH_S_MAX
    stderr = capsys.readouterr().err
    assert f"the endpoint does not answer ({dead_endpoint}: connection refused). Nothing was written" in stderr
    assert not (tmp_path / "out").exists()


async def test_silent_endpoint_times_out_quickly(
    dead_endpoint: str, silent_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHAOS_ATTACH_S_MAX", 0.2)
    with pytest.raises(NoEndpointResponds, match="none of the 2 endpoints answers"):
        await probe_endpoints({"a": dead_endpoint, "b": silent_endpoint}, NO_CREDENTIALS)


async def test_one_responding_endpoint_suffices_and_the_others_are_named(dead_endpoint: str) -> None:
    async with FakeNode(200, {}) as endpoint:
        nodes = {"a": dead_endpoint, "b": endpoint}
        silent = await probe_endpoints(nodes, NO_CREDENTIALS)
    assert [each.url for each in silent] == [dead_endpoint]

    first, *others = attach_notice(Plan(workloads=("register", "set")), nodes, silent)
    assert "keys that begin with register/, set/ are written to it, and chaos/last; they stay there" in first
    assert [line.partition(":")[2].startswith("//127.0.0.1") for line in others] == [True]
    assert f"{dead_endpoint} does not answer: " in others[0]


async def test_authentication_failure_is_raised_with_its_reason(dead_endpoint: str) -> None:
    problem = {"type": "urn:kvstore:error:unauthenticated", "code": "unauthenticated", "detail": "who are you?"}
    async with FakeNode(401, problem) as endpoint:
        with pytest.raises(Unauthenticated, match="who are you"):
            await probe_endpoints({"a": dead_endpoint, "b": endpoint}, NO_CREDENTIALS)


@pytest.mark.parametrize("options", [(), ("--nemesis", "kill")])
def test_run_on_an_existing_cluster_misses_faults_only_if_they_were_named(kv_store, tmp_path, capsys, options):
    load = ("--workload", "register", "--time", "1", "--out", str(tmp_path / "out"))
    main.run(["chaos", "run", "--endpoints", kv_store.endpoint, *load, *options, "-o", "json"])

    reasons = json.loads(capsys.readouterr().out)["vacuous"]
    assert ("no fault was injected" in reasons) is bool(options)
