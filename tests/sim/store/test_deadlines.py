"""Key deadlines and long leases keep their remaining time through elections, restarts, stalls and clock jumps."""

import pytest

from kvstore import limits
from kvstore.model import commands, steps
from kvstore.model.features import DEADLINES, LEVEL
from kvstore.node.leases.expiry import EXPIRY_CLOCK_LOG_S
from kvstore.testing import SimCluster
from tests.support.long_cases import long_except
from tests.support.store.old_levels import old_release
from tests.support.store.sim_deadlines import call, lease_remaining_s, remaining_s, set_keys
from tests.support.store.sim_levels import (
    NODES,
    heal,
    isolate,
    leader_and_followers,
    new_lease,
    run_until,
    running,
    states,
    value,
    values,
    write_one,
)

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch):
    monkeypatch.setattr(limits, "DOWNTIME_CREDIT_DELAY_MS", 8_000)
    monkeypatch.setattr(limits, "CLOCK_JUMP_ACCEPTED_S", 1.5)
    monkeypatch.setattr(limits, "LONG_LEASE_MS", 2_000)


def replace_leader(cluster):
    old = cluster.leader()
    cluster.kill(old)
    cluster.run_for(1.5)
    cluster.start(old)
    cluster.run_for(2.0)


def restart_all(cluster, down_s=0.0, wall_ms=0):
    for name in NODES:
        cluster.kill(name)
        cluster.jump_clock(name, wall_ms)
    cluster.run_for(down_s)
    cluster.start_all()
    cluster.run_for(2.0)


def test_short_time_to_live_is_kept_to_a_few_milliseconds(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    due = set_keys(cluster, 300, b"k", name=follower)
    run_until(cluster, lambda: running(cluster, leader).machine.get(b"k") is None)
    assert cluster.time.now == pytest.approx(due, abs=0.03)


def test_first_ttl_of_a_new_cluster_is_a_deadline(cluster):
    put_with_ttl = commands.atomic_batch((), [steps.Put((b"k",), b"v", ttl_ms=5_000)])
    machine = running(cluster, cluster.leader()).machine
    call(cluster, lambda node: node.write(put_with_ttl, timeout_s=2.0), leader_and_followers(cluster)[1])
    assert (machine.remaining_ms(b"k"), len(machine.leases)) == (5_000, 0)


def test_remaining_ttl_survives_elections_and_clock_jumps(cluster):
    due = set_keys(cluster, HOUR_MS, b"k")

    for jump_ms in (0, 6 * HOUR_MS, -12 * HOUR_MS):
        for name in NODES:
            cluster.jump_clock(name, jump_ms)
        cluster.run_for(4.0)
        replace_leader(cluster)
        for name in NODES:
            assert remaining_s(cluster, b"k", name) == pytest.approx(due - cluster.time.now, abs=0.1)

    assert not running(cluster, cluster.leader()).machine.deadlines.downtime_pending


def test_follower_with_a_fast_clock_does_not_drift_ahead_during_a_long_term():
    cluster = SimCluster(NODES, seed=1)
    cluster._rates = {"n1": 1.0, "n2": 1.0004, "n3": 1.0008}
    cluster.start_all()
    cluster.run_for(2.0)
    if cluster.leader() != "n1":
        call(cluster, lambda node: node.transfer_leader("n1", timeout_s=2.0))

    set_keys(cluster, HOUR_MS, b"k")
    cluster.run_for(20.0)
    assert remaining_s(cluster, b"k", "n3") >= remaining_s(cluster, b"k", "n1") - 0.003
    cluster.close()


def test_downtime_is_deducted_from_old_ttls_but_not_from_new_ones(cluster):
    old_due = set_keys(cluster, HOUR_MS, b"old")
    lease = call(cluster, lambda node: new_lease(node, HOUR_MS, timeout_s=2.0))

    restart_all(cluster, down_s=600.0)
    assert remaining_s(cluster, b"old") < 3_003
    assert lease_remaining_s(cluster, lease) > 3_590

    new_due = set_keys(cluster, 60_000, b"new")
    replace_leader(cluster)
    cluster.run_for(EXPIRY_CLOCK_LOG_S + 1)

    for left_s in (remaining_s(cluster, b"old"), lease_remaining_s(cluster, lease)):
        assert 0 < left_s - (old_due - cluster.time.now) < 3
    assert remaining_s(cluster, b"new") == pytest.approx(new_due - cluster.time.now, abs=0.1)


def test_wall_clocks_that_are_ahead_at_a_restart_can_be_corrected_for_the_keys_that_are_left(cluster):
    set_keys(cluster, HOUR_MS, b"early")
    due = set_keys(cluster, 7 * HOUR_MS, b"k")

    restart_all(cluster, wall_ms=6 * HOUR_MS)
    assert value(cluster, cluster.leader(), b"early") is None
    for name in NODES:
        cluster.jump_clock(name, -6 * HOUR_MS)
    cluster.run_for(EXPIRY_CLOCK_LOG_S + 5)

    assert not running(cluster, cluster.leader()).machine.deadlines.downtime_pending
    assert 0 <= remaining_s(cluster, b"k") - (due - cluster.time.now) < 3


@pytest.mark.parametrize(("corrected_while_running", "early_s"), long_except([(False, 1_800), (True, 0)], [(True, 0)]))
def test_slow_wall_clocks_shorten_ttls_only_if_a_restart_corrects_them(cluster, corrected_while_running, early_s):
    def set_clocks(by_ms):
        for name in NODES:
            cluster.jump_clock(name, by_ms)
        cluster.run_for(EXPIRY_CLOCK_LOG_S + 5)

    set_clocks(-HOUR_MS // 2)
    due = set_keys(cluster, HOUR_MS, b"k")
    if corrected_while_running:
        set_clocks(HOUR_MS // 2)

    restart_all(cluster, wall_ms=0 if corrected_while_running else HOUR_MS // 2)
    cluster.run_for(EXPIRY_CLOCK_LOG_S + 1)

    assert remaining_s(cluster, b"k") == pytest.approx(due - cluster.time.now - early_s, abs=3)


def test_surviving_node_follows_clock_of_restarted_majority(cluster):
    """The surviving node's estimate of the expiry clock is ahead by the downtime.

    Continuing from it would expire new keys early.
    """
    set_keys(cluster, HOUR_MS, b"old")
    cluster.run_for(2.0)
    leader, survivor, other = leader_and_followers(cluster)
    isolate(cluster, survivor)

    for name in (leader, other):
        cluster.kill(name)
    cluster.run_for(20.0)
    cluster.start_all()
    cluster.run_for(2.0)

    due = set_keys(cluster, 15_000, b"lock")
    cluster.network.heal_all()
    cluster.run_for(3.0)

    call(cluster, lambda node: node.transfer_leader(survivor, timeout_s=2.0))
    assert remaining_s(cluster, b"lock", survivor) == pytest.approx(due - cluster.time.now, abs=0.1)


def test_shutdown_logs_the_expiry_clock_and_a_stall_does_not_delay_expiry():
    cluster = SimCluster(("n1",), seed=2)
    cluster.start_all()
    cluster.run_for(1.0)
    due = set_keys(cluster, HOUR_MS, b"k")

    cluster.pause("n1")
    cluster.run_for(5.0)
    cluster.resume("n1")
    cluster.run(cluster.stop("n1"))
    cluster.start("n1")
    cluster.run_for(1.0)

    assert remaining_s(cluster, b"k") == pytest.approx(due - cluster.time.now, abs=0.1)
    cluster.close()


def test_keys_due_together_expire_in_bounded_entries(cluster, monkeypatch):
    monkeypatch.setattr(limits, "KEYS_EXPIRED_AT_ONCE_MAX", 10)
    set_keys(cluster, 1_000, *(b"%d" % number for number in range(100)))
    node = running(cluster, cluster.leader())
    index = node.machine.applied_index

    cluster.run_for(1.5)
    assert (len(node.machine), node.machine.deadlines.expired_total, node.expiry.overdue_s) == (0, 100, 0)

    cluster.run_for(EXPIRY_CLOCK_LOG_S + 1)
    assert node.machine.applied_index == index + 10


def test_expiry_of_many_keys_keeps_two_entries_in_flight(cluster, monkeypatch):
    monkeypatch.setattr(limits, "KEYS_EXPIRED_AT_ONCE_MAX", 10)
    set_keys(cluster, 1_000, *(b"%d" % number for number in range(100)))
    cluster.network.delay_s = (0.02, 0.02)
    node = running(cluster, cluster.leader())

    in_flight = set()
    while len(node.machine):
        cluster.run_for(0.005)
        in_flight.add(node.engine.status().last_index - node.machine.applied_index)

    assert max(in_flight) == 2


def test_long_lease_keeps_remaining_time_through_elections(cluster):
    lease = call(cluster, lambda node: new_lease(node, HOUR_MS, timeout_s=2.0))
    due = cluster.time.now + 3_600
    cluster.run_for(2.0)

    for election in range(5):
        if election == 3:
            call(cluster, lambda node: node.keep_alive([lease], timeout_s=2.0), leader_and_followers(cluster)[1])
            due = cluster.time.now + 3_600
        replace_leader(cluster)
        assert lease_remaining_s(cluster, lease) == pytest.approx(due - cluster.time.now, abs=0.1)


def test_long_lease_survives_an_outage_that_blocks_renewal(cluster):
    lease = call(cluster, lambda node: new_lease(node, ttl_ms=5_000, timeout_s=2.0))
    cluster.run_for(2.0)

    cluster.partition(*([name] for name in NODES))
    cluster.run_for(8.0)
    cluster.network.heal_all()
    run_until(cluster, lambda: cluster.leader() is not None)
    cluster.run_for(1.0)

    assert call(cluster, lambda node: node.keep_alive([lease], timeout_s=2.0)) == [5_000]


def test_ttl_leases_become_deadlines_after_an_upgrade(request, monkeypatch):
    monkeypatch.setattr("kvstore.node.leases.leases.LEASES_CHECKPOINTED_AT_ONCE_MAX", 7)
    cluster = SimCluster(NODES)
    request.addfinalizer(cluster.close)
    cluster.priorities["n1"] = 100
    with old_release(cluster, DEADLINES - 1):
        run_until(cluster, lambda: cluster.leader() == "n1")
        set_keys(cluster, HOUR_MS, *(b"__db1__:%d" % number for number in range(20)))
        machine = running(cluster, "n1").machine
        assert (machine.feature_level, len(machine.leases)) == (DEADLINES - 1, 20)

    cluster.start_all()
    run_until(cluster, lambda: cluster.leader() is not None)
    due = cluster.time.now + HOUR_MS / 1_000  # a new leader restarts the leases
    cluster.run_for(4.0)

    machine = running(cluster, "n1").machine
    assert (machine.feature_level, len(machine.leases), machine.deadlines.key_count) == (LEVEL, 0, 20)
    assert remaining_s(cluster, b"__db1__:0", "n2") == pytest.approx(due - cluster.time.now, abs=0.1)
    assert cluster.converged()


def test_idle_leader_continues_an_eviction(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.state.effects.eviction_policies._KEYS_EVICTED_AT_ONCE_MAX", 10)
    set_keys(cluster, HOUR_MS, *(b"__db2__:%d" % number for number in range(100)))

    for setting in (("db2_evict", 1), ("db2_bytes_max", 2_000)):
        call(cluster, lambda node, setting=setting: node.write(commands.set_setting(*setting), timeout_s=2.0))
    cluster.run_for(1.0)

    assert [len(running(cluster, name).machine) for name in NODES] == [4] * 3


def test_write_at_level_one_outlives_the_expiry_of_the_value_that_it_replaced(cluster):
    leader, away, _ = leader_and_followers(cluster)
    set_keys(cluster, 1_000, b"k")
    cluster.run_for(0.2)

    isolate(cluster, away)
    receipt = write_one(cluster, away, b"k", b"new")
    cluster.run_for(1.5)
    assert value(cluster, leader, b"k") is None

    heal(cluster)
    assert (values(cluster, b"k"), states(cluster, receipt)) == ([b"new"] * 3, ["committed"] * 3)
