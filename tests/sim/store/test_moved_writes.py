"""Reads wait for pending writes at level ONE that move to a new epoch, as they do after a disk was restored."""

import pytest

from kvstore.errors import KvError
from kvstore.testing.disk import KEPT
from tests.support.store.sim_levels import ALL, QUORUM, isolate, leader_and_followers, replace_disk, write, write_one


def restore_older_disk(cluster, name):
    """Restart `name`, isolated, on a copy of its disk from before an epoch that the cluster has applied."""
    copy = cluster.disks[name].after_crash(KEPT)
    for _ in range(50):  # so that the node needs a snapshot, and reads arrive while it catches up
        write(cluster, cluster.leader(), b"other", bytes(1_000))
    for _ in range(2):
        cluster.kill(name)
        cluster.start(name)
        cluster.run_for(0.5)
    write_one(cluster, name, b"between", b"v")
    cluster.run_for(0.5)
    isolate(cluster, name)
    replace_disk(cluster, name, copy)
    cluster.run_for(0.1)


@pytest.mark.parametrize(("level", "at_leader"), [(ALL, True), (ALL, False), (QUORUM, False)])
def test_read_that_began_before_the_move_sees_the_writes(cluster, monkeypatch, level, at_leader):
    monkeypatch.setattr("kvstore.limits.HINTS_BATCH_BYTES_MAX", 1)  # so that the handoff takes many round trips
    leader, restored, _ = leader_and_followers(cluster)
    restore_older_disk(cluster, restored)
    for number in range(20):
        write_one(cluster, restored, b"k", b"%d" % number)
    cluster.sync_s[restored] = 0.02
    cluster.network.heal_all()
    reader = leader if at_leader else restored  # at QUORUM a node waits only for its own writes
    reads = []
    for _ in range(100):
        reads.append(cluster.call(reader, lambda node: node.get(b"k", level=level, timeout_s=5)))
        cluster.run_for(0.01)
    cluster.run_for(2)
    records = [read.result().record for read in reads if not isinstance(read.exception(), KvError)]
    assert {record and record.value for record in records} == {b"19"}
