"""When the client retries, backs off and gives up, on virtual time."""

import asyncio
import io
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.client._calls.counters import Counters
from kvstore.client._retry.choice import Choice
from kvstore.client._retry.discovery import DiscoveringTransport, Members
from kvstore.client.leases import AsyncLease, LeaseGroup
from kvstore.client.results import KeptAlive
from kvstore.client.retry import Pacing
from kvstore.client.transport import Reply, Request
from kvstore.errors import ConnectionLost, InternalError, LeaseLost, NoQuorum, Overloaded
from tests.support.client.scripted_network import ScriptedNetwork, response
from tests.support.fakes.scripted_transport import A, B
from tests.support.virtual_time import now, on_virtual_time, settle, started

PACING = Pacing(now, uniform=max)


def test_failed_endpoint_is_set_aside_ever_longer_and_then_tried_by_only_one_request():
    choice = Choice([A, B], "round_robin")

    def requests_to_a(at):
        return [choice.first(at) for _ in range(6)].count(0)

    for failed_at, aside_s in [(0, 0.5), (10, 1), (20, 2), (30, 4), (40, 5)]:
        choice.failed(0, failed_at)
        assert requests_to_a(failed_at + aside_s - 0.01) == 0
        assert requests_to_a(failed_at + aside_s) == 1

    choice.responded(0)
    assert requests_to_a(45) == 3


@on_virtual_time
async def test_backup_starts_over_at_the_next_endpoint_even_after_its_timeout():
    network = ScriptedNetwork()
    file = io.BytesIO()
    async with AsyncClient([A, B], pacing=PACING) as kv:
        backup = await started(kv.backup(file))
        await network.sockets[0].deliver(response())  # to the probe
        await network.sockets[0].deliver(response(b"a long backup")[:-1])
        await asyncio.sleep(30.1)

        await network.sockets[1].deliver(response())
        await network.sockets[1].deliver(response(b"short"))

        assert (await backup, file.getvalue()) == (5, b"short")


@pytest.mark.parametrize(
    ("method", "content_type", "message"),
    [
        ("backup", b"text/html", "how long it is"),
        ("watch", b"text/html", "not a watch"),
        ("watch", b"text/event-stream", "where it begins"),
    ],
)
@on_virtual_time
async def test_stream_that_is_not_from_a_node_is_closed_and_reported(method, content_type, message):
    network = ScriptedNetwork()
    async with AsyncClient(A, pacing=PACING) as kv:
        reading = await started(kv.backup(io.BytesIO()) if method == "backup" else anext(kv.watch("k")))
        while not reading.done():
            if network.sockets[-1].sent.rpartition(b"GET ")[2].startswith(b"/livez"):
                await network.sockets[-1].deliver(response())
            await network.sockets[-1].deliver(b"HTTP/1.1 200 OK\r\nContent-Type: %s\r\n\r\n" % content_type)
            await asyncio.sleep(0.3)
        assert all(socket.closed for socket in network.sockets)

    with pytest.raises(InternalError, match=message) as raised:
        await reading
    assert raised.value.outcome is None


class LeaseServer:
    """Grants the leases 1, 2 and so on. While `failing`, each keepalive times out."""

    def __init__(self):
        self.grant = AsyncMock(side_effect=range(1, 10))
        self.revoke = AsyncMock()
        self.keepalives = []  # the time, the leases and the timeout of each
        self.failing = False
        self.gone = []

    async def keep_alive(self, lease_ids, *, timeout_s):
        self.keepalives.append((round(now(), 2), lease_ids, round(timeout_s, 2)))
        if self.failing:
            await asyncio.sleep(timeout_s)
            raise NoQuorum("no majority")
        return KeptAlive({}, self.gone)


@on_virtual_time
async def test_failed_keepalive_is_retried_after_a_pause_within_the_rest_of_the_lease():
    server = LeaseServer()
    server.failing = True

    with pytest.raises(LeaseLost, match="could not be kept alive for 30 s"):
        async with AsyncLease(server, ttl=30, timeout_s=60, pacing=PACING) as lease:
            await lease.wait_lost()

    assert server.keepalives == [(10, [1], 10), (20.25, [1], 9.75)]
    server.revoke.assert_awaited_once_with(1, timeout_s=30)


@on_virtual_time
async def test_lease_that_is_gone_is_lost_at_the_next_keepalive_and_can_begin_again():
    server = LeaseServer()
    server.gone = [1]
    lease = AsyncLease(server, ttl=30, timeout_s=60, pacing=PACING)
    assert (lease.id, lease.remaining_s) == (0, 0)

    await lease.begin()
    assert (await lease.wait_lost(), now(), lease.remaining_s) == (True, 10, 0)
    await lease.end()

    async with lease:
        assert not await lease.wait_lost(40)
        with pytest.raises(RuntimeError, match="held already"):
            await lease.begin()
    assert not await lease.wait_lost(40)
    server.revoke.assert_awaited_once_with(2, timeout_s=30)


@on_virtual_time
async def test_leases_share_keepalives_up_to_the_limit_of_a_request(monkeypatch):
    monkeypatch.setattr(limits, "LEASES_KEPT_ALIVE_MAX", 2)
    server = LeaseServer()
    group = LeaseGroup()
    for _ in range(3):
        await AsyncLease(server, ttl=3, timeout_s=60, pacing=PACING, group=group).begin()

    await asyncio.sleep(2.5)
    await group.close(1)
    await settle()

    assert server.keepalives == [(1.02, [1, 2], 1), (1.02, [3], 1), (2.02, [1, 2], 1), (2.02, [3], 1)]
    assert not group.kept_alive


class ContendedCounter:
    """Each write takes a second, and loses against another client."""

    def __init__(self):
        self.get = AsyncMock(return_value=None)
        self.written_at = []

    async def txn(self, *_steps, level, timeout_s):
        self.written_at.append(now())
        await asyncio.sleep(1)
        return SimpleNamespace(succeeded=False, results=[None])


@pytest.mark.parametrize(
    ("timeout_s", "first_writes"),
    [(10, [0, 1, 2, 3, 4]), (70, [0, 17, 18, 19, 20]), (130, [0, 17, 34, 51, 52])],
    ids=["10 s", "70 s", "130 s"],
)
@on_virtual_time
async def test_increment_backs_off_while_it_has_time_and_gives_up_before_its_deadline(timeout_s, first_writes):
    counter = ContendedCounter()
    with pytest.raises(Overloaded) as raised:
        await Counters(counter, PACING).increment(b"n", by=1, ttl=None, timeout_s=timeout_s)
    assert (counter.written_at[:5], now(), raised.value.outcome) == (first_writes, timeout_s - 1, "not_applied")


@on_virtual_time
async def test_close_ends_an_increment_at_once():
    counters = Counters(ContendedCounter(), PACING)
    increment = await started(counters.increment(b"n", by=1, ttl=None, timeout_s=10))
    await counters.close()
    with pytest.raises(ConnectionLost):
        await increment
    assert now() < 1


@pytest.mark.parametrize("method", ["send", "open"])
@pytest.mark.parametrize(
    ("status", "expected"), [(200, [2, 6, 14, 30, 60, 90]), (401, []), (503, [])], ids=["200", "401", "503"]
)
@on_virtual_time
async def test_members_are_read_at_growing_intervals_from_the_first_success_until_close(
    method, status, expected, monkeypatch
):
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 2)  # tests/conftest.py disables the timer
    node = AsyncMock()
    refreshed_at = []
    getattr(node, method).return_value = Reply(status, {}, b"")
    transport = DiscoveringTransport(node, Members((A,)), None, now)
    transport.refresh = AsyncMock(side_effect=lambda: refreshed_at.append(now()))
    timeouts = {"total_s" if method == "send" else "begin_s": 1, "idle_s": 1}

    for _ in range(2):
        await getattr(transport, method)(A, Request("GET", "/", "", {}, None, write=False), **timeouts)
    await asyncio.sleep(100)
    await transport.close()
    await asyncio.sleep(100)

    assert refreshed_at == expected
    node.close.assert_awaited_once()


@on_virtual_time
async def test_cancelled_close_still_stops_a_refresh_and_closes_the_connections(monkeypatch):
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 2)
    node = AsyncMock()
    node.send.return_value = Reply(200, {}, b"")
    refresh = asyncio.get_running_loop().create_future()
    transport = DiscoveringTransport(node, Members((A,)), None, now)
    transport.refresh = lambda: asyncio.wait_for(refresh, timeout=None)

    await transport.send(A, Request("GET", "/", "", {}, None, write=False), total_s=1, idle_s=1)
    await asyncio.sleep(3)
    close = asyncio.create_task(transport.close())
    await asyncio.sleep(0)
    close.cancel()
    await asyncio.wait([close])

    assert close.cancelled()
    assert refresh.cancelled()
    node.close.assert_awaited_once()


@on_virtual_time
async def test_only_the_first_failure_of_an_outage_waits_for_the_member_list():
    node = AsyncMock()
    waits_s = []
    transport = DiscoveringTransport(node, Mock(endpoints=(A,), candidates=[B], replacements={}), None, now)
    transport.refresh = lambda: asyncio.sleep(0.25)

    for status in (503, 503, 200, 503):
        node.send.return_value = Reply(status, {}, b"")
        began_s = now()
        await transport.send(A, Request("GET", "/", "", {}, None, write=False), total_s=10, idle_s=10)
        waits_s.append(now() - began_s)
    await transport.close()

    assert waits_s == [0.25, 0, 0, 0.25]
