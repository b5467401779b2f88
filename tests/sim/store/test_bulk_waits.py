"""Work on many items takes a few round trips and syncs, not some for each item.

Nodes are 20 ms apart, a sync takes 5 ms, and clients use a follower. `pytest -rP` shows the virtual times.
"""

import asyncio
import base64
import json
from contextlib import closing, contextmanager

import pytest

from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.redis.client import Failure
from kvstore.etcd.records import LEASES_FROM
from kvstore.model import commands
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_after
from tests.support.store.constant_delays import constant_delay_cluster
from tests.support.store.sim_levels import ONE, QUORUM, leader_and_followers
from tests.support.table_store import TableStore

ROUND_TRIP_S = 0.02
SYNC_S = 0.005
ITEMS = 100
NAMES = [f"k{number}" for number in range(ITEMS)]
KEYS = [name.encode() for name in NAMES]


@pytest.fixture(autouse=True)
def clients_next_to_their_node(monkeypatch):
    monkeypatch.setattr("kvstore.testing.sockets._DELAY_S", (1e-6, 1e-6))
    monkeypatch.setattr("kvstore.testing.sockets._SPIKE_CHANCE", 0)
    monkeypatch.setattr("kvstore.testing.sockets._SPLIT_CHANCE", 0)
    monkeypatch.setattr("kvstore.testing.sockets.KERNEL_BUFFER_BYTES", 64 << 10)


@pytest.fixture
def cluster():
    silence_logs()
    with closing(constant_delay_cluster(message_s=ROUND_TRIP_S / 2, thread_s=1e-6, segment_bytes=1 << 20)) as cluster:
        cluster.sync_s = dict.fromkeys(cluster.names, SYNC_S)
        cluster.redis = ProtocolHosts(cluster)
        cluster.start_all()
        cluster.run_for(2.0)
        yield cluster


@pytest.fixture
def follower(cluster):
    return leader_and_followers(cluster)[1]


@pytest.fixture
def redis(cluster, follower):
    """A function that sends lines as one pipeline, and returns the replies."""
    connection = cluster.run(cluster.redis.connect(follower))

    def send(*lines):
        replies = cluster.run(connection.request(*(tuple(line.split()) for line in lines), timeout_s=30))
        assert Failure not in map(type, replies), replies
        return replies

    return send


@contextmanager
def within_round_trips(cluster, count):
    began_s = cluster.time.now
    yield
    took_s = cluster.time.now - began_s
    print(f"{1e3 * took_s:.0f} ms")
    assert took_s < (count + 0.5) * ROUND_TRIP_S


def for_each_name(lines):
    return [line.format(name) for name in NAMES for line in lines.split(";")]


def for_each_key(cluster, name, request):
    async def send(node):
        return await asyncio.gather(*(request(node, key) for key in KEYS))

    return cluster.run(cluster.call(name, send))


def grant_leases(cluster, name, ttl_ms=5_000):
    granted = for_each_key(cluster, name, lambda node, _key: node.write(commands.grant(ttl_ms), timeout_s=5))
    return [each.result.revision for each in granted]


def post_lines(cluster, name, path, documents, timeout_s=None):
    body = "".join(json.dumps(each) + "\n" for each in documents).encode()
    headers = {"Content-Type": "application/x-ndjson"}
    reply = cluster.run(cluster.redis.http(name, "POST", path, headers, body, timeout_s))
    return [json.loads(line) for line in reply.body.splitlines()]


def run_until(cluster, condition):
    cluster.time.run(condition, cluster.time.now + 30)


@pytest.mark.parametrize(
    ("write", "level", "reads", "replies", "round_trips"),
    [
        ("SET {} v", "quorum", "GET {}", [b"v"], 1),
        ("SET {} v", "all", "GET {}", [b"v"], 4),
        ("SET {} v EX 100", "quorum", "EXISTS {};GET {}", [1, b"v"], 2),
        ("HSET {} f v", "quorum", "HGETALL {}", [[b"f", b"v"]], 1),
        ("XADD {} * f v", "quorum", "XLEN {}", [1], 1),
        ("DEL {}", "quorum", "XLEN {}", [0], 1),
    ],
    ids=["strings", "strings at ALL", "expiring strings", "hashes", "streams", "absent streams"],
)
def test_redis_pipelines(cluster, redis, write, level, reads, replies, round_trips):
    with within_round_trips(cluster, 5):  # the first may have to open the node's session
        redis(*for_each_name(write))

    redis(f"KV.LEVEL {level}")
    with within_round_trips(cluster, round_trips):
        assert redis(*for_each_name(reads)) == replies * ITEMS


@pytest.mark.parametrize(("line", "reply"), [("XLEN s", 0), ("XRANGE s - +", []), ("XREAD STREAMS s t 0 0", None)])
def test_read_of_an_absent_stream(cluster, redis, line, reply):
    with within_round_trips(cluster, 1):
        assert redis(line) == [reply]


@pytest.mark.parametrize(("command", "after"), long_after(1, [("XREAD", "$"), ("XREADGROUP GROUP g c", ">")]))
def test_read_of_many_idle_streams(cluster, redis, command, after):
    redis(*for_each_name("XGROUP CREATE {} g $ MKSTREAM"))
    with within_round_trips(cluster, 1):
        assert redis(" ".join([command, "STREAMS", *NAMES, *[after] * ITEMS])) == [None]


def test_keyspace_subscriptions(cluster, follower):
    channels = [f"__keyspace@0__:{name}" for name in NAMES[:50]]
    connection = cluster.run(cluster.redis.connect(follower))
    with within_round_trips(cluster, 1):
        connection.send(("SUBSCRIBE", *channels))
        run_until(cluster, lambda: len(connection.unread) == len(channels))


def test_etcd_keepalive_stream(cluster, follower):
    ids = [LEASES_FROM + lease for lease in grant_leases(cluster, follower)]
    unknown = 7

    with within_round_trips(cluster, 2):
        lines = post_lines(cluster, follower, "/v3/lease/keepalive", [{"ID": each} for each in (unknown, *ids)])

    renewed = [(int(line["result"]["ID"]), line["result"].get("TTL")) for line in lines]
    assert renewed == [(unknown, None), *((each, "5") for each in ids)]


def test_http_keepalive_stream(cluster, follower):
    leases = grant_leases(cluster, follower)
    unknown = max(leases) + 1
    documents = [*({"ids": [lease]} for lease in (unknown, *leases)), {"malformed": True}, {"ids": []}]

    with within_round_trips(cluster, 2):
        first, *renewed, last = post_lines(cluster, follower, "/v1/leases/keepalive", documents)

    assert first == {"leases": [], "gone": [unknown]}
    assert [[each["id"] for each in line["leases"]] for line in renewed] == [[lease] for lease in leases]
    assert last["status"] == 400


def test_new_etcd_watches_need_no_round_trip(cluster, follower):
    requests = [{"create_request": {"key": base64.b64encode(key).decode()}} for key in KEYS]
    lines = post_lines(cluster, follower, "/v3/watch", requests, timeout_s=ROUND_TRIP_S / 2)
    assert [line["result"]["created"] for line in lines] == [True] * ITEMS


def test_new_watches(cluster, follower):
    with within_round_trips(cluster, 1):
        for_each_key(cluster, follower, lambda node, key: node.watch(key, prefix=False, start=None, timeout_s=5))


def test_expiry_of_keys_and_leases(cluster, follower, redis):
    redis(*for_each_name("SET {} v EX 2"))
    grant_leases(cluster, follower, ttl_ms=2_000)
    machine = cluster.node(follower).machine
    assert len(machine.leases) == ITEMS

    cluster.run_for(2.0)
    with within_round_trips(cluster, 3):
        run_until(cluster, lambda: not machine.leases and not any(map(machine.get, KEYS)))


def test_handoff(cluster, follower):
    with within_round_trips(cluster, 3):
        for_each_key(cluster, follower, lambda node, key: node.put(key, b"v", level=ONE, timeout_s=5))
        run_until(cluster, lambda: not cluster.node(follower).hints_pending)


def test_catching_up(cluster, follower):
    async def write_an_entry_for_each_key(node):
        for key in KEYS:
            await node.put(key, b"v", level=QUORUM, timeout_s=5)

    cluster.kill(follower)
    cluster.run(cluster.call(cluster.leader(), write_an_entry_for_each_key))

    cluster.start(follower)
    run_until(cluster, lambda: cluster.node(cluster.leader()).engine.peer(follower) is not None)
    with within_round_trips(cluster, 3):
        run_until(cluster, lambda: cluster.node(follower).machine.get(KEYS[-1]) is not None)


def test_commands_of_kv():
    lines = "\n".join(json.dumps({"key": name, "value": "v"}) for name in NAMES)
    with TableStore(nodes=3) as store:
        store.cluster.network.delay_s = (ROUND_TRIP_S / 2, ROUND_TRIP_S / 2)
        store.cluster.sync_s = dict.fromkeys(store.cluster.names, SYNC_S)

        for command, keys_after in [
            (f"kv import --format ndjson - <<< {lines}", ITEMS),
            ("kv export", ITEMS),
            ("kv get --prefix k", ITEMS),
            ("kv delete --prefix k --yes", 0),
        ]:
            with within_round_trips(store.cluster, 8):
                finished = store.run(command)
            assert (finished.exit_code, len(store.keys())) == (0, keys_after), finished.messages
