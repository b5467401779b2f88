"""The watches, mirrors and leases of the blocking client, and the end of its thread."""

import asyncio

import pytest

from kvstore.client import Client, txn
from kvstore.client._blocking.runner import Latch, LoopThread
from kvstore.errors import LeaseLost


@pytest.fixture
def client(kv_store):
    with Client(kv_store.endpoint, timeout_s=60) as client:
        yield client


def test_watch_delivers_the_changes_from_the_start_of_its_block_to_the_end(client):
    before = client.put("p/old", "1")
    with client.watch(prefix="p/") as watch:
        assert watch.revision == before.revision
        client.txn(then=[txn.Put("p/a", "1"), txn.Put("p/b", "1")])
        assert [next(watch).key, next(watch).key] == [b"p/a", b"p/b"]

    client.put("p/late", "1")
    assert next(watch, None) is None


def test_mirror_calls_each_callback_once_for_each_change(client):
    first = []
    second = []
    with client.mirror("p/", decode=int) as mirror:
        mirror.on_change(first.append)
        mirror.on_change(second.append)
        for invalid in (None, asyncio.sleep):
            with pytest.raises(TypeError, match="plain function"):
                mirror.on_change(invalid)

        for value in ("1", "x"):
            written = client.put("p/a", value)
            mirror.wait_until_current()
        assert first == second == [{"a"}, {"a"}]
        assert (mirror.revision, mirror.unreadable) == (written.revision, {"a"})


def test_lease_is_lost_when_its_client_is_closed(client):
    lease = client.lease(ttl=3600)
    lease.begin()
    lease.check()
    assert 0 < lease.remaining_s <= 3600

    client.close()
    assert (lease.remaining_s, lease.wait_lost()) == (0, True)
    with pytest.raises(LeaseLost, match="its client was closed"):
        lease.check()


def test_closing_the_thread_ends_its_tasks_and_generators_and_closes_its_loop():
    async def endless():
        while True:
            yield

    thread = LoopThread()
    generator = endless()
    next(thread.iterate(generator, endless=True))
    task = thread.call(lambda: asyncio.create_task(asyncio.Event().wait()))

    thread.close(asyncio.sleep(0))
    assert (task.cancelled(), generator.ag_frame, task.get_loop().is_closed()) == (True, None, True)


def test_second_close_discards_its_coroutine():
    thread = LoopThread()
    last = asyncio.sleep(0)
    thread.close(asyncio.sleep(0))
    thread.close(last)
    assert last.cr_frame is None  # or Python warns that it was never awaited


def test_latch_stays_set_after_it_wakes_its_waiter():
    latch = Latch()
    assert (latch.wait(0), latch.is_set) == (False, False)
    latch.set()
    assert (latch.wait(0), latch.is_set) == (True, True)
