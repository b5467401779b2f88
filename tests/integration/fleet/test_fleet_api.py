"""The agent's HTTP API, and the client class `Fleet` that uses it."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from kvfleet import limits
from kvfleet.agent.api import AgentApi
from kvfleet.agent.consul import ConsulApi, parse_duration_s
from kvfleet.agent.http_server import HttpServer
from kvfleet.client import AgentClient, Fleet, NoAgent
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import Roles, hosts_table
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, Forbidden, NotFound
from tests.support.fleet.in_process_hosts import wait_until_connected
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually


@pytest.fixture
async def agent(node: HttpFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Agent]:
    monkeypatch.setattr(limits, "FLEET_PUBLISH_S_MIN", 0.01)
    host, port = node.server.address
    async with AsyncClient([f"http://{host}:{port}"]) as client:
        agent = Agent(client, tmp_path, name="one", address="127.0.0.1", roles=Roles({"zone": "a"}))
        await agent.start()
        await wait_until_connected(agent)
        yield agent
        await agent.stop()


async def _serve(application: web.Application) -> HttpServer:
    server = HttpServer(application, ("127.0.0.1", 0), drain_s=0, shutdown_s=0.1)
    await server.start()
    return server


@pytest.fixture
async def api_url(agent: Agent) -> AsyncIterator[str]:
    """The address of the agent's API."""
    server = await _serve(AgentApi(agent).application)
    yield f"http://127.0.0.1:{server.listener.address[1]}"
    await server.close()


async def _respond_ok(_request: web.Request) -> web.Response:
    return web.Response()


@pytest.fixture
async def service_port() -> AsyncIterator[int]:
    """The port of a healthy service."""
    application = web.Application()
    application.add_routes([web.get("/up", _respond_ok)])
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


async def test_program_registers_itself_and_discovers_other_services(api_url: str, service_port: int) -> None:
    async with Fleet(api_url) as fleet, Fleet(api_url) as other:
        async with fleet.register("shop", port=service_port, http="/up", tags=["blue"]) as name:
            await eventually(lambda: len(other.healthy("shop")) == 1)
            (found,) = other.healthy("shop", tag="blue")
            assert (found.id, found.host, found.port, found.host_name) == (name, "127.0.0.1", service_port, "one")
            assert (other.healthy("shop", tag="green"), other.services()) == ([], ["shop"])
            assert other.age_s() < 60
        await eventually(lambda: other.services() == [])


async def test_invalid_requests_are_refused_like_in_the_store(api_url: str) -> None:
    async with AgentClient(api_url) as agent:
        with pytest.raises(BadRequest, match="not the name of a service"):
            await agent.register("a", {"service_name": "A B", "port": 80})
        with pytest.raises(BadRequest, match="unknown field `colour`"):
            await agent.register("a", {"service_name": "a", "port": 80, "colour": "red"})
        with pytest.raises(BadRequest, match="command check is allowed only in the agent's configuration file"):
            await agent.register("a", {"service_name": "a", "port": 80, "check": {"command": ["id"]}})
        with pytest.raises(NotFound, match="no instance 'a' is registered on one"):
            await agent.deregister("a")


@pytest.mark.parametrize(
    "headers",
    [
        pytest.param({"Origin": "http://evil.example"}, id="Origin"),
        pytest.param({"Sec-Fetch-Site": "cross-site"}, id="Sec-Fetch-Site"),
        pytest.param({"Host": "evil.example"}, id="Host"),
    ],
)
async def test_requests_from_web_pages_are_refused(api_url: str, headers: dict[str, str]) -> None:
    async with aiohttp.ClientSession() as http, http.get(f"{api_url}/v1/services", headers=headers) as answer:
        assert (answer.status, (await answer.json(content_type=None))["code"]) == (Forbidden.status, Forbidden.code)


async def test_long_poll_returns_on_the_next_change(api_url: str, agent: Agent, service_port: int) -> None:
    async with AgentClient(api_url) as agent_client, aiohttp.ClientSession() as http:
        async with http.get(f"{api_url}/v1/services/shop") as answer:
            index = answer.headers["KV-Index"]
            assert await answer.json() == {"service": "shop", "instances": []}

        waiting = asyncio.create_task(_get_json(http, f"{api_url}/v1/services/shop?index={index}&wait=30"))
        await agent_client.register("a", {"service_name": "shop", "port": service_port, "check": {"tcp": True}})
        assert [each["id"] for each in (await waiting)["instances"]] == ["a"]

        await eventually(lambda: agent.registry.service("shop").healthy)
        targets = await _get_json(http, f"{api_url}/v1/targets?service=shop")
        assert targets == [
            {
                "targets": [f"127.0.0.1:{service_port}"],
                "labels": {"service": "shop", "instance_id": "a", "host": "one", "tags": ""},
            }
        ]

        assert (await agent_client.maintain("a", "disk")).maintenance == "disk"
        await eventually(lambda: not agent.registry.service("shop").healthy)
        assert not (await agent_client.service("shop"))[0].usable
        assert (await agent_client.maintain("a", "")).maintenance == ""


async def _get_json(http: aiohttp.ClientSession, url: str) -> object:
    async with http.get(url) as answer:
        return await answer.json()


async def test_consul_clients_find_services(api_url: str, agent: Agent, service_port: int) -> None:
    async with AgentClient(api_url) as agent_client, aiohttp.ClientSession() as http:
        await agent_client.register(
            "a", {"service_name": "shop", "port": service_port, "tags": ["blue"], "check": {"tcp": True}}
        )
        # The service gets one more index when the store confirms the row, which would end the long poll below.
        await eventually(lambda: "one" in agent._instance_rows and agent._instance_rows["one"].row.instances[0].healthy)
        server = await _serve(ConsulApi(agent, "dc1").application)
        consul = f"http://127.0.0.1:{server.listener.address[1]}/v1"

        assert await _get_json(http, f"{consul}/catalog/services") == {"shop": ["blue"]}
        async with http.get(f"{consul}/health/service/shop?passing=1&tag=blue&dc=dc1&stale=") as answer:
            (found,) = await answer.json()
            index = answer.headers["X-Consul-Index"]
            assert answer.headers["X-Consul-KnownLeader"] == "true"
        assert (found["Service"]["Address"], found["Service"]["Port"]) == ("127.0.0.1", service_port)
        assert [(each["CheckID"], each["Status"]) for each in found["Checks"]] == [("service:a", "passing")]

        waiting = asyncio.create_task(_get_json(http, f"{consul}/health/service/shop?passing&index={index}&wait=30s"))
        await agent_client.maintain("a", "disk")
        assert await waiting == []
        (state,) = await _get_json(http, f"{consul}/health/state/critical")
        assert (state["ServiceID"], state["Output"]) == ("a", "disk")

        for zone, services in (("a", {"shop": ["blue"]}), ("b", {})):
            assert await _get_json(http, f"{consul}/catalog/services?node-meta=zone:{zone}&wait=5m0s") == services

        for invalid in (
            "catalog/nodes?filter=Node==a",
            "health/service/shop?passing=maybe",
            "health/service/shop?dc=dc2",
            "health/service/shop?wait=soon",
            "health/state/odd",
        ):
            async with http.get(f"{consul}/{invalid}") as answer:
                assert answer.status == 400
        await server.close()


async def test_first_instance_changes_the_consul_index(api_url: str, agent: Agent, service_port: int) -> None:
    """Consul clients treat a response with an index that they already know as unchanged."""
    server = await _serve(ConsulApi(agent, "dc1").application)
    url = f"http://127.0.0.1:{server.listener.address[1]}/v1/health/service/shop"
    async with AgentClient(api_url) as agent_client, aiohttp.ClientSession() as http:
        async with http.get(f"{url}?index=0&wait=30s") as answer:
            assert await answer.json() == []
            index = answer.headers["X-Consul-Index"]
        assert int(index) > 0

        waiting = asyncio.create_task(http.get(f"{url}?index={index}&wait=30s"))
        await agent_client.register("a", {"service_name": "shop", "port": service_port, "check": {"tcp": True}})
        async with await waiting as answer:
            assert len(await answer.json()) == 1
            assert int(answer.headers["X-Consul-Index"]) > int(index)
    await server.close()


async def test_missing_agent_gives_a_clear_error() -> None:
    with pytest.raises(NoAgent, match="start one with 'kv agent'"):
        async with Fleet("http://127.0.0.1:1", timeout_s=0.2):
            pass


@pytest.mark.parametrize(
    ("text", "seconds"), [("5m0s", 300), ("1h2m1.5s", 3721.5), ("120000ms", 120), ("30", 30), ("1µs", 1e-6)]
)
def test_consul_api_accepts_go_durations(text: str, seconds: float) -> None:
    assert parse_duration_s(text) == seconds


async def test_additional_host_names_can_be_allowed(agent: Agent) -> None:
    async with TestClient(TestServer(AgentApi(agent, ["*.internal"]).application)) as http:
        assert (await http.get("/v1/agent", headers={"Host": "web-1.internal:8490"})).status == 200
        refused = await http.get("/v1/agent", headers={"Host": "web-1.example"})
        assert (refused.status, "allowed_hosts" in await refused.text()) == (403, True)


async def test_agent_that_never_reached_the_store_responds_with_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FLEET_FIRST_CONTACT_S", 0.0)
    agent = Agent(AsyncClient(["http://127.0.0.1:1"]), tmp_path, name="one", address="127.0.0.1")  # never started
    async with TestClient(TestServer(AgentApi(agent).application)) as http:
        for path in ("targets", "services", "services/shop"):
            assert (await http.get(f"/v1/{path}")).status == 503

    async with TestClient(TestServer(ConsulApi(agent, "dc1").application)) as http:
        response = await http.get("/v1/catalog/services")
        assert (response.status, await response.text()) == (500, "No cluster leader")


async def test_an_agent_that_restarts_with_other_roles_publishes_them(node: HttpFixture, tmp_path: Path) -> None:
    host, port = node.server.address
    async with AsyncClient([f"http://{host}:{port}"]) as client, hosts_table(client).cache() as hosts:
        for roles in (Roles(), Roles(events=True)):
            agent = Agent(client, tmp_path, name="one", address="127.0.0.1", roles=roles)
            await agent.start()
            async with asyncio.timeout(60):
                while not agent.lease or "one" not in hosts or hosts["one"].row.roles != roles:
                    await asyncio.sleep(0.01)
            await agent.stop()
