"""Disk space is returned after deletes and a compaction of the history, without further writes."""

import random

import pytest

from kvstore.model import commands
from tests.support.long_cases import long_after
from tests.support.store.sim_levels import NODES, ONE, running, write


def used_bytes(cluster):
    return [disk.capacity_bytes - disk.free_bytes("") for disk in cluster.disks.values()]


def snapshots_taken(cluster):
    return [running(cluster, name).compaction.taken_total for name in NODES]


def fill(cluster, keys=40):
    rng = random.Random(0)
    for number in range(keys):
        write(cluster, "n1", b"k%03d" % number, rng.randbytes(2_000))
    cluster.run_for(2.0)


def delete_and_compact(cluster, end):
    async def request(node):
        await node.write(commands.delete_range(b"k", end), timeout_s=2.0)
        await node.write(commands.compact(node.machine.revision), timeout_s=2.0)

    cluster.run(cluster.call("n1", request))
    cluster.run_for(4.0)


@pytest.mark.parametrize("restart", long_after(1, [False, True]))
def test_every_member_returns_the_space_of_deleted_keys(cluster, restart):
    empty_bytes = max(used_bytes(cluster))
    fill(cluster)
    if restart:
        cluster.kill("n2")
        cluster.start("n2")
        cluster.run_for(2.0)
    assert min(used_bytes(cluster)) > empty_bytes + 75_000

    delete_and_compact(cluster, end=None)
    assert max(used_bytes(cluster)) < empty_bytes + 20_000

    taken = snapshots_taken(cluster)
    cluster.run_for(10.0)
    assert snapshots_taken(cluster) == taken


def test_deleting_a_small_share_causes_no_snapshot(cluster):
    fill(cluster)
    for name in NODES:
        cluster.run(cluster.call(name, lambda node: node.backups.take(ONE, 5.0))).close()

    taken = snapshots_taken(cluster)
    delete_and_compact(cluster, b"k001")
    assert snapshots_taken(cluster) == taken
