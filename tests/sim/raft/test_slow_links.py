"""Bulk data on a slow link slows writes but causes no election, and a returning member catches up."""

import asyncio
import random

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.node.node import Node
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.transport.messages import Return
from tests.support.store.sim_levels import (
    NODES,
    QUORUM,
    leader_and_followers,
    others,
    read,
    running,
    start_write,
    write,
)

BYTES_PER_S = 400_000
RANDOM_BYTES = random.Random(0).randbytes(4 << 20)  # does not compress


def incompressible_bytes(number, size):
    start = number * size % (len(RANDOM_BYTES) - size)
    return RANDOM_BYTES[start : start + size]


@pytest.fixture
def cluster():
    silence_logs()
    settings = RaftSettings(snapshot_log_bytes=100_000, log_keep_bytes=20_000)
    new_cluster = SimCluster(NODES, seed=1, settings=settings, segment_bytes=64 << 10)
    new_cluster.start_all()
    new_cluster.run_for(2.0)
    yield new_cluster
    new_cluster.close()


def slow_down(cluster, names=NODES):
    cluster.network.bytes_per_s.update(dict.fromkeys(names, BYTES_PER_S))


def election_counters(cluster):
    """Each node's count of role events.

    It rises when the node starts a pre-vote, steps down, or sees another leader.
    """
    return [running(cluster, name).trace.counts["role"] for name in NODES]


def write_bulk(cluster, via, size):
    count = 800_000 // size
    writes = [
        start_write(cluster, via, b"k%d" % number, incompressible_bytes(number, size=size), timeout_s=30.0)
        for number in range(count)
    ]
    cluster.run(asyncio.gather(*writes, return_exceptions=True))
    return [each.exception() for each in writes if each.exception()]


@pytest.mark.parametrize("size", [200_000, 8_000])
@pytest.mark.parametrize("via", [0, 1], ids=["leader", "follower"])
def test_bulk_writes_keep_the_leader(cluster, via, size):
    nodes = leader_and_followers(cluster)
    cluster.kill(nodes[2])  # so that the leader depends on the follower that forwards
    slow_down(cluster)
    before = [running(cluster, name).trace.counts["role"] for name in nodes[:2]]

    assert write_bulk(cluster, nodes[via], size) == []
    assert [running(cluster, name).trace.counts["role"] for name in nodes[:2]] == before


def test_bulk_writes_depose_the_leader_without_keepalives(cluster, monkeypatch):
    monkeypatch.setattr(limits, "KEEPALIVE_EVERY_BYTES", 1 << 30)
    slow_down(cluster)
    before = election_counters(cluster)

    write_bulk(cluster, cluster.leader(), size=200_000)
    assert election_counters(cluster) != before


def send_response(cluster, source, target, size):
    engine = running(cluster, source).engine
    response = Return(id=0, body=[incompressible_bytes(0, size=size)], error=None)
    cluster.processes[source].loop.call_soon(engine.send, target, response)


def test_a_large_response_to_a_follower_keeps_the_leader(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    slow_down(cluster)
    before = election_counters(cluster)

    send_response(cluster, leader, follower, size=500_000)
    cluster.run_for(2.0)
    assert election_counters(cluster) == before


def test_bulk_data_of_a_former_leader_prevents_no_election(cluster, monkeypatch):
    former = cluster.leader()
    engine = running(cluster, former).engine
    slow_down(cluster)
    monkeypatch.setattr(engine._elections, "run_pre_vote_if_due", engine._core.postpone_election)  # it never campaigns
    engine._core.resign()
    cluster.run_for(0.06)

    for name in others(former):
        send_response(cluster, former, name, size=1_000_000)
    cluster.run_for(1.5)
    assert cluster.leader() in others(former)


def test_keepalives_neither_confirm_reads_nor_reduce_staleness(cluster):
    leader = cluster.leader()
    slow_down(cluster)
    start_write(cluster, leader, b"k", incompressible_bytes(0, size=600_000), timeout_s=30.0)
    cluster.run_for(0.1)

    with pytest.raises(DeadlineExceeded):
        read(cluster, leader, b"other", QUORUM, timeout_s=1.0)
    assert cluster.leader() == leader
    assert all(running(cluster, name).engine.staleness_s() > 1.0 for name in NODES)


def test_member_is_reachable_while_its_response_waits_behind_entries(cluster):
    leader, _, frozen = leader_and_followers(cluster)
    slow_down(cluster)
    start_write(cluster, leader, b"k", incompressible_bytes(0, size=600_000), timeout_s=30.0)
    cluster.run_for(0.1)

    cluster.pause(frozen)
    view = cluster.run(cluster.call(leader, Node.cluster))
    assert [member.name for member in view.members if not member.reachable] == [frozen]


def rejoin_lagging_member(cluster):
    """Let a follower rejoin and catch up on 600 kB of data, over a link that needs more than a second to carry it."""
    leader, member, _ = leader_and_followers(cluster)
    cluster.kill(member)
    for number in range(20):
        write(cluster, leader, b"k%d" % number, incompressible_bytes(number, size=30_000))
    cluster.run_for(1.5)

    slow_down(cluster, [leader])
    cluster.start(member)
    return leader, member


def write_steadily(cluster, leader, seconds):
    """Overwrites a key at a quarter of the link's bandwidth.

    That is half of the bandwidth available to each of two followers.
    """
    for number in range(int(seconds * 10)):
        start_write(cluster, leader, b"hot", incompressible_bytes(number, size=10_000), timeout_s=30.0)
        cluster.run_for(0.1)


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_CHUNK_BYTES", 16 << 10)


def catch_up_progress(cluster, member, via):
    view = cluster.run(cluster.call(via, Node.cluster))
    return next(each.catch_up for each in view.members if each.name == member)


@pytest.mark.usefixtures("small_chunks")
def test_returning_member_needs_one_snapshot_under_steady_writes(cluster):
    leader, member = rejoin_lagging_member(cluster)
    write_steadily(cluster, leader, seconds=1.0)
    early = catch_up_progress(cluster, member, via=others(leader, member)[0])
    write_steadily(cluster, leader, seconds=0.3)
    later = catch_up_progress(cluster, member, via=leader)
    assert 0 < early["snapshot_received_bytes"] < later["snapshot_received_bytes"] < later["snapshot_bytes"]

    write_steadily(cluster, leader, seconds=9.0)
    node = running(cluster, leader)
    assert node.trace.counts["snapshot_sending"] == 1
    assert node.engine.applied_index - running(cluster, member).engine.applied_index < 3
    assert catch_up_progress(cluster, member, via=leader) is None


@pytest.mark.long
@pytest.mark.usefixtures("small_chunks")
def test_member_that_cannot_catch_up_is_reported_with_its_snapshot_count(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.raft.compaction.CATCH_UP_LOG_SNAPSHOT_INTERVALS", -100)  # no log is kept
    leader, member = rejoin_lagging_member(cluster)
    write_steadily(cluster, leader, seconds=6.0)
    assert running(cluster, leader).engine.backlogs()[member].snapshots_installed >= 1


@pytest.mark.usefixtures("small_chunks")
def test_the_log_for_a_frozen_member_is_kept_within_a_bound(cluster):
    leader, member = rejoin_lagging_member(cluster)
    cluster.run_for(0.7)
    node = running(cluster, leader)
    bound_bytes = node.engine.backlogs()[member].snapshot_bytes + 4 * cluster.settings.snapshot_log_bytes

    cluster.pause(member)
    cluster.network.bytes_per_s.clear()
    log_sizes = []
    for _ in range(36):
        write(cluster, leader, b"k", bytes(50_000), timeout_s=5.0)  # compresses, so the snapshot does not grow
        cluster.run_for(0.1)
        log_sizes.append(node._journal.bytes_since(0))

    assert bound_bytes * 0.8 < max(log_sizes) < bound_bytes * 1.5
    assert node._journal.bytes_since(0) < bound_bytes / 3


@pytest.mark.usefixtures("small_chunks")
def test_snapshot_for_a_dead_member_is_closed(cluster):
    leader, member = rejoin_lagging_member(cluster)
    cluster.run_for(0.7)
    engine = running(cluster, leader).engine
    assert member in engine.backlogs()

    cluster.kill(member)
    cluster.run_for(0.5)
    assert engine.backlogs() == {}
