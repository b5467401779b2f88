"""A cluster of an older version is upgraded node by node under load. Each version is installed from its own wheel."""

import asyncio
import contextlib
import itertools
import os
import re
import subprocess
import sys
import threading
import time
import urllib.request
import zipfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from redis import ConnectionError as RedisConnectionError
from redis import Redis, RedisError, ResponseError

from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from kvjepsen.run.ledger import Ledger, RecordingClient, audit_by_range
from kvstore.client import AsyncClient, Client, txn
from kvstore.errors import (
    ConnectionLost,
    IdempotencyConflict,
    KvError,
    LocalError,
    MembershipRefused,
    UpgradeIncomplete,
)
from kvstore.limits import SEGMENT_BYTES, VALUE_BYTES_MAX
from kvstore.model.features import DEADLINES, HINT_TTL, LEVEL
from tests.support.commands import ROOT
from tests.support.releases import (
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_6,
    RELEASE_0_10,
    RELEASE_0_11,
    RELEASE_0_12,
    RELEASE_0_13,
    RELEASE_0_14,
    RELEASE_0_15,
    RELEASE_0_16,
    RELEASE_0_17,
    RELEASE_0_18,
    RELEASE_0_19,
    RELEASE_0_20,
    unpack_source,
)
from tests.support.steady import STEADY, eventually, wait_for

FEATURE_LEVEL_1_COMMIT = "8251505cd226c2b56d149d02f6a7f5eeb6acedb4"
"""The last version whose handshake has no feature level: level 1."""

BUILD_WHEEL_SCRIPT = "import sys; from hatchling.build import build_wheel; build_wheel(sys.argv[1])"


def build_and_unpack_wheel(tree: Path, target: Path) -> str:
    """Build a wheel from the source in `tree` and unpack it. Returns the path from which it can be imported."""
    target.mkdir()
    subprocess.run([sys.executable, "-c", BUILD_WHEEL_SCRIPT, str(target)], cwd=tree, check=True, capture_output=True)
    (wheel,) = target.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(target)
    return str(target)


@pytest.fixture
def wheels(tmp_path: Path, request: pytest.FixtureRequest) -> tuple[str, str]:
    """The import paths of the old version and of this one."""
    source = unpack_source(getattr(request, "param", FEATURE_LEVEL_1_COMMIT), tmp_path / "old-source")
    return build_and_unpack_wheel(source, tmp_path / "old"), build_and_unpack_wheel(ROOT, tmp_path / "new")


def imported_from(path: str) -> str:
    """The file from which kvstore is imported with this PYTHONPATH."""
    result = subprocess.run(
        [sys.executable, "-c", "import kvstore; print(kvstore.__file__)"],
        env={**os.environ, "PYTHONPATH": path},
        cwd="/",
        check=True,
        capture_output=True,
        text=True,
    )
    return result.stdout.strip()


@pytest.mark.long
async def test_an_old_cluster_is_upgraded_node_by_node_under_load(tmp_path: Path, wheels: tuple[str, str]) -> None:
    old_path, new_path = wheels
    assert imported_from(old_path).startswith(old_path)
    assert imported_from(new_path).startswith(new_path)

    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)
    ledger = Ledger()
    stop = asyncio.Event()

    async def write(number: int) -> int:
        count = 0
        async with RecordingClient(topology.endpoints, ledger, timeout_s=30) as client:
            while not stop.is_set():
                await client.put(b"writer%d/%d" % (number, count % 25), b"%d" % count)
                count += 1
        return count

    async def change_setting_at(name: str) -> int:
        async with AsyncClient([topology.node(name).http], timeout_s=20) as client:
            result = await client.change_setting("history_revisions_max", 1_000)
            return int(result["feature_level"])

    try:
        old.up()
        writers = [asyncio.create_task(write(number)) for number in range(4)]

        for upgraded, name in enumerate(topology.names, 1):
            await asyncio.to_thread(old.stop, name)
            for _ in range(2):  # the new version dies as soon as it serves, and is started again
                new.kill(name)
                await asyncio.to_thread(new.start, name)
                await asyncio.to_thread(new.wait_ready, [name], timeout_s=30.0)
            if upgraded < 3:
                with pytest.raises(UpgradeIncomplete) as refused:
                    await change_setting_at(name)
                async with AsyncClient([topology.node(name).http], timeout_s=20) as client:
                    with pytest.raises(UpgradeIncomplete):
                        await client.put(b"for a time", b"v", ttl=60)
                assert set(refused.value.missing) & set(topology.names[upgraded:])
                assert refused.value.outcome == "not_applied"

        async with AsyncClient(topology.endpoints, timeout_s=20) as client:
            await eventually(lambda: has_level(client, LEVEL))
            assert await change_setting_at("n3") == LEVEL
            await client.put(b"for a time", b"v", ttl=60)
            assert (await client.settings())["settings"]["history_revisions_max"]["value"] == 1_000

            new.kill("n3")  # once the level is reached, it needs no member's confirmation
            result = await client.change_setting("history_revisions_max", 2_000)
            assert result["settings"]["history_revisions_max"]["value"] == 2_000
            await asyncio.to_thread(new.start, "n3")
            await asyncio.to_thread(new.wait_ready, ["n3"], timeout_s=30.0)

        stop.set()
        counts = await asyncio.gather(*writers)  # an error of any write would be raised here
        assert min(counts) > 20
        report = await audit_by_range(ledger, {node.name: node.http for node in topology.nodes}, [b"writer"])
        assert report.findings == []
    finally:
        stop.set()
        new.down()


async def has_level(client: AsyncClient, level: int) -> bool:
    return (await client.settings())["feature_level"] == level


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_1], indirect=True, ids=["0.1.0"])
def test_user_names_and_sessions_survive_an_upgrade(tmp_path: Path, wheels: tuple[str, str]) -> None:
    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)
    password = "correct horse"
    written: dict[str, int] = {}

    def write_all(name: str, first: str) -> None:
        """Write with the new idempotency key `name` at the node `first`, then repeat all earlier keys at every node."""
        for endpoint in (topology.node(first).http, *topology.endpoints):
            with Client([endpoint], user="ann", password=password, timeout_s=20) as ann:
                for key in {name: 0, **written}:
                    revision = ann.put(key, "v", idempotency_key=key).revision
                    assert written.setdefault(key, revision or 0) == revision

    try:
        old.up()
        with Client(topology.endpoints, timeout_s=20) as anonymous:
            for user in ("ann", "ben"):
                anonymous.add_user(user, password)
            anonymous.add_role("all")
            anonymous.grant_permission("all", ["read", "write"], start="\0")
            for user in ("ann", "ben"):
                anonymous.grant_role(user, "all")
            anonymous.enable_auth(password)

        with Client(topology.endpoints, user="ann", password=password, timeout_s=20) as ann:
            ann.put("in a session", "0")
            for count, name in enumerate(topology.names, 1):
                write_all(name, name)
                old.stop(name)
                new.start(name)
                new.wait_ready([name], timeout_s=30.0)
                assert ann.put("in a session", str(count)).version == count + 1

            with Client(topology.endpoints, user="root", password=password, timeout_s=20) as root:
                wait_for(lambda: root.settings()["feature_level"] == LEVEL)
            write_all("again", "n1")

        with Client(topology.endpoints, user="ben", password=password, timeout_s=20) as ben:
            assert ben.put("k", "ben's", idempotency_key="again").revision not in written.values()
            with pytest.raises(IdempotencyConflict):  # this key was used before idempotency keys were per user
                ben.put("k", "ben's", idempotency_key="n1")
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_1, RELEASE_0_2], indirect=True, ids=["0.1.0", "0.2.0"])
def test_streams_become_available_once_every_node_supports_them(tmp_path: Path, wheels: tuple[str, str]) -> None:
    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)
    billed = txn.Put("billed", b"1")

    def publish(name: str) -> str:
        with Client([topology.node(name).http], timeout_s=20) as client:
            return client.publish("orders", {"n": name})

    try:
        old.up()
        with Client(topology.endpoints, timeout_s=20) as client:
            client.put("before", "0")
            for name in topology.names:
                old.stop(name)
                new.start(name)
                new.wait_ready([name], timeout_s=30.0)
                if name != topology.names[-1]:
                    with pytest.raises(UpgradeIncomplete):
                        publish(name)
                    with Client([topology.node(name).http], timeout_s=20) as upgraded:
                        with pytest.raises(UpgradeIncomplete):
                            upgraded.txn(then=[billed, txn.Append("orders", {"n": "0"})])
                        assert upgraded.streams() == []
                assert client.get_value("billed") is None

            wait_for(lambda: client.settings()["feature_level"] == LEVEL)
            first = publish("n1")
            client.add_group("orders", "billing", after="0")
            client.txn(then=[billed, txn.Append("orders", {"n": "0"})])
            events = client.consume("orders", "billing", "worker")
            while len(events) < 2:  # a node returns only what it has applied
                events += client.consume("orders", "billing", "worker", wait_s=10)
            assert [event.text("n") for event in events] == ["n1", "0"]
            assert events[0].id == first

            for name in topology.names:
                new.restart(name)
            left = client.consume("orders", "billing", "another", idle_s=0)
            assert [event.id for event in left] == [event.id for event in events]
            assert client.get_value("before") == b"0"
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_6], indirect=True, ids=["0.6.0"])
def test_collections_are_refused_until_every_node_knows_them(tmp_path: Path, wheels: tuple[str, str]) -> None:
    topology = Topology.create(tmp_path / "cluster", 3, redis=True)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)

    def send(line: str) -> object:
        with Redis.from_url(f"redis://{topology.node('n1').redis}", socket_timeout=60) as redis:
            deadline = time.monotonic() + 60
            while True:
                try:
                    return redis.execute_command(*line.split())
                except ResponseError as error:
                    return str(error)
                except RedisConnectionError:  # there is no leader yet
                    assert time.monotonic() < deadline

    try:
        old.up()
        for name in topology.names:
            if name != "n1":
                for line in ("RPUSH q a", "HSET h f v", "SADD s m", "ZADD z 1 m", "PUBLISH c m"):
                    assert re.match("UPGRADEINCOMPLETE every member .*n[23] must be upgraded", str(send(line)))
                assert (send("SET text v"), send("EXISTS q h s z")) == (True, 0)
            old.stop(name)
            new.start(name)
            new.wait_ready(topology.names, timeout_s=60.0)

        deadline = time.monotonic() + 60
        while send("RPUSH q a") != 1:  # until the leader is connected to all
            assert time.monotonic() < deadline
        assert send("LRANGE q 0 -1") == [b"a"]
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize(
    "wheels",
    [RELEASE_0_10, RELEASE_0_11, RELEASE_0_12, RELEASE_0_13, RELEASE_0_14],
    indirect=True,
    ids=["0.10.0", "0.11.0", "0.12.0", "0.13.0", "0.14.0"],
)
@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["new leader", "old leader"])
def test_large_writes_snapshots_and_removals_work_between_versions(
    tmp_path: Path, wheels: tuple[str, str], leader: str
) -> None:
    """An old member must tolerate what is new: keepalives, and added fields in the handshake and the status."""
    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    settings = {**STEADY, "KV_SNAPSHOT_LOG_BYTES": "1MiB", "KV_LOG_KEEP_BYTES": "0"}
    old, new = (Cluster(topology, env={**settings, "PYTHONPATH": path}) for path in wheels)
    returning = "n2" if leader == "n1" else "n1"

    def write_at(names: list[str], count: int) -> None:
        for name in names:
            with Client([topology.node(name).http], timeout_s=30) as client:
                for _ in range(count):
                    client.put("large", os.urandom(1_000_000))

    def metric(name: str, sample: str) -> float:
        with urllib.request.urlopen(f"{topology.node(name).http}/metrics", timeout=30) as response:
            return float(re.search(rf"^{sample} (\S+)$", response.read().decode(), re.MULTILINE)[1])

    try:
        new.start("n1")
        old.up()
        with Client(topology.endpoints, timeout_s=30) as client:
            client.transfer_leader(leader)
            write_at(list(topology.names), count=3)
            for endpoint in topology.endpoints:
                with Client([endpoint], timeout_s=30) as one:
                    wait_for(lambda: all(member.applied_index for member in one.cluster().members))
            assert [metric(name, "kv_peer_bad_frames_total") for name in topology.names] == [0, 0, 0]

            old.kill(returning)
            write_at([leader], count=40)
            (new if returning == "n1" else old).start(returning)
            old.wait_ready([returning], timeout_s=60.0)
            assert metric(returning, "kv_snapshots_installed_total") == 1

            client.remove_member("n3")
            assert client.put("last", "v", level="all").acked == 2
            assert client.cluster().leader == leader
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_10], indirect=True, ids=["0.10.0"])
@pytest.mark.parametrize("has_collections", [False, True])
def test_times_to_live_become_deadlines_in_an_upgrade_under_load(tmp_path, wheels, has_collections):
    """Without collections, 0.10.0 stays below feature level 7. A time to live is then a lease of its own."""
    topology = Topology.create(tmp_path / "cluster", 3, redis=True)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)
    nodes = {
        name: Redis.from_url(f"redis://{topology.node(name).redis}/1", socket_timeout=60) for name in topology.names
    }
    stop = threading.Event()
    hour_ms = 3_600_000

    def load(name):
        """Returns the long-lived keys that were acknowledged. Fails if a short-lived one is gone early."""
        redis = nodes[name]
        acknowledged = set()
        for number in range(10**9):
            if stop.wait(0.01):
                break
            with contextlib.suppress(RedisError):
                session = f"session:{name}:{number % 500}"
                due_s = time.monotonic() + 1.5
                redis.set(f"short:{name}:{number}", 1, px=1_500)
                redis.set(session, number, px=hour_ms)
                acknowledged.add(session)
                if has_collections:
                    redis.pipeline().rpush(f"list:{session}", 1).pexpire(f"list:{session}", hour_ms).execute()
                    acknowledged.add(f"list:{session}")
                assert redis.exists(f"short:{name}:{number}") or time.monotonic() > due_s
        return acknowledged

    def remaining_ms(name, keys):
        with contextlib.suppress(RedisError):
            pipeline = nodes[name].pipeline(transaction=False)
            for key in keys:
                pipeline.pttl(key)
            return pipeline.execute()

    try:
        old.up()
        with ThreadPoolExecutor() as pool, Client(topology.endpoints, timeout_s=60) as client:
            nodes["n1"].set("before", 1, px=hour_ms)
            lease = client.put("session", "v", ttl=3_600) and client.get("session").lease

            loads = [pool.submit(load, name) for name in topology.names]
            try:
                for name in topology.names:
                    size = wait_for(lambda: client.range(prefix="__db1__:session:").count)
                    wait_for(lambda size=size: client.range(prefix="__db1__:session:").count >= min(size + 30, 1_500))
                    assert client.settings()["feature_level"] < DEADLINES
                    old.stop(name)
                    new.start(name)
                    new.wait_ready(topology.names, timeout_s=60.0)
                wait_for(lambda: client.get("__db1__:before").lease == 0)
            finally:
                stop.set()

            keys = sorted({"before"}.union(*(each.result() for each in loads)))
            wait_for(lambda: not client.range(prefix="__db1__:short:").count)
            # Each node may have had one write with a lease in flight when the level rose.
            wait_for(lambda: sum(bool(r.lease) for _, r in client.range(prefix="__db1__:", limit=10_000).records) <= 3)
            assert (client.settings()["feature_level"], client.get("session").lease) == (LEVEL, lease)
            assert lease in client.keep_alive([lease]).leases

            leader = new.wait_leader()
            before_ms = wait_for(lambda: remaining_ms(leader, keys))
            assert hour_ms - 600_000 < min(before_ms) <= max(before_ms) <= hour_ms
            new.kill(leader)
            after_ms = wait_for(lambda: remaining_ms(next(name for name in topology.names if name != leader), keys))
            assert all(0 < later < earlier + 2_000 for earlier, later in zip(before_ms, after_ms, strict=True))
    finally:
        new.down()


async def becomes_leader(client: AsyncClient, name: str) -> bool:
    with contextlib.suppress(MembershipRefused):  # the transfer took too long
        return (await client.transfer_leader(name)).leader == name
    return False


async def compare_digests(client: AsyncClient) -> bool:
    """Assert that all members have the same digest. Returns False if they have none for the same log index now."""
    digests = [member.digest for member in (await client.cluster()).members]
    if None in digests:
        return False
    assert all(each == digests[0] for each in digests)
    return True


async def check_reads_at_each_node(writer: AsyncClient, topology: Topology) -> None:
    for endpoint in topology.endpoints:
        async with AsyncClient(endpoint, timeout_s=60, discover=False) as reader:
            for level in ("quorum", "all"):
                value = os.urandom(8)
                await writer.put("latest", value, level=level)
                assert await reader.get_value("latest", level=level) == value


class MixedLoad:
    """Sends puts, times to live, events, pushes and writes at level ONE, and checks what was acknowledged."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._ledger = Ledger()
        self._stop = asyncio.Event()
        self._events: list[str] = []
        self._written_at_one: list[str] = []
        self._pushed: list[bytes] = []
        self.heartbeats: list[bytes] = []
        """The keys of the acknowledged writes at level ONE with a time to live."""
        self._tasks = [asyncio.create_task(work) for work in (self._write(), asyncio.to_thread(self._push))]

    async def _write(self) -> None:
        async with (
            RecordingClient(self._topology.endpoints, self._ledger, timeout_s=60) as recorded,
            AsyncClient(self._topology.endpoints, timeout_s=60) as client,
        ):
            while not self._stop.is_set():
                number = len(self._events)
                await recorded.put(b"plain/%d" % (number % 25), b"%d" % number + os.urandom(8_000))
                await client.put(f"long/{number}", "v", ttl=3_600)
                await client.put(f"short/{number}", "v", ttl=1)
                with contextlib.suppress(KvError, ConnectionLost):  # its node is stopping
                    await client.put(f"one/{number}", "v", level="one")
                    self._written_at_one.append(f"one/{number}")
                self._events.append(await client.publish("events", {"n": str(number)}))

    def _push(self) -> None:
        nodes = [Redis.from_url(f"redis://{node.redis}", socket_timeout=60) for node in self._topology.nodes]
        for number, redis in enumerate(itertools.cycle(nodes)):
            if self._stop.is_set():
                return
            try:
                self._send_heartbeat(redis, b"heartbeat/%d" % number)
                redis.set(f"cached/{number % 50}", number, px=500)
                redis.rpush("list", number)
                self._pushed.append(b"%d" % number)
            except RedisError as error:  # this node is down, or the cluster elects a leader
                if "UPGRADEINCOMPLETE" in str(error):
                    raise
            time.sleep(0.01)

    def _send_heartbeat(self, redis: Redis, key: bytes) -> None:
        """An old version refuses it, and so does a new one until it has applied the feature level."""
        pipeline = redis.pipeline(transaction=False)
        pipeline.execute_command("KV.LEVEL", "one").set(key, "v", ex=3_600).execute_command("KV.LEVEL", "quorum")
        _, reply, _ = pipeline.execute(raise_on_error=False)
        if reply is True:
            self.heartbeats.append(key)

    async def progress(self) -> None:
        """Wait until every kind of write was acknowledged some more times. Raises the error that ended the load."""
        wanted = [(done, len(done) + 15) for done in (self._events, self._written_at_one, self._pushed)]

        def has_progressed() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return all(len(done) >= count for done, count in wanted)

        await eventually(has_progressed)

    async def stop(self) -> None:
        self._stop.set()
        await asyncio.gather(*self._tasks)

    async def verify(self) -> None:
        """Assert that every node has every acknowledged write, once, and that short times to live have ended."""
        endpoints = {node.name: node.http for node in self._topology.nodes}
        assert (await audit_by_range(self._ledger, endpoints, [b"plain/"])).findings == []
        async with AsyncClient(self._topology.endpoints, timeout_s=60) as client:

            async def count(prefix: str) -> int:
                return (await client.range(prefix=prefix)).count

            async def has_expired() -> bool:
                return not await count("short/") and not await count("cached/")

            await eventually(has_expired)
            await client.get("barrier", level="all")  # every node hands off its writes at level ONE
            assert await count("long/") == len(self._events)
            for key in self._written_at_one:
                assert await client.get_value(key) == b"v"
            assert (await client.cluster()).alarms == []

        for node in self._topology.nodes:
            with Redis.from_url(f"redis://{node.redis}", socket_timeout=60) as redis:
                assert [event_id.decode() for event_id, _ in redis.xrange("events")] == self._events
                stored = redis.lrange("list", 0, -1)
                acknowledged = set(self._pushed)
                assert [each for each in stored if each in acknowledged] == self._pushed
                assert all(0 < redis.ttl(key) <= 3_600 for key in self.heartbeats)


@pytest.mark.long
@pytest.mark.parametrize(
    ("wheels", "old_level"),
    [
        (RELEASE_0_11, 8),
        (RELEASE_0_12, 9),
        (RELEASE_0_13, 10),
        (RELEASE_0_14, 10),
        (RELEASE_0_15, 11),
        (RELEASE_0_16, 12),
        (RELEASE_0_17, 13),
        (RELEASE_0_18, 13),
        (RELEASE_0_19, 13),
        (RELEASE_0_20, 14),
    ],
    indirect=["wheels"],
    ids=["0.11.0", "0.12.0", "0.13.0", "0.14.0", "0.15.0", "0.16.0", "0.17.0", "0.18.0", "0.19.0", "0.20.0"],
)
@pytest.mark.parametrize("holds", [False, True], ids=["without a hold", "with a hold and back"])
async def test_a_recent_release_is_upgraded_under_load(
    tmp_path: Path, wheels: tuple[str, str], old_level: int, holds: bool
) -> None:
    old_path, new_path = wheels
    topology = Topology.create(tmp_path / "cluster", 3, redis=True)
    topology.directory.mkdir()
    topology.save()
    # Snapshots are frequent, so that each version starts from one that the other has written.
    settings = {"KV_SNAPSHOT_LOG_BYTES": "64KiB", "KV_LOG_KEEP_BYTES": "0"}
    old, new = (Cluster(topology, env={**settings, "PYTHONPATH": path}) for path in (old_path, new_path))
    held = Cluster(topology, env={**settings, "PYTHONPATH": new_path, "KV_FEATURE_LEVEL_MAX": str(old_level)})

    async def restart_each_node(version: Cluster, level_after: int) -> None:
        for name in topology.names:
            assert await has_level(client, old_level)
            assert old_level >= HINT_TTL or not load.heartbeats, "an older version could not apply them"
            await asyncio.to_thread(version.restart, name, 60.0)
            await load.progress()
            await check_reads_at_each_node(client, topology)
            await eventually(partial(becomes_leader, client, name))  # so that each version leads the other
            await load.progress()
            await check_reads_at_each_node(client, topology)
            await eventually(partial(compare_digests, client))
        await eventually(lambda: has_level(client, level_after))

    def kv(*arguments: str) -> str:
        command = [sys.executable, "-m", "kvcli", *arguments, "--endpoints", ",".join(topology.endpoints)]
        return subprocess.run(command, check=False, capture_output=True, text=True).stdout

    try:
        old.up()
        async with AsyncClient(topology.endpoints, timeout_s=60) as client:
            await client.put("raises the level of 0.11.0", "v", ttl=3_600)
            load = MixedLoad(topology)
            try:
                await load.progress()
                if holds:
                    await restart_each_node(held, old_level)
                    if old_level < LEVEL:
                        for command in ("status", "doctor"):
                            printed = await asyncio.to_thread(kv, command)
                            assert f"feature_level_max={old_level} on n1, n2, n3 holds" in printed
                    await restart_each_node(old, old_level)
                    known = {member.feature_level_known for member in (await client.cluster()).members}
                    assert known <= {None, old_level}, "the old release should be running again"
                    await restart_each_node(held, old_level)
                await restart_each_node(new, LEVEL)
                await load.progress()
                await eventually(lambda: len(load.heartbeats) >= 15)
            finally:
                await load.stop()

            await load.verify()
            await eventually(partial(compare_digests, client))
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_12], indirect=True, ids=["0.12.0"])
def test_releases_with_and_without_an_end_marker_take_turns_on_a_directory(tmp_path, wheels):
    """Each of them begins new segments of the journal and of the hint log, and removes those of the other."""
    topology = Topology.create(tmp_path / "cluster", 1)
    topology.directory.mkdir()
    topology.save()
    settings = {"KV_SNAPSHOT_LOG_BYTES": "8MiB", "KV_LOG_KEEP_BYTES": "0", "KV_FEATURE_LEVEL_MAX": "9"}
    old, new = (Cluster(topology, env={**settings, "PYTHONPATH": path}) for path in wheels)

    try:
        for turn, version in enumerate((new, old, new, old, new)):
            version.up()
            with Client(topology.endpoints, timeout_s=60) as client:
                assert client.range(prefix="turn/").count == turn
                for _ in range(SEGMENT_BYTES // VALUE_BYTES_MAX + 1):
                    client.put("large", bytes(VALUE_BYTES_MAX), level="one")
                client.put(f"turn/{turn}", "v")
            if turn < 2:
                version.stop("n1")
            else:
                version.kill("n1")
    finally:
        new.down()


@pytest.mark.long
@pytest.mark.parametrize("wheels", [RELEASE_0_14], indirect=True, ids=["0.14.0"])
def test_pending_writes_at_level_one_survive_an_upgrade(tmp_path, wheels):
    """Each node is upgraded while it holds pending writes. The first hands them off to an old leader."""
    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    old, new = (Cluster(topology, env={"PYTHONPATH": path}) for path in wheels)
    versions = dict.fromkeys(topology.names, old)
    expected = {}

    def write_at_one(endpoint, prefix):
        with Client([endpoint], timeout_s=60) as local:
            for number in range(50):
                local.put(f"one/{prefix}/{number}", "v", level="one")
                expected[f"one/{prefix}/{number}".encode()] = 1
            local.delete(f"one/{prefix}/0", level="one")
            del expected[f"one/{prefix}/0".encode()]

    def succeeds(level):
        with contextlib.suppress(KvError, LocalError), Client(topology.endpoints, timeout_s=60) as client:
            return client.put("barrier", "v", level=level)

    try:
        old.up()
        wait_for(partial(succeeds, "all"))

        for name, endpoint in zip(topology.names, topology.endpoints, strict=True):
            others = [other for other in topology.names if other != name]
            for other in others:
                old.kill(other)
            write_at_one(endpoint, f"pending/{name}")

            old.kill(name)
            for other in others:
                versions[other].start(other)
            wait_for(partial(succeeds, "quorum"))

            versions[name] = new
            new.start(name)
            wait_for(partial(succeeds, "all"))
            for number, each in enumerate(topology.endpoints):
                write_at_one(each, f"mixed/{name}/{number}")
            wait_for(partial(succeeds, "all"))

        with Client(topology.endpoints, timeout_s=60) as client:
            wait_for(lambda: client.settings()["feature_level"] == LEVEL)
            assert {key: record.version for key, record in client.range(prefix="one/", limit=1_000).records} == expected
            assert client.cluster().alarms == []
    finally:
        new.down()
