"""Mirrors, locks, elections and `follow` from their start to their end, against a simulated node."""

import asyncio
import weakref
from unittest.mock import AsyncMock, patch

import pytest

from kvstore.client import LockTimeout
from kvstore.client._http.pool import HttpTransport
from kvstore.errors import ConnectionLost, Forbidden, LeaseLost
from tests.support.table_store import TableStore
from tests.support.virtual_time import now, started


def with_client(test):
    """Decorator: run a coroutine test with a client of a new store."""

    def run():
        with TableStore() as store:
            store.run_with_client(test)

    return run


@with_client
async def test_follow_begins_after_the_newest_event_and_ends_with_its_client(kv):
    async def collect():
        return [event.id async for event in kv.follow("s")]

    for _ in range(2):
        await kv.publish("s", {"age": "old"})
    following = await started(collect())
    await asyncio.sleep(0.1)

    published = [await kv.publish("s", {"age": "new"}) for _ in range(2)]
    await asyncio.sleep(0.1)
    await kv.close()

    assert await asyncio.wait_for(following, 0.1) == published


@with_client
async def test_closed_mirror_keeps_its_contents_and_is_released_by_its_client(kv):
    await kv.put("p/a", "1")
    async with kv.mirror("p/") as mirror:
        await asyncio.sleep(0.1)

    await kv.put("p/a", "2")
    await asyncio.sleep(0.1)
    assert dict(mirror) == {"a": "1"}

    reference = weakref.ref(mirror)
    del mirror
    assert reference() is None


@with_client
async def test_mirror_ages_between_changes_and_lists_values_while_they_are_unreadable(kv):
    mirror = await kv.mirror("p/", decode=int)
    for value, contents, unreadable in [("1", {"a": 1}, set()), ("x", {"a": 1}, {"a"}), ("2", {"a": 2}, set())]:
        written = await kv.put("p/a", value)
        await asyncio.sleep(0.3)
        assert (dict(mirror), mirror.unreadable, mirror.revision) == (contents, unreadable, written.revision)
        assert mirror.age_s() == pytest.approx(0.3, abs=0.05)


@with_client
async def test_refused_mirror_retries_once_a_second_and_then_catches_up(kv):
    await kv.put("p/a", "x")
    mirror = await kv.mirror("p/", decode=int)
    callback = AsyncMock()
    mirror.on_change(callback)

    with (
        patch.object(HttpTransport, "open", side_effect=Forbidden("no")),
        patch.object(kv, "pages", side_effect=Forbidden("no")) as reads,
    ):
        await kv.put("p/a", "1")
        await asyncio.sleep(2.5)
    assert (dict(mirror), reads.call_count) == ({}, 2)

    await asyncio.sleep(1)
    assert (dict(mirror), mirror.unreadable) == ({"a": 1}, set())
    callback.assert_awaited_once_with({"a"})


@with_client
async def test_lock_has_no_token_before_it_is_acquired_or_after_a_failed_attempt(kv):
    lock = kv.lock("job")
    await lock.release()
    assert (lock.key, lock.token, lock.remaining_s) == (b"", 0, 0)
    with pytest.raises(RuntimeError, match="not been acquired"):
        _ = lock.guard

    assert await lock.acquire() is True
    await lock.release()

    async with kv.lock("job") as holder:
        deadline = now() + 0.5
        with pytest.raises(LockTimeout) as raised:
            await lock.acquire(0.5)
        assert now() == pytest.approx(deadline, abs=0.1)
        assert (lock.token, raised.value.holder.token) == (0, holder.token)
        assert [key async for key, _ in kv.scan("job/")] == [holder.key]


@with_client
async def test_wait_for_a_lock_ends_with_the_lease_or_the_client(kv):
    await kv.lock("job").acquire()
    revoked = kv.lock("job", ttl=3)
    first = await started(revoked.acquire())
    second = await started(kv.lock("job").acquire())
    await asyncio.sleep(0.2)

    await kv.revoke((await kv.get(revoked.key)).lease)
    with pytest.raises(LeaseLost):
        await asyncio.wait_for(first, 1.5)

    await kv.close()
    with pytest.raises(ConnectionLost):
        await second


@with_client
async def test_leadership_survives_a_new_value_but_not_a_recreated_key(kv):
    election = kv.elect("leader", "old", ttl=3)
    await election.campaign()
    lease = (await kv.get(election.key)).lease

    await election.proclaim("new")
    assert not await election.wait_lost(1.2)
    assert await election.leader() == (b"new", election.key, election.token)
    assert (await kv.get(election.key)).lease == lease

    await kv.delete(election.key)
    await kv.put(election.key, "new", lease=lease)
    assert await election.wait_lost(1.2)
    with pytest.raises(LeaseLost, match="was deleted"):
        election.check()
    with pytest.raises(LeaseLost, match="does not lead"):
        await election.proclaim("newer")


@with_client
async def test_every_request_of_a_lock_or_an_election_has_its_timeout(kv):
    with patch.object(HttpTransport, "send", autospec=True, side_effect=HttpTransport.send) as send:
        async with kv.lock("job", once="today", timeout_s=2), kv.elect("leader", timeout_s=2) as election:
            await election.proclaim("new")
            await election.leader()

    assert {round(each.kwargs["total_s"]) for each in send.call_args_list} == {2}


@with_client
async def test_refused_release_is_raised_unless_it_would_hide_the_error_of_the_block(kv):
    with patch.object(kv, "revoke", side_effect=Forbidden("no", request_id="r1")):
        with pytest.raises(KeyError):
            async with kv.lock("failing"):
                raise KeyError

        with pytest.raises(LeaseLost):
            async with kv.lock("lost", once="today") as lock:
                await kv.delete(lock.key)

        lock = kv.lock("job")
        await lock.acquire()
        with pytest.raises(Forbidden, match="needs the permissions") as raised:
            await lock.release()
    assert raised.value.request_id == "r1"
