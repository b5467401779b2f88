"""What the roles of a fleet may read, and who may register an instance of a deployed service."""

from contextlib import AsyncExitStack

import pytest
from aiohttp.test_utils import TestServer

from kvfleet.agent import access
from kvfleet.agent.api import AgentApi
from kvfleet.agent.callers import DeployedNames
from kvfleet.client import AgentClient, Fleet
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import ServiceSpec
from kvfleet.events.webhooks import Webhook, set_webhook
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance
from kvstore.client import AsyncClient
from kvstore.errors import Forbidden
from tests.support.steady import eventually

PASSWORD = "correct horse battery"
SHOP = {"service_name": "shop", "port": 8000}


@pytest.fixture
async def log_in(steady_cluster):
    """A function that returns a user's client of a store with auth."""
    endpoints = steady_cluster(1).endpoints
    async with AsyncExitStack() as stack:
        await (await stack.enter_async_context(AsyncClient(endpoints))).enable_auth(PASSWORD)
        yield lambda user: stack.enter_async_context(AsyncClient(endpoints, user=user, password=PASSWORD))


async def test_only_schedulers_read_webhooks_also_after_an_upgrade(log_in):
    root = await log_in("root")
    await set_webhook(root, "billing", Webhook("orders", "http://127.0.0.1:9/", secret="secret"))
    await root.put("fleet/zone", "a table after the webhooks")
    # The roles as 0.20 made them.
    await root.add_user("agent-old", PASSWORD)
    for role in ("agents", "schedulers", "deploys-shop"):
        await root.add_role(role)
        await root.grant_role("agent-old", role)
        if role != "schedulers":
            await root.grant_permission(role, ["read", "watch"], prefix="fleet/")

    await access.admit(root, "plain", PASSWORD, controller=False)
    await access.grant(root, "ann", ["shop", "blog"], PASSWORD)
    await access.grant(root, "ann", ["shop"], password=None)

    assert await (await log_in("agent-old")).get("fleet/webhook/billing") is not None
    for user in ("ann", "agent-plain"):
        client = await log_in(user)
        assert await client.get("fleet/at/plain") is None
        assert await client.get("fleet/zone") is not None
        with pytest.raises(Forbidden):
            await client.get("fleet/webhook/billing")
        with pytest.raises(Forbidden):
            async with client.watch(prefix="fleet/"):
                pass

    await root.delete_role("schedulers")
    await access.admit(root, "new", PASSWORD, controller=True)
    assert await (await log_in("agent-new")).get("fleet/webhook/billing") is not None


async def test_the_name_of_a_deployed_service_is_for_its_deployers(log_in, tmp_path):
    root = await log_in("root")
    await access.admit(root, "one", PASSWORD, controller=False)
    for user, service in (("ann", "shop"), ("bob", "blog")):
        await access.grant(root, user, [service], PASSWORD)
    await Deployments(root).deploy("shop", ServiceSpec(command="serve"))
    client = await log_in("agent-one")
    agent = Agent(client, tmp_path, name="one", address="127.0.0.1")
    names = DeployedNames(client, agent.registry, lambda token: AsyncClient(client.endpoints, token=token))

    async with AsyncExitStack() as stack:
        await agent.start()
        stack.push_async_callback(agent.stop)
        server = await stack.enter_async_context(TestServer(AgentApi(agent, names=names).application))
        url = f"http://127.0.0.1:{server.port}"

        for token in (None, (await root.get_token("bob", PASSWORD))[0]):
            async with AgentClient(url, token=token) as caller:
                with pytest.raises(Forbidden, match="'shop' is a deployed service"):
                    await caller.register("mine", SHOP)
                await caller.register("mine", SHOP | {"service_name": "db"})

        token, _ = await root.get_token("ann", PASSWORD)
        async with Fleet(url, token=token) as fleet, fleet.register("shop", port=8000):
            assert {instance.service_name for instance in agent.instances} == {"db", "shop"}


async def test_without_the_store_only_deployed_names_are_refused(tmp_path, monkeypatch, unused_tcp_port):
    monkeypatch.setattr("kvfleet.agent.callers._LOOKUP_TIMEOUT_S", 0.05)
    endpoints = [f"http://127.0.0.1:{unused_tcp_port}"]

    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(AsyncClient(endpoints))
        agent = Agent(client, tmp_path, name="one", address="127.0.0.1")
        await agent.start()
        stack.push_async_callback(agent.stop)
        metadata = {"release": "1", "version": "command"}
        await agent.register(ServiceInstance("shop-1-1", "shop", "127.0.0.1", 1, 0, metadata=metadata), trusted=True)
        await eventually(agent.registry.names)
        names = DeployedNames(client, agent.registry, lambda _: AsyncClient(endpoints, timeout_s=0.05))
        server = await stack.enter_async_context(TestServer(AgentApi(agent, names=names).application))
        caller = await stack.enter_async_context(AgentClient(f"http://127.0.0.1:{server.port}", timeout_s=30))

        await caller.register("mine", SHOP | {"service_name": "db"})
        with pytest.raises(Forbidden, match="the store must confirm the caller"):
            await caller.register("other", SHOP)
