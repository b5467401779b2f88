"""What a node reports when it has lost its leader: removed, or merely cut off."""

import pytest

from kvstore.errors import NotAVoter
from tests.support.store.sim_levels import (
    ALL,
    alarms,
    heal,
    isolate,
    leader_and_followers,
    running,
    value,
    write,
    write_one,
)


def check_removal(cluster, name):
    cluster.run_for(3.0)
    cluster.run(cluster.call(name, lambda node: node.removal.check()))


def test_removed_member_reports_removal_until_added_again(cluster):
    leader, removed, _ = leader_and_followers(cluster)
    cluster.run(cluster.call(leader, lambda node: node.remove_member(removed, force=False, timeout_s=5)))
    check_removal(cluster, removed)
    assert running(cluster, removed).ready() == f"{removed} was removed from the cluster"
    assert alarms(cluster, removed) == {("removed", removed)}
    with pytest.raises(NotAVoter, match="was removed"):
        write(cluster, removed, b"key", b"1")

    cluster.run(cluster.call(leader, lambda node: node.add_member(removed, f"{removed}:8481", timeout_s=5)))
    check_removal(cluster, removed)
    cluster.run_for(3.0)
    assert running(cluster, removed).ready() is None
    assert write(cluster, leader, b"key", b"1", ALL).acked == 3


def test_member_that_is_added_again_hands_off_its_writes_but_undoes_no_later_one(cluster):
    leader, removed, _ = leader_and_followers(cluster)
    isolate(cluster, removed)
    cluster.run_for(2.0)
    for key in (b"kept", b"replaced"):
        write_one(cluster, removed, key, b"old")
    cluster.run_for(1.0)  # more than the clocks differ

    cluster.run(cluster.call(leader, lambda node: node.remove_member(removed, force=True, timeout_s=5)))
    write(cluster, leader, b"replaced", b"new")
    heal(cluster)
    assert value(cluster, leader, b"kept", ALL) is None

    cluster.run(cluster.call(leader, lambda node: node.add_member(removed, f"{removed}:8481", timeout_s=5)))
    cluster.run_for(3.0)
    assert [value(cluster, leader, key, ALL) for key in (b"kept", b"replaced")] == [b"old", b"new"]


def test_isolated_member_reports_neither_removal_nor_leader_change(cluster):
    _, follower, _ = leader_and_followers(cluster)
    node = running(cluster, follower)
    changes = node.engine.leader_changes_total

    isolate(cluster, follower)
    check_removal(cluster, follower)
    assert node.engine.leader is None

    heal(cluster, seconds=10.0)
    assert node.ready() is None
    assert node.engine.leader_changes_total == changes
