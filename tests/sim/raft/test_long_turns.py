"""Busy reports (rule R17) keep the leader during long turns, and count for nothing else."""

import pytest

from kvjepsen.simulator.workloads.requests import try_write
from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands, steps
from kvstore.testing.busy_reporter import LongTurn
from kvstore.transport.messages import Busy
from tests.support.store.sim_levels import ALL, NODES, QUORUM, leader_and_followers, others, read, running, write


@pytest.mark.parametrize("busy", [(0,), (1,), (1, 2), (0, 1, 2)], ids=["leader", "follower", "followers", "all"])
def test_long_turns_cause_no_election(cluster, busy):
    nodes = leader_and_followers(cluster)
    role_changes = [running(cluster, name).trace.counts["role"] for name in NODES]

    for place in busy:
        LongTurn(cluster, nodes[place], seconds=3.0 + place)
    write(cluster, nodes[0], b"k", b"v", ALL, timeout_s=10.0)
    cluster.run_for(1.0)
    assert [running(cluster, name).trace.counts["role"] for name in NODES] == role_changes


@pytest.mark.parametrize("failure", ["pause", "kill", "power_off", "disconnect_node", "disconnect_reporter"])
def test_leader_that_fails_during_a_long_turn_is_replaced(cluster, failure):
    leader = cluster.leader()
    turn = LongTurn(cluster, leader, seconds=10.0)
    cluster.run_for(1.0)
    assert cluster.leader() == leader

    if failure.startswith("disconnect"):
        getattr(turn, failure)()
    else:
        getattr(cluster, failure)(leader)
    cluster.run_for(1.2)
    assert cluster.leader() in others(leader)


def test_sync_that_ends_during_a_long_turn_is_not_overdue(cluster):
    leader = cluster.leader()
    cluster.run_for(1.0)
    cluster.sync_s[leader] = 0.03
    write(cluster, leader, b"k", b"v")  # the followers commit it while the leader's own sync runs

    LongTurn(cluster, leader, seconds=4.0)
    cluster.run_for(4.6)
    assert (cluster.leader(), list(running(cluster, leader).alarms)) == (leader, [])


def test_leader_that_has_stepped_down_is_not_reported(cluster):
    leader = cluster.leader()
    running(cluster, leader).engine.step_down_for("an unreachable successor")
    LongTurn(cluster, leader, seconds=10.0)
    cluster.run_for(1.2)
    assert cluster.leader() in others(leader)


@pytest.mark.parametrize("role", ["leader", "followers"])
def test_reports_of_an_endless_turn_stop_counting(cluster, monkeypatch, role):
    monkeypatch.setattr(limits, "BUSY_TURN_S_MAX", 3.0)
    leader = cluster.leader()
    for name in [leader] if role == "leader" else others(leader):
        LongTurn(cluster, name, seconds=100.0)

    cluster.run_for(2.9)
    assert cluster.leader() == leader

    cluster.run_for(1.3)
    assert cluster.leader() != leader


def test_reports_count_neither_for_reads_nor_readiness_nor_removals(cluster):
    leader, follower, other = leader_and_followers(cluster)
    node = running(cluster, leader)
    for name in (follower, other):
        LongTurn(cluster, name, seconds=7.0)

    with pytest.raises(KvError):
        read(cluster, leader, b"k", QUORUM, timeout_s=1.0)
    with pytest.raises(KvError):
        cluster.run(cluster.call(leader, lambda node: node.membership.remove(other, timeout_s=1.0, force=True)))

    cluster.run_for(4.0)
    assert sorted(node.engine.busy_peers()) == sorted((follower, other))
    assert node.engine.configuration.voters == NODES
    assert node.engine.staleness_s() > 5.0
    assert node.ready() is not None

    cluster.run_for(3.0)
    assert (node.engine.leads, node.engine.busy_peers(), node.ready()) == (True, {}, None)


def test_only_reports_of_the_current_term_and_role_count(cluster):
    leader, follower, other = leader_and_followers(cluster)
    term = running(cluster, leader).engine.term

    def counts(sender, receiver, report):
        node = running(cluster, receiver)
        before = node.engine.busy_reports.accepted_total
        node.peer_message(sender, report)
        assert node.engine.term == term
        return node.engine.busy_reports.accepted_total > before

    reports = [Busy(term + offset, is_leader) for offset in (-1, 0, 1) for is_leader in (False, True)]
    assert [each for each in reports if counts(leader, follower, each)] == [Busy(term, is_leader=True)]
    assert [each for each in reports if counts(follower, leader, each)] == [Busy(term, is_leader=False)]
    assert not any(counts(other, follower, each) for each in reports)


def test_followers_apply_a_large_write_while_the_leader_does(cluster, monkeypatch):
    leader = cluster.leader()
    machine = running(cluster, leader).machine
    loop = cluster.processes[leader].loop
    apply = type(machine).apply
    index = machine.applied_index

    def slow_apply(self, *entry):
        if self is machine:
            loop.block(0.2)
        return apply(self, *entry)

    monkeypatch.setattr(type(machine), "apply", slow_apply)
    members = tuple(b"%d" % number for number in range(limits.TURN_ITEMS_MAX + 1))
    op = commands.atomic_batch((), [steps.SetAdd((b"set",), members)])

    writing = cluster.loop.create_task(try_write(cluster, leader, op))
    cluster.run_for(0.1)
    assert all(running(cluster, name).machine.applied_index > index for name in others(leader))
    assert cluster.run(writing)
