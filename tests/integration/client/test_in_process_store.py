"""`InProcessStore`: its clock, its failures and its cleanup; and the client's behaviour that depends on those."""

import asyncio
import math
import threading
import time
from datetime import timedelta

import pytest
import redis

from kvstore.client import Client, DeadlineExceeded, Get, LockTimeout, Put, txn
from kvstore.client._http.pool import HttpTransport
from kvstore.errors import NoQuorum
from kvstore.node.hinted.handoff import Handoff
from kvstore.testing import InProcessStore
from tests.support.fakes.scripted_transport import problem
from tests.support.steady import PATIENCE_S, wait_for


@pytest.fixture
def client(kv_store: InProcessStore) -> Client:
    return kv_store.client(timeout_s=PATIENCE_S)


def test_advancing_the_clock_expires_http_and_redis_keys_in_order(kv_store: InProcessStore, client: Client) -> None:
    with redis.Redis.from_url(kv_store.redis_url) as other:
        client.batch([Put(f"hour/{number}", "", ttl=3_600) for number in range(1_500)])
        client.put("month", "", ttl=timedelta(days=30))
        other.set("day", "", ex=86_400)
        other.hset("hash", "a", "b")
        other.expire("hash", 3_600)

        for duration, left in [(3_000, 1_503), (601, 2), (86_400, 1), (timedelta(days=29), 0)]:
            kv_store.advance(duration)
            assert other.dbsize() == left
    assert client.increment("n") == 1  # in a new session


def test_advancing_the_clock_expires_a_key_whose_write_is_still_pending(kv_store, client, monkeypatch) -> None:
    send = Handoff._send

    async def send_late(*arguments):
        await asyncio.sleep(0.2)
        return await send(*arguments)

    monkeypatch.setattr(Handoff, "_send", send_late)
    client.put("alive", "", level="one", ttl=300)
    kv_store.advance(200)
    assert client.get("alive") is not None
    kv_store.advance(101)
    assert client.get("alive") is None

    client.put("alive", "", level="one")
    kv_store.clear()
    assert client.get("alive") is None


def test_advancing_the_clock_expires_a_held_lock(kv_store: InProcessStore, client: Client) -> None:
    first = client.lock("l", ttl=600)
    first.acquire()

    kv_store.advance(300)
    assert client.txn([first.guard]).succeeded

    kv_store.advance(301)
    with client.lock("l", wait_s=0):
        assert not client.txn([first.guard]).succeeded
    first.release()
    assert first.lost


@pytest.mark.parametrize(
    ("outcome", "applied", "error", "exists"),
    [
        ("not_applied", None, NoQuorum, False),
        ("unknown", False, DeadlineExceeded, False),
        ("unknown", True, DeadlineExceeded, True),
        ("committed", None, DeadlineExceeded, True),
    ],
)
def test_next_write_fails_with_the_chosen_outcome(
    kv_store: InProcessStore, client: Client, outcome: str, applied: bool | None, error: type, exists: bool
) -> None:
    def batch(key: str) -> None:
        raise client.batch([Put(key, "")])[0]

    writes = [
        lambda key: client.put(key, "x" * 200_000),
        client.increment,
        batch,
        lambda key: client.txn([], txn.Put(key, "")),
    ]
    for number, write in enumerate(writes):
        kv_store.fail_next_write(outcome, applied=applied)
        assert client.get("reads-pass") is None
        with pytest.raises(error) as raised:
            write(f"k{number}")
        assert (raised.value.outcome, client.get(f"k{number}") is not None) == (outcome, exists)
    assert client.put("later", "").version == 1


def test_requests_that_write_nothing_leave_the_failure_for_a_write(kv_store: InProcessStore, client: Client) -> None:
    client.add_group("orders", "billing")
    lease = client.grant(ttl=600)
    kv_store.fail_next_write()

    assert client.consume("orders", "billing", "idle", idle_s=60, wait_s=0.01) == []
    assert client.batch([Get("k")]) == [None]
    client.keep_alive([lease])

    with pytest.raises(NoQuorum):
        client.publish("orders", {"n": "1"})
    client.publish("orders", {"n": "2"})

    writes = [
        lambda: client.consume("orders", "billing", "busy"),
        lambda: client.put("k", "", level="one"),
        lambda: client.revoke(lease),
        client.lock("l").acquire,
    ]
    for write in writes:
        kv_store.fail_next_write()
        with pytest.raises(NoQuorum):
            write()

    assert len(client.consume("orders", "billing", "busy")) == 1


def test_clear_discards_a_job_that_was_just_popped(kv_store: InProcessStore) -> None:
    with redis.Redis.from_url(kv_store.redis_url) as worker:
        worker.rpush("jobs", "one")
        assert worker.lpop("jobs") == b"one"
        kv_store.clear()
        assert worker.llen("jobs") == 0


def test_store_works_while_time_is_frozen(kv_store: InProcessStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the clocks frozen as freezegun freezes them, a running store and a new one both work."""
    with monkeypatch.context() as frozen:
        for name in ("time", "monotonic", "perf_counter"):
            frozen.setattr(time, name, lambda: 1e9)
            frozen.setattr(time, f"{name}_ns", lambda: 10**18)

        with InProcessStore() as new:
            for store in (kv_store, new):
                client = store.client(timeout_s=PATIENCE_S)
                client.put("code", "4711", ttl=600)
                with client.lock("l", ttl=600), pytest.raises(LockTimeout):
                    client.lock("l", wait_s=0.01).acquire()
                store.advance(601)
                assert client.get("code") is None


def test_impossible_requests_are_refused(kv_store: InProcessStore) -> None:
    for outcome, applied in [("unknown", None), ("not_applied", True), ("committed", False), ("lost", None)]:
        with pytest.raises(ValueError, match="outcome"):
            kv_store.fail_next_write(outcome, applied=applied)
    for duration in (-1, math.inf):
        with pytest.raises(ValueError, match="duration"):
            kv_store.advance(duration)


def test_clear_leaves_nothing_and_keeps_clients_working(kv_store: InProcessStore, client: Client) -> None:
    with redis.Redis.from_url(kv_store.redis_url, db=3) as other:
        other.rpush("list", "a")
        client.batch([Put(f"k{number}", "") for number in range(1_500)])
        client.put("fleet/leased", "", lease=client.grant(ttl=600))
        client.publish("k1", {"a": "b"})
        mirror = client.mirror("k1")
        kv_store.fail_next_write()

        kv_store.clear()
        assert (other.dbsize(), client.range().count, client.leases(), client.streams()) == (0, 0, [], [])

    client.put("k1", "new")
    wait_for(lambda: mirror.snapshot() == {"": "new"})


def test_store_leaves_no_thread_and_no_output(capfd: pytest.CaptureFixture[str]) -> None:
    before = set(threading.enumerate())
    with InProcessStore() as store:
        store.client(timeout_s=PATIENCE_S).put("k", "v", level="one")
    store.close()
    assert set(threading.enumerate()) <= before
    assert capfd.readouterr() == ("", "")


def test_clients_that_never_close_do_not_block_new_ones(kv_store: InProcessStore, client: Client) -> None:
    kv_store._node.machine.contents.settings["sessions_max"] = 4  # no command changes it
    client.put("k", "first")

    for _ in range(12):
        kv_store.client(timeout_s=PATIENCE_S).increment("jobs")
        kv_store.advance(6)

    assert len(kv_store._node.machine.sessions) == 4
    assert client.increment("jobs") == 13  # its session was evicted


def test_mirror_at_level_one_starts_without_a_majority_and_is_stale(kv_store: InProcessStore, client: Client) -> None:
    class MinorityTransport(HttpTransport):
        cut_off = True

        async def send(self, endpoint, request, **times):
            if self.cut_off and "level=quorum" in request.query:
                return problem(NoQuorum("cut off", read=True))
            return await super().send(endpoint, request, **times)

    client.put("config/size", "1")
    network = MinorityTransport()
    isolated = kv_store.client(timeout_s=PATIENCE_S, transport=network)
    with pytest.raises(NoQuorum):
        isolated.mirror("config/")

    mirror = isolated.mirror("config/", decode=int, level="one")
    assert (mirror["size"], mirror.stale, mirror.age_s()) == (1, True, math.inf)

    network.cut_off = False
    wait_for(lambda: not mirror.stale)
    client.put("config/size", "2")
    wait_for(lambda: mirror["size"] == 2)

    assert not client.mirror("config/", level="one").stale
    with pytest.raises(ValueError, match="one or quorum"):
        client.mirror("config/", level="all")
