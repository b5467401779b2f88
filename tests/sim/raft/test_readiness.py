"""Readiness of a node after a restart."""

import pytest

from tests.support.store.sim_levels import NODES, leader_and_followers, running, write


def revision_when_ready(cluster, name):
    for _ in range(20_000):
        node = cluster.node(name)
        if node is not None and node.ready() is None:
            return node.machine.revision
        cluster.run_for(0.0005)
    pytest.fail(f"{name} does not become ready")


@pytest.mark.parametrize("missed", [10, 150], ids=["entries", "snapshot"])
def test_restarted_node_is_ready_only_after_catching_up(cluster, missed):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.kill(follower)
    for number in range(missed):
        revision = write(cluster, leader, b"key/%d" % number, bytes(100)).revision

    cluster.start(follower)
    assert revision_when_ready(cluster, follower) == revision
    assert running(cluster, follower).compaction.installed_total == (missed > 10)


def test_every_node_catches_up_before_ready_after_full_restart(cluster):
    revision = write(cluster, "n1", b"key", b"1").revision
    for name in NODES:
        cluster.kill(name)
    cluster.start_all()
    assert [revision_when_ready(cluster, name) for name in NODES] == [revision] * 3
