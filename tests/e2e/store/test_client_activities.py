"""The activities of the simulated enumeration through the blocking client, at real nodes with TLS and passwords."""

import asyncio
import inspect
import random
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Client, Mirror, Tls
from kvstore.client._blocking.runner import Wrapper
from tests.support.client.activities import ACTIVITIES
from tests.support.client.trial import APPLICATION, END_S, ROOT, Scenario, Trial, enable_auth
from tests.support.steady import PATIENCE_S, put_everywhere

pytestmark = pytest.mark.long

TOKEN_S = 45  # every client renews its token during the fault
CONNECT_S_MAX = 5.0  # all clients share one interpreter, and begin their TLS handshakes at the same moment
SETUP_S = 5.0
BEGIN_S = -8.0


class InThreads:
    """An object of the blocking client with the interface of its asynchronous form. Each call waits in a thread."""

    def __init__(self, blocking):
        self._blocking = blocking

    def __getattr__(self, name):
        attribute = getattr(self._blocking, name)
        if not inspect.ismethod(attribute):
            return attribute
        if inspect.iscoroutinefunction(getattr(self._blocking._wrapped, name)):
            return partial(asyncio.to_thread, attribute)

        def call(*arguments, **options):
            result = attribute(*arguments, **options)
            return InThreads(result) if isinstance(result, (Wrapper, Mirror, Generator)) else result

        return call

    async def __aenter__(self):
        await asyncio.to_thread(self._blocking.__enter__)
        return self

    async def __aexit__(self, *error):
        await asyncio.to_thread(self._blocking.__exit__, *error)

    async def __aiter__(self):
        end = object()
        while (item := await asyncio.to_thread(next, self._blocking, end)) is not end:
            yield item


@pytest.mark.parametrize(("role", "fault", "repair"), [("follower", "pause", "resume"), ("leader", "kill", "start")])
def test_every_activity_works_while_the_first_endpoint_fails(steady_cluster, role, fault, repair, monkeypatch):
    monkeypatch.setattr(limits, "CONNECT_S_MAX", CONNECT_S_MAX)
    cluster = steady_cluster(3, tls=True, env={"KV_TOKEN_SECONDS": str(TOKEN_S)})
    leader = cluster.wait_leader(PATIENCE_S)
    nodes = sorted(cluster.topology.nodes, key=lambda node: node.name == leader, reverse=role == "leader")
    fail, heal = (partial(getattr(cluster, action), nodes[0].name) for action in (fault, repair))

    trials = asyncio.run(run_activities([node.http for node in nodes], Tls(cluster.tls.cacert), fail, heal))

    assert {name: trial.problem for name, trial in trials.items() if trial.problem} == {}
    assert trials["put"].kv.retries > 0


async def run_activities(endpoints, tls, fail, heal):
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(256))
    async with AsyncExitStack() as stack:
        other = await stack.enter_async_context(AsyncClient(endpoints[::-1], tls=tls, timeout_s=PATIENCE_S, **ROOT))
        await enable_auth(other)

        clients = {}
        for name, activity in ACTIVITIES.items():
            options = activity.options | (ROOT if activity.admin else APPLICATION)
            own_endpoints = endpoints[-1:] if activity.one_endpoint else endpoints
            clients[name] = InThreads(stack.enter_context(Client(own_endpoints, tls=tls, timeout_s=20, **options)))
            await clients[name].auth_status()  # one login at a time, because hashing a password is slow

        fault_at = loop.time() + SETUP_S - BEGIN_S
        scenario = Scenario(
            lambda: loop.time() - fault_at, other, BEGIN_S, timeout_s=20, slack_s=20, ttl_s_min=20, rng=random.Random(1)
        )
        trials = {name: Trial(scenario, name, client) for name, client in clients.items()}
        tasks = [asyncio.create_task(trial.run(ACTIVITIES[name])) for name, trial in trials.items()]

        await asyncio.sleep(-scenario.now())
        await asyncio.to_thread(fail)
        await asyncio.sleep(END_S + 1)
        await asyncio.to_thread(heal)

        await put_everywhere(other, b"healed", b"")
        await other.get("healed", level="all")  # it waits for the pending writes of every node
        scenario.healed.set()
        await asyncio.wait(tasks, timeout=2 * PATIENCE_S)
    return trials
