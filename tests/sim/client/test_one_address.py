"""An endpoint is not a node, and a slow node has not failed. The test plays the nodes, on virtual time."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from kvstore import limits
from kvstore.client import traced
from kvstore.client.transport import Request
from kvstore.errors import (
    DeadlineExceeded,
    EventNotPending,
    Forbidden,
    KvError,
    MembersUnreachable,
    NoQuorum,
    Unauthenticated,
)
from tests.support.client.scripted_nodes import Network, client
from tests.support.virtual_time import now, on_virtual_time


@pytest.mark.parametrize("endpoints", ["a", "balancer", "a,b,c"])
@on_virtual_time
async def test_slow_read_and_slow_upload_succeed(endpoints):
    Network(work_s=4.0)
    async with client(endpoints) as kv:
        assert (await kv.get("k")).value == b"v"
    async with client(endpoints) as kv:
        assert (await kv.put("k", bytes(900_000), idempotency_key="once")).revision == 7
    assert now() == pytest.approx(8.0)


@pytest.mark.parametrize("delay", ["work_s", "frozen_until"])
@on_virtual_time
async def test_single_node_that_is_slow_or_stalled_gets_no_copy(delay):
    network = Network(**{delay: 4.0})
    async with client("a") as kv:
        await kv.get("k")
    assert len(network.nodes["a"].requests) == 1


@on_virtual_time
async def test_long_poll_stays_with_a_single_node_that_is_slow():
    network = Network(work_s=4.5)
    async with client("a") as kv:
        assert await kv.events("s", wait_s=1) == []
        assert await kv.consume("s", "group", "consumer", wait_s=1) == []
    assert len(network.nodes["a"].requests) == 2


@on_virtual_time
async def test_overdue_long_poll_moves_to_another_node_behind_the_same_endpoint():
    network = Network()
    network.nodes["a"].work_s = 100
    network.nodes["b"].frozen_until = 100

    async with client("balancer") as kv:
        assert await kv.events("s", wait_s=60) == []

    assert 61 < now() < 62


@on_virtual_time
async def test_consume_without_a_wait_leaves_a_node_that_responds_only_to_probes():
    network = Network()
    stuck, healthy, _ = network.nodes.values()
    stuck.work_s = 100
    network.turns = itertools.chain([stuck, stuck, healthy], itertools.repeat(stuck))

    async with client("balancer") as kv:
        assert await kv.consume("s", "group", "consumer") == []

    assert len(stuck.requests) == len(healthy.requests) == 1


@pytest.mark.parametrize(
    ("endpoint", "work_s", "requests"), [("a", 4.5, 1), ("balancer", 1.9, 1), ("balancer", 2.6, 2)]
)
@on_virtual_time
async def test_consume_without_a_wait_succeeds_if_all_nodes_are_slow(endpoint, work_s, requests):
    network = Network(work_s=work_s)
    async with client(endpoint) as kv:
        assert await kv.consume("s", "group", "consumer") == []
    assert network.request_count() == requests


@pytest.mark.parametrize("nodes", [{}, {"proxy_id": "of-the-proxy"}], ids=str)
@pytest.mark.parametrize("request_id", ["", "order-7"])
@on_virtual_time
async def test_call_at_a_frozen_node_is_served_by_another_behind_the_same_endpoint(request_id, nodes):
    network = Network(**nodes)
    network.nodes["a"].frozen_until = 100

    async with client("balancer") as kv:
        with traced(request_id=request_id):
            await kv.get("k")

    assert now() < 1


@on_virtual_time
async def test_earlier_slow_response_does_not_slow_the_search_for_another_node():
    network = Network()
    first, second, frozen = network.nodes.values()
    frozen.frozen_until = 100
    network.turns = itertools.repeat(first)

    async with client("balancer") as kv:
        first.work_s = 0.6
        await kv.get("k")
        await asyncio.sleep(limits.CLIENT_KEEP_ALIVE_S_MAX + 1)

        network.turns = itertools.chain([frozen], [first] * 6, itertools.repeat(second))
        await kv.get("k")

    assert len(second.requests) == 1


@on_virtual_time
async def test_other_connections_show_that_an_endpoint_has_several_nodes():
    network = Network()
    first, second, frozen = network.nodes.values()
    frozen.frozen_until = 100
    network.turns = itertools.chain([first, frozen], itertools.repeat(second))

    async with client("balancer") as kv:
        await kv.get("k")
        await asyncio.gather(kv.get("k"), kv.get("k"))

    assert len(frozen.requests) == len(second.requests) == 1


@pytest.mark.parametrize(("error", "raised"), [(Forbidden, DeadlineExceeded), (EventNotPending, EventNotPending)])
@on_virtual_time
async def test_only_a_result_of_the_copy_decides_a_write_that_a_frozen_node_still_has(error, raised):
    network = Network(error=error("no"))
    network.nodes["a"].frozen_until = 100

    async with client("balancer") as kv:
        with pytest.raises(raised) as caught:
            await kv.put("k", "v", idempotency_key="once")

    assert caught.value.outcome == raised.default_outcome
    assert now() < 1


@pytest.mark.parametrize(("frozen_until", "outcome"), [(0, "not_applied"), (100, "unknown")])
@on_virtual_time
async def test_refused_write_was_not_applied_only_if_every_node_that_got_it_has_refused(frozen_until, outcome):
    network = Network(work_s=0.7, error=NoQuorum("no"))
    network.nodes["a"].frozen_until = frozen_until

    async with client("balancer") as kv:
        with pytest.raises(KvError) as caught:
            await kv.put("k", "v", idempotency_key="once")

    assert caught.value.outcome == outcome


@on_virtual_time
async def test_write_at_a_frozen_node_stays_unknown_if_the_client_closes_during_a_new_login():
    nodes = Network().nodes
    async with client("balancer", user="u", password="password") as kv:
        await kv.get("k")
        await asyncio.sleep(5)

        nodes["a"].frozen_until = 100
        nodes["b"].error = Unauthenticated("expired")
        nodes["b"].work_s = 0.2
        put = asyncio.create_task(kv.put("k", "v", idempotency_key="once"))
        await asyncio.sleep(0.55)  # the copy was sent after 0.25 s, and refused after 0.45 s

    with pytest.raises(KvError) as caught:
        await put
    assert caught.value.outcome == "unknown"


@pytest.mark.parametrize("error", [Unauthenticated, Forbidden])
@on_virtual_time
async def test_slow_change_of_auth_succeeds_although_it_locks_its_copy_out(error):
    nodes = Network(error=error("no")).nodes
    nodes["a"].error = None
    nodes["a"].work_s = 1.5

    async with client("balancer") as kv:
        assert await kv.enable_auth("password") == 3

    assert nodes["b"].requests


@on_virtual_time
async def test_read_ends_with_the_error_of_its_copy_rather_than_a_timeout():
    network = Network(error=NoQuorum("no", read=True))
    network.nodes["a"].frozen_until = 100

    async with client("balancer") as kv:
        with pytest.raises(NoQuorum):
            await kv.get("k")


@on_virtual_time
async def test_connection_to_a_node_that_cannot_serve_is_not_reused():
    network = Network()
    async with client("balancer") as kv:
        await kv.get("k")
        network.nodes["a"].error = NoQuorum("cut off", read=True)
        await kv.get("k")
        assert kv.retries == 1


@on_virtual_time
async def test_copy_of_a_page_does_not_return_to_its_preferred_node():
    network = Network()
    cut_off, healthy, _ = network.nodes.values()
    healthy.work_s = 0.002  # so that its connection is the newest in the pool
    network.turns = itertools.chain([cut_off, cut_off], itertools.repeat(healthy))

    async with client("balancer") as kv:
        await asyncio.gather(*(kv.get("k") for _ in range(3)))

        cut_off.work_s = 100
        page = asyncio.create_task(kv._send(Request("GET", "/page", "", {}, None, write=False, prefer="a"), None))
        await asyncio.sleep(0.01)

        # The node still serves reads at level one, so its other connection stays in the pool.
        cut_off.work_s = 0.001
        await asyncio.gather(*(kv.get("k", level="one") for _ in range(2)))
        await page

    assert [sum(b"/page" in head for head in node.requests) for node in (cut_off, healthy)] == [1, 1]


@pytest.mark.parametrize("endpoints", ["balancer", "a,b,c"])
@on_virtual_time
async def test_cancelled_calls_leave_a_frozen_node(endpoints):
    network = Network()
    network.nodes["a"].frozen_until = 100

    served = []
    async with client(endpoints) as kv:
        for number in range(3):
            with suppress(TimeoutError):
                await asyncio.wait_for(kv.get("k"), 0.2)
                served.append(number)

    assert served == [1, 2]


@on_virtual_time
async def test_cancelling_a_wait_does_not_move_the_client():
    network = Network(work_s=100)
    async with client("a,b,c") as kv:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv.events("s", after="0", wait_s=10), 3)

        network.set_all(work_s=0.001)
        await kv.get("k", level="one")

    assert len(network.nodes["a"].requests) == network.request_count() == 2


@pytest.mark.parametrize("frozen_until", [0, 100], ids=["cut off", "paused"])
@pytest.mark.parametrize(("endpoints", "calls"), [("balancer", 1), ("a,b,c", 5), ("a,c,b", 5)])
@on_virtual_time
async def test_no_retry_goes_to_a_member_that_was_reported_unreachable(endpoints, calls, frozen_until):
    nodes = Network(error=MembersUnreachable("b is unreachable", level="all", missing=("b",))).nodes
    nodes["b"].frozen_until = frozen_until

    async with client(endpoints) as kv:
        for _ in range(calls):
            with pytest.raises(MembersUnreachable) as caught:
                await kv.put("k", "v", level="all")
            assert caught.value.outcome == "not_applied"

    assert not nodes["b"].requests
    assert nodes["c"].requests, "another node may reach that member"


@on_virtual_time
async def test_write_without_a_quorum_is_retried_only_at_members_that_respond():
    nodes = Network(frozen_until=100).nodes
    nodes["a"].frozen_until = 0
    nodes["a"].error = NoQuorum("alone", missing=("b", "c"))
    async with client("a,b,c") as kv:
        with pytest.raises(NoQuorum):
            await kv.put("k", "v")

    nodes["c"].frozen_until = 0
    async with client("a,b,c") as kv:
        await kv.put("k", "v")
    assert not nodes["b"].requests
