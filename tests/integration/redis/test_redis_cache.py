"""A cache that shares a real node with a queue and a lock: times to live, and the size limit of its database."""

import pytest
from redis import Redis, ResponseError

from kvstore.errors import BadRequest, StorageFull
from kvstore.testing import InProcessStore
from tests.support.steady import wait_for


@pytest.fixture
def store():
    with InProcessStore() as running:
        yield running


@pytest.fixture
def cache(store):
    with Redis.from_url(f"{store.redis_url}/2") as redis:
        yield redis


def fill(cache, count=30):
    for number in range(count):
        cache.set(f"page:{number:02}", bytes(10_000), ex=3_600 + number)


def test_keys_expire_and_are_counted(store, cache):
    cache.set("session", 1, ex=3_600)
    cache.pipeline().rpush("list", 1).pexpire("list", 1).set("string", 1, px=1).execute()
    wait_for(lambda: cache.dbsize() == 1)
    assert (cache.info("stats")["expired_keys"], cache.info("keyspace")["db2"]["expires"]) == (2, 1)
    assert store.client().get("__db2__:session").lease == 0


def test_full_database_refuses_writes_until_its_bound_is_removed(store, cache):
    client = store.client()
    assert "db2_bytes_max" not in client.settings()["settings"]
    assert client.change_setting("db2_bytes_max", 100_000)["settings"]["db2_bytes_max"]["value"] == 100_000
    with pytest.raises(ResponseError, match=r"STORAGEFULL .*'db2_bytes_max'"):
        fill(cache)
    with pytest.raises(StorageFull):
        client.put("__db2__:page", "v", level="one")
    assert cache.lock("mutex", timeout=60).acquire(blocking=False)
    client.put("config", "v")
    client.change_setting("db2_bytes_max", 0)
    fill(cache)


def test_evicting_database_keeps_the_latest_deadlines_and_its_locks(store, cache):
    store.client().change_setting("db2_bytes_max", 100_000)
    store.client().change_setting("db2_evict", 1)
    lock = cache.lock("mutex", timeout=600)
    assert lock.acquire(blocking=False)
    lock.extend(60)
    fill(cache)
    assert cache.keys("page:*") == [b"page:%d" % number for number in range(21, 30)]
    assert (lock.owned(), cache.info("stats")["evicted_keys"]) == (True, 21)
    assert cache.info("keyspace")["db2"]["bytes"] < 100_000


@pytest.mark.parametrize(("name", "value"), [("db0_evict", 1), ("db16_evict", 1), ("db2_evict", 2), ("leases_max", 0)])
def test_bad_setting_is_refused(store, name, value):
    with pytest.raises(BadRequest):
        store.client().change_setting(name, value)
