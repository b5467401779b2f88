"""What a node reports to an operator: the members' status, alarms, and the protocol trace."""

import asyncio
import json

import pytest

from kvstore import limits
from kvstore.model.features import LEVEL
from kvstore.node.node import Node
from tests.support.store.sim_levels import ALL, NODES, QUORUM, isolate, leader_and_followers, running, write, write_one


def members(cluster, name):
    return {member.name: member for member in cluster.run(cluster.call(name, Node.cluster)).members}


def last_event(node, kind):
    events = map(json.loads, node.trace.lines(since=0, limit=1_000).splitlines())
    return [event for event in events if event["event"] == kind][-1]


def test_healthy_members_report_the_same_progress(cluster):
    leader = cluster.leader()
    write(cluster, leader, b"k", b"v", ALL)

    machine = running(cluster, leader).machine
    for name, member in members(cluster, leader).items():
        assert member.role == ("leader" if name == leader else "follower")
        assert (member.reachable, member.ready, member.writable, member.not_ready) == (True, True, True, None)
        assert member.match_index == member.applied_index == machine.applied_index
        assert member.digest == {"index": machine.applied_index, "value": f"{machine.digest:016x}"}
        assert (member.intents_pending, member.feature_level_known, member.catch_up) == (0, LEVEL, None)


def test_follower_reports_its_own_match_index_and_the_leaders(cluster):
    leader = cluster.leader()
    follower, other = (name for name in NODES if name != leader)
    write(cluster, leader, b"k", b"v", ALL)

    matches = {name: member.match_index for name, member in members(cluster, follower).items()}

    last_index = running(cluster, leader).machine.applied_index
    assert matches == {leader: last_index, follower: last_index, other: None}


def test_isolated_member_reports_its_pending_writes_and_nothing_about_its_peers(cluster):
    isolate(cluster, "n1")
    node = running(cluster, "n1")
    assert node.oldest_hint_age_s == 0

    write_one(cluster, "n1", b"k", b"v")
    cluster.run_for(4.0)
    assert node.oldest_hint_age_s == pytest.approx(4.0, abs=0.2)

    own, *peers = members(cluster, "n1").values()
    assert (own.ready, own.not_ready, own.intents_pending) == (False, node.ready(), 1)
    for peer in peers:
        assert (peer.reachable, peer.ready, peer.applied_index, peer.intents_pending) == (False, None, None, 0)


def test_leader_and_follower_both_learn_which_members_the_leader_can_write_to(cluster):
    leader, follower, frozen = leader_and_followers(cluster)
    cluster.pause(frozen)
    for name in (leader, follower):
        writable = cluster.run(cluster.call(name, lambda node: node._overview.writable_from(leader)))
        assert set(writable) == {leader, follower}


def test_trace_describes_new_members_and_snapshots(cluster):
    leader = cluster.leader()
    cluster.run(cluster.call(leader, lambda node: node.add_member("n4", "n4:8481", timeout_s=5)))
    event = last_event(running(cluster, leader), "members")
    assert (event["names"], event["voters"]) == ([*NODES, "n4"], [*NODES])

    backup = cluster.run(cluster.call(leader, lambda node: node.backup(level=QUORUM, timeout_s=5)))
    backup.close()
    event = last_event(running(cluster, leader), "snapshot_taken")
    assert (event["index"], event["bytes"]) == (backup.index, backup.size)


def test_alarm_about_a_duplicate_process_ends_some_time_after_the_last_refusal(cluster):
    node = running(cluster, "n1")
    for _ in range(2):
        node.peer_runs_twice("n2", "two processes")
        cluster.run_for(0.6 * limits.PEER_SILENCE_S_MAX)
        assert (list(node.alarms), node.ready()) == ([("runs_twice", "n2", "two processes")], None)

    cluster.run_for(0.6 * limits.PEER_SILENCE_S_MAX)
    assert not node.alarms


def test_refused_process_serves_again_only_when_the_same_peer_accepts_it(cluster):
    node = running(cluster, "n1")
    node.peer_refuses_start("n2", "a newer process runs")
    node.peer_connected(node.engine.peer("n3"))
    assert (node.ready(), len(node.alarms)) == ("a newer process runs", 1)

    node.peer_connected(node.engine.peer("n2"))
    assert (node.ready(), len(node.alarms)) == (None, 0)


@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
def test_closed_node_leaves_no_task_running(cluster, is_leader):
    leader, follower, _ = leader_and_followers(cluster)
    name = leader if is_leader else follower
    write_one(cluster, name, b"k", b"v")
    write(cluster, name, b"k", b"v", ALL)

    async def close(node):
        await cluster.processes[name].member.close()
        await node.close()
        await asyncio.sleep(0.01)
        return asyncio.all_tasks() - {asyncio.current_task()}

    assert cluster.run(cluster.call(name, close)) == set()
