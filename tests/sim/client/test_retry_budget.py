"""Copies and retries add little load to a slow cluster, and still take a client away from a frozen node."""

import asyncio
from functools import partial

import pytest

from kvstore.errors import Overloaded
from tests.support.client.scripted_nodes import Network, client
from tests.support.long_cases import long_except
from tests.support.virtual_time import now, on_virtual_time

pytestmark = pytest.mark.parametrize("endpoints", ["balancer", "a,b,c"])

CALLS = 150
REQUESTS_MAX = 1.1 * CALLS + 20


async def failures(call, *, interval_s, count=CALLS):
    """Starts `count` calls at a fixed rate, and returns how many of them fail."""

    async def call_after(delay_s):
        await asyncio.sleep(delay_s)
        await call()

    calls = [call_after(number * interval_s) for number in range(count)]
    return sum(result is not None for result in await asyncio.gather(*calls, return_exceptions=True))


@pytest.mark.parametrize("interval_s", long_except([0, 0.03, 20], [0.03]))
@pytest.mark.parametrize(("work_s", "failed"), [(2.5, 0), (60, CALLS)])
@pytest.mark.parametrize("method", ["get", "put"])
@on_virtual_time
async def test_slow_nodes_get_about_a_tenth_more_requests(endpoints, method, work_s, failed, interval_s):
    network = Network(work_s=work_s)
    async with client(endpoints) as kv:
        call = partial(kv.get, "k") if method == "get" else partial(kv.put, "k", "v")
        assert await failures(call, interval_s=interval_s) == failed
    assert network.request_count() <= REQUESTS_MAX


@on_virtual_time
async def test_client_does_not_search_for_another_node_without_a_token(endpoints):
    network = Network(work_s=2.5)
    async with client(endpoints) as kv:
        assert await failures(partial(kv.get, "k"), interval_s=3) == 0
    assert network.dials < CALLS / 2


@on_virtual_time
async def test_overloaded_nodes_get_few_retries(endpoints):
    network = Network(error=Overloaded("full"))
    async with client(endpoints) as kv:
        assert await failures(partial(kv.put, "k", "v"), interval_s=0.01) == CALLS
    assert network.request_count() <= REQUESTS_MAX


@on_virtual_time
async def test_all_calls_outlast_a_short_overload(endpoints):
    network = Network(error=Overloaded("full"))
    asyncio.get_running_loop().call_later(2, partial(network.set_all, error=None))
    async with client(endpoints) as kv:
        assert await failures(partial(kv.put, "k", "v"), interval_s=0) == 0
    assert now() < 3


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("frozen", "abc")
@on_virtual_time
async def test_calls_leave_a_frozen_node_when_the_budget_is_empty(endpoints, frozen, count):
    network = Network(work_s=1.2)
    async with client(endpoints) as kv:
        await failures(partial(kv.get, "k"), interval_s=2, count=25)  # empties the budget

        network.set_all(work_s=0.3)
        network.nodes[frozen].frozen_until = 1_000
        assert await failures(partial(kv.get, "k"), interval_s=0, count=count) == 0


@on_virtual_time
async def test_keepalive_needs_no_token(endpoints):
    network = Network(work_s=60)
    async with client(endpoints) as kv:
        await failures(partial(kv.get, "k"), interval_s=0, count=30)  # empties the budget

        for healthy in network.nodes.values():
            network.set_all(work_s=60)
            healthy.work_s = 0.001
            await kv.keep_alive(1, timeout_s=3)
