"""A cluster of the previous release is upgraded node by node under load. Each is installed from its own wheel."""

import asyncio
import contextlib
import itertools
import os
import re
import subprocess
import sys
import time
import urllib.request
import zipfile
from functools import partial
from pathlib import Path

import pytest
from redis import Redis, RedisError

from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from kvjepsen.run.ledger import Ledger, RecordingClient, audit_by_range
from kvstore.client import AsyncClient, Client
from kvstore.errors import ConnectionLost, KvError, LocalError, MembershipRefused
from kvstore.limits import SEGMENT_BYTES, VALUE_BYTES_MAX
from kvstore.model.features import FLOOR, LEVEL
from tests.support.cluster.two_releases import new_topology
from tests.support.commands import ROOT
from tests.support.releases import RELEASE_0_21, unpack_source
from tests.support.steady import STEADY, eventually, wait_for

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
def wheels(tmp_path: Path) -> tuple[str, str]:
    """The import paths of the old version and of this one."""
    source = unpack_source(RELEASE_0_21, tmp_path / "old-source")
    paths = build_and_unpack_wheel(source, tmp_path / "old"), build_and_unpack_wheel(ROOT, tmp_path / "new")
    assert all(imported_from(path).startswith(path) for path in paths)
    return paths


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


async def has_level(client: AsyncClient, level: int) -> bool:
    return (await client.settings())["feature_level"] == level


@pytest.mark.long
@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["new leader", "old leader"])
def test_large_writes_snapshots_and_removals_work_between_versions(
    tmp_path: Path, wheels: tuple[str, str], leader: str
) -> None:
    topology = new_topology(tmp_path, 3)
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
        """A node may refuse it while it starts or stops."""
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
@pytest.mark.parametrize("holds", [False, True], ids=["without a hold", "with a hold and back"])
async def test_the_previous_release_is_upgraded_under_load(
    tmp_path: Path, wheels: tuple[str, str], holds: bool
) -> None:
    old_path, new_path = wheels
    topology = new_topology(tmp_path, 3, redis=True)
    # Snapshots are frequent, so that each version starts from one that the other has written.
    settings = {"KV_SNAPSHOT_LOG_BYTES": "64KiB", "KV_LOG_KEEP_BYTES": "0"}
    old, new = (Cluster(topology, env={**settings, "PYTHONPATH": path}) for path in (old_path, new_path))
    held = Cluster(topology, env={**settings, "PYTHONPATH": new_path, "KV_FEATURE_LEVEL_MAX": str(FLOOR)})

    async def restart_each_node(version: Cluster, level_after: int) -> None:
        for name in topology.names:
            assert await has_level(client, FLOOR)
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
            load = MixedLoad(topology)
            try:
                await load.progress()
                if holds:
                    await restart_each_node(held, FLOOR)
                    for command in ("status", "doctor"):
                        printed = await asyncio.to_thread(kv, command)
                        assert f"feature_level_max={FLOOR} on n1, n2, n3 holds" in printed
                    await restart_each_node(old, FLOOR)
                    known = {member.feature_level_known for member in (await client.cluster()).members}
                    assert known == {FLOOR}, "the old release should be running again"
                    await restart_each_node(held, FLOOR)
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
def test_both_releases_take_turns_on_a_directory(tmp_path, wheels):
    """Each of them begins new segments of the journal and of the hint log, and removes those of the other."""
    topology = new_topology(tmp_path, 1)
    settings = {"KV_SNAPSHOT_LOG_BYTES": "8MiB", "KV_LOG_KEEP_BYTES": "0", "KV_FEATURE_LEVEL_MAX": str(FLOOR)}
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
def test_pending_writes_at_level_one_survive_an_upgrade(tmp_path, wheels):
    """Each node is upgraded while it holds pending writes. The first hands them off to an old leader."""
    topology = new_topology(tmp_path, 3)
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
