"""The Redis protocol of a real cluster, with the clients that people use: redis-py, redis-cli, redis-benchmark."""

import asyncio
import re
import shutil
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvstore import limits
from kvstore.redis.wire.error_replies import MEANINGS
from tests.support.open_files import needs_many_open_files
from tests.support.steady import STEADY, wait_for

NO_RETRY = Retry(NoBackoff(), retries=0)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster shared by all tests. A test that stops nodes restarts them."""
    cluster = bring_up(tmp_path_factory.mktemp("redis") / "cluster", nodes=3, env=STEADY, redis=True)
    yield cluster
    for name in cluster.topology.processes:
        cluster.kill(name)


def redis_address(cluster: Cluster, name: str) -> tuple[str, int]:
    host, port = (cluster.topology.node(name).redis or "").split(":")
    return host, int(port)


def connect(cluster: Cluster, name: str, **options: object) -> redis.Redis:
    host, port = redis_address(cluster, name)
    return redis.Redis(host=host, port=port, retry=NO_RETRY, **options)  # type: ignore[arg-type]


def require_program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed (Debian: redis-tools; cluster/install-extras.sh)")
    return path


def test_writes_at_any_node_are_visible_at_all_nodes(cluster: Cluster) -> None:
    clients = [connect(cluster, name) for name in cluster.topology.names]
    for number, client in enumerate(clients):
        assert client.set(f"every:{number}", number)
        assert client.incr("every:count") == number + 1
        for other in clients:
            assert other.get(f"every:{number}") == b"%d" % number

    assert clients[0].wait(3, 5_000) == 2
    assert [client.mget("every:0", "every:1", "absent") for client in clients] == [[b"0", b"1", None]] * 3

    local = connect(cluster, cluster.topology.names[1])
    local.execute_command("READONLY")
    assert local.get("every:2") == b"2"


def test_redis_py_pipelines_and_transactions_work(cluster: Cluster) -> None:
    client = connect(cluster, "n2", protocol=3)
    with client.pipeline(transaction=False) as pipe:
        for number in range(100):
            pipe.set(f"pipe:{number % 50}", number)
            pipe.get(f"pipe:{number % 50}")
        replies = pipe.execute()
    assert replies == [each for number in range(100) for each in (True, b"%d" % number)]

    with client.pipeline() as pipe:
        pipe.set("txn", 1, ex=100).incr("txn").expire("txn", 200).get("txn")
        assert pipe.execute() == [True, 2, True, b"2"]
    assert 195 <= client.ttl("txn") <= 200

    def add_ten(pipe: redis.client.Pipeline) -> None:
        present = int(pipe.get("watched") or 0)  # type: ignore[arg-type]
        pipe.multi()
        pipe.set("watched", present + 10)

    def add_fifty(other: redis.Redis) -> None:
        for _ in range(5):
            other.transaction(add_ten, "watched")

    others = [connect(cluster, name) for name in cluster.topology.names]
    threads = [threading.Thread(target=add_fifty, args=(other,)) for other in others]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert client.get("watched") == b"150"


async def test_counters_are_exact_from_all_nodes_at_once(cluster: Cluster) -> None:
    clients = []
    for name in cluster.topology.names:
        host, port = redis_address(cluster, name)
        clients.append(redis.asyncio.Redis(host=host, port=port, retry=None, protocol=3))  # type: ignore[arg-type]

    async def count(client: redis.asyncio.Redis) -> None:
        for _ in range(15):
            await client.incr("counter")

    await asyncio.gather(*(count(client) for client in clients for _ in range(4)))
    assert await clients[0].get("counter") == b"180"
    for client in clients:
        await client.aclose()


async def test_hot_key_on_one_node_does_not_starve_other_nodes(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    other = next(name for name in cluster.topology.names if name != leader)
    counted = 0
    stop = asyncio.Event()

    async def hammer() -> None:
        nonlocal counted
        host, port = redis_address(cluster, leader)
        async with redis.asyncio.Redis(host=host, port=port, retry=None) as client:  # type: ignore[arg-type]
            while not stop.is_set():
                await client.incr("hot")
                counted += 1

    hammering = [asyncio.create_task(hammer()) for _ in range(16)]
    host, port = redis_address(cluster, other)
    async with redis.asyncio.Redis(host=host, port=port, retry=None) as client:  # type: ignore[arg-type]
        for _ in range(10):
            await client.incr("hot")
        stop.set()
        await asyncio.gather(*hammering)
        assert int(await client.get("hot") or 0) == counted + 10
    assert counted > 10


def test_key_expires_after_its_ttl(cluster: Cluster) -> None:
    client = connect(cluster, "n1")
    other = connect(cluster, "n3")
    subscriber = other.pubsub()
    subscriber.subscribe("__keyspace@0__:short")
    assert subscriber.get_message(timeout=30) is not None

    assert client.set("long", 1, px=60_000)
    assert 0 < other.pttl("long") <= 60_000

    with client.pipeline() as pipe:  # one transaction: the key cannot expire between the two commands
        written, remaining_ms = pipe.set("short", 1, px=100).pttl("short").execute()
    assert written
    assert 0 < remaining_ms <= limits.LEASE_TTL_MS_MIN

    messages = [subscriber.get_message(timeout=10) for _ in range(2)]
    assert [each and each["data"] for each in messages] == [b"set", b"expired"]
    assert client.get("short") is None
    assert client.ttl("short") == -2

    assert client.set("lock", "a", nx=True, ex=100)
    assert not connect(cluster, "n2").set("lock", "b", nx=True, ex=100)
    subscriber.close()


def test_changes_on_one_node_are_published_on_all_others(cluster: Cluster) -> None:
    subscriber = connect(cluster, "n3", protocol=3).pubsub()
    subscriber.psubscribe("__keyspace@0__:event:*")
    assert subscriber.get_message(timeout=30) is not None

    writer = connect(cluster, "n1")
    with writer.pipeline(transaction=False) as pipe:
        for number in range(500):
            pipe.set(f"event:{number}", number)
        pipe.delete("event:0")
        pipe.execute()

    messages = [subscriber.get_message(timeout=30) for _ in range(501)]
    assert [(each["channel"], each["data"]) for each in messages if each] == [
        *((f"__keyspace@0__:event:{number}".encode(), b"set") for number in range(500)),
        (b"__keyspace@0__:event:0", b"del"),
    ]
    subscriber.close()


def test_keys_can_be_scanned(cluster: Cluster) -> None:
    client = connect(cluster, "n1")
    with client.pipeline(transaction=False) as pipe:
        for number in range(300):
            pipe.set(f"walk:{number}", number)
        pipe.execute()

    assert sorted(client.scan_iter(match="walk:*", count=7)) == sorted(
        f"walk:{number}".encode() for number in range(300)
    )
    assert len(client.keys("walk:*")) == 300
    assert client.dbsize() >= 300


def test_redis_cli_works(cluster: Cluster) -> None:
    host, port = redis_address(cluster, "n1")
    cli = [require_program("redis-cli"), "-h", host, "-p", str(port)]

    def run(*words: str, text: str = "") -> str:
        return subprocess.run([*cli, *words], input=text, capture_output=True, text=True, timeout=20, check=True).stdout

    assert run("SET", "cli", "a b") == "OK\n"
    assert run("-3", "GET", "cli") == "a b\n"
    assert run(text='multi\nset cli "x y"\nget cli\nexec\n') == "OK\nQUEUED\nQUEUED\nOK\nx y\n"
    assert "kv_leader:" in run("INFO")
    assert run("--scan", "--pattern", "cl?") == "cli\n"
    assert "PONG" in run("PING")
    assert "ERR GEOPOS is not supported" in run("GEOPOS", "a")
    assert run("COMMAND", "DOCS", "GET").split("\n")[:3] == ["get", "summary", "The value of a key."]


def test_redis_benchmark_runs_without_errors(cluster: Cluster) -> None:
    host, port = redis_address(cluster, "n1")
    tests = "ping_inline,ping_mbulk,set,get,incr,mset"
    options = ["-n", "500", "-c", "20", "-r", "1000", "-P", "4", "--csv"]

    done = subprocess.run(
        [require_program("redis-benchmark"), "-h", host, "-p", str(port), "-t", tests, *options],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )

    assert re.findall(r'(?m)^"([A-Z_]+)', done.stdout) == ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET"]
    assert "rror" not in done.stdout + done.stderr
    assert "CONFIG" not in done.stderr


@needs_many_open_files
def test_many_connections_and_partial_commands_do_no_harm(cluster: Cluster) -> None:
    address = redis_address(cluster, "n2")
    connections = [socket.create_connection(address) for _ in range(300)]
    inputs = (b"*2\r\n$3\r\nGET\r\n$100\r\nhalf", b"*1000000000\r\n", b"\x00\xff\r\n", b"*1\r\n$4\r\nPING\r\n")
    for number, connection in enumerate(connections):
        connection.sendall(inputs[number % 4])

    client = connect(cluster, "n2")
    started_at = time.monotonic()
    assert client.set("harm", 1)
    assert client.get("harm") == b"1"
    assert time.monotonic() - started_at < 5

    for connection in connections[3::4]:
        connection.settimeout(10)
        assert connection.recv(100) == b"+PONG\r\n"
    for connection in connections[1::4]:
        connection.settimeout(10)
        assert connection.recv(1_000).startswith(b"-TOOLARGE ")

    for connection in connections:
        connection.close()


def test_redis_port_is_at_the_advertised_address(cluster: Cluster) -> None:
    for node in cluster.describe()["nodes"]:
        host, port = node["redis"].split(":")
        assert redis.Redis(host=host, port=int(port)).ping()


def test_a_restart_of_the_leader_fails_no_write_at_another_node(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = next(name for name in cluster.topology.names if name != leader)
    stop = threading.Event()
    acknowledged = 0
    error_prefixes: set[str] = set()

    def write() -> None:
        nonlocal acknowledged
        client = connect(cluster, follower, socket_timeout=20)
        while not stop.is_set():
            try:
                client.set("rolling", acknowledged + 1)
                acknowledged += 1
            except redis.RedisError as refused:
                error_prefixes.add(str(refused).split()[0])

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for(lambda: acknowledged > 10)
        cluster.restart(leader)
        acknowledged_at_restart = acknowledged
        wait_for(lambda: acknowledged > acknowledged_at_restart + 10)
    finally:
        stop.set()
        writer.join()

    assert error_prefixes == set()
    assert int(connect(cluster, leader).get("rolling") or 0) == acknowledged  # type: ignore[arg-type]


def test_nothing_acknowledged_is_lost_when_the_leader_is_killed(cluster: Cluster) -> None:
    stop = threading.Event()
    acknowledged: dict[str, int] = {}
    added = Counter[str]()
    unknown = Counter[str]()
    error_prefixes: set[str] = set()

    def write(name: str, prefix: str) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            try:
                client = connect(cluster, name, socket_timeout=20)
                while not stop.is_set():
                    client.set(f"{prefix}:{number % 20}", number)
                    acknowledged[f"{prefix}:{number % 20}"] = number
                    number += 1
                    client.incr(f"{prefix}:count")
                    added[prefix] += 1
            except redis.ConnectionError:
                unknown[prefix] += 1  # the node was killed, so the outcome is unknown
                stop.wait(0.05)
            except redis.RedisError as refused:
                error_prefixes.add(str(refused).split()[0])
                unknown[prefix] += str(refused).startswith("UNKNOWNOUTCOME")

    writers = [
        threading.Thread(target=write, args=(name, "abc"[place])) for place, name in enumerate(cluster.topology.names)
    ]
    for writer in writers:
        writer.start()
    try:
        wait_for(lambda: len(acknowledged) > 40)
        leader = cluster.wait_leader()
        cluster.kill(leader)
        added_at_kill = sum(added[prefix] for prefix in "abc")
        wait_for(lambda: sum(added[prefix] for prefix in "abc") > added_at_kill + 50)
        cluster.restart(leader)
    finally:
        stop.set()
        for writer in writers:
            writer.join()

    assert error_prefixes <= set(MEANINGS)
    client = connect(cluster, "n1")
    for key, number in acknowledged.items():
        # A later write of the same key may have been applied without an acknowledgement.
        assert int(client.get(key) or 0) >= number, key  # type: ignore[arg-type]
    for prefix in "abc":
        counted = int(client.get(f"{prefix}:count") or 0)  # type: ignore[arg-type]
        assert added[prefix] <= counted <= added[prefix] + unknown[prefix]


@pytest.mark.long
def test_lost_majority_gives_an_error_prefix_and_level_one_continues(cluster: Cluster) -> None:
    at_quorum = connect(cluster, "n1", socket_timeout=20)
    assert at_quorum.set("k", 1)
    cluster.kill("n2")
    cluster.kill("n3")

    disconnects = 0
    began = time.monotonic()
    for call in (lambda: at_quorum.set("k", 2), lambda: at_quorum.get("k"), lambda: at_quorum.incr("k")):
        error_prefixes = set()
        for _ in range(3):
            with pytest.raises(redis.RedisError) as refused:
                call()
            if type(refused.value) is redis.ConnectionError:  # LOADING raises a subclass
                disconnects += 1
            else:
                error_prefixes.add(str(refused.value).split()[0])
        assert error_prefixes <= {"NOQUORUM", "NOLEADER", "UNKNOWNOUTCOME", "TIMEOUT"}
    assert disconnects <= 1 + (time.monotonic() - began) / 4  # a node that is cut off ends connections after 4 s
    assert "NOQUORUM" in error_prefixes

    at_one = connect(cluster, "n1", single_connection_client=True)
    assert at_one.execute_command("KV.LEVEL", "one") == b"OK"
    assert at_one.set("k", 3)
    assert at_one.get("k") == b"3"
    receipt = at_one.execute_command("KV.RECEIPT")
    assert at_one.execute_command("KV.RECEIPT", receipt)[b"state"] == b"pending"
    with pytest.raises(redis.ResponseError, match="LEVELONE"):
        at_one.incr("k")

    cluster.up()
    assert at_one.wait(2, 10_000) == 2
    assert at_quorum.get("k") == b"3"
