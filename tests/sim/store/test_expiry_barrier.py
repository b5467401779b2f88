"""Requests wait for expired keys only after an outage. The wait costs no lease, and says what it is for."""

import asyncio
import re
from contextlib import ExitStack, closing

import pytest
import structlog
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.errors import DeadlineExceeded, KvError, Overloaded
from kvstore.model import commands, steps
from kvstore.model.features import LEVEL, PUNCTUAL_OWN_LEASES
from kvstore.model.primitives import Level
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.node.datatypes.queues import Handouts
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.store.sim_deadlines import call, crash_all, is_seen, put_with_own_lease, set_keys
from tests.support.store.sim_levels import NODES, isolate, leader_and_followers, new_lease, others, run_until, running

ALONE = ("n1",)
HOUR_MS = 3_600_000
KEYS_LEFT = r"keys that expired during an outage are deleted: [\d,]+ left"


@pytest.fixture
def new_cluster(monkeypatch):
    """Clusters that delete about 100 keys a second. Applying an entry takes no virtual time, but a sync can."""
    monkeypatch.setattr(limits, "KEYS_EXPIRED_AT_ONCE_MAX", 1)
    silence_logs()
    with ExitStack() as stack:

        def create(names=NODES, level=LEVEL):
            cluster = stack.enter_context(closing(SimCluster(names, seed=1)))
            cluster.feature_levels_max = dict.fromkeys(names, level)
            cluster.start_all()
            cluster.run_for(2.0)
            for name in names:
                cluster.slow_disk(name, 600.0, delay_s=0.01)
            return cluster

        yield create


def set_backlog(cluster, ttl_ms, count=700):
    """Write keys that share one deadline, and return the virtual time at which they are due."""
    return set_keys(cluster, ttl_ms, *(b"due/%d" % number for number in range(count)))


def keys_left(cluster):
    node = running(cluster, cluster.leader())
    return node.machine.range(b"due/", b"due0", limit=0, bytes_max=0)[1]


def has_applied_own_term(node):
    return node.machine.applied_term == node.engine.term


def lose_majority(cluster, seconds):
    """Kill the leader and freeze a follower. Returns the two nodes that run afterwards, once they have a leader."""
    leader, paused, survivor = leader_and_followers(cluster)
    cluster.kill(leader)
    cluster.pause(paused)
    cluster.run_for(seconds)
    cluster.resume(paused)
    run_until(cluster, lambda: (name := cluster.leader()) and has_applied_own_term(running(cluster, name)))
    return paused, survivor


def restart_all(cluster, down_ms):
    crash_all(cluster, down_ms)
    cluster.start_all()
    run_until(cluster, lambda: cluster.leader() and all(map(cluster.node, cluster.first_names)))


def grant(cluster, ttl_ms):
    return call(cluster, lambda node: new_lease(node, ttl_ms, timeout_s=2.0))


def keep_alive(cluster, *leases, name=None, timeout_s=1.0):
    return call(cluster, lambda node: node.keep_alive(leases, timeout_s=timeout_s), name)


def put(cluster, name, timeout_s=1.0):
    return call(cluster, lambda node: node.write(commands.put(b"k", b"v"), timeout_s=timeout_s), name)


def run_until_all_deleted(cluster):
    while keys_left(cluster):
        cluster.run_for(0.005)


# -- leases


@pytest.mark.parametrize("ttl_ms", [10_000, HOUR_MS], ids=["short", "long"])
def test_keepalive_does_not_wait_for_the_backlog(new_cluster, ttl_ms):
    cluster = new_cluster()
    lease = grant(cluster, ttl_ms)
    set_backlog(cluster, 500)

    survivors = lose_majority(cluster, 3.0)

    assert [keep_alive(cluster, lease, name=name) for name in survivors] == [[ttl_ms]] * 2
    assert keys_left(cluster) > 500


def test_lease_outlasts_the_backlog_and_then_gets_its_whole_time(new_cluster):
    cluster = new_cluster()
    lease = grant(cluster, 1_000)
    set_backlog(cluster, 500, count=400)
    lose_majority(cluster, 3.0)
    machine = running(cluster, cluster.leader()).machine

    run_until_all_deleted(cluster)

    cluster.run_for(0.95)
    assert lease in machine.leases
    cluster.run_for(0.2)
    assert lease not in machine.leases


def test_long_lease_gains_no_time_from_the_backlog(new_cluster):
    cluster = new_cluster()
    due_s = cluster.time.now + 3_600
    lease = grant(cluster, HOUR_MS)
    set_backlog(cluster, 500, count=400)
    lose_majority(cluster, 3.0)

    run_until_all_deleted(cluster)
    cluster.run_for(0.5)

    (left_ms,) = call(cluster, lambda node: node.remaining_ms([lease], timeout_s=1.0))
    assert left_ms / 1000 == pytest.approx(due_s - cluster.time.now, abs=0.1)


@pytest.mark.parametrize("level", [PUNCTUAL_OWN_LEASES - 1, LEVEL])
def test_keepalive_does_not_revive_a_key_that_expired_in_a_downtime(new_cluster, level):
    cluster = new_cluster(level=level)
    set_backlog(cluster, 30_000, count=200)
    lease = put_with_own_lease(cluster, 31_000, b"code")

    restart_all(cluster, HOUR_MS)

    assert keep_alive(cluster, lease, timeout_s=10.0) == [0]
    assert not is_seen(cluster, b"code")


@pytest.mark.parametrize("level", [PUNCTUAL_OWN_LEASES - 1, LEVEL])
def test_keepalive_waits_for_a_backlog_only_to_revive_no_key(new_cluster, level):
    cluster = new_cluster(ALONE, level)
    granted = grant(cluster, 5_000)
    set_backlog(cluster, 500, count=300)
    overdue = put_with_own_lease(cluster, 1_000, b"code")

    past_any_grace_s = 2 + limits.LONG_LEASE_MS / 1000
    assert freeze(cluster, past_any_grace_s, lambda node: node.keep_alive([granted], timeout_s=1.0)) == [5_000]
    assert keys_left(cluster) > 200

    assert keep_alive(cluster, overdue, timeout_s=10.0) == [0]
    assert not is_seen(cluster, b"code")


def test_one_keepalive_renews_the_living_leases_and_reports_the_overdue_one(new_cluster):
    cluster = new_cluster()
    granted = grant(cluster, 5_000)
    living = put_with_own_lease(cluster, 6_000, b"heartbeat")
    overdue = put_with_own_lease(cluster, 1_000, b"code")
    set_backlog(cluster, 500)
    lose_majority(cluster, 3.0)

    assert keep_alive(cluster, granted, living, overdue) == [5_000, 6_000, 0]

    assert keys_left(cluster) > 500
    run_until_all_deleted(cluster)
    assert (is_seen(cluster, b"heartbeat", [cluster.leader()]), is_seen(cluster, b"code", [cluster.leader()])) == (
        True,
        False,
    )


def test_leader_that_was_deposed_while_it_measured_an_outage_ends_leases_in_its_next_term(new_cluster):
    cluster = new_cluster()
    set_keys(cluster, 2 * HOUR_MS, b"session")
    restart_all(cluster, HOUR_MS)
    deposed = cluster.leader()
    isolate(cluster, deposed)
    cluster.run_for(5.0)
    cluster.network.heal_all()
    cluster.run_for(15.0)

    call(cluster, lambda node: node.transfer_leader(deposed, timeout_s=2.0))
    lease = grant(cluster, 1_000)
    cluster.run_for(2.0)

    assert lease not in running(cluster, deposed).machine.leases


# -- when the barrier closes


@pytest.mark.parametrize("has_restarted", [False, True], ids=["never down", "soon after a restart"])
@pytest.mark.parametrize("lag_s", [-0.05, 2.5], ids=["due in the failover", "due before it"])
def test_ordinary_failover_does_not_wait_for_a_backlog(new_cluster, has_restarted, lag_s):
    cluster = new_cluster()
    set_keys(cluster, 2 * HOUR_MS, b"session")
    if has_restarted:
        restart_all(cluster, 1_000)
        assert is_seen(cluster, b"session")
    due_s = set_backlog(cluster, 5_000)
    cluster.run_for(due_s + lag_s - cluster.time.now)

    leader = cluster.leader()
    cluster.kill(leader)

    put(cluster, others(leader)[0], timeout_s=1.5)
    assert keys_left(cluster) > 200


def test_restarted_node_that_is_elected_at_once_does_not_wait_for_a_backlog(new_cluster):
    cluster = new_cluster()
    set_backlog(cluster, 100)
    cluster.run_for(2.5)
    _, follower, _ = leader_and_followers(cluster)
    cluster.kill(follower)
    cluster.start(follower)
    run_until(cluster, lambda: cluster.node(follower) and cluster.node(follower).engine.leader)

    call(cluster, lambda node: node.transfer_leader(follower, timeout_s=2.0))

    put(cluster, follower)
    assert keys_left(cluster) > 200


@pytest.mark.parametrize("put_key", [set_keys, put_with_own_lease])
@pytest.mark.parametrize("ttl_ms", [1_000, 4_500], ids=["long overdue", "just overdue"])
def test_key_that_expired_without_a_leader_is_gone_for_the_first_read(new_cluster, put_key, ttl_ms):
    cluster = new_cluster()
    set_backlog(cluster, ttl_ms, count=20)
    put_key(cluster, ttl_ms, b"code")
    cluster.run_for(0.1)

    survivors = lose_majority(cluster, 5.0)

    assert not is_seen(cluster, b"code", survivors)


@pytest.mark.parametrize("waited_s", [0.015, 1.0], ids=["at its first entry", "later"])
def test_next_leader_continues_the_wait_after_a_lost_majority(new_cluster, waited_s):
    cluster = new_cluster((*NODES, "n4", "n5"))
    set_backlog(cluster, 500, count=300)
    set_keys(cluster, 1_000, b"code")
    frozen = [name for name in cluster.first_names if name != cluster.leader()][:2]
    cluster.kill(cluster.leader())
    for name in frozen:
        cluster.pause(name)
    cluster.run_for(4.0)
    for name in frozen:
        cluster.resume(name)
    run_until(cluster, cluster.leader)
    cluster.run_for(waited_s)

    cluster.kill(cluster.leader())

    assert not is_seen(cluster, b"code", list(cluster.processes))


def freeze(cluster, seconds, request):
    """Freeze all nodes, and return the result of a request that has arrived meanwhile."""
    for name in cluster.first_names:
        cluster.pause(name)
    cluster.run_for(seconds)
    result = cluster.call("n1", request)
    for name in cluster.first_names:
        cluster.resume(name)
    return cluster.run(result)


@pytest.mark.parametrize("put_key", [set_keys, put_with_own_lease])
@pytest.mark.parametrize("is_write", [False, True], ids=["read", "write"])
def test_node_that_was_frozen_serves_no_key_that_expired_meanwhile(new_cluster, put_key, is_write):
    cluster = new_cluster(ALONE)
    set_backlog(cluster, 1_900, count=20)
    put_key(cluster, 2_000, b"code")

    async def is_absent(node):
        if is_write:
            await node.write(commands.put(b"code", b"new", condition=commands.MUST_BE_ABSENT), timeout_s=3.0)
            return True
        return (await node.get(b"code", level=Level.QUORUM, timeout_s=3.0)).record is None

    assert freeze(cluster, 2.1, is_absent)


def test_key_that_was_due_just_before_a_stall_is_no_backlog(new_cluster):
    cluster = new_cluster(ALONE)
    due_s = set_backlog(cluster, 1_000, count=100)
    cluster.run_for(due_s + 0.2 - cluster.time.now)

    freeze(cluster, 3.0, lambda node: node.get(b"k", level=Level.QUORUM, timeout_s=3.0))

    assert keys_left(cluster) == 0


@pytest.mark.parametrize(("lag_s", "stall_s"), [(1.0, 3.0), (-0.1, 1.5)], ids=["backlog before it", "short stall"])
def test_other_stalls_do_not_wait_for_a_backlog(new_cluster, lag_s, stall_s):
    cluster = new_cluster(ALONE)
    due_s = set_backlog(cluster, 1_000)
    cluster.run_for(due_s + lag_s - cluster.time.now)

    freeze(cluster, stall_s, lambda node: node.write(commands.put(b"k", b"v"), timeout_s=1.0))

    assert keys_left(cluster) > 200


def replace_leader(cluster, how):
    """Kill the leader, or let it hand over its role. Returns the names of the nodes that run afterwards."""
    leader, follower, _ = leader_and_followers(cluster)
    if how == "killed":
        cluster.kill(leader)
    else:
        call(cluster, lambda node: node.transfer_leader(follower, timeout_s=2.0))
    return list(cluster.processes)


@pytest.mark.parametrize("how", ["killed", "handed over"])
@pytest.mark.parametrize("waited_s", [0.005, 0.03, 0.5], ids=["before its first entry", "at its first entry", "later"])
def test_next_leader_continues_the_wait_after_a_stall(new_cluster, waited_s, how):
    cluster = new_cluster()
    set_backlog(cluster, 2_500, count=300)
    set_keys(cluster, 2_600, b"code")
    stalled = cluster.leader()
    freeze(cluster, 3.0, lambda node: asyncio.sleep(waited_s))
    assert cluster.leader() == stalled

    survivors = replace_leader(cluster, how)

    assert not is_seen(cluster, b"code", survivors)


@pytest.mark.parametrize("how", ["killed", "handed over"])
def test_next_leader_does_not_wait_for_a_backlog_from_before_a_stall(new_cluster, how):
    cluster = new_cluster()
    due_s = set_backlog(cluster, 1_000)
    cluster.run_for(due_s + 1.0 - cluster.time.now)
    freeze(cluster, 3.0, lambda node: asyncio.sleep(0.5))

    survivors = replace_leader(cluster, how)

    put(cluster, survivors[0], timeout_s=1.5)
    assert keys_left(cluster) > 200


def test_lease_gains_only_the_length_of_a_stall_that_closes_the_barrier(new_cluster):
    cluster = new_cluster(ALONE)
    lease = grant(cluster, 5_000)
    set_backlog(cluster, 3_500, count=100)
    cluster.run_for(3.0)

    freeze(cluster, 4.0, lambda node: node.get(b"k", level=Level.QUORUM, timeout_s=3.0))
    assert keys_left(cluster) == 0

    (left_ms,) = call(cluster, lambda node: node.remaining_ms([lease], timeout_s=1.0))
    assert 0 < left_ms < 2_000


@pytest.mark.parametrize("is_received", [True, False], ids=["received", "never confirmed"])
def test_popped_job_does_not_return_while_the_barrier_holds_its_confirmation(new_cluster, is_received):
    cluster = new_cluster(ALONE)
    push = steps.Push((b"jobs",), left=0, elements=(b"job",), only_if_present=0)
    pop = steps.Pop((b"jobs",), steps.LIST, left=1, count=1, hold_ms=1_000)
    set_backlog(cluster, 1_000, count=400)
    call(cluster, lambda node: node.write(commands.atomic_batch((), [push, pop]), timeout_s=1.0))
    collections = running(cluster, "n1").machine.collections

    async def confirm(node):
        loop = asyncio.get_running_loop()
        handouts = Handouts(AtomicBatchWriter(node, loop), loop)
        if is_received:
            handouts.settle(list(collections.handouts), received=True)
        await handouts.close(30.0)

    freeze(cluster, 3.0, confirm)
    run_until_all_deleted(cluster)
    cluster.run_for(1.5)

    assert not collections.handouts
    assert (collections.get(b"jobs") is None) == is_received


# -- what the nodes say


def test_errors_name_the_wait_and_the_number_of_keys_at_every_node(new_cluster):
    cluster = new_cluster()
    set_backlog(cluster, 500)
    survivors = lose_majority(cluster, 3.0)
    cluster.run_for(0.3)

    for name in survivors:
        with pytest.raises(Overloaded, match=KEYS_LEFT) as refused:
            put(cluster, name, timeout_s=0.5)
        with pytest.raises(DeadlineExceeded, match=KEYS_LEFT):
            call(cluster, lambda node: node.get(b"k", level=Level.QUORUM, timeout_s=0.5), name)
        assert refused.value.outcome == "not_applied"


def test_status_and_log_name_the_wait_while_it_lasts(new_cluster):
    cluster = new_cluster()
    set_backlog(cluster, 500, count=400)
    structlog.reset_defaults()  # undoes `silence_logs`
    with capture_logs() as logged:
        survivors = lose_majority(cluster, 3.0)
        cluster.run_for(1.5)
        during = [call(cluster, lambda node: node.cluster(), name).alarms for name in survivors]
        run_until_all_deleted(cluster)
        cluster.run_for(0.05)

    for (alarm,) in during:
        assert alarm["code"] == "expiry_backlog"
        assert re.search(KEYS_LEFT, alarm["detail"])
    assert call(cluster, lambda node: node.cluster()).alarms == []
    assert [line["event"] for line in logged if "keys" in line] == ["deleting_expired_keys", "expired_keys_deleted"]


@pytest.mark.parametrize("names", [ALONE, NODES])
def test_started_node_is_not_ready_before_it_serves_reads(new_cluster, names):
    cluster = new_cluster(names)
    set_backlog(cluster, 30_000, count=500)
    restart_all(cluster, HOUR_MS)

    cluster.run_for(1.0)
    while keys_left(cluster) > 20:
        assert all(re.search(KEYS_LEFT, running(cluster, name).ready() or "ready") for name in names)
        cluster.run_for(0.1)

    run_until_all_deleted(cluster)
    cluster.run_for(0.6)
    assert [running(cluster, name).ready() for name in names] == [None] * len(names)


def test_leader_that_replays_its_log_says_that_it_is_catching_up(new_cluster):
    cluster = new_cluster(ALONE)
    restart_all(cluster, 0)
    assert "catching up after its start" in running(cluster, "n1").ready()


@pytest.mark.parametrize("is_fresh", [True, False], ids=["heartbeats in time", "only reads prove progress"])
def test_node_that_has_served_stays_ready_behind_the_barrier(new_cluster, monkeypatch, is_fresh):
    cluster = new_cluster()
    set_backlog(cluster, 500, count=900)
    survivors = lose_majority(cluster, 3.0)
    if not is_fresh:
        for name in survivors:
            monkeypatch.setattr(running(cluster, name).health, "_is_fresh", lambda: False)

    cluster.run_for(1.0)
    for _ in range(40):
        assert [running(cluster, name).ready() for name in survivors] == [None, None]
        cluster.run_for(0.1)
    with pytest.raises(KvError, match=KEYS_LEFT):
        put(cluster, cluster.leader(), timeout_s=0.1)
