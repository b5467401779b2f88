"""An endpoint is not a node, and a slow node has not failed. The test plays the nodes, on virtual time."""

import asyncio
import itertools
import json
import re
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, traced
from kvstore.client.retry import Pacing
from kvstore.errors import DeadlineExceeded, EventNotPending, Forbidden, KvError, NoQuorum, Overloaded, Unauthenticated
from tests.support.client.scripted_network import ScriptedSocket, response
from tests.support.fakes.scripted_transport import RECORD, WRITTEN
from tests.support.virtual_time import now, on_virtual_time


@dataclass
class Node:
    """Takes `work_s` for a request, and no time for a probe. Before `frozen_until` it responds to neither."""

    name: str  # a hexadecimal digit
    work_s: float = 0.001
    frozen_until: float = 0.0
    error: KvError | None = None
    sends_name: bool = True  # as since 0.16
    proxy_id: str = ""  # the X-Request-Id that a proxy sets
    requests: list[bytes] = field(default_factory=list)

    def respond(self, head):
        """The time of the response, and its bytes."""
        given_id = re.search(r"X-Request-Id: (\S+)", head.decode())
        request_id = self.proxy_id or (given_id[1] if given_id else f"{self.name * 12}-1")
        headers = [f"X-Request-Id: {request_id}", "Content-Type: application/json"]
        if self.sends_name:
            headers.append(f"KV-Node: {self.name}")

        begins = max(now(), self.frozen_until)
        if b"/livez" in head:
            return begins, response(b"", *headers)
        if b"/v1/auth/token" in head:
            return begins + self.work_s, response(b'{"token": "t", "user": "u", "expires_seconds": 900}', *headers)
        if b"/v1/sessions" in head:
            return begins, response(b'{"session": 5}', "KV-Feature-Level: 11", *headers)
        self.requests.append(head)
        error, work_s, timeout_s = self.error, self.work_s, int(re.search(rb"timeout_ms=(\d+)", head)[1]) / 1000
        if head.startswith(b"PUT") and work_s > timeout_s:
            error, work_s = Overloaded("the upload was too slow"), timeout_s
        if error:
            return begins + work_s, response(json.dumps(error.to_problem()).encode(), *headers, status=error.status)
        if b"/v1/auth/" in head:
            return begins + work_s, response(b'{"auth_revision": 3}', *headers)
        if b"/v1/streams/" in head:
            return begins + work_s, response(b'{"events": []}', *headers)
        return begins + work_s, response((WRITTEN if head.startswith(b"PUT") else RECORD).body, *headers)


class NodeSocket(ScriptedSocket):
    def write(self, data):
        if data.startswith((b"GET", b"PUT", b"POST")):
            moment, reply = self.address.respond(data)
            asyncio.get_running_loop().call_at(moment, lambda: self.closed or self._protocol.data_received(reply))


class Network:
    """Each node is a host. The host "balancer" passes connections to them in turn."""

    def __init__(self, **options):
        self.nodes = {name: Node(name, **options) for name in "abc"}
        self.turns = itertools.cycle(self.nodes.values())
        asyncio.get_running_loop().network = self

    async def dial(self, _loop, new_protocol, host, _port):
        protocol = new_protocol()
        protocol.connection_made(socket := NodeSocket(protocol, self.nodes.get(host) or next(self.turns)))
        return socket, protocol


def client(endpoints, **options):
    return AsyncClient(endpoints, pacing=Pacing(now, uniform=max), discover=False, **options)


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
    network.nodes["a"].work_s = network.nodes["b"].frozen_until = 100
    async with client("balancer") as kv:
        assert await kv.events("s", wait_s=60) == []
    assert 61 < now() < 62


@pytest.mark.parametrize("nodes", [{}, {"sends_name": False}, {"proxy_id": "of-the-proxy"}], ids=str)
@pytest.mark.parametrize("request_id", ["", "order-7"])
@on_virtual_time
async def test_call_at_a_frozen_node_is_served_by_another_behind_the_same_endpoint(request_id, nodes):
    Network(**nodes).nodes["a"].frozen_until = 100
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
    Network(error=error("no")).nodes["a"].frozen_until = 100
    async with client("balancer") as kv:
        with pytest.raises(raised) as caught:
            await kv.put("k", "v", idempotency_key="once")
    assert caught.value.outcome == raised.default_outcome
    assert now() < 1


@pytest.mark.parametrize(("frozen_until", "outcome"), [(0, "not_applied"), (100, "unknown")])
@on_virtual_time
async def test_refused_write_was_not_applied_only_if_every_node_that_got_it_has_refused(frozen_until, outcome):
    Network(work_s=0.7, error=NoQuorum("no")).nodes["a"].frozen_until = frozen_until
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
        nodes["b"].error, nodes["b"].work_s = Unauthenticated("expired"), 0.2
        put = asyncio.create_task(kv.put("k", "v", idempotency_key="once"))
        await asyncio.sleep(0.55)  # the copy was sent after 0.25 s, and refused after 0.45 s
    with pytest.raises(KvError) as caught:
        await put
    assert caught.value.outcome == "unknown"


@pytest.mark.parametrize("error", [Unauthenticated, Forbidden])
@on_virtual_time
async def test_slow_change_of_auth_succeeds_although_it_locks_its_copy_out(error):
    nodes = Network(error=error("no")).nodes
    nodes["a"].error, nodes["a"].work_s = None, 1.5
    async with client("balancer") as kv:
        assert await kv.enable_auth("password") == 3
    assert nodes["b"].requests


@on_virtual_time
async def test_read_ends_with_the_error_of_its_copy_rather_than_a_timeout():
    Network(error=NoQuorum("no", read=True)).nodes["a"].frozen_until = 100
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


@pytest.mark.parametrize("endpoints", ["balancer", "a,b,c"])
@on_virtual_time
async def test_cancelled_calls_leave_a_frozen_node(endpoints):
    Network().nodes["a"].frozen_until = 100
    served = []
    async with client(endpoints) as kv:
        for number in range(3):
            with suppress(TimeoutError):
                await asyncio.wait_for(kv.get("k"), 0.2)
                served.append(number)
    assert served == [1, 2]
