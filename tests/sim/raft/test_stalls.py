"""A node does not mistake its own stall for silence of its peers, nor a hung member for a live one."""

import pytest

from kvstore.errors import MembershipRefused
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import NODES, leader_and_followers, others, running, write


def role_changes(cluster):
    return [running(cluster, name).trace.counts["role"] for name in NODES]


def stall(cluster, names, seconds):
    """Simulate one long iteration of these nodes' event loops.

    Afterwards, overdue timers run before messages are read, as in uvloop.
    """
    for name in names:
        cluster.pause(name)
    cluster.run_for(seconds)

    for name in names:
        deferred = cluster.processes[name].loop._deferred
        deferred.sort(key=lambda call: getattr(call.callback, "__name__", "") == "deliver")  # messages come last
        cluster.resume(name)


@pytest.mark.parametrize("seconds", long_except([0.32, 0.4, 0.5, 0.52, 2.0], default=[0.32, 0.52, 2.0]))
def test_stalled_follower_reads_queued_heartbeats_before_timing_out(cluster, seconds):
    before = role_changes(cluster)
    for follower in others(cluster.leader()) * 3:
        stall(cluster, [follower], seconds)
        cluster.run_for(0.5)
    assert role_changes(cluster) == before


def test_a_stall_of_all_nodes_together_keeps_the_leader(cluster):
    before = role_changes(cluster)
    stall(cluster, NODES, seconds=2.0)
    cluster.run_for(1.0)
    assert role_changes(cluster) == before


def test_repeatedly_stalling_leader_still_detects_isolation(cluster):
    leader = cluster.leader()
    cluster.partition([leader], others(leader))

    for _ in range(8):
        stall(cluster, [leader], seconds=0.2)
        cluster.run_for(0.001)
    assert not running(cluster, leader).engine.leads


@pytest.mark.parametrize("force", [False, True], ids=["plain", "forced"])
@pytest.mark.parametrize("hung_for_s", [0.0, 0.25])
def test_a_removal_is_refused_just_after_another_member_has_hung(cluster, hung_for_s, force):
    leader, hung, healthy = leader_and_followers(cluster)
    cluster.pause(hung)
    cluster.run_for(hung_for_s)

    with pytest.raises(MembershipRefused, match=f"{hung} is unhealthy .it cannot be reached"):
        cluster.run(cluster.call(leader, lambda node: node.membership.remove(healthy, timeout_s=5.0, force=force)))
    write(cluster, leader, b"k", b"v")


def test_a_removal_is_refused_if_another_member_hangs_during_the_retirement(cluster):
    leader, hung, healthy = leader_and_followers(cluster)
    retirement = running(cluster, leader).membership._retirement
    retire = retirement.retire

    async def hang_and_retire(name, at):
        cluster.pause(hung)
        return await retire(name, at)

    retirement.retire = hang_and_retire
    with pytest.raises(MembershipRefused, match=f"{hung} is unhealthy .it cannot be reached"):
        cluster.run(cluster.call(leader, lambda node: node.membership.remove(healthy, timeout_s=5.0)))
    write(cluster, leader, b"k", b"v")
