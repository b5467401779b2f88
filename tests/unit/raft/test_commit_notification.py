"""When followers learn of a commit: with the next entries, after a delay, or at once."""

from kvstore.raft.commit_notices import COMMIT_DELAY_S_MAX
from kvstore.raft.context import RaftSettings
from kvstore.raft.thrifty import THRIFTY_ENTRY_BYTES_MAX
from kvstore.transport.messages import NO_MESSAGE, Append
from tests.support.store.lab import Lab, LabNode


def leader_after_a_write(lab: Lab) -> LabNode:
    """Return a leader that has just committed a write, so that its next one is not a single write."""
    leader = lab.elect()
    lab.advance(1.0)
    leader.propose(b"before")
    lab.settle()
    return leader


def commit_on_leader_only(lab: Lab, leader: LabNode) -> LabNode:
    """Return a follower that has an entry but does not know that it is committed."""
    follower = next(node for node in lab.nodes.values() if node is not leader)
    leader.propose(b"x")
    lab.deliver((leader.name, follower.name))
    lab.deliver((follower.name, leader.name))
    assert leader.log[-1:] == [b"x"] != follower.log[-1:]
    return follower


def notified_within(lab: Lab, leader: LabNode, follower: LabNode, seconds: float) -> bool:
    """Whether the follower learns of the commit within `seconds`, with no other activity."""
    lab.now += seconds
    leader.run()
    while lab.wires[leader.name, follower.name]:
        lab.deliver((leader.name, follower.name))
    return follower.log[-1:] == [b"x"]


def test_the_commit_of_a_single_write_is_sent_at_once(lab: Lab) -> None:
    leader = lab.elect()
    lab.advance(1.0)
    follower = commit_on_leader_only(lab, leader)
    assert notified_within(lab, leader, follower, seconds=0.0)


def test_commit_is_piggybacked_on_the_next_write_that_is_not_deferred(lab: Lab) -> None:
    leader = leader_after_a_write(lab)
    follower = commit_on_leader_only(lab, leader)
    assert not notified_within(lab, leader, follower, seconds=0.6 * COMMIT_DELAY_S_MAX)

    leader.propose(b"y" * THRIFTY_ENTRY_BYTES_MAX)
    assert notified_within(lab, leader, follower, seconds=0.0)


def test_commit_is_sent_after_a_delay_without_further_writes(lab: Lab) -> None:
    leader = leader_after_a_write(lab)
    follower = commit_on_leader_only(lab, leader)
    assert notified_within(lab, leader, follower, seconds=1.2 * COMMIT_DELAY_S_MAX)


def test_send_commit_notifies_followers_at_once(lab: Lab) -> None:
    leader = leader_after_a_write(lab)
    follower = commit_on_leader_only(lab, leader)

    leader.member.send_commit()
    assert notified_within(lab, leader, follower, seconds=0.0)


def test_forwarding_follower_gets_one_notice_and_sends_no_reply(lab: Lab) -> None:
    leader = leader_after_a_write(lab)
    follower = commit_on_leader_only(lab, leader)
    assert not lab.wires[leader.name, follower.name]

    leader.member.send_commit(follower.name)
    leader.member.send_commit(follower.name)
    assert len(lab.wires[leader.name, follower.name]) == 1

    lab.deliver((leader.name, follower.name))
    assert follower.log[-1:] == [b"x"]
    assert not lab.wires[follower.name, leader.name]


def test_commit_notice_commits_nothing_at_a_follower_that_lacks_the_entry(lab: Lab) -> None:
    leader = leader_after_a_write(lab)
    follower = commit_on_leader_only(lab, leader)
    other = next(node for node in lab.nodes.values() if node not in (leader, follower))
    lab.wires[leader.name, other.name].clear()
    commit_index = other.member.status().commit_index

    leader.member.send_commit(other.name)
    lab.deliver((leader.name, other.name))
    assert other.member.status().commit_index == commit_index

    lab.advance(1.0)
    assert other.log[-1:] == [b"x"]


def test_entries_postpone_the_heartbeat_by_one_interval(lab: Lab) -> None:
    leader = lab.elect()
    follower = next(name for name in lab.nodes if name != leader.name)
    wire = lab.wires[leader.name, follower]

    def heartbeats_within(seconds: float) -> int:
        lab.now += seconds
        leader.run()
        count = sum(type(each) is Append and each.seq != NO_MESSAGE and not each.entries for each in wire)
        lab.settle()
        return count

    interval_s = RaftSettings().heartbeat_s
    for _ in range(20):
        leader.propose(b"x")
        lab.settle()
        assert heartbeats_within(0.8 * interval_s) == 0
    assert heartbeats_within(0.3 * interval_s) == 1
