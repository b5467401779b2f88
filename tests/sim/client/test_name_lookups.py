"""A slow or failing name server delays the client as little as possible, and sends no write to an old address."""

import asyncio
import errno
import socket
from contextlib import contextmanager
from unittest import mock

import pytest

from kvstore.client._http.dialer import Dialer
from kvstore.client._http.pool import HttpTransport
from kvstore.client._http.resolver import ADDRESS_IDLE_S_MAX, Resolver
from kvstore.client.transport import NotSent, Request
from tests.support.client.scripted_network import ScriptedNetwork
from tests.support.table_store import TableStore
from tests.support.virtual_time import now, on_virtual_time

TRY_AGAIN = socket.gaierror(socket.EAI_AGAIN, "try again")
NO_SUCH_NAME = socket.gaierror(socket.EAI_NONAME, "gone")


def resolver_with(*lookups):
    """Each lookup is its duration, and its address or error."""
    remaining = list(lookups)

    async def getaddrinfo(*_arguments, **_options):
        duration_s, result = remaining.pop(0)
        await asyncio.sleep(duration_s)
        if isinstance(result, Exception):
            raise result
        return [result]

    asyncio.get_running_loop().getaddrinfo = getaddrinfo
    return Resolver("host", 80)


@on_virtual_time
async def test_last_known_address_is_used_until_a_slow_lookup_ends():
    resolver = resolver_with((0, "old"), (5, "new"), (5, "newer"))
    await resolver.resolve()
    assert await asyncio.gather(resolver.resolve(), resolver.resolve()) == [["old"], ["old"]]
    assert now() < 0.1

    await asyncio.sleep(5)
    assert await resolver.resolve() == ["new"]
    await resolver.close()
    assert len(asyncio.all_tasks()) == 1


@on_virtual_time
async def test_later_lookup_overtakes_one_that_hangs():
    resolver = resolver_with((5, "outdated"), (0, "current"), (5, "current"))
    first = asyncio.create_task(resolver.resolve())
    await asyncio.sleep(0.3)
    assert await resolver.resolve() == await first == ["current"]
    assert now() < 0.4

    await asyncio.sleep(5)
    assert await resolver.resolve() == ["current"]
    await resolver.close()


@on_virtual_time
async def test_address_outlasts_a_failed_name_server_but_not_the_removal_of_its_name():
    resolver = resolver_with((0, "old"), (0, TRY_AGAIN), (0, NO_SUCH_NAME))
    assert await resolver.resolve() == await resolver.resolve() == ["old"]
    with pytest.raises(socket.gaierror, match="gone"):
        await resolver.resolve()


@on_virtual_time
async def test_expired_address_is_not_used_during_a_slow_lookup():
    resolver = resolver_with((0, "old"), (60, "new"))
    await resolver.resolve()
    await asyncio.sleep(ADDRESS_IDLE_S_MAX)
    assert await resolver.resolve() == ["new"]


@pytest.mark.parametrize(
    "error",
    [TRY_AGAIN, socket.gaierror(socket.EAI_FAIL, "refused"), OSError("no descriptor")],
    ids=["try again", "refused", "no descriptor"],
)
@on_virtual_time
async def test_last_answer_stands_until_a_newer_one_while_the_client_keeps_asking(error):
    resolver = resolver_with((0, "old"), *[(0, error)] * 4, (0, "new"))
    for _ in range(5):
        assert await resolver.resolve() == ["old"]
        await asyncio.sleep(ADDRESS_IDLE_S_MAX - 1)

    assert await resolver.resolve() == ["new"]


@on_virtual_time
async def test_failed_lookups_do_not_revive_an_expired_address():
    resolver = resolver_with((0, "old"), *[(0, TRY_AGAIN)] * 3)
    await resolver.resolve()
    await asyncio.sleep(ADDRESS_IDLE_S_MAX)

    for _ in range(2):
        with pytest.raises(socket.gaierror, match="try again"):
            await resolver.resolve()
    assert await resolver.resolve(allow_expired=True) == ["old"]


@pytest.mark.parametrize(
    ("error", "has_address"), [(TRY_AGAIN, True), (NO_SUCH_NAME, False)], ids=["failure", "no such name"]
)
@on_virtual_time
async def test_slow_answer_is_overtaken_by_no_such_name_but_not_by_a_failure(error, has_address):
    resolver = resolver_with((0, "old"), (2, "new"), (0, error), (0, TRY_AGAIN))
    await resolver.resolve()
    for _ in range(2):
        await asyncio.sleep(1)
        resolver.refresh()
    await asyncio.sleep(2)

    (result,) = await asyncio.gather(resolver.resolve(), return_exceptions=True)
    assert result == (["new"] if has_address else TRY_AGAIN)


@pytest.mark.parametrize("error", [OSError("too many open files"), NO_SUCH_NAME], ids=["failure", "no such name"])
@on_virtual_time
async def test_failed_refresh_leaves_keepalives_their_address(error):
    resolver = resolver_with((0, "old"), (0, error), (60, "new"))
    await resolver.resolve()
    await asyncio.sleep(1)
    resolver.refresh()
    await asyncio.sleep(1)

    assert await resolver.resolve(allow_expired=True) == ["old"]
    await resolver.close()


@contextmanager
def slow_lookups(duration_s):
    loop = asyncio.get_running_loop()
    look_up = loop.getaddrinfo

    async def getaddrinfo(*arguments, **options):
        await asyncio.sleep(duration_s)
        return await look_up(*arguments, **options)

    with mock.patch.object(loop, "getaddrinfo", getaddrinfo):
        yield


@pytest.fixture
def cut_connections(monkeypatch):
    connections = []
    dial = Dialer.dial

    async def recorded_dial(*arguments, **options):
        connections.append(await dial(*arguments, **options))
        return connections[-1]

    def cut():
        for connection in connections:
            connection.abort()

    monkeypatch.setattr(Dialer, "dial", recorded_dial)
    return cut


@pytest.mark.parametrize(("idle_s", "waits"), [(ADDRESS_IDLE_S_MAX - 1, False), (ADDRESS_IDLE_S_MAX + 1, True)])
def test_idle_time_counts_from_the_last_request(idle_s, waits):
    async def work(kv):
        await kv.put("k", "v")
        with slow_lookups(duration_s=100):
            await asyncio.sleep(10)
            await kv.put("k", "v")  # on the open connection, and before a refresh is due
            await asyncio.sleep(idle_s)

            began_s = now()
            await kv.put("k", "v")
            assert (now() - began_s > 1) == waits

    with TableStore() as store:
        store.run_with_client(work, discover=False, timeout_s=200)


@on_virtual_time
async def test_opening_a_stream_keeps_the_addresses_of_other_endpoints():
    network = ScriptedNetwork()
    network.error = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
    transport = HttpTransport()

    async def dial_for_stream(endpoint):
        request = Request("GET", "/v1/watch", "", {}, None, write=False)
        with pytest.raises(NotSent, match="refused"):  # so it has not waited for the lookup
            await transport.open(endpoint, request, begin_s=1, idle_s=1)

    await dial_for_stream("http://a:80")
    await dial_for_stream("http://b:80")
    with slow_lookups(duration_s=100):
        for endpoint in ("http://a:80", "http://b:80"):
            await asyncio.sleep(ADDRESS_IDLE_S_MAX - 1)
            await dial_for_stream(endpoint)
    await transport.close()


@pytest.mark.parametrize(("ttl", "write_waits"), [(9, False), (4 * ADDRESS_IDLE_S_MAX, True)])
def test_held_lock_survives_slow_lookups_and_frequent_keepalives_keep_the_address(cut_connections, ttl, write_waits):
    async def hold(kv):
        async with kv.lock("job", ttl=ttl) as lock:
            with slow_lookups(duration_s=100):
                await asyncio.sleep(ADDRESS_IDLE_S_MAX + 1)
                cut_connections()
                await asyncio.sleep(15)  # keepalives open connections meanwhile

                began_s = now()
                await kv.put("k", "v")
                assert (now() - began_s > 1) == write_waits
            assert not lock.lost

    with TableStore() as store:
        store.run_with_client(hold, discover=False, timeout_s=200)


def test_active_client_reconnects_without_waiting_for_a_slow_lookup(cut_connections):
    async def work(kv):
        await kv.put("k", "v")
        with slow_lookups(duration_s=6):
            for _ in range(10):
                await asyncio.sleep(ADDRESS_IDLE_S_MAX / 6)
                await kv.put("k", "v")

            cut_connections()
            began_s = now()
            await kv.put("k", "v")
            assert now() - began_s < 1

    with TableStore() as store:
        store.run_with_client(work, discover=False)
