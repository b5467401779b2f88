"""A new snapshot that cannot be loaded replaces neither the previous one nor the log, and raises an alarm."""

from contextlib import closing
from unittest import mock

import pytest

from kvstore.errors import InternalError
from kvstore.state.machine import Machine
from kvstore.storage.snapshots import SnapshotWriter
from kvstore.testing import SimCluster
from kvstore.testing.cluster import DATA_DIR, silence_logs
from tests.support.store.sim_levels import QUORUM, alarms, value, write
from tests.support.store.vaults import vault

VALUE = b"violet" * 300


def with_frames(change):
    whole = Machine.snapshot
    return mock.patch.object(Machine, "snapshot", lambda self: (frame for frame in change(list(whole(self)))))


def with_changed_file():
    intact = SnapshotWriter._write
    return mock.patch.object(SnapshotWriter, "_write", lambda self, data: intact(self, data.replace(b"vio", b"bio")))


FAULTS = {
    "missing frame": lambda: with_frames(lambda frames: frames[:-1]),
    "changed value": lambda: with_frames(lambda frames: [each.replace(b"violet", b"violin") for each in frames]),
    "changed file": with_changed_file,
}


@pytest.fixture(params=[0, 1], ids=["plain", "encrypted"])
def cluster(request):
    silence_logs()
    with closing(SimCluster(["n1"], seed=1)) as cluster:
        cluster.vaults = {"n1": vault(1, active=request.param)}
        cluster.start_all()
        cluster.run_for(2.0)
        take_backup(cluster)
        yield cluster


def take_backup(cluster):
    cluster.run(cluster.call("n1", lambda node: node.backup(level=QUORUM, timeout_s=5.0))).close()


def write_while_snapshots_fail(cluster, fault):
    files = cluster.disks["n1"].list(f"{DATA_DIR}/snapshots")
    with FAULTS[fault]():
        for number in range(20):
            write(cluster, "n1", b"%d" % number, VALUE)
        with pytest.raises(InternalError, match="cannot be read back"):
            take_backup(cluster)
        cluster.run_for(2.0)

    assert cluster.disks["n1"].list(f"{DATA_DIR}/snapshots") == files
    assert alarms(cluster, "n1") == {("snapshot_failed", "n1")}


@pytest.mark.parametrize("fault", FAULTS)
def test_node_restarts_from_the_previous_snapshot_and_its_log(cluster, fault):
    write_while_snapshots_fail(cluster, fault)
    cluster.kill("n1")
    cluster.start("n1")
    cluster.run_for(2.0)
    assert [value(cluster, "n1", b"%d" % number) for number in range(20)] == [VALUE] * 20


def test_next_readable_snapshot_clears_the_alarm(cluster):
    write_while_snapshots_fail(cluster, "missing frame")
    take_backup(cluster)
    assert not alarms(cluster, "n1")
