"""A simulated sync lasts as long as its bytes need, and the syncs of one host share its disk."""

import random
from contextlib import closing

import pytest

from kvstore.raft.context import RaftSettings
from kvstore.testing.cluster import SimCluster
from tests.support.store.sim_levels import write

BYTES_PER_S = 100_000


@pytest.fixture
def single_node():
    with closing(SimCluster(["n1"], settings=RaftSettings(), segment_bytes=1 << 18)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        cluster.disk_bytes_per_s["n1"] = BYTES_PER_S
        yield cluster


def write_duration_s(cluster, size):
    began_s = cluster.time.now
    write(cluster, "n1", b"k", random.Random(0).randbytes(size), timeout_s=5.0)
    return cluster.time.now - began_s


def test_a_write_waits_for_its_bytes_while_the_event_loop_runs(single_node):
    loop = single_node.processes["n1"].loop
    assert write_duration_s(single_node, size=10) < 0.05

    for _ in range(2):  # after a quick sync, and after a slow one
        began_s = single_node.time.now
        assert 0.5 <= write_duration_s(single_node, BYTES_PER_S // 2) < 0.6
        assert loop.blocked_until < began_s + 0.1


@pytest.mark.parametrize("syncs", [1, 10])
def test_the_journal_waits_for_one_sync_of_another_thread(single_node, syncs):
    def write_file():
        file = single_node.disks["n1"].open("large", create=True)
        for _ in range(syncs):
            file.pwrite(bytes(BYTES_PER_S // syncs), file.size())
            file.sync()

    single_node._offload(single_node.processes["n1"].loop, write_file)
    single_node.run_for(0.01)

    assert write_duration_s(single_node, size=10) == pytest.approx(1 / syncs, abs=0.03)
