"""A held lock and a steady writer on real nodes, while a large backlog of expired keys is deleted.

Deleting takes no virtual time in the simulator. Here it takes seconds, so the test can see what waits for it. It judges
by the number of keys that are left when a request is answered, and not by the clock.
"""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from redis import Redis

from kvstore.client import Client
from kvstore.errors import KvError, LocalError
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

KEYS = 150_000
KEYS_PER_TRANSACTION = 1_000
LOCK_TTL_S = 10
OUTAGE_S = 3
START_S_MAX = 300.0  # a node replays its log first


def create_backlog(cluster):
    """Write KEYS keys with one deadline, and return that in seconds since the epoch."""

    def write_keys(redis, due_s):
        for first in range(0, KEYS, KEYS_PER_TRANSACTION):
            transaction = redis.pipeline()
            for number in range(first, first + KEYS_PER_TRANSACTION):
                transaction.set(f"due/{number}", "v", pxat=int(due_s * 1000))
            transaction.execute()

    with Redis.from_url(f"redis://{cluster.topology.node(cluster.wait_leader()).redis}") as redis:
        # The first pass shows how far ahead the deadline must be on this machine. One that ends too late is repeated.
        began_s = time.time()
        write_keys(redis, began_s + 3_600)
        while True:
            took_s = time.time() - began_s
            began_s = time.time()
            due_s = began_s + 1.5 * took_s + 3
            write_keys(redis, due_s)
            if time.time() < due_s - 1:
                return due_s


def sleep_until(wall_s):
    time.sleep(max(wall_s - time.time(), 0))


def keys_left(client):
    """The size of the backlog at some node. Level ONE does not wait for it."""
    return client.range(prefix="due/", count_only=True, level="one").count


def until_served(request):
    def attempt():
        with suppress(KvError, LocalError):
            return [request()]

    (result,) = wait_for(attempt)
    return result


@contextmanager
def steady_writer(cluster):
    """Write new keys all the while, and check afterwards that each acknowledged one exists."""
    acknowledged = set()
    stopped = threading.Event()

    def write(client):
        for number in itertools.takewhile(lambda _: not stopped.wait(0.02), itertools.count()):
            with suppress(KvError, LocalError):
                client.put(f"steady/{number}", "v")
                acknowledged.add(b"steady/%d" % number)

    with Client(cluster.endpoints) as client, ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write, client)
        try:
            yield
        finally:
            stopped.set()
        writing.result()
        assert acknowledged
        assert acknowledged <= {key for key, _ in client.scan(prefix="steady/")}


def lose_majority(cluster, client):
    lease = client.grant(3_600)
    sleep_until(create_backlog(cluster) - 0.5)
    leader = cluster.wait_leader()
    paused = next(name for name in cluster.topology.names if name != leader)

    cluster.kill(leader)
    cluster.pause(paused)
    time.sleep(OUTAGE_S)
    cluster.resume(paused)

    assert until_served(lambda: client.keep_alive(lease)).gone == []
    assert keys_left(client) > 0, "the keepalive has waited for the backlog"
    assert until_served(lambda: client.range(prefix="due/", count_only=True)).count == 0
    cluster.restart(leader, START_S_MAX)


def restart_all(cluster, client):
    client.put("session", "v", ttl=3_600)  # a deadline from before the restart keeps the downtime pending
    due_s = create_backlog(cluster)

    cluster.down()
    sleep_until(due_s + 3)  # a downtime counts less 2.1 s
    cluster.up(START_S_MAX)

    assert keys_left(client) == 0, "a node is ready before it serves requests"


def fail_over(cluster, client):
    due_s = create_backlog(cluster)
    leader = cluster.wait_leader()
    sleep_until(due_s + 2)

    cluster.kill(leader)

    until_served(lambda: client.put("probe", "v"))
    assert keys_left(client) > 0, "the write has waited for the backlog"


def test_backlog_costs_no_lock_and_holds_requests_only_after_an_outage(kv_cluster):
    cluster = kv_cluster(3, redis=True)

    with Client(cluster.endpoints) as client, steady_writer(cluster):
        with client.lock("job", ttl=LOCK_TTL_S) as lock:
            lose_majority(cluster, client)
            assert not lock.lost

        restart_all(cluster, client)

        with client.lock("job", ttl=LOCK_TTL_S) as lock:
            fail_over(cluster, client)
            assert not lock.lost
