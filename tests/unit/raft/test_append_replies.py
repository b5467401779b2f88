"""When a follower replies to appends while its disk is busy, and what it acknowledges."""

from kvstore import limits
from kvstore.raft.context import RaftSettings
from tests.support.store.lab import plain_append


def with_busy_follower(lab):
    """Returns the leader, and a follower whose syncs end only with `end_sync`."""
    leader = lab.elect()
    follower = next(node for node in lab.nodes.values() if node is not leader)
    follower.slow_disk = True
    return leader, follower


def send_entry(lab, leader, follower):
    """Returns the index of a new entry, which only `follower` has received."""
    leader.member.send_commit(follower.name)  # so that no entry is deferred for it
    leader.propose(b"entry")
    while lab.deliver((leader.name, follower.name)):
        pass
    return leader.member.status().last_index


def end_sync(node):
    node.finish()
    node.run()


def acknowledged(lab, follower, leader):
    return [reply.index for reply in lab.wires[follower.name, leader.name]]


def test_each_append_gets_one_reply_after_its_own_sync(lab):
    leader, follower = with_busy_follower(lab)
    first = send_entry(lab, leader, follower)
    second = send_entry(lab, leader, follower)
    assert acknowledged(lab, follower, leader) == []

    end_sync(follower)
    assert acknowledged(lab, follower, leader) == [first]
    end_sync(follower)
    assert acknowledged(lab, follower, leader) == [first, second]


def test_replies_do_not_wait_for_a_sync_that_outlasts_a_heartbeat(lab):
    leader, follower = with_busy_follower(lab)
    index = send_entry(lab, leader, follower)

    lab.now += 1.1 * RaftSettings().heartbeat_s
    leader.run()
    lab.deliver((leader.name, follower.name))
    assert acknowledged(lab, follower, leader) == [index - 1, index - 1]

    end_sync(follower)
    assert acknowledged(lab, follower, leader)[-1] == index


def test_an_ordinary_sync_does_not_look_like_a_slow_disk(lab):
    leader, follower = with_busy_follower(lab)
    send_entry(lab, leader, follower)
    index = send_entry(lab, leader, follower)
    lab.advance(0.03)
    assert follower.member.applied_index == index

    end_sync(follower)
    lab.settle()
    assert leader.member.leadership.contact.is_prompt(follower.name)


def test_commit_index_for_level_all_is_synced_after_the_running_sync(lab):
    leader, follower = with_busy_follower(lab)
    index = send_entry(lab, leader, follower)

    outcome = []
    lab.settle()
    leader.member.when_all_have(index, outcome.append)
    leader.run()
    lab.settle()

    for expected in ([], [None]):
        end_sync(follower)
        lab.settle()
        assert outcome == expected


def test_backlogged_follower_acknowledges_no_entry_that_the_new_leader_has_not_sent(lab, monkeypatch):
    former, follower = with_busy_follower(lab)
    (successor,) = (node for node in lab.nodes.values() if node not in (former, follower))
    shared = send_entry(lab, former, follower) - 1
    monkeypatch.setattr(limits, "LOG_UNSYNCED_BYTES_MAX", 0)

    term = former.member.term
    for seq in (1, 2):  # the second finds the new term unsynced
        heartbeat = plain_append(term + 1, seq=seq, prev_index=shared, prev_term=term, commit_index=shared, entries=[])
        follower.member.peer_message(successor.name, heartbeat)

    end_sync(follower)
    end_sync(follower)
    assert acknowledged(lab, follower, successor) == [shared, shared]
