"""Tests as an application would write them. Each runs unchanged against `InProcessStore` and against a real cluster,
where `advance` is a real wait.
"""

import time
from contextlib import ExitStack

import pytest
import redis

from kvstore import limits
from kvstore.client import Client, LockTimeout, txn
from tests.support.steady import PATIENCE_S, STEADY, wait_for

HOUR_S = 3_600


class RealStore:
    """A cluster with the methods of `InProcessStore`."""

    advance = staticmethod(time.sleep)

    def __init__(self, cluster, stack: ExitStack) -> None:
        self.redis_url = f"redis://{cluster.topology.node('n2').redis}"
        self.client = lambda **options: stack.enter_context(Client(cluster.endpoints, **options))


@pytest.fixture(scope="module")
def cluster(kv_session_cluster):
    cluster = kv_session_cluster(nodes=3, redis=True, env=STEADY)
    yield cluster
    for name in cluster.topology.processes:
        cluster.kill(name)


@pytest.fixture(params=["kit", pytest.param("cluster", marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest):
    with ExitStack() as stack:
        fixture = request.getfixturevalue
        yield fixture("kv_store") if request.param == "kit" else RealStore(fixture("cluster"), stack)


@pytest.fixture
def kv(store) -> Client:
    return store.client(timeout_s=PATIENCE_S)


@pytest.fixture
def cache(store):
    with redis.Redis.from_url(store.redis_url) as client:
        yield client


def test_a_lock_excludes_others_and_fences_its_former_holder(store, kv) -> None:
    other = store.client(timeout_s=PATIENCE_S)
    with kv.lock("report", ttl=HOUR_S) as first:
        guard = first.guard
        store.advance(1)
        with pytest.raises(LockTimeout):
            other.lock("report", wait_s=0).acquire()
        assert kv.txn([guard], txn.Put("author", "first")).succeeded

    with other.lock("report", wait_s=0):
        assert not kv.txn([guard], txn.Put("author", "late")).succeeded


def test_the_redis_lock_of_a_dead_holder_passes_on(store, cache) -> None:
    dead = cache.lock("mailer", timeout=1)
    assert dead.acquire(blocking=False)
    store.advance(2)
    assert cache.lock("mailer", timeout=HOUR_S).acquire(blocking_timeout=PATIENCE_S)
    with pytest.raises(redis.exceptions.LockNotOwnedError):
        dead.release()


def test_a_mirror_follows_writes_and_expiry(store, kv) -> None:
    kv.put("flags/theme", "dark")
    flags = kv.mirror("flags/")
    kv.put("flags/sale", "on", ttl=5)
    wait_for(lambda: flags.snapshot() == {"theme": "dark", "sale": "on"})

    store.advance(6)
    wait_for(lambda: flags.snapshot() == {"theme": "dark"})


def test_a_job_that_its_worker_has_received_does_not_return(store, cache) -> None:
    cache.rpush("jobs", "received", "waiting")
    with redis.Redis.from_url(store.redis_url) as busy:
        assert busy.blpop(["jobs"]) == (b"jobs", b"received")

        store.advance(limits.HANDOUT_HOLD_MS / 1_000 + 3)
        assert cache.lrange("jobs", 0, -1) == [b"waiting"]


def test_the_event_of_a_dead_consumer_is_handed_over(store, kv, cache) -> None:
    kv.add_group("orders", "billing")
    kv.publish("orders", {"order": "7"})
    (event,) = kv.consume("orders", "billing", "dead")

    store.advance(3)
    assert len(cache.xpending_range("orders", "billing", "-", "+", 10, idle=2_000)) == 1
    assert cache.xinfo_consumers("orders", "billing")[0]["idle"] >= 2_000

    assert kv.consume("orders", "billing", "patient", idle_s=HOUR_S) == []
    assert [each.id for each in kv.consume("orders", "billing", "next", idle_s=2)] == [event.id]
    assert kv.acknowledge("orders", "billing", event) == 1


def test_each_kind_of_time_to_live_ends(store, kv, cache) -> None:
    kv.put("code/http", "", ttl=2)
    kv.put("code/leased", "", lease=kv.grant(4))
    cache.pipeline().hset("code/hash", "a", "b").expire("code/hash", 2).execute()
    cache.set("code/long", "", ex=HOUR_S)

    store.advance(5)
    wait_for(lambda: cache.keys("code/*") == [b"code/long"])
    assert HOUR_S - 600 < cache.ttl("code/long") <= HOUR_S - 4


def test_absolute_times_are_those_of_the_store(store, cache) -> None:
    before_s, _ = cache.time()
    store.advance(3)
    assert cache.time()[0] >= before_s + 3

    cache.set("offer", "", exat=before_s + 3)
    assert not cache.exists("offer")

    scripted = cache.eval("return redis.call('XADD', KEYS[1], '*', 'a', 'b')", 1, "log")
    assert int(scripted.partition(b"-")[0]) >= (before_s + 3) * 1_000
