"""A snapshot is damaged while its node runs. The first use of the file must lead to an alarm and to a new snapshot."""

from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.errors import CorruptData
from kvstore.node.snapshots import snapshot_repair
from kvstore.raft.progress import SnapshotTransfer
from kvstore.storage.snapshots import check_snapshot
from kvstore.testing import SimCluster
from kvstore.testing.cluster import DATA_DIR, silence_logs
from kvstore.testing.disk import SimDisk
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import NODES, QUORUM, alarms, others, value, write
from tests.support.store.vaults import vault


def append_byte(disk, path):
    with closing(disk.open(path)) as file:
        file.pwrite(b"x", file.size())


DAMAGE = {
    "missing": SimDisk.remove,
    "empty": lambda disk, path: disk.cut(path, 0),
    "truncated": lambda disk, path: disk.cut(path, len(disk.read(path)) // 2),
    "grown": append_byte,
    "flipped magic": lambda disk, path: disk.flip(path, 6),  # an encrypted file then looks like a plain one
    "flipped header": lambda disk, path: disk.flip(path, 20),
    "flipped frame": lambda disk, path: disk.flip(path, len(disk.read(path)) // 2),
}


@pytest.fixture(params=[0, 1], ids=["plain", "encrypted"])
def cluster(request):
    """One follower is down, and needs the leader's snapshot, which is up to date."""
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster.vaults = {name: vault(1, active=request.param) for name in NODES}
        cluster.start_all()
        cluster.run_for(2.0)

        cluster.kill(others(cluster.leader())[0])
        cluster.run_for(1.0)
        for number in range(8):
            write(cluster, cluster.leader(), b"%d" % number, b"v" * 2_000)
        take_backup(cluster)
        cluster.run_for(1.5)
        yield cluster


def take_backup(cluster):
    async def download(node):
        with closing(await node.backup(level=QUORUM, timeout_s=5.0)) as backup:
            return await backup.read(0)

    return cluster.run(cluster.call(cluster.leader(), download))


def damage_snapshot(cluster, kind):
    disk = cluster.disks[cluster.leader()]
    (name,) = disk.list(f"{DATA_DIR}/snapshots")
    DAMAGE[kind](disk, f"{DATA_DIR}/snapshots/{name}")


def assert_repaired(cluster, name):
    assert alarms(cluster, name) == {("snapshot_damaged", name)}
    cluster.kill(name)
    cluster.start(name)
    cluster.run_for(2.0)
    assert value(cluster, name, b"0") == b"v" * 2_000


@pytest.mark.parametrize("kind", long_except(DAMAGE, ["missing", "flipped magic"]))
def test_follower_catches_up_although_the_leaders_snapshot_is_damaged(cluster, kind):
    leader = cluster.leader()
    damage_snapshot(cluster, kind)

    cluster.start_all()
    cluster.run_for(3.0)

    assert cluster.converged()
    assert cluster.leader() == leader
    assert_repaired(cluster, leader)


@pytest.mark.parametrize("kind", long_except(DAMAGE, ["truncated", "flipped header"]))
def test_damaged_snapshot_is_not_used_as_a_backup(cluster, kind):
    damage_snapshot(cluster, kind)
    disk = SimDisk()
    disk.open("backup", create=True).pwrite(take_backup(cluster), 0)
    assert check_snapshot(disk, "backup", vault(1)).index == cluster.node(cluster.leader()).machine.applied_index
    assert_repaired(cluster, cluster.leader())


@pytest.mark.parametrize("kind", ["missing", "flipped frame"])
def test_snapshot_that_a_worker_cannot_load_is_replaced(cluster, kind):
    async def load(node):
        worker = object()
        try:
            return list(node.subscribe(worker).frames)
        finally:
            node.unsubscribe(worker)

    damage_snapshot(cluster, kind)
    with pytest.raises((CorruptData, OSError)):
        cluster.run(cluster.call(cluster.leader(), load))

    cluster.run_for(0.5)
    assert cluster.run(cluster.call(cluster.leader(), load))
    assert_repaired(cluster, cluster.leader())


def test_repair_waits_for_disk_space_and_its_alarm_ends_some_time_later(cluster, monkeypatch):
    monkeypatch.setattr(snapshot_repair, "ALARM_AFTER_REPAIR_S", 1.0)
    leader = cluster.leader()
    damage_snapshot(cluster, "flipped frame")
    cluster.disks[leader].fill()

    cluster.start_all()
    cluster.run_for(4.0)
    (alarm,) = cluster.node(leader).alarms
    assert "cannot restart" in alarm.detail

    cluster.disks[leader].fill(1 << 30)
    cluster.run_for(10.0)
    assert cluster.converged()
    assert alarms(cluster, leader) == set()


def test_snapshot_that_is_known_to_be_damaged_is_not_sent_again(cluster, monkeypatch):
    monkeypatch.setattr(snapshot_repair.SnapshotRepair, "_try_to_replace", AsyncMock(return_value=False))
    transfer = Mock(wraps=SnapshotTransfer)
    monkeypatch.setattr("kvstore.raft.snapshot_sender.SnapshotTransfer", transfer)
    damage_snapshot(cluster, "flipped frame")

    cluster.start_all()
    cluster.run_for(5.0)
    assert transfer.call_count == 1


def test_verifying_an_intact_snapshot_reports_no_damage(cluster):
    take_backup(cluster)
    node = cluster.node(cluster.leader())
    assert (list(node.alarms), node.compaction.failed_total) == ([], 0)
