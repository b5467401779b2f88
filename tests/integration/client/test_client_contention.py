"""One client under realistic usage: many waiters, cancellation, missing permissions, frozen nodes."""

import asyncio
import random
import socket
import threading
from collections.abc import AsyncIterator

import anyio
import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Forbidden, LeaseLost, Record
from kvstore.client._blocking.runner import Latch
from kvstore.client._calls.lock_queue import LocalContenders, Place, contender_key
from kvstore.client._http.connection import Connection
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Reply, Request, TimedOut
from kvstore.state.lifetimes.leases import Leases
from kvstore.testing import InProcessStore
from tests.support.steady import PATIENCE_S, eventually, wait_for


class RecordingTransport(HttpTransport):
    def __init__(self) -> None:
        super().__init__()
        self.requests: list[Request] = []
        self.received_bytes = 0

    async def send(self, endpoint: str, request: Request, **times: float) -> Reply:
        self.requests.append(request)
        reply = await super().send(endpoint, request, **times)
        self.received_bytes += len(reply.body)
        return reply


@pytest.fixture
async def client(kv_store: InProcessStore) -> AsyncIterator[AsyncClient]:
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        yield client


async def test_long_polls_leave_connections_for_short_requests(
    kv_store: InProcessStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CLIENT_CONNECTIONS_MAX", 2)
    transport = RecordingTransport()
    async with kv_store.async_client(timeout_s=PATIENCE_S, transport=transport) as client:
        await client.add_group("jobs", "workers")
        polls = [asyncio.create_task(client.consume("jobs", "workers", f"w{n}", wait_s=300)) for n in range(3)]
        await eventually(lambda: sum(request.waits_s > 0 for request in transport.requests) == 3)

        assert await client.get("k") is None
        for poll in polls:
            poll.cancel()


async def test_keepalives_bypass_a_full_pool_and_share_requests(kv_store: InProcessStore) -> None:
    transport = RecordingTransport()
    async with kv_store.async_client(timeout_s=PATIENCE_S, transport=transport) as client:
        ids = [await client.grant(ttl=600) for _ in range(5)]
        await client.revoke(ids[2])
        free = transport._free
        transport._free = asyncio.Semaphore(0)  # as if every connection were in use
        transport.requests.clear()

        gone = await asyncio.gather(*(client._leases.is_gone(client, each, PATIENCE_S) for each in ids))
        assert (gone, len(transport.requests)) == ([False, False, True, False, False], 1)

        transport._free = free


@pytest.mark.parametrize("tasks", [120, pytest.param(3_000, marks=pytest.mark.long)])
async def test_waiters_are_served_in_turn_at_constant_cost(kv_store: InProcessStore, tasks: int) -> None:
    transport = RecordingTransport()
    tokens = []
    async with kv_store.async_client(timeout_s=PATIENCE_S, transport=transport) as client:

        async def take_turn() -> None:
            async with client.lock("stock", ttl=600) as lock:
                tokens.append(lock.token)
                await asyncio.sleep(0)
                assert tokens[-1] == lock.token

        await asyncio.gather(*(take_turn() for _ in range(tasks)))

    assert tokens == sorted(set(tokens))
    assert len(tokens) == tasks
    assert transport.received_bytes / tasks < 6_000  # one read of the queue of 120 takes 24,000


@pytest.mark.parametrize("seed", range(3))
async def test_waiters_are_ordered_by_arrival_not_by_key(client: AsyncClient, seed: int) -> None:
    ids = random.Random(seed).sample(range(1, 100), 12)
    for nested in ("l/0/other", "l/zz", "l/00000000000000040"):
        await client.put(nested, "")
    positions = []
    for each in ids:
        key = contender_key(b"l", each)
        positions.append(Place(client, b"l", key, (await client.put(key, "")).revision, PATIENCE_S))
    for position in positions:
        await position.locate()

    for first, position in enumerate(positions):
        await position.wait_until_first(LocalContenders(), None)
        for later in positions[first + 1 :]:
            await later._read(None)
            assert later._ahead is not None
        await client.delete(position._key)


async def test_waiter_whose_key_was_deleted_does_not_get_the_lock(client: AsyncClient) -> None:
    second = client.lock("l")
    async with client.lock("l") as first, client.watch(prefix="l/", start=first.token + 1) as watch:
        waiting = asyncio.create_task(second.acquire())
        await client.delete((await anext(watch)).key)
    with pytest.raises(LeaseLost, match="was deleted while it waited"):
        await waiting


async def test_anyio_cancellation_releases_holder_waiter_and_lease(
    kv_store: InProcessStore, client: AsyncClient
) -> None:
    with anyio.CancelScope() as scope:
        async with (
            kv_store.async_client(timeout_s=PATIENCE_S) as own,
            own.lease(ttl=600),
            own.lock("l", ttl=600) as held,
        ):

            async def cancel_when_queued() -> None:
                async with client.watch(prefix="l/", start=held.token + 1) as watch:
                    await anext(watch)
                scope.cancel()

            cancelling = asyncio.create_task(cancel_when_queued())
            await own.lock("l", ttl=600).acquire()

    await cancelling
    assert scope.cancelled_caught
    await own._closings.wait(PATIENCE_S)
    assert await client.leases() == []


@pytest.mark.parametrize("moment", ["after the acquisition", "before the release"])
def test_interrupted_blocking_caller_leaves_no_lock(
    kv_store: InProcessStore, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    client = kv_store.client(timeout_s=PATIENCE_S)
    wait = Latch.wait
    resume_loop = threading.Event()

    def interrupt(latch: Latch, timeout_s: float) -> None:
        monkeypatch.setattr(Latch, "wait", wait)
        if moment == "after the acquisition":
            wait(latch)
        raise KeyboardInterrupt

    def use_lock() -> None:
        lock = client.lock("l", ttl=600)
        if moment == "after the acquisition":
            monkeypatch.setattr(Latch, "wait", interrupt)
        with lock:
            client._thread._loop.call_soon_threadsafe(resume_loop.wait)
            monkeypatch.setattr(Latch, "wait", interrupt)

    with pytest.raises(KeyboardInterrupt):
        use_lock()
    resume_loop.set()
    wait_for(lambda: client.leases() == [])


def test_release_without_delete_permission_names_the_permission(
    kv_store: InProcessStore, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Leases, "owner", lambda *_: None)  # as below feature level 9; an owner needs no permission
    root = kv_store.client(timeout_s=PATIENCE_S)
    root.add_role("apps")
    root.grant_permission("apps", ["read", "write", "watch", "lease"], prefix="app/")
    root.add_user("app", "long enough")
    root.grant_role("app", "apps")
    root.enable_auth("long enough")
    app = kv_store.client(user="app", password="long enough", timeout_s=PATIENCE_S)

    with (
        pytest.raises(Forbidden, match="'app/a' was not deleted.* 600 s.*'delete'"),
        app.lock("app/a", ttl=600),
    ):
        pass
    with pytest.raises(KeyError), app.lock("app/b", ttl=600):
        raise KeyError  # is not hidden

    with app.lease(ttl=600) as lease:
        app.put("app/c", "", lease=lease)
    assert ["'delete'" in record.message for record in caplog.records] == [True, True]


async def test_frozen_node_is_abandoned_after_probe_and_write_applies_once(
    kv_store: InProcessStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    give_up = Connection.give_up_if_movable

    def give_up_only_once(connection: Connection) -> None:
        monkeypatch.setattr(limits, "CLIENT_PROBE_S_MIN", PATIENCE_S)  # the healthy node's thread may run late
        give_up(connection)

    monkeypatch.setattr(Connection, "give_up_if_movable", give_up_only_once)
    monkeypatch.setattr(limits, "CLIENT_PROBE_S_MIN", 0.01)
    monkeypatch.setattr(limits, "WRITE_ATTEMPT_S_MAX", 3600.0)

    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoints = [f"http://127.0.0.1:{frozen.getsockname()[1]}", kv_store.endpoint]
        async with AsyncClient(endpoints, timeout_s=PATIENCE_S) as client:
            await client.put("k", "v")
            record = await client.get("k")
    assert isinstance(record, Record)
    assert record.version == 1


async def test_slow_node_that_answers_probes_keeps_its_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CLIENT_PROBE_S_MIN", 0.5)  # also how long the response to a probe may take
    probes = []
    frozen = False

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while head := await reader.read(1_000):
            if b"/livez" in head:
                probes.append(head)
            else:
                await eventually(lambda: len(probes) >= 2)
            if not frozen:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    transport = HttpTransport()
    request = Request("GET", "/slow", "", {}, None, write=False, movable=True)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert (await transport.send(endpoint, request, total_s=PATIENCE_S, idle_s=PATIENCE_S)).status == 200

        frozen = True
        with pytest.raises(TimedOut, match="probe"):
            await transport.send(endpoint, request, total_s=PATIENCE_S, idle_s=PATIENCE_S)
        await transport.close()


def test_refused_second_entry_leaves_a_blocking_lease_held(kv_store: InProcessStore) -> None:
    client = kv_store.client(timeout_s=PATIENCE_S)
    with client.lease(ttl=600) as lease:
        with pytest.raises(RuntimeError), lease:
            pass
        assert client.leases() == [lease.id]


def test_blocking_client_keeps_no_finished_calls(kv_store: InProcessStore) -> None:
    client = kv_store.client(timeout_s=PATIENCE_S)
    client.get("k")
    assert not client._thread._open
