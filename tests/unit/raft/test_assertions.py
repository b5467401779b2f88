"""A node whose Raft state breaks a safety rule stops, and sends nothing."""

from contextlib import suppress

import pytest

from kvstore.model.membership import Configuration
from kvstore.raft import membership, rules
from kvstore.raft.core import EngineFault
from kvstore.raft.elections import Elections
from tests.support.store.lab import plain_append


def followers(lab, leader):
    return [node for node in lab.nodes.values() if node is not leader]


def append_to(node, *commands):
    term, index = node.journal.last_term_and_index
    entries = [(term, command) for command in commands]
    return plain_append(term, seq=99, prev_index=index, prev_term=term, commit_index=index, entries=entries)


def assert_stops(lab, node, problem, action):
    for wire in lab.wires.values():
        wire.clear()

    with suppress(EngineFault):
        action()
        node.run()

    assert isinstance(node.error, EngineFault)
    assert problem in str(node.error)
    assert not any(lab.wires.values())


def test_follower_stops_at_a_second_leader_of_its_term(lab):
    node, other = followers(lab, lab.elect())
    assert_stops(lab, node, "two leaders", lambda: node.member.peer_message(other.name, append_to(node)))


def test_follower_stops_at_a_change_of_two_voters(lab):
    leader = lab.elect()
    node, _ = followers(lab, leader)
    members = node.member.configuration.members
    index = node.journal.last_index
    changes = Configuration(index + 1, members), Configuration(index + 2, members[:1])
    message = append_to(node, *map(membership.encode_configuration, changes))

    assert_stops(lab, node, "changes the voters", lambda: node.member.peer_message(leader.name, message))


def test_learner_that_campaigns_stops(lab, monkeypatch):
    node = lab.join("n4")
    monkeypatch.setattr(Elections, "run_pre_vote_if_due", lambda self: None)
    node.member._core.expire_election_timeout()

    assert_stops(lab, node, "not a voter", node.member.notify_proposals)


def test_leader_without_a_majority_of_votes_stops(lab, monkeypatch):
    node = lab.nodes["n1"]
    monkeypatch.setattr(Elections, "run_pre_vote_if_due", lambda self: None)
    node.member._core.set_members([], [])
    node.member._core.expire_election_timeout()

    assert_stops(lab, node, "votes of only", node.member.notify_proposals)


@pytest.mark.parametrize("index", ["applied_index", "commit_index"])
def test_node_with_an_index_beyond_its_log_stops(lab, index):
    node = lab.nodes["n1"]
    setattr(node.member._core, index, 100)
    assert_stops(lab, node, "a log that ends at", node.member.notify_proposals)


def test_leader_that_commits_an_entry_of_an_earlier_term_stops(lab, monkeypatch):
    leader = lab.elect()
    leader.member._core.commit_index = 0
    leader.member.leadership.is_heartbeat_due = True
    monkeypatch.setattr(rules, "new_commit_index", lambda *_: 1)

    assert_stops(lab, leader, "earlier term", leader.member.notify_proposals)
