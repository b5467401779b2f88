"""Time without a leader counts against deadlines, whichever node leads next and whatever its log ends with."""

from unittest import mock

import pytest

from tests.support.store.sim_deadlines import call, lease_remaining_s, remaining_s, set_keys
from tests.support.store.sim_levels import (
    NODES,
    isolate,
    leader_and_followers,
    new_lease,
    run_until,
    running,
    start_write,
    write,
)

OUTAGE_S = 6.0


@pytest.fixture
def due(cluster):
    """When the key "k" is due. Every node has received the expiry clock."""
    due = set_keys(cluster, 600_000, b"k")
    cluster.run_for(1.5)
    return due


def assert_on_time(cluster, due, name):
    assert remaining_s(cluster, b"k", name) == pytest.approx(due - cluster.time.now, abs=0.1)


def assert_leader_is_on_time(cluster, due):
    """Check the clock that the leader puts into the log, and that it does not rely on a later credit of downtime."""
    leader = cluster.leader()
    write(cluster, leader, b"probe", b"")
    assert_on_time(cluster, due, leader)
    assert not running(cluster, leader).machine.deadlines.downtime_pending


def append_uncommitted_reading(cluster):
    """Let a new leader append its first reading, and cut all links before another node has it.

    Returns that leader, the node that voted for it, and the third, which has heard nothing of its term.
    """
    voter, heir, absent = leader_and_followers(cluster)
    isolate(cluster, absent)
    call(cluster, lambda node: node.transfer_leader(heir, timeout_s=2.0))
    run_until(cluster, lambda: cluster.leader() == heir)

    cluster.partition(*([name] for name in NODES))
    start_write(cluster, heir, b"uncommitted", b"").add_done_callback(lambda done: done.exception())
    cluster.run_for(0.05)
    status = running(cluster, heir).engine.status()
    assert status.last_index > status.commit_index
    return heir, voter, absent


def elect(cluster, name, voter):
    """Connect `name` to `voter`, whose log is shorter, and wait until `name` leads."""
    cluster.network.heal(name, voter)
    cluster.network.heal(voter, name)
    run_until(cluster, lambda: running(cluster, name).engine.leads)


def test_leader_that_is_elected_again_counts_the_outage(cluster, due):
    survivor, restarted, dead = append_uncommitted_reading(cluster)
    cluster.kill(restarted)
    cluster.kill(dead)
    cluster.run_for(OUTAGE_S)

    cluster.start(restarted)
    elect(cluster, survivor, restarted)
    assert_leader_is_on_time(cluster, due)


def apply_old_entry_at_a_follower(cluster):
    """Returns the leader, a follower that has just applied a reading from before an outage, and the third node."""
    leader, voter, follower = append_uncommitted_reading(cluster)
    cluster.run_for(OUTAGE_S)

    for name in (voter, follower):
        cluster.network.reset(leader, name)  # or TCP would deliver the leader's old messages
    elect(cluster, leader, voter)
    cluster.run_for(0.1)

    # The follower is to get the leader's entries, but not its clock.
    running(cluster, leader).clock_monitor.close()
    cluster.network.heal_all()
    run_until(cluster, lambda: running(cluster, follower).machine.get(b"uncommitted") is not None)
    return leader, follower, voter


def test_follower_that_applies_an_old_entry_keeps_its_clock(cluster, due):
    _, follower, _ = apply_old_entry_at_a_follower(cluster)
    assert_on_time(cluster, due, follower)


def test_follower_that_leads_after_an_old_entry_asks_the_voters_for_the_clock(cluster, due):
    _, follower, _ = apply_old_entry_at_a_follower(cluster)
    call(cluster, lambda node: node.transfer_leader(follower, timeout_s=2.0))
    run_until(cluster, lambda: cluster.leader() == follower)
    assert_leader_is_on_time(cluster, due)


def test_outage_that_no_voter_can_measure_counts_as_downtime(cluster, due):
    leader, follower, voter = apply_old_entry_at_a_follower(cluster)
    cluster.kill(leader)
    cluster.kill(voter)

    cluster.start(voter)
    elect(cluster, follower, voter)
    cluster.run_for(1.0)

    assert 0 < remaining_s(cluster, b"k") - (due - cluster.time.now) < 3
    assert running(cluster, follower).machine.deadlines.downtime_pending


def test_restarted_leader_takes_the_clock_from_a_voter_that_stayed_up(cluster, due):
    lease = call(cluster, lambda node: new_lease(node, ttl_ms=600_000, timeout_s=2.0))
    lease_due = cluster.time.now + 600

    restarted, survivor, dead = leader_and_followers(cluster)
    isolate(cluster, survivor)
    write(cluster, restarted, b"longer", b"log")
    cluster.kill(restarted)
    cluster.kill(dead)
    cluster.run_for(OUTAGE_S)

    cluster.network.reset(restarted, survivor)
    cluster.start(restarted)
    cluster.run_for(0.1)
    elect(cluster, restarted, survivor)

    assert_leader_is_on_time(cluster, due)
    assert lease_remaining_s(cluster, lease) == pytest.approx(lease_due - cluster.time.now, abs=0.1)


def test_leader_sends_its_clock_to_followers_while_keys_have_deadlines(cluster, due):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.kill(follower)
    cluster.run_for(1.0)

    cluster.start(follower)
    cluster.run_for(2.0)

    assert running(cluster, leader).expiry_clock.reading_for_followers() is not None
    assert_on_time(cluster, due, follower)


def test_writes_do_not_multiply_the_expiry_timer(cluster):
    expiry = running(cluster, cluster.leader()).expiry
    with mock.patch.object(expiry, "_on_timer", wraps=expiry._on_timer) as on_timer:
        for number in range(10):
            set_keys(cluster, 500 + 10_000 * number, b"%d" % number)
        cluster.run_for(1.0)
    assert 1 <= on_timer.call_count <= 3
