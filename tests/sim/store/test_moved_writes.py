"""After a disk was restored, pending writes at level ONE move to a new epoch. None is lost, and reads wait for them."""

import pytest

from kvstore.errors import KvError
from kvstore.node.hinted.hints import HintLog
from kvstore.testing.disk import KEPT
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import (
    ALL,
    QUORUM,
    heal,
    isolate,
    leader_and_followers,
    read,
    replace_disk,
    write,
    write_one,
)


def restore_older_disk(cluster, name, starts=2):
    """Restart `name`, isolated, on a copy of its disk from before an epoch that the cluster has applied."""
    copy = cluster.disks[name].after_crash(KEPT)
    for _ in range(50):  # so that the node needs a snapshot, and reads arrive while it catches up
        write(cluster, cluster.leader(), b"other", bytes(1_000))

    for _ in range(starts):
        cluster.kill(name)
        cluster.start(name)
        cluster.run_for(0.5)
    write_one(cluster, name, b"between", b"v")
    cluster.run_for(0.5)

    isolate(cluster, name)
    replace_disk(cluster, name, copy)
    cluster.run_for(0.1)


def restart(cluster, name):
    cluster.kill(name)
    cluster.start(name)
    cluster.run_for(0.1)


@pytest.mark.parametrize("discarded_starts", long_except([1, 2, 5], [2]))
def test_restored_node_that_restarts_again_applies_each_write_once_and_in_order(cluster, discarded_starts):
    leader, restored, _ = leader_and_followers(cluster)
    restore_older_disk(cluster, restored, discarded_starts)
    keys = [b"a", b"b", b"c"]
    for key in keys:
        write_one(cluster, restored, key, b"v")
        restart(cluster, restored)

    heal(cluster)

    records = [read(cluster, leader, key, ALL).record for key in keys]
    assert [record and record.version for record in records] == [1, 1, 1]
    assert records[0].mod_revision < records[1].mod_revision < records[2].mod_revision


def test_restored_node_that_stops_between_its_snapshot_and_the_move_loses_nothing(cluster, monkeypatch):
    leader, restored, _ = leader_and_followers(cluster)
    restore_older_disk(cluster, restored)
    write_one(cluster, restored, b"k", b"v")

    with monkeypatch.context() as patch:
        patch.setattr(HintLog, "settle", lambda *_: None)
        patch.setattr(HintLog, "batch", lambda *_, **__: [])
        for _ in range(100):  # so that a snapshot has the epoch of the discarded directory
            write(cluster, leader, b"other", bytes(1_000))
        heal(cluster)

    restart(cluster, restored)
    heal(cluster)
    assert read(cluster, leader, b"k", ALL).record.version == 1


@pytest.mark.parametrize(
    ("level", "at_leader"), long_except([(ALL, True), (ALL, False), (QUORUM, False)], [(ALL, False), (QUORUM, False)])
)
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
