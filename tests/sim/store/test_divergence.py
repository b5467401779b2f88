"""A member whose digest differs from a majority's fences itself, and no other member ever does."""

import asyncio
import errno
from functools import partial
from itertools import count
from unittest import mock

import pytest

from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.running.run import Run
from kvstore.errors import MembershipRefused, NotAVoter
from kvstore.model import commands
from kvstore.node.health import divergence
from kvstore.node.health.divergence import Disagreement, find_disagreement
from kvstore.testing.cluster import SimNode, silence_logs
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    QUORUM,
    alarms,
    leader_and_followers,
    others,
    running,
    value,
    write,
    write_one,
)


def apply_wrongly(node, index, term, command):
    return SimNode.apply(node, index, term, command.replace(b"right", b"by " + node.name.encode()))


def diverge(cluster, *names):
    """Commit a write for which each of `names` stores another value."""
    cluster.invariants.check_digest = lambda *_: None
    for name in names:
        node = running(cluster, name)
        node.apply = partial(apply_wrongly, node)
    write(cluster, cluster.leader(), b"k", b"right")
    cluster.run_for(0.5)


def check(cluster, name):
    return cluster.call(name, lambda node: node.divergence.run_once())


def fenced_after_checks(cluster, names=NODES):
    for name in names:
        cluster.run(check(cluster, name))
    return [name for name in names if running(cluster, name).fence.reason is not None]


def assert_refuses(cluster, name):
    assert "differs from that of a majority" in running(cluster, name).ready()
    requests = [
        lambda node: node.watch(b"k", prefix=False, start=1, timeout_s=1.0),
        lambda node: node.backup(level=ONE, timeout_s=1.0),
        lambda node: node.write(commands.grant(5_000), timeout_s=1.0),
        lambda node: node.keep_alive([1], timeout_s=1.0),
        lambda node: node.lease(1, timeout_s=1.0),
        lambda node: node.remaining_ms([1], timeout_s=1.0),
        lambda node: node.transfer_leader(None, timeout_s=1.0),
    ]

    for request in requests:
        with pytest.raises(NotAVoter):
            cluster.run(cluster.call(name, request))

    for level in (ONE, QUORUM, ALL):
        with pytest.raises(NotAVoter):
            value(cluster, name, b"k", level)
        with pytest.raises(NotAVoter):
            write(cluster, name, b"k", b"v", level)


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_diverged_member_refuses_requests_and_cannot_lead(cluster, role):
    name = leader_and_followers(cluster)[role]
    diverge(cluster, name)
    assert fenced_after_checks(cluster) == [name]

    cluster.run_for(0.1)  # less than an election timeout
    leader = cluster.leader()
    assert leader in others(name)
    assert_refuses(cluster, name)

    with pytest.raises(MembershipRefused, match="differs"):
        cluster.run(cluster.call(leader, lambda node: node.transfer_leader(name, timeout_s=2.0)))
    assert value(cluster, leader, b"k") == b"right"
    assert alarms(cluster, leader) == {("divergence", name)}

    cluster.kill(leader)
    cluster.run_for(3.0)
    assert cluster.leader() is None


@pytest.mark.parametrize("disk_fails", [False, True])
def test_fence_survives_a_power_loss_without_any_peer(cluster, disk_fails):
    diverge(cluster, "n3")
    if disk_fails:
        with mock.patch.object(cluster.disks["n3"], "open", side_effect=OSError(errno.ENOSPC, "full")):
            assert fenced_after_checks(cluster) == ["n3"]
    assert fenced_after_checks(cluster) == ["n3"]

    for name in NODES:
        cluster.power_off(name)
    cluster.start("n3")
    cluster.run_for(0.5)
    assert_refuses(cluster, "n3")

    cluster.start("n1")
    cluster.run_for(3.0)
    assert cluster.leader() is None, "it neither votes nor wins a vote"
    assert fenced_after_checks(cluster, ["n3"]) == ["n3"]


def test_writes_at_level_one_reach_the_log_before_the_fence(cluster):
    leader, name, _ = leader_and_followers(cluster)
    diverge(cluster, name)
    cluster.network.extra_s[name, leader] = 0.1

    checked = check(cluster, name)
    cluster.run_for(0.03)
    keys = [b"first batch", b"second batch"]
    for key in keys:
        write_one(cluster, name, key, b"v")
    cluster.run(checked)
    cluster.run_for(1.0)

    assert_refuses(cluster, name)
    assert [value(cluster, leader, key) for key in keys] == [b"v", b"v"]


def test_replacing_the_member_ends_the_fence_and_the_alarms(cluster):
    leader, name, _ = leader_and_followers(cluster)
    diverge(cluster, name)
    assert alarms(cluster, leader) == {("divergence", name)}
    assert fenced_after_checks(cluster) == [name]

    assert cluster.run(cluster.call(leader, lambda node: node.membership.remove(name, timeout_s=2.0))) == 0
    cluster.wipe(name)
    cluster.run(cluster.call(leader, lambda node: node.membership.add(name, f"{name}:8481", timeout_s=2.0)))
    cluster.start(name)
    cluster.run_for(8.0)

    assert fenced_after_checks(cluster) == []
    assert value(cluster, name, b"k", ALL) == b"right"
    assert alarms(cluster, leader) == set()


def test_three_different_members_are_not_fenced(cluster):
    diverge(cluster, "n1", "n2")
    assert fenced_after_checks(cluster) == []


def test_member_is_not_judged_until_it_has_caught_up(cluster):
    """Before that, its list of voters may be outdated."""
    diverge(cluster, "n3")
    with mock.patch.object(running(cluster, "n3").health, "reason", return_value="n3 is catching up"):
        assert fenced_after_checks(cluster) == []
    assert fenced_after_checks(cluster) == ["n3"]


def test_one_voter_cannot_fence_another(cluster):
    leader, follower, stopped = leader_and_followers(cluster)
    diverge(cluster, leader)
    cluster.kill(stopped)
    assert fenced_after_checks(cluster, [leader, follower]) == []
    assert alarms(cluster, leader) == {("divergence", follower)}  # a tie, in which the leader prefers its own data

    cluster.start(stopped)
    cluster.run_for(2.0)
    assert fenced_after_checks(cluster) == [leader]
    assert alarms(cluster, follower) == {("divergence", leader)}


@pytest.mark.parametrize(
    ("own", "voters", "expected"),
    [
        ({5: 1}, [{5: 1}, {5: 2}, {5: 2}], Disagreement(5, ["b", "c"])),
        ({5: 1, 8: 3}, [{5: 1, 8: 3}, {5: 2, 9: 4}, {5: 2, 7: 5}], Disagreement(5, ["b", "c"])),
        ({5: 1}, [{5: 2}], Disagreement(5, ["a"])),
        ({5: 1}, [{5: 1}, {6: 2}, {6: 2}], None),
        ({5: 1}, [{5: 1}, {5: 1}, {5: 2}, {5: 2}], None),
        ({5: 1}, [{5: 1}, {5: 2}, {5: 2}, {}, {}], None),
        ({5: 1, 6: 3}, [{5: 1, 6: 3}, {5: 2, 6: 3}, {5: 2}], None),
    ],
    ids=["minority", "under load", "learner", "lagging", "tie", "silent voters", "overwritten"],
)
def test_only_a_majority_at_one_index_disagrees(own, voters, expected):
    assert find_disagreement(own, dict(zip("abcde", voters, strict=False))) == expected


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_faults_and_membership_changes_fence_no_member(seed, monkeypatch):
    verdicts = []

    async def check_often(node):
        while True:
            await asyncio.sleep(0.2)
            await node.divergence.run_once()

    original_start = SimNode.start

    def start(node, *arguments):
        original_start(node, *arguments)
        node.checks = node._loop.create_task(check_often(node))

    def record(own, voters):
        verdicts.append(find_disagreement(own, voters))

    silence_logs()
    monkeypatch.setattr(SimNode, "start", start)
    monkeypatch.setattr(divergence, "find_disagreement", record)

    plans = (make_schedule(each, members=True) for each in count(100 * seed))
    plan = next(plan for plan in plans if not plan.has_fault(*DISK_COPIES))
    assert Run(plan).execute().problem is None
    assert set(verdicts) == {None}
