"""Locks, elections and leases of both clients, against the real HTTP server: ordering, reuse, sharing and time."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Any

import pytest

from kvstore.client import (
    AsyncClient,
    AsyncElection,
    AsyncLease,
    AsyncLock,
    Client,
    KeptAlive,
    Leader,
    LockTimeout,
    txn,
)
from kvstore.client.retry import Pacing
from kvstore.client.txn import Put
from kvstore.errors import LeaseLost
from kvstore.util.clock import SystemClock
from tests.support.servers.http_server import HttpFixture
from tests.support.servers.memory_store import WALL_MS

PATIENCE_S = 20.0

Acquire = Callable[..., object]


@pytest.fixture
def endpoint(node: HttpFixture) -> str:
    host, port = node.server.address
    return f"http://{host}:{port}"


@pytest.fixture
async def client(endpoint: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([endpoint], timeout_s=PATIENCE_S) as client:
        yield client


def lock(client: AsyncClient) -> tuple[AsyncLock, Acquire]:
    contender = client.lock("l", value=b"me")
    return contender, contender.acquire


def election(client: AsyncClient) -> tuple[AsyncElection, Acquire]:
    contender = client.elect("l", b"me")
    return contender, contender.campaign


for_lock_and_election = pytest.mark.parametrize("kind", [lock, election])


@for_lock_and_election
async def test_free_lock_is_acquired_immediately_and_held_lock_names_holder(
    client: AsyncClient, kind: Callable, node: HttpFixture
) -> None:
    held, acquire = kind(client)
    await acquire(wait_s=0)

    other, acquire = kind(client)
    with pytest.raises(TimeoutError) as raised:
        await acquire(wait_s=0)
    assert isinstance(raised.value, LockTimeout)
    assert raised.value.holder == Leader(b"me", held.key, held.token)
    assert raised.value.since == datetime.fromtimestamp(WALL_MS // 1000, UTC)
    holder = f"is held by me (token {held.token}, key {held.key.decode()}, since 2023-11-14 22:13:20 UTC)"
    assert holder in str(raised.value)
    assert len(await client.leases()) == 1  # the waiter that gave up has left the queue

    with pytest.raises(LockTimeout):
        await acquire(wait_s=0.01)

    await held.__aexit__(None, None, None)
    await acquire(wait_s=0)
    assert other.token > held.token


@for_lock_and_election
async def test_lease_revoked_before_queueing_raises_lease_lost(
    client: AsyncClient, kind: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = client.put

    async def put_late(*arguments: object, lease: int, **options: Any) -> object:
        await client.revoke(lease)
        return await put(*arguments, lease=lease, **options)

    monkeypatch.setattr(client, "put", put_late)
    _, acquire = kind(client)
    with pytest.raises(LeaseLost, match="the lease does not exist"):
        await acquire()

    monkeypatch.undo()
    await acquire()


@for_lock_and_election
async def test_lock_object_is_reusable_and_excludes_its_other_users(client: AsyncClient, kind: Callable) -> None:
    shared, acquire = kind(client)
    tokens = []
    for _ in range(2):
        async with shared:
            assert 0 < shared.remaining_s <= 10
            tokens.append(shared.token)
        assert shared.remaining_s == 0

    async with shared:
        tokens.append(shared.token)
        with pytest.raises(LockTimeout, match="held by me"):
            await acquire(wait_s=0.01)
        second = asyncio.create_task(acquire())
        third = asyncio.create_task(acquire())
        # Neither waiter has affected the first holder.
        assert (await client.txn([shared.guard], [Put(b"k", b"v")])).succeeded
        third.cancel()
        assert not second.done()

    await asyncio.wait_for(second, PATIENCE_S)
    tokens.append(shared.token)
    assert (await client.txn([shared.guard], [Put(b"k", b"v")])).succeeded

    await shared.__aexit__(None, None, None)
    await shared.__aexit__(None, None, None)
    assert tokens == sorted(set(tokens))
    assert await client.leases() == []


async def test_threads_share_a_lock_like_a_threading_lock(node: HttpFixture, endpoint: str) -> None:
    def count() -> int:
        with Client([endpoint], timeout_s=PATIENCE_S) as client, ThreadPoolExecutor(4) as pool:
            shared = client.lock("l")
            barrier = threading.Barrier(4)
            counter = [0]

            def work() -> None:
                barrier.wait()
                for _ in range(3):
                    with shared:
                        seen = counter[0]
                        assert client.txn([shared.guard], [Put(b"k", b"%d" % seen)]).succeeded
                        counter[0] = seen + 1

            for each in [pool.submit(work) for _ in range(4)]:
                each.result(PATIENCE_S)

            shared.acquire()
            pool.submit(shared.release).result(PATIENCE_S)  # by another thread, as threading.Lock allows
            shared.acquire(wait_s=0)
            shared.release()
            return counter[0]

    assert await asyncio.to_thread(count) == 12


async def test_cancelled_waiter_leaves_the_lock_object_usable(client: AsyncClient) -> None:
    shared = client.lock("l")
    async with client.lock("l") as first:
        waiting = asyncio.create_task(shared.acquire())
        async with client.watch(prefix=b"l/", start=first.token + 1) as watch:
            await asyncio.wait_for(anext(watch), PATIENCE_S)  # it has joined the queue

        await shared.release()  # holds nothing yet: nothing happens
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    async with shared:
        assert not shared.lost


async def test_lease_is_not_reentrant_but_is_reusable(client: AsyncClient) -> None:
    lease = client.lease(ttl=30)
    async with lease:
        first = lease.id
        with pytest.raises(RuntimeError, match="held already"):
            await lease.begin()
        assert 0 < lease.remaining_s <= 30

    async with lease:
        assert await client.leases() == [lease.id]
        assert lease.id != first
    assert await client.leases() == []


async def test_lease_is_lost_after_a_long_machine_suspend(endpoint: str) -> None:
    slept_s = 0.0
    pacing = Pacing(lambda: SystemClock().monotonic() + slept_s)
    async with AsyncClient([endpoint], timeout_s=PATIENCE_S, pacing=pacing) as client:
        lock = client.lock("l", ttl=60)
        await lock.acquire()
        assert not lock.lost

        slept_s = 61.0
        assert lock.lost  # at once, though the event loop has seen no time pass
        assert lock.remaining_s == 0
        with pytest.raises(LeaseLost, match="could not be kept alive for 60 s"):
            lock.check()
        assert await lock.wait_lost(PATIENCE_S)

        await lock.release()
        assert lock.lost  # and it stays lost


class FakeLeaseClient:
    """A fake cluster that responds immediately."""

    def __init__(self, pacing: Pacing) -> None:
        self.pacing = pacing
        self.keepalive_times: list[float] = []

    async def grant(self, ttl: float, *, timeout_s: float | None = None) -> int:
        return 7

    async def revoke(self, lease_id: int, *, timeout_s: float | None = None) -> int:
        return 0

    async def keep_alive(self, lease_ids: list[int], *, timeout_s: float | None = None) -> KeptAlive:
        self.keepalive_times.append(self.pacing.now())
        return KeptAlive({7: 30.0}, [])


async def test_keepalives_use_the_same_clock_as_expiry() -> None:
    now_s = 0.0

    async def sleep(seconds: float) -> None:
        nonlocal now_s
        assert seconds <= 1  # a sleep pauses while the machine is suspended, so a long one would end late
        before = now_s
        await asyncio.sleep(0)
        now_s = max(now_s, before + seconds)

    cluster = FakeLeaseClient(Pacing(lambda: now_s, sleep))
    async with AsyncLease(cluster, ttl=30, timeout_s=5, pacing=cluster.pacing) as lease:
        while now_s < 95:
            await asyncio.sleep(0)
        assert not lease.lost
    assert cluster.keepalive_times == pytest.approx([10, 20, 30, 40, 50, 60, 70, 80, 90])


async def test_and_between_comparisons_raises_and_a_failed_transaction_is_false(kv):
    async with kv.lock("printer") as lock:
        assert await kv.txn([lock.guard])

    with pytest.raises(TypeError, match=r"txn\(\[first, second\]"):
        await kv.txn(lock.guard and txn.exists("paper"))

    assert not await kv.txn([lock.guard])
    assert not (await kv.txn(then=[txn.Txn([lock.guard])])).results[0]


async def test_observer_sees_each_leader_and_each_of_its_values(kv: AsyncClient) -> None:
    async with asyncio.timeout(PATIENCE_S), aclosing(kv.elect("l", b"").observe()) as leaders:
        assert await anext(leaders) is None
        async with kv.elect("l", b"first") as elected:
            assert (await anext(leaders)).value == b"first"
            await elected.proclaim(b"second")
            assert (await anext(leaders)).value == b"second"
        assert await anext(leaders) is None
