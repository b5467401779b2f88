"""A client opens only a few connections to an endpoint at a time. The tests decide when each dial ends."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client._http import pool
from kvstore.client._http.dialer import Dialer
from kvstore.client._http.dials import CLIENT_DIALS_MAX, DialQueue
from kvstore.client._retry.history import History
from kvstore.client.transport import NotSent, QueueTimedOut, Request
from tests.support.fakes.http2_client import run_until_idle
from tests.support.servers.http_server import HttpFixture

GET = Request("GET", "/livez", "", {}, None, write=False)
WATCH = GET._replace(path="/v1/watch", query="key=k")
LONG_S = 600.0


class HeldDials:
    """A transport whose every dial waits for its future in `dials`."""

    def __init__(self, endpoint):
        self.endpoint = endpoint
        self.transport = pool.HttpTransport()
        self.dials = []
        self.tasks = []

    async def connect(self, *arguments, connect=Dialer.dial, **options):
        self.dials.append(asyncio.get_running_loop().create_future())
        await self.dials[-1]
        return await connect(*arguments, **options)

    async def start(self, request, count=1, timeout_s=LONG_S):
        for _ in range(count):
            if request is WATCH:
                call = self.transport.open(self.endpoint, request, begin_s=timeout_s, idle_s=timeout_s)
            else:
                call = self.transport.send(self.endpoint, request, total_s=timeout_s, idle_s=timeout_s)
            self.tasks.append(asyncio.create_task(call))
        await run_until_idle()
        return self.tasks[-count:]


@pytest.fixture
async def held(monkeypatch):
    node = HttpFixture()
    await node.server.start()
    held = HeldDials("http://{}:{}".format(*node.server.address))
    monkeypatch.setattr(Dialer, "dial", lambda *arguments, **options: held.connect(*arguments, **options))
    yield held
    for task in held.tasks:
        task.cancel()
    await asyncio.gather(*held.tasks, return_exceptions=True)
    await held.transport.close()
    await node.server.close()


async def test_burst_of_requests_shares_the_first_connection(held):
    calls = await held.start(GET, count=100)
    assert len(held.dials) == CLIENT_DIALS_MAX

    held.dials[0].set_result(None)
    await asyncio.gather(*calls[CLIENT_DIALS_MAX + 1 :])
    assert len(held.dials) == CLIENT_DIALS_MAX + 1


@pytest.mark.parametrize("lasting", [WATCH, GET._replace(waits_s=1.0)], ids=["watch", "long poll"])
async def test_request_and_then_the_newest_stream_are_served_first(held, lasting):
    streams = await held.start(lasting, count=50)
    (request,) = await held.start(GET)
    assert len(held.dials) == CLIENT_DIALS_MAX

    streams[0].cancel()
    await run_until_idle()
    for call in (request, streams[-1]):
        held.dials[-1].set_result(None)
        assert (await call).status == 200


async def test_keepalive_does_not_queue_behind_a_thousand_watches(held):
    await held.start(WATCH, count=1_000)
    (keepalive,) = await held.start(GET._replace(urgent=True))
    assert len(held.dials) == CLIENT_DIALS_MAX + 1
    held.dials[-1].set_result(None)
    assert (await keepalive).status == 200


@pytest.mark.parametrize(
    ("cause", "timeout_s", "is_dead"),
    [
        pytest.param(ConnectionRefusedError(), 0.1, True, id="refused"),
        pytest.param(TimeoutError(), LONG_S, True, id="long timeout"),
        pytest.param(TimeoutError(), 0.1, False, id="short timeout"),
    ],
)
async def test_only_a_dead_endpoint_fails_all_waiters(held, cause, timeout_s, is_dead):
    await held.start(GET, CLIENT_DIALS_MAX, timeout_s)
    waiters = await held.start(GET, count=10) + await held.start(WATCH, count=10)

    failure = NotSent("no connection")
    failure.__cause__ = cause
    held.dials[0].set_exception(failure)
    await run_until_idle()

    assert {each.done() and isinstance(each.exception(), NotSent) for each in waiters} == {is_dead}


async def test_closing_fails_the_waiters(held):
    *_, waiter = await held.start(WATCH, CLIENT_DIALS_MAX + 1)
    await held.transport.close()
    with pytest.raises(NotSent, match="closed"):
        await waiter


async def test_timeout_in_the_queue_does_not_end_the_retries(held):
    await held.start(WATCH, CLIENT_DIALS_MAX)
    (waiter,) = await held.start(WATCH, timeout_s=0.001)
    with pytest.raises(QueueTimedOut) as raised:
        await waiter

    history = History((held.endpoint,), write=False, named=False)
    assert not any(history.settled(raised.value) for _ in range(100))


@pytest.mark.parametrize("cancelled_first", [False, True])
@pytest.mark.parametrize("connection", [None, "a connection"])
async def test_cancelled_waiter_passes_on_its_turn_or_connection(monkeypatch, connection, cancelled_first):
    monkeypatch.setattr("kvstore.client._http.dials.CLIENT_DIALS_MAX", 1)
    queue = DialQueue()
    deadline = asyncio.get_running_loop().time() + LONG_S
    _, cancelled, last = [asyncio.create_task(queue.wait(deadline, queue.offer, lasting=False)) for _ in range(3)]
    await run_until_idle()

    steps = [queue.end_turn if connection is None else lambda: queue.offer(connection), cancelled.cancel]
    for step in reversed(steps) if cancelled_first else steps:
        step()
    with suppress(asyncio.CancelledError):
        await cancelled

    assert last.done()
    assert last.result() == connection
