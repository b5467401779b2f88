"""Only users with the documented permissions can make a host run something, through any interface."""

import asyncio
import re
import shlex
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from kvcluster.pytest_plugin import ClusterFactory
from kvfleet.agent import access
from kvfleet.agent.api import AgentApi
from kvfleet.agent.deploy_api import DeployApi
from kvfleet.client import AgentClient
from kvfleet.controller.controller import Controller
from kvfleet.deploy.configuration import Value
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import (
    Assigned,
    DeploymentStatus,
    HostRun,
    HostStatus,
    Release,
    Service,
    ServiceSpec,
    remove_host,
)
from kvfleet.host.assignments import AssignmentSync
from kvfleet.process.runner import Runner
from kvfleet.registry.agent import Agent
from kvstore.client import AsyncClient
from kvstore.errors import Forbidden, KvError, Unauthenticated
from tests.support.fleet.hosts import RUN_AS

pytestmark = pytest.mark.long
ROOT_PASSWORD = "a long password of root"
PASSWORD = "a long password of a user"
WRITE = ["write", "delete"]
LEASE = ["write", "delete", "lease"]
# (verbs, key) or (verbs, prefix/), as docs/services/deploy.md and docs/services/discovery.md list them.
ROLES = {
    "web-1": [
        (LEASE, "fleet/up/web-1"),
        (WRITE, "fleet/at/web-1"),
        (WRITE, "fleet/status/web-1"),
        (WRITE, "fleet/run/"),
        (WRITE, "fleet/rollout/"),
        (LEASE, "fleet/controller/"),
        (["read", "write"], "services"),  # not `deployments`: rollouts proceed without their events
    ],
    "web-2": [(LEASE, "fleet/up/web-2"), (WRITE, "fleet/at/web-2"), (WRITE, "fleet/status/web-2")],
    "shop": [
        (WRITE, "fleet/service/shop"),
        (WRITE, "fleet/release/shop/"),
        (WRITE, "fleet/key/shop"),
        (WRITE, "fleet/config/shop/"),
    ],
    "news": [(WRITE, "fleet/service/news"), (WRITE, "fleet/release/news/")],
    "reader": [],
}
PROTECTED_KEYS = [
    "service/shop",
    "release/shop/1",
    "release/shop/9",
    "run/web-1",
    "rollout/shop",
    "controller/1",
    "config/shop/1",
    "key/shop",
    "logs/shop",
]


async def test_running_a_service_requires_its_role(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    endpoints = kv_cluster(1).endpoints
    async with AsyncClient(endpoints) as anonymous:
        await anonymous.enable_auth(ROOT_PASSWORD)

    async with AsyncExitStack() as stack:
        clients: dict[str, AsyncClient] = {}
        root = await stack.enter_async_context(AsyncClient(endpoints, user="root", password=ROOT_PASSWORD))
        for role, permissions in ROLES.items():
            await root.add_role(role)
            await root.grant_permission(role, ["read", "watch"], prefix="fleet/")
            for verbs, key in permissions:
                await root.grant_permission(role, verbs, **{"prefix" if key.endswith("/") else "key": key})
        await root.bound_stream("services", events=10_000, discard=True)

        await root.add_role("nothing")
        for name in (*ROLES, "nothing"):
            await root.add_user(name, PASSWORD)
            await root.grant_role(name, name)
            client = AsyncClient(endpoints, user=name, password=PASSWORD)
            clients[name] = await stack.enter_async_context(client)

        agent = Agent(clients["web-1"], tmp_path / "agent", name="web-1", address="127.0.0.1")
        runner = Runner(agent, tmp_path / "agent", user=RUN_AS)
        assignments = AssignmentSync(
            clients["web-1"], agent, runner, tmp_path / "agent", services=("shop",), labels={}, user=RUN_AS
        )
        controller = Controller(clients["web-1"], "web-1", agent.registry)
        await agent.start()
        await assignments.start({})
        await controller.start()

        application = AgentApi(agent).application
        DeployApi(runner, assignments, RUN_AS, lambda token: AsyncClient(endpoints, token=token)).add_to(application)
        http_runner = web.AppRunner(application)
        await http_runner.setup()
        await web.TCPSite(http_runner, "127.0.0.1", 0).start()

        try:
            agent_url = f"http://127.0.0.1:{http_runner.addresses[0][1]}"
            command = f"echo $SERVICE_ID >> {shlex.quote(str(tmp_path))}/ran; exec sleep 1000"
            async with asyncio.timeout(60):
                deployments = Deployments(clients["shop"])
                number = await deployments.deploy("shop", ServiceSpec(command=command))
                updates = [each async for each in deployments.follow("shop", number)]
                assert updates[-1].status is DeploymentStatus.SUCCESS, (updates, assignments.problem, agent.problems)
                _, number = await deployments.configure("shop", {"LEVEL": Value("debug")})
                updates = [each async for each in deployments.follow("shop", number)]
                assert updates[-1].status is DeploymentStatus.SUCCESS

            events = [event.text("type") for event in await root.events("services", after="0")]
            assert events[:2] == ["service.registered", "service.healthy"]
            assert await root.streams("deployments") == []

            await root.put("fleet/status/gone", msgspec.json.encode(HostStatus(("*",))))
            for name in ("web-2", "news", "reader", "nothing"):
                token, _ = await clients[name].get_token(name, PASSWORD)
                await _assert_all_forbidden(clients[name], token, agent_url, command)
            await asyncio.sleep(3)
            ran = "shop-1-1\nshop-2-1\n"
            assert (tmp_path / "ran").read_text() == ran
            assert await root.get("fleet/status/gone") is not None

            # Neither the deployer of another service nor the controller can run a command as this one.
            await Deployments(clients["news"]).deploy("news", ServiceSpec(command=command))
            row = HostRun({"shop-9-1": Assigned("shop", release=9), "news-1-1": Assigned("news", release=1)})
            await clients["web-1"].put("fleet/run/web-1", msgspec.json.encode(row))
            await asyncio.sleep(3)
            # The desired release is restarted after that row has removed it, and nothing else starts.
            assert re.fullmatch(ran + r"(shop-2-\d+\n)*", (tmp_path / "ran").read_text())

            async with asyncio.timeout(60):
                await deployments.remove("shop")
                await deployments.ended("shop")
        finally:
            await controller.stop()
            await assignments.stop()
            await runner.stop()
            await agent.stop()
            await http_runner.cleanup()
            await asyncio.gather(*(runner.supervisor.stop(task) for task in runner.supervisor.statuses()))


async def test_a_deployer_follows_the_events_of_deployments_and_cannot_forge_them(kv_cluster: ClusterFactory) -> None:
    endpoints = kv_cluster(1).endpoints
    async with AsyncClient(endpoints) as anonymous:
        await anonymous.enable_auth(ROOT_PASSWORD)
    async with AsyncClient(endpoints, user="root", password=ROOT_PASSWORD) as root:
        await access.grant(root, "ann", ["shop"], PASSWORD)
        await root.publish("deployments", {"type": "deployment.success"})

    async with AsyncClient(endpoints, user="ann", password=PASSWORD) as ann, asyncio.timeout(60):
        async with aclosing(ann.follow("deployments", after="0")) as events:
            assert (await anext(events)).text("type") == "deployment.success"
        with pytest.raises(Forbidden):
            await ann.publish("deployments", {"type": "deployment.failed"})


async def _assert_all_forbidden(client: AsyncClient, token: str, agent: str, command: str) -> None:
    """Assert that every interface that could make a host run a command refuses a user without the role."""
    deployments = Deployments(client)
    spec = ServiceSpec(command=command)
    for attempt in (
        deployments.deploy("shop", spec),
        deployments.scale("shop", 3),
        deployments.rollback("shop", 1),
        deployments.configure("shop", {"LEVEL": Value("x")}),
        deployments.remove("shop"),
        remove_host(client, "gone"),
    ):
        with pytest.raises(Forbidden):
            await attempt

    rows = (
        Service(release=1, replicas=5),
        Release(spec, created_at_ms=0),
        HostRun({"shop-1-2": Assigned("shop", release=1)}),
    )
    for key in PROTECTED_KEYS:
        for row in rows:
            with pytest.raises(Forbidden):
                await client.put(f"fleet/{key}", msgspec.json.encode(row))
        with pytest.raises(Forbidden):
            await client.delete(f"fleet/{key}")

    # The agent's API must not lend its own permissions.
    for credential, expected_error in ((None, Unauthenticated), (token, Forbidden)):
        async with AgentClient(agent, token=credential) as agent_client:
            for method, path, body in (
                ("POST", "/v1/deployments/shop", msgspec.to_builtins(spec)),
                ("POST", "/v1/deployments/shop/rollback", {"release": 1}),
                ("PUT", "/v1/deployments/shop/replicas", {"replicas": 3}),
                ("DELETE", "/v1/deployments/shop", None),
                ("DELETE", "/v1/hosts/gone", None),
            ):
                with pytest.raises(expected_error):
                    await agent_client.request(method, path, body)

    async with AgentClient(agent) as agent_client:
        check = {"service_name": "shop", "port": 1, "check": {"command": ["sh", "-c", command]}}
        with pytest.raises(KvError, match="check is allowed only in the agent's configuration file"):
            await agent_client.register("x", check)
