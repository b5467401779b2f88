"""A cache that shares a real node with a queue and a lock: times to live, and the size limit of its database."""

import pytest
from redis import Redis, ResponseError

from kvstore.errors import BadRequest, StorageFull
from kvstore.model.dumps import part_from_json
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


def bound(store, policy=1):
    store.client().change_setting("db2_bytes_max", 100_000)
    store.client().change_setting("db2_evict", policy)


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


def test_evicting_database_keeps_the_newest_keys_and_its_locks(store, cache):
    bound(store)
    lock = cache.lock("mutex", timeout=600)
    assert lock.acquire(blocking=False)
    lock.extend(60)

    fill(cache)
    assert cache.keys("page:*") == [b"page:%d" % number for number in range(21, 30)]
    assert (lock.owned(), cache.info("stats")["evicted_keys"]) == (True, 21)
    assert cache.info("keyspace")["db2"]["bytes"] < 100_000


@pytest.mark.parametrize(("name", "value"), [("db0_evict", 1), ("db16_evict", 1), ("db2_evict", 3), ("leases_max", 0)])
def test_bad_setting_is_refused(store, name, value):
    with pytest.raises(BadRequest):
        store.client().change_setting(name, value)


def test_pure_cache_evicts_any_key(store, cache):
    assert cache.info("memory")["maxmemory_policy"] == "noeviction"
    bound(store, policy=2)
    cache.pipeline().set("persistent", 1).set("lock", 1, nx=True, ex=600).execute()
    fill(cache)
    assert (cache.exists("persistent", "lock"), cache.info("memory")["maxmemory_policy"]) == (0, "allkeys-lru")


def test_imported_lock_and_one_with_a_separate_expire_are_spared(store, cache):
    store.client().restore(
        [part_from_json({"key": "__db2__:imported", "type": "set", "value": ["owner"], "ttl_ms": 600_000})]
    )
    bound(store)
    assert cache.setnx("separate", "owner")
    assert cache.expire("separate", 600)
    cache.pipeline().delete("row").hset("row", "name", "tea").expire("row", 600).execute()

    fill(cache)
    assert [cache.exists(key) for key in ("imported", "separate", "row")] == [1, 1, 0]


@pytest.mark.parametrize(
    "overwrite",
    [
        lambda cache: cache.set("key", 2, ex=600),
        lambda cache: cache.set("key", 2) and cache.expire("key", 600),
        lambda cache: cache.pipeline().delete("key").hset("key", "a", 2).expire("key", 600).execute(),
        lambda cache: cache.set("other", 2, ex=600) and cache.rename("other", "key"),
    ],
    ids=["SET with EX", "SET and EXPIRE", "DEL and HSET", "RENAME"],
)
def test_key_of_setnx_is_no_lock_once_it_is_overwritten(store, cache, overwrite):
    bound(store)
    assert cache.setnx("key", 1)
    assert overwrite(cache)

    fill(cache, count=12)
    assert not cache.exists("key")


def test_read_is_a_use_also_with_auth(store, cache, monkeypatch):
    monkeypatch.setattr("kvstore.auth.passwords._LOG2_N", 4)
    bound(store)
    fill(cache, count=9)
    store.client().enable_auth("of the root")
    cache.auth("of the root", "root")

    index = store._node.machine.contents.caches[2].evictable
    written = index.get(b"__db2__:page:00")
    wait_for(lambda: cache.get("page:00") and index.get(b"__db2__:page:00") not in (None, written))

    cache.set("new", bytes(10_000), ex=600)
    assert (cache.exists("page:00"), cache.exists("page:01")) == (1, 0)


def test_keyspace_has_the_mean_time_to_live_as_its_third_field(cache):
    with cache.pipeline() as writes:
        for number in range(1, 1_500):
            writes.set(number, 1, ex=1_000 * number)
        writes.set("persistent", 1).execute()

    fields = cache.info("keyspace")["db2"]
    assert list(fields) == ["keys", "expires", "avg_ttl", "bytes"]
    assert fields["avg_ttl"] == pytest.approx(750_000_000, rel=0.01)


@pytest.mark.parametrize("level", ["one", "quorum", "all"])
def test_empty_key_is_read_like_an_absent_one(store, level):
    reads = "GET {}; MGET a {}; EXISTS {}; TTL {}; HGETALL {}; XLEN {}; XRANGE {} - +; XREAD STREAMS {} 0; WATCH {}"
    with Redis.from_url(store.redis_url) as redis:
        commands = redis.pipeline(transaction=False).execute_command("KV.LEVEL", level)
        for key in ("", "absent"):
            for read in reads.split("; "):
                commands.pipeline_execute_command(*read.format(key).split(" "))
        _, *replies = map(repr, commands.execute(raise_on_error=False))

    assert replies[: len(replies) // 2] == replies[len(replies) // 2 :]


def next_message(subscriber):
    message = subscriber.get_message(timeout=30)
    return message["channel"], message["data"]


def test_expiry_of_any_type_is_published_but_no_delete_or_eviction(store, cache):
    bound(store)
    with cache.pubsub() as subscriber:
        subscriber.psubscribe("__keyevent@*__:expired")
        next_message(subscriber)

        fill(cache)
        cache.delete("page:29")
        cache.pipeline().set("string", 1, px=1).hset("hash", "f", 1).pexpire("hash", 1).execute()
        assert {next_message(subscriber) for _ in range(2)} == {
            (b"__keyevent@2__:expired", key) for key in (b"string", b"hash")
        }

        store.client().put("leased", "v", ttl=60)
        store.advance(61)
        assert next_message(subscriber) == (b"__keyevent@0__:expired", b"leased")


def test_keyspace_channel_tells_an_expiry_from_a_delete(store, cache):
    with cache.pubsub() as subscriber:
        subscriber.subscribe("__keyevent@2__:del")
        subscriber.psubscribe("__keyspace@2__:*")
        for _ in range(2):
            next_message(subscriber)

        cache.set("timed", 1, ex=60)
        store.client().put("__db2__:leased", "v", ttl=120)
        for _ in range(2):
            store.advance(61)
        cache.set("deleted", 1, ex=60)
        cache.delete("deleted")

        messages = [next_message(subscriber) for _ in range(7)]

    messages.remove((b"__keyevent@2__:del", b"deleted"))
    assert [b"%b %b" % (channel.removeprefix(b"__keyspace@2__:"), event) for channel, event in messages] == [
        *(b"timed set", b"leased set", b"timed expired", b"leased expired", b"deleted set", b"deleted del")
    ]


def test_config_claims_only_the_class_of_events_that_is_sent_for_every_type(cache):
    assert cache.config_get("notify-keyspace-events") == {"notify-keyspace-events": "Ex"}


@pytest.mark.parametrize("classes", ["Exg", "KE$", "x"])  # Spring Session asks for the first, or does not start
def test_library_may_ask_for_the_notifications_that_are_always_on(cache, classes):
    assert cache.config_set("Notify-Keyspace-Events", classes)
    assert cache.config_get("notify-keyspace-events") == {"notify-keyspace-events": "Ex"}


@pytest.mark.parametrize("classes", ["KEA", "Eh", ""])
def test_refusal_of_other_notifications_names_the_accepted_letters(cache, classes):
    with pytest.raises(ResponseError, match=r"notifications are always on.* the letters KEg\$x"):
        cache.config_set("notify-keyspace-events", classes)


@pytest.mark.parametrize("rest", [[], ["Ex", "maxmemory", "1"]], ids=str)
def test_config_set_refuses_any_change(cache, rest):
    with pytest.raises(ResponseError, match="CONFIG SET is not supported"):
        cache.execute_command("CONFIG", "SET", "notify-keyspace-events", *rest)
