"""The final checks of a run begin only when the members can no longer change."""

from contextlib import closing

import pytest

from kvjepsen.simulator.procedures.members import MemberChanges
from kvstore.errors import DeadlineExceeded
from tests.support.store.sim_levels import leader_and_followers, run_until, running, three_nodes


def test_members_are_not_settled_while_the_leader_executes_a_removal_that_has_timed_out():
    with closing(three_nodes()) as cluster:
        leader, removed, slow = leader_and_followers(cluster)
        changes = MemberChanges(cluster, cluster.start)
        cluster.hang_disk(slow, 1.0)  # the leader tests the disks of the remaining voters

        with pytest.raises(DeadlineExceeded):
            cluster.run(cluster.call(removed, lambda node: node.membership.remove(removed, timeout_s=0.2)))
        assert removed in running(cluster, leader).engine.configuration.names

        run_until(cluster, changes.settle)
        assert removed not in running(cluster, leader).engine.configuration.names
