"""Backups of a real cluster under load, restores from them, and recovery from one member after a lost majority."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from kvstore.client import AsyncClient, Client
from kvstore.errors import Compacted
from kvstore.node.recovery.new_cluster import verify
from kvstore.state.effects.new_cluster import REVISIONS_SKIPPED
from kvstore.storage.disk import OsDisk
from tests.support.cli.kv_command import Captured, Kv
from tests.support.cluster.nodes import ExtraNodes
from tests.support.steady import STEADY, wait_for

PATIENCE_S = 60.0
WRITERS = 64

State = dict[bytes, tuple[bytes, int, int, int]]
"""Key -> value, create revision, mod revision, version."""


class Writer:
    """Puts and deletes keys until `stopped`. `acknowledged`: the key and value (None for a delete) of each revision."""

    def __init__(self, client: AsyncClient) -> None:
        self.acknowledged: dict[int, tuple[bytes, bytes | None]] = {}
        self.stopped = False
        self._client = client

    async def run(self, number: int) -> None:
        count = 0
        while not self.stopped:
            count += 1
            key = b"%02d-%d" % (number, count % 40)
            value = b"%d" % count * 20
            written = await self._client.put(key, value)
            self.acknowledged[written.revision or 0] = (key, value)
            if count % 5 == 0:
                deleted = await self._client.delete(key)
                self.acknowledged[deleted.revision or 0] = (key, None)

    async def wait_for_writes(self, count: int) -> None:
        """Wait until this many writes are acknowledged."""
        async with asyncio.timeout(PATIENCE_S):
            while len(self.acknowledged) < count:
                await asyncio.sleep(0.01)

    def state_at(self, revision: int) -> State:
        """The store's contents at `revision`, provided that every revision up to it was acknowledged."""
        state: State = {}
        for each in range(1, revision + 1):
            key, value = self.acknowledged[each]
            if value is None:
                del state[key]
            else:
                _, created, _, version = state.get(key, (b"", each, 0, 0))
                state[key] = (value, created, each, version + 1)
        return state


async def read_state(client: AsyncClient, revision: int | None = None) -> State:
    records = client.scan(prefix=b"", revision=revision)
    return {
        key: (record.value, record.create_revision, record.mod_revision, record.version)
        async for key, record in records
    }


@contextlib.contextmanager
def restored_cluster(kv: Kv, backup: Path, directory: Path) -> Iterator[Cluster]:
    """Restore the backup into a new three-node cluster in `directory`, and run it while the block executes."""
    topology = Topology.create(directory, 3)
    directory.mkdir()
    topology.save()
    for node in topology.nodes:
        others = [f"--peer={other.name}={other.peer}" for other in topology.nodes if other is not node]
        member = ["--name", node.name, "--listen-peer", node.peer, "--cluster-token", topology.token, *others]
        kv("snapshot", "restore", str(backup), "--data-dir", str(topology.data_dir(node.name)), *member)

    cluster = Cluster(topology, env=STEADY)
    try:
        cluster.up()
        yield cluster
    finally:
        cluster.down()


@pytest.mark.long
async def test_a_backup_under_load_restores_to_the_state_at_its_revision(
    steady_cluster: ClusterFactory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: Captured,
    record_property: Callable[[str, object], None],
) -> None:
    cluster = steady_cluster(3)
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    backup = tmp_path / "store.kvsnap"

    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S, batching=True) as client:
        writer = Writer(client)
        started_at = time.monotonic()
        writing = [asyncio.create_task(writer.run(number)) for number in range(WRITERS)]
        await writer.wait_for_writes(3_000)

        await asyncio.to_thread(kv, "snapshot", "save", str(backup))
        writes_at_backup = len(writer.acknowledged)
        await writer.wait_for_writes(writes_at_backup + 1_000)
        writer.stopped = True
        await asyncio.gather(*writing)
        record_property("writes_per_s", round(len(writer.acknowledged) / (time.monotonic() - started_at)))

        backup_info, _ = verify(OsDisk(), str(backup))
        assert 3_000 <= backup_info.revision <= writes_at_backup + WRITERS
        expected = writer.state_at(backup_info.revision)
        assert await read_state(client, backup_info.revision) == expected

    with restored_cluster(kv, backup, tmp_path / "new") as new:
        async with AsyncClient(new.endpoints, timeout_s=PATIENCE_S) as client:
            assert await read_state(client) == expected
            again = tmp_path / "again.kvsnap"
            with again.open("wb") as file:
                await client.backup(file)
            assert verify(OsDisk(), str(again))[0].digest == backup_info.digest

            with pytest.raises(Compacted):
                async with client.watch(prefix=b"", start=backup_info.revision) as watch:
                    await anext(watch)
            first = await client.put(b"first", b"write", level="all")
            assert first.revision > backup_info.revision + REVISIONS_SKIPPED

        assert len({view["cluster_id"] for view in new.views().values() if view} - {None}) == 1
        assert {view["cluster_id"] for view in new.views().values() if view} != {
            view["cluster_id"] for view in cluster.views().values() if view
        }


def test_manual_backup_is_saved_verified_and_restored(
    steady_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = steady_cluster(3)
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    kv("put", "color", "red")
    kept_receipt = kv("put", "one", "x", "--level", "one", "-o", "raw").strip()
    kv("receipt", kept_receipt, "--wait")
    with Client(cluster.endpoints) as client:
        client.add_group("orders", "billing", after="0")
        first, second, third = (client.publish("orders", {"n": str(number)}) for number in range(3))
        client.consume("orders", "billing", "worker", limit=2)
        client.acknowledge("orders", "billing", [first])

    saved = kv.json("snapshot", "save", str(tmp_path / "a"))
    assert (saved["keys"], saved["streams"], saved["members"]) == (3, 1, ["n1", "n2", "n3"])
    assert kv.json("snapshot", "verify", str(tmp_path / "a")) == saved
    assert (tmp_path / "a").stat().st_mode & 0o077 == 0

    lost_receipt = kv("put", "after", "y", "--level", "one", "-o", "raw").strip()
    with Client(cluster.endpoints) as client, (tmp_path / "b").open("wb") as file:
        size = client.backup(file, level="one")
    assert size == (tmp_path / "b").stat().st_size

    data = (tmp_path / "a").read_bytes()
    (tmp_path / "torn").write_bytes(data[:-40])
    kv("snapshot", "verify", str(tmp_path / "torn"), code=7)
    kv("snapshot", "restore", str(tmp_path / "torn"), "--data-dir", str(tmp_path / "d"), code=7)

    with restored_cluster(kv, tmp_path / "a", tmp_path / "new") as new:
        endpoint_flags = ("--endpoints", ",".join(new.endpoints))
        assert kv("get", "color", *endpoint_flags) == "red"
        kv("put", "one", "again", "--level", "one", *endpoint_flags)
        assert kv.json("receipt", kept_receipt, *endpoint_flags)["state"] == "committed"
        assert kv.json("receipt", lost_receipt, *endpoint_flags, code=5)["reason"] == "lost"

        with Client(new.endpoints) as client:
            assert [event.id for event in client.events("orders", after="0")] == [first, second, third]
            reclaimed = client.consume("orders", "billing", "another", idle_s=0)
            assert [(event.id, event.deliveries) for event in reclaimed] == [(second, 2)]
            assert [event.id for event in client.consume("orders", "billing", "another")] == [third]
            assert client.publish("orders", {"n": "3"}) > third

        for _ in range(3):  # the epochs of the new directory overtake those of the old one
            new.restart("n1")
        kv("put", "one", "more", "--level", "one", *endpoint_flags)
        assert kv.json("receipt", lost_receipt, *endpoint_flags, code=5)["reason"] == "lost"
        kv("get", "color", "--revision", "1", *endpoint_flags, code=7)
        kv("snapshot", "restore", str(tmp_path / "a"), "--data-dir", str(new.topology.data_dir("n1")), code=7)


@pytest.mark.long
def test_surviving_member_becomes_a_cluster_that_others_join(
    steady_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = steady_cluster(3)
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    revision = kv.json("put", "color", "red", "--level", "all")["revision"]
    for name in ("n2", "n3"):
        cluster.kill(name)
    node = cluster.topology.node("n1")
    old_data_dir = cluster.topology.data_dir("n1")
    pending_receipt = kv("put", "mine", "pending", "--level", "one", "-o", "raw", "--endpoints", node.http).strip()

    recover = ["member", "recover", str(old_data_dir), "--name", "n1", "--data-dir", str(tmp_path / "n1")]
    joiners = ExtraNodes(tmp_path, STEADY)
    recover += ["--listen-peer", joiners.reserve_addresses("n1")]
    kv(*recover, "--yes", code=7)  # refused while the node runs
    cluster.kill("n1")
    kv(*recover, stdin="n\n", code=4)
    assert not (tmp_path / "n1").exists()
    kv(*recover, stdin="y\n")
    kv(*recover, "--yes", code=7)  # the directory is no longer empty

    try:
        joiners.start("n1")
        endpoint_flags = ("--endpoints", joiners.http["n1"])
        wait_for(lambda: kv.exit_code("get", "color", *endpoint_flags) == 0)
        assert kv("get", "color", *endpoint_flags) == "red"
        assert kv("get", "mine", *endpoint_flags) == "pending"
        receipt = kv.json("receipt", pending_receipt, "--wait", *endpoint_flags)
        assert receipt["state"] == "committed"
        assert receipt["revision"] > revision
        assert kv.json("put", "next", "x", *endpoint_flags)["revision"] > revision + REVISIONS_SKIPPED

        for name in ("n4", "n5"):
            kv("member", "add", name, joiners.reserve_addresses(name), *endpoint_flags)
            joiners.start(name, joiners.http["n1"])
            wait_for(lambda: kv.json("status", *endpoint_flags)["members"][-1]["voter"])
        assert kv.json("put", "color", "blue", "--level", "all", *endpoint_flags)["acked"] == 3

        # A returning member of the lost cluster is not accepted.
        cluster.start("n2")
        assert [member["name"] for member in kv.json("status", *endpoint_flags)["members"]] == ["n1", "n4", "n5"]
        assert kv("get", "color", *endpoint_flags) == "blue"
    finally:
        joiners.stop()


@pytest.mark.long
def test_nodes_make_scheduled_backups(steady_cluster: ClusterFactory, tmp_path: Path) -> None:
    target = tmp_path / "backups"
    env = {"KV_BACKUP_DIR": str(target), "KV_BACKUP_EVERY_S": "1", "KV_BACKUP_KEEP": "2"}
    cluster = steady_cluster(3, env=env)
    (target / "mine").write_text("precious")
    with Client(cluster.endpoints) as client:

        def old_backups_are_pruned() -> bool:
            client.put(b"k", b"v")
            names = [path.name for path in target.iterdir() if path.suffix == ".kvsnap"]
            revisions = [int(path.name.split("-")[-2]) for path in target.iterdir() if path.suffix == ".kvsnap"]
            return len(names) >= 6 and min(revisions) > 20

        wait_for(old_backups_are_pruned)
    cluster.down()

    left = sorted(path.name for path in target.iterdir())
    assert "mine" in left
    for name in ("n1", "n2", "n3"):
        node_backups = [target / each for each in left if f"-{name}-" in each]
        assert 1 <= len(node_backups) <= 2
        for path in node_backups:
            assert path.suffix == ".kvsnap"
            assert verify(OsDisk(), str(path))[0].keys == 1


def test_failed_backup_raises_an_alarm(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("not a directory")
    cluster = kv_cluster(1, env={"KV_BACKUP_DIR": str(tmp_path / "file" / "backups"), "KV_BACKUP_EVERY_S": "1"})
    with Client(cluster.endpoints) as client:
        wait_for(lambda: [alarm["code"] for alarm in client.cluster_document()["alarms"]] == ["backup_failed"])

        (tmp_path / "file").unlink()
        wait_for(lambda: client.cluster_document()["alarms"] == [])
    assert [path.suffix for path in (tmp_path / "file" / "backups").iterdir()] == [".kvsnap"]
