"""An application may stop at any step of any call. No waiter's key, task or socket is left of its client."""

import asyncio
import io
import itertools
from contextlib import closing
from unittest.mock import patch

import anyio
import pytest

from kvstore.client import Get, Put
from kvstore.errors import KvError, LocalError
from kvstore.testing import SimCluster
from tests.support.client.trial import ROOT, enable_auth
from tests.support.servers.simulated_http import HttpHosts

WAIT_S = 0.2


async def drain(items):
    async for _ in items:
        pass


async def hold(context):
    async with context:
        await asyncio.sleep(WAIT_S)


async def share(lock):
    await asyncio.gather(lock.acquire(), lock.acquire(), return_exceptions=True)


# Another client holds the lock "taken".
CALLS = {
    "campaign": lambda kv: kv.elect("taken").campaign(),
    "lock-once": lambda kv: hold(kv.lock("taken", once="today")),
    "lock-timeout": lambda kv: kv.lock("taken").acquire(wait_s=0),
    "shared-lock": lambda kv: share(kv.lock("taken")),
    "observe": lambda kv: drain(kv.elect("taken").observe()),
    "lease": lambda kv: kv.lease().begin(),  # to end it afterwards would use the client again
    "put": lambda kv: kv.put("k", "v"),
    "get": lambda kv: kv.get("k"),
    "batch": lambda kv: kv.batch([Put("k", "v"), Get("k"), Get("k"), Put("k", "w")]),
    "scan": lambda kv: drain(kv.scan("pages/")),
    "increment": lambda kv: kv.increment("n"),
    "watch": lambda kv: drain(kv.watch("k")),
    "mirror": lambda kv: hold(kv.mirror("k")),
    "follow": lambda kv: drain(kv.follow("s")),
    "long-poll": lambda kv: kv.events("s", wait_s=WAIT_S),
    "backup": lambda kv: kv.backup(io.BytesIO()),
}
DEFAULT_RUN = [
    ("campaign", "cancel", "anonymous"),
    ("campaign", "close", "anonymous"),
    ("put", "close", "anonymous"),
    ("batch", "close", "anonymous"),
    ("batch", "close-then-cancel", "password"),
    ("scan", "close", "anonymous"),
]
CASES = [
    pytest.param(*case, marks=[] if case in DEFAULT_RUN else [pytest.mark.long])
    for case in itertools.product(CALLS, ("cancel", "close", "close-then-cancel"), ("anonymous", "password"))
]


def run_in_cluster(scenario, seed=1):
    """The result of `scenario(hosts)` in a simulated cluster of one node."""
    with closing(SimCluster(["n1"], seed=seed)) as cluster:
        hosts = HttpHosts(cluster)
        cluster.start_all()
        cluster.run_for(3)
        return cluster.run(scenario(hosts))


async def enable_auth_for(login, hosts):
    if login:
        async with hosts.client(["n1"], **login) as administrator:
            await enable_auth(administrator)


async def skip_iterations(count):
    for _ in range(count):
        await asyncio.sleep(0)


async def run_steps(count):
    """Waits until the loop has scheduled `count` callbacks. Returns False if it runs out of them."""
    loop = asyncio.get_running_loop()
    steps = itertools.count(1)
    call_soon = loop.call_soon
    reached = loop.create_future()

    def counting(*arguments, **options):
        handle = call_soon(*arguments, **options)
        if next(steps) == count and not reached.done():
            reached.set_result(True)
        return handle

    timer = loop.call_later(2 * WAIT_S, lambda: reached.done() or reached.set_result(False))
    loop.call_soon = counting
    try:
        return await reached
    finally:
        timer.cancel()
        del loop.call_soon


@pytest.mark.parametrize(("name", "ending", "credentials"), CASES)
def test_nothing_is_left_after_an_ending_at_any_step(name, ending, credentials, monkeypatch):
    monkeypatch.setattr("kvstore.limits.BATCH_VALUES_BYTES_MAX", 1)  # so a batch repeats its second read alone
    monkeypatch.setattr("kvstore.limits.RANGE_LIMIT_DEFAULT", 1)
    login = ROOT if credentials == "password" else {}

    async def queue_length(hosts):
        async with hosts.client(["n1"], **login) as other:
            return len((await other.range("taken/", limit=10)).records)

    async def end_at_each_step(hosts):
        async with hosts.client(["n1"], **login) as holder:
            if login:
                await enable_auth(holder)
            await holder.lock("taken", ttl=3600).acquire()
            await holder.batch([Put(f"pages/{number}", "v") for number in range(4)])

        for step in itertools.count(1):
            kv = hosts.client(["n1"], **login)
            tasks_before = asyncio.all_tasks()
            call = asyncio.create_task(CALLS[name](kv))
            reached = await run_steps(step)

            if ending == "cancel":
                call.cancel()
            await kv.close()
            if ending == "close-then-cancel":
                await asyncio.sleep(0.001)  # the call may begin a login or a session meanwhile
                call.cancel()

            if ending == "cancel":
                assert hosts.open_client_sockets() == 0, step
            assert await queue_length(hosts) == 1, step

            await asyncio.wait([call], timeout=2)
            assert call.done(), step
            assert call.cancelled() or isinstance(call.exception(), KvError | LocalError | TimeoutError | None), step
            assert asyncio.all_tasks() - tasks_before == set(), step
            assert hosts.open_client_sockets() == 0, step

            if not reached:
                break
        return step

    assert run_in_cluster(end_at_each_step, seed=name) > 3


@pytest.mark.parametrize(
    ("later_call", "keeps"),
    [(CALLS["batch"], True), (CALLS["scan"], True), (CALLS["get"], True), (lambda kv: kv.batch([]), False)],
    ids=["batch", "scan", "get", "empty batch"],
)
def test_closed_client_keeps_its_connection_only_after_a_new_request(later_call, keeps):
    async def sockets_after_call(hosts):
        async with hosts.client(["n1"]) as kv:
            await kv.get("k")
            earlier_call = asyncio.create_task(kv.get("k"))
            await asyncio.sleep(0)
            await kv.close()

            await later_call(kv)
            await earlier_call
            return hosts.open_client_sockets()

    assert bool(run_in_cluster(sockets_after_call)) == keeps


def test_batch_that_outlasts_its_client_keeps_one_connection():
    async def connections_of_batch(hosts):
        async with hosts.client(["n1"]) as kv:
            await kv.put("k", "v")
            batch = asyncio.create_task(kv.batch(5 * [Put("k", "v"), Get("k")]))
            await asyncio.sleep(0)
            await kv.close()

            with patch.object(hosts, "connect", wraps=hosts.connect) as connect:
                *_, last_read = await batch
            assert last_read.value == b"v"
            return connect.call_count

    assert run_in_cluster(connections_of_batch) == 1


@pytest.mark.parametrize("login", [{}, ROOT], ids=["anonymous", "password"])
@pytest.mark.parametrize("steps", range(10))
def test_new_call_succeeds_while_a_closed_client_cleans_up(steps, login):
    async def reuse(hosts):
        await enable_auth_for(login, hosts)

        async with hosts.client(["n1"], **login) as kv:
            batch = asyncio.create_task(CALLS["batch"](kv))
            await kv.close()
            await asyncio.sleep(0.0001)  # the batch begins a login or a session
            batch.cancel()
            await skip_iterations(steps)

            await kv.put("new", "v")
            assert batch.cancelled()
            return (await kv.get("new")).value, kv.retries

    assert run_in_cluster(reuse) == (b"v", 0)


@pytest.mark.parametrize("login", [{}, ROOT], ids=["anonymous", "password"])
@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "finished"])
@pytest.mark.parametrize("steps", range(5))  # any later, and `close` has ended
def test_call_that_begins_during_close_leaves_no_socket(steps, is_cancelled, login):
    async def sockets_after_call(hosts):
        await enable_auth_for(login, hosts)
        kv = hosts.client(["n1"], **login)
        earlier_call = asyncio.create_task(kv.put("a", "v"))
        await asyncio.sleep(0.0001)  # it begins a login or a session, which `close` must cancel

        close = asyncio.create_task(kv.close())
        await skip_iterations(steps)
        later_call = asyncio.create_task(kv.put("b", "v"))
        if is_cancelled:
            await skip_iterations(1)
            later_call.cancel()

        await asyncio.gather(earlier_call, close, later_call, return_exceptions=True)
        await asyncio.sleep(WAIT_S)
        return hosts.open_client_sockets()

    assert run_in_cluster(sockets_after_call) == 0


@pytest.mark.parametrize("login", [{}, ROOT], ids=["anonymous", "password"])
@pytest.mark.parametrize("delay_s", [0.0001, 0.001, 0.002, 0.004])
def test_call_that_anyio_cancels_after_close_leaves_no_socket(delay_s, login):
    async def sockets_after_call(hosts):
        await enable_auth_for(login, hosts)
        kv = hosts.client(["n1"], **login)
        scope = anyio.CancelScope()

        async def call_in_scope():
            with scope:
                await CALLS["batch"](kv)

        call = asyncio.create_task(call_in_scope())
        await kv.close()
        await asyncio.sleep(delay_s)
        scope.cancel()

        await call
        await asyncio.sleep(WAIT_S)
        return hosts.open_client_sockets()

    assert run_in_cluster(sockets_after_call) == 0
