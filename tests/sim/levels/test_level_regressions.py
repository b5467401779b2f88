"""Regression tests for bugs found in code review, each with the schedule that triggers it."""

import asyncio

import pytest

from kvstore.errors import DeadlineExceeded, Divergence, IdempotencyConflict, KvError, NotAVoter
from kvstore.model import commands, steps, transactions, txn_steps
from kvstore.model.primitives import Stamp
from kvstore.node import peer_api
from kvstore.node.hinted.retirement import RETIREMENT_TIMEOUT_S
from kvstore.testing import NodeFailed, SimCluster
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    QUORUM,
    heal,
    isolate,
    leader_and_followers,
    read,
    receipt,
    running,
    value,
    write,
    write_one,
)


def test_reusing_idempotency_key_of_a_superseded_write_is_a_conflict(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    isolate(cluster, near)
    late = write_one(cluster, near, b"k", b"red", idempotency_token=b"X")
    cluster.run_for(1.0)
    write(cluster, leader, b"k", b"blue")
    heal(cluster)
    assert receipt(cluster, leader, late).state == "superseded"

    with pytest.raises(IdempotencyConflict) as refused:
        write(cluster, leader, b"k", b"red", idempotency_token=b"X")
    assert refused.value.outcome == "not_applied"
    assert value(cluster, leader, b"k") == b"blue"


def test_retried_write_does_not_hide_a_newer_value(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    write_one(cluster, near, b"k", b"a", idempotency_token=b"X")
    cluster.run_for(1.0)
    write(cluster, leader, b"k", b"b", ALL)

    isolate(cluster, near)
    write_one(cluster, near, b"k", b"a", idempotency_token=b"X")
    assert value(cluster, near, b"k", ONE) == b"b"

    heal(cluster)
    assert [value(cluster, name, b"k", ONE) for name in NODES] == [b"b"] * 3


def test_stamp_from_a_forwarded_write_orders_a_later_level_one_write_after_it(request) -> None:
    cluster = SimCluster(NODES, seed=1)
    request.addfinalizer(cluster.close)
    cluster._wall_offsets_ms.update(n1=0, n2=400, n3=0)
    cluster.start_all()
    cluster.run_for(2.0)

    while cluster.leader() != "n2":
        leader = cluster.leader()
        assert leader is not None
        cluster.run(cluster.call(leader, lambda node: node.transfer_leader("n2", timeout_s=2.0)))
        cluster.run_for(0.3)
    isolate(cluster, "n3")

    async def put_at_quorum(node):
        await node.put(b"k", b"first", level=QUORUM, timeout_s=2.0)
        return node.stamp()

    stamp: Stamp = cluster.run(cluster.call("n1", put_at_quorum))
    cluster.run_for(0.05)

    async def put_at_one(node):
        node.observe_stamp(stamp)
        return await node.put(b"k", b"second", level=ONE, timeout_s=2.0)

    receipt_id = cluster.run(cluster.call("n3", put_at_one)).receipt

    heal(cluster)
    assert receipt(cluster, "n2", receipt_id).state == "committed"
    assert value(cluster, "n2", b"k") == b"second"


def test_acknowledged_level_one_writes_are_visible_after_a_crash(cluster) -> None:
    _, near, _ = leader_and_followers(cluster)
    write_one(cluster, near, b"a", b"1")
    cluster.run_for(0.2)
    isolate(cluster, near)
    write_one(cluster, near, b"b", b"2")

    cluster.kill(near)
    cluster.start(near)
    cluster.run_for(0.5)

    assert (value(cluster, near, b"a", ONE), value(cluster, near, b"b", ONE)) == (b"1", b"2")


def test_a_node_that_lost_its_disk_acknowledges_nothing(cluster) -> None:
    _, near, _ = leader_and_followers(cluster)
    cluster.wipe(near)
    cluster.wiped.clear()  # so that it starts as a founder, and not as a joining node
    cluster.start(near)
    cluster.run_for(5.0)

    with pytest.raises(NotAVoter, match="has not heard"):
        write(cluster, near, b"x", b"1", ONE)


def test_removed_member_refuses_reads_at_level_one(cluster) -> None:
    """The member does not learn of its removal, and later writes at ALL miss it, so its reads could be stale."""
    leader, near, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"old", ALL)

    cluster.run(cluster.call(leader, lambda node: node.remove_member(near, force=False, timeout_s=5.0)))
    write(cluster, leader, b"k", b"new", ALL)

    for _ in range(3):
        with pytest.raises(KvError):
            value(cluster, near, b"k", ONE)
        cluster.run_for(RETIREMENT_TIMEOUT_S)

    cluster.kill(near)
    cluster.start(near)
    cluster.run_for(2.0)
    with pytest.raises(KvError):
        value(cluster, near, b"k", ONE)


def test_a_node_without_its_hint_log_refuses_to_start(cluster) -> None:
    _, near, _ = leader_and_followers(cluster)
    isolate(cluster, near)
    write_one(cluster, near, b"x", b"1")
    cluster.kill(near)

    disk = cluster.disks[near]
    for name in disk.list("data/intents"):
        disk.remove(f"data/intents/{name}")

    cluster.start(near)
    with pytest.raises(NodeFailed, match="hint log is missing"):
        cluster.run_for(1.0)


def test_a_key_that_one_replica_has_lost_is_a_divergence(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v", ALL)
    running(cluster, near).machine.contents.records.remove(b"k")

    with pytest.raises(Divergence, match="different content"):
        read(cluster, leader, b"k", ALL)
    assert len(running(cluster, leader).alarms) == 1


def test_leadership_lost_during_hint_drain_leaves_no_queued_proposal(cluster) -> None:
    """The write goes to the next leader instead of timing out in a queue that is no longer served."""
    leader, near, _ = leader_and_followers(cluster)
    node = running(cluster, leader)
    drain = node._drains.drain_all_voters

    async def drain_slowly(at, *, read):
        voters = await drain(at, read=read)
        await asyncio.sleep(1.0)
        return voters

    node._drains.drain_all_voters = drain_slowly
    write_all = cluster.call(leader, lambda each: each.put(b"k", b"v", level=ALL, timeout_s=5.0))
    cluster.run_for(0.1)
    cluster.run(cluster.call(leader, lambda each: each.transfer_leader(near, timeout_s=2.0)))

    began_s = cluster.time.now
    assert cluster.run(write_all).outcome == "committed"
    assert cluster.time.now - began_s < 2.5
    assert len(node._proposals) == 0


def test_refused_hint_drain_is_retried_after_a_pause(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    requests = 0

    async def refuse(_peer, _body):
        nonlocal requests
        requests += 1
        raise NotAVoter("not today")

    running(cluster, near)._calls.serve(peer_api.DRAIN, refuse)

    with pytest.raises(KvError) as refused:
        write(cluster, leader, b"k", b"v", ALL, timeout_s=4.0)
    assert refused.value.outcome == "not_applied"
    assert refused.value.missing == (near,)
    assert requests < 100


def test_brief_leader_with_fast_clock_forgets_no_idempotency_key(request) -> None:
    cluster = SimCluster(NODES, seed=1)
    request.addfinalizer(cluster.close)
    cluster._wall_offsets_ms.update(n1=3_600_000, n2=0, n3=0)
    cluster.start_all()
    cluster.run_for(5.0)
    leader = cluster.leader()
    assert leader in ("n2", "n3"), "it handed over before it stamped anything"

    first = write(cluster, "n2", b"k", b"v", idempotency_token=b"KEY")
    follower = "n3" if leader == "n2" else "n2"
    cluster.run(cluster.call(leader, lambda node: node.transfer_leader("n1", timeout_s=2.0)))
    cluster.run_for(3.0)

    retried = write(cluster, follower, b"k", b"v", idempotency_token=b"KEY")
    assert (retried.revision, retried.version) == (first.revision, 1)
    n2 = running(cluster, "n2")
    assert n2.machine.last_stamp.ms < n2._clock._clock.wall_ms() + 1_000


def test_a_transfer_through_a_follower_reports_the_new_leader(cluster) -> None:
    """The former leader's response reaches the follower before any message of the successor."""
    _, follower, successor = leader_and_followers(cluster)
    cluster.network.block(successor, follower)

    transfer = cluster.call(follower, lambda node: node.transfer_leader(successor, timeout_s=2.0))
    cluster.run_for(0.1)
    assert cluster.leader() == successor

    cluster.network.heal_all()
    assert cluster.run(transfer).leader == successor


@pytest.mark.parametrize(
    "op",
    [
        commands.atomic_batch([(b"k", 99, 0, b"")], [steps.Put((b"k",), b"v", ttl_ms=0)]),
        transactions.transaction(
            [txn_steps.Comparison(transactions.TARGET_MOD_REVISION, b"k", transactions.EQUAL, 99)],
            [txn_steps.Put(b"k", b"v", lease=0)],
            [],
        ),
    ],
    ids=["batch", "transaction"],
)
def test_write_whose_condition_failed_is_not_reported_as_committed_at_level_all(cluster, op) -> None:
    """A Redis client would be told that its SETNX "is committed and stays"."""
    leader, _, _ = leader_and_followers(cluster)

    async def a_voter_does_not_answer(*_):
        raise DeadlineExceeded("not on every voter", outcome="committed")

    running(cluster, leader)._writes._leader_writes._wait_until_all_applied = a_voter_does_not_answer
    written = cluster.run(cluster.call(leader, lambda node: node.write(op, level=ALL, timeout_s=5.0)))
    assert written.result.version == 0
