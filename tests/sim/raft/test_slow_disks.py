"""Slow disks make writes slow, and nothing else: the cluster keeps its leader, and reads do not wait for syncs."""

from contextlib import closing

import pytest

from kvstore import limits
from kvstore.testing.cluster import SIM_SEGMENT_BYTES, NodeFailed, SimCluster
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import ALL, NODES, ONE, QUORUM, others, running, start_write, value, write


def slow_down(cluster, sync_s, names=NODES):
    cluster.sync_s.update(dict.fromkeys(names, sync_s))


@pytest.mark.parametrize("level", [ONE, QUORUM, ALL])
@pytest.mark.parametrize("sync_s", long_except([0.1, 0.35, 1.0], default=[0.35]))
def test_slow_disks_cause_no_election_during_writes(cluster, sync_s, level):
    elections = cluster.invariants.elections_total
    slow_down(cluster, sync_s)

    write(cluster, cluster.leader(), b"k", b"first", timeout_s=10.0)
    for number in range(15):
        write(cluster, NODES[number % 3], b"k", b"%d" % number, level, timeout_s=8 * sync_s + 1)
    assert cluster.invariants.elections_total == elections


@pytest.mark.parametrize("sync_s", [0.35, 1.0])
def test_a_leader_is_elected_on_slow_disks(cluster, sync_s):
    slow_down(cluster, sync_s)
    former = cluster.leader()
    term = running(cluster, former).engine.term

    cluster.kill(former)
    cluster.run_for(8 * sync_s + 1)
    write(cluster, others(former)[0], b"k", b"v", timeout_s=8 * sync_s)
    assert running(cluster, cluster.leader()).engine.term <= term + 2


@pytest.mark.parametrize(
    ("size", "slow_count"), long_except([(3, 1), (3, 2), (5, 2), (5, 4), (7, 6)], default=[(3, 1), (3, 2), (5, 4)])
)
@pytest.mark.parametrize("sync_s", long_except([0.7, 5.5], default=[0.7]))
def test_slow_followers_only_make_a_failover_slower(size, slow_count, sync_s):
    with closing(SimCluster([f"n{number}" for number in range(size)], seed=1)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        former = cluster.leader()
        slow_down(cluster, sync_s, [name for name in cluster.names if name != former][:slow_count])

        cluster.kill(former)
        cluster.run_for(2 * sync_s + 1)
        assert cluster.leader() is not None
        write(cluster, cluster.leader(), b"k", b"v", timeout_s=3 * sync_s)


@pytest.mark.parametrize("sync_s", [0.7, 2.0])
def test_rival_candidates_wait_for_the_votes_of_slow_disks(sync_s):
    """Three of five can become candidates before the first has synced its term, and are enough for a new pre-vote."""
    with closing(SimCluster([f"n{number}" for number in range(5)], seed=1)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        slow_down(cluster, sync_s, cluster.names)

        running(cluster, cluster.leader()).engine.step_down_for("an unreachable successor")
        cluster.run_for(2 * sync_s + 1)
        assert cluster.leader() is not None


def test_nodes_stay_ready_during_an_election_on_slow_disks(cluster):
    former = cluster.leader()
    slow_down(cluster, sync_s=1.2)

    cluster.kill(former)
    for _ in range(30):
        cluster.run_for(0.1)
        assert [running(cluster, name).ready() for name in others(former)] == [None, None]


def test_transfer_does_not_wait_for_the_hung_disk_of_the_leader(cluster):
    leader = cluster.leader()
    target, _ = others(leader)
    cluster.hang_disk(leader, seconds=30.0)
    write(cluster, leader, b"k", b"v")

    cluster.run(cluster.call(leader, lambda node: node.transfer_leader(target, timeout_s=0.2)))
    assert cluster.leader() == target
    write(cluster, target, b"k", b"new", timeout_s=0.2)


def test_transfer_succeeds_on_slow_disks(cluster):
    leader = cluster.leader()
    target, _ = others(leader)
    slow_down(cluster, sync_s=0.7)
    write(cluster, leader, b"k", b"v")

    cluster.run(cluster.call(leader, lambda node: node.membership.transfer(target, timeout_s=5.0)))
    cluster.run_for(1.0)
    assert cluster.leader() == target


def test_follower_with_a_hung_disk_is_not_blocked_by_a_snapshot(cluster):
    leader = cluster.leader()
    hung, other = others(leader)
    cluster.hang_disk(hung, seconds=12.0)
    write(cluster, leader, b"k", b"v")
    cluster.run_for(0.1)

    # It misses so many writes that it needs a snapshot.
    cluster.partition([hung], [leader, other])
    cluster.run_for(6.0)
    for _ in range(40):
        write(cluster, leader, b"k", bytes(1_000))

    cluster.network.heal_all()
    cluster.run_for(4.0)
    assert running(cluster, leader).trace.counts["snapshot_refused"]
    assert cluster.processes[hung].loop.blocked_until < cluster.time.now

    cluster.run_for(3.0 + limits.SNAPSHOT_RETRY_S_MIN)
    write(cluster, hung, b"k", b"v", ALL)


def test_replies_that_wait_for_a_hung_disk_are_bounded(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.raft.context.HELD_MESSAGES_MAX", 10)
    former = cluster.leader()
    cluster.hang_disk(former, seconds=7.0)

    write(cluster, former, b"k", b"v")
    cluster.run_for(6.0)
    assert len(running(cluster, former).engine._context.held) == 10

    cluster.run_for(2.0)
    write(cluster, former, b"k", b"v", ALL)


def test_a_leader_with_a_fast_disk_keeps_followers_with_slow_ones(cluster):
    slow_down(cluster, sync_s=0.5, names=others(cluster.leader()))
    start_write(cluster, cluster.leader(), b"k", b"first")
    cluster.run_for(5.0)

    elections = cluster.invariants.elections_total
    for number in range(10):
        write(cluster, NODES[number % 3], b"k", b"v", timeout_s=5.0)
    assert cluster.invariants.elections_total == elections


@pytest.mark.parametrize("level", [ONE, QUORUM])
def test_a_read_does_not_wait_for_the_sync_of_a_write(cluster, level):
    slow_down(cluster, sync_s=0.35)
    for name in NODES:
        write(cluster, name, b"k", b"old", level, timeout_s=5.0)
    cluster.run_for(3.0)

    pending = start_write(cluster, cluster.leader(), b"k", b"new", level)
    cluster.run_for(0.05)
    assert value(cluster, cluster.leader(), b"k", timeout_s=0.1) == b"old"
    assert not pending.done()


def test_failover_is_fast_again_as_soon_as_the_disks_recover(cluster):
    slow_down(cluster, sync_s=1.0)
    write(cluster, "n1", b"k", b"slow", ALL, timeout_s=10.0)

    slow_down(cluster, sync_s=0.0)
    cluster.run_for(1.0)

    former = cluster.leader()
    cluster.power_off(former)
    cluster.run_for(1.2)
    assert cluster.leader() in others(former)


@pytest.mark.parametrize("level", [ONE, QUORUM, ALL])
def test_new_segments_never_block_the_leader(cluster, level):
    leader = cluster.leader()
    journal = cluster.monitors[leader].journal
    loop = cluster.processes[leader].loop
    cluster.run_for(1.0)
    slow_down(cluster, sync_s=0.8, names=[leader])

    began_s = cluster.time.now
    first_segment = journal.segments[-1].sequence
    while journal.segments[-1].sequence < first_segment + 2:
        write(cluster, leader, b"k", bytes(SIM_SEGMENT_BYTES // 8), level, timeout_s=10.0)
        cluster.run_for(0.5)

    assert loop.blocked_until <= began_s
    assert cluster.leader() == leader


def test_a_vote_on_a_hung_disk_neither_blocks_the_node_nor_counts(cluster):
    leader = cluster.leader()
    hung, _ = others(leader)
    write(cluster, leader, b"k", b"v", ALL)

    cluster.hang_disk(hung, seconds=3.0)
    cluster.kill(leader)
    cluster.run_for(2.0)
    assert not cluster.monitors[hung].journal.is_term_durable
    assert cluster.processes[hung].loop.blocked_until < cluster.time.now
    assert not any(running(cluster, name).engine.leads for name in others(leader))

    cluster.run_for(6.0)
    write(cluster, hung, b"k", b"v", timeout_s=5.0)


def test_simulator_notices_a_sync_on_the_event_loop_of_a_leader(cluster):
    leader = cluster.leader()
    cluster.processes[leader].loop.call_soon(cluster.disks[leader].sync_dir, "/")
    with pytest.raises(NodeFailed, match="synced on its event loop"):
        cluster.run_for(0.1)
    cluster.error = None  # it was expected
