"""Small writes in quick succession: which followers get them at once, and which get them in batches."""

import pytest

from kvstore.raft.thrifty import THRIFTY_DELAY_S_MAX, THRIFTY_ENTRY_BYTES_MAX
from kvstore.transport.messages import Append, VoteRequest
from tests.support.store.lab import Lab

GAP_S = THRIFTY_DELAY_S_MAX / 20
PAST_DEADLINE_S = 1.2 * THRIFTY_DELAY_S_MAX


def pass_time(lab, seconds, *cut):
    lab.advance(seconds, *cut, step=seconds)


def start_writing(lab):
    """Commit a first write with one follower's reply. Returns the leader, that follower and the other one."""
    leader = lab.elect()
    lab.advance(1.0)
    prompt, batched = (node for node in lab.nodes.values() if node is not leader)

    leader.propose(b"first")
    lab.deliver((leader.name, prompt.name), (prompt.name, leader.name))
    lab.settle()
    lab.now += GAP_S
    return leader, prompt, batched


def write(lab, leader, command):
    outcome = leader.propose(command)
    lab.settle()
    assert outcome == [command]
    lab.now += GAP_S


def entries_in_flight(lab, leader, follower):
    return sum(len(message.entries) for message in lab.wires[leader.name, follower.name] if type(message) is Append)


def is_durable(node, command):
    return any(
        entry.endswith(command) and index <= node.journal.durable_index for entry, index, _ in node.journal.entries
    )


def test_every_acknowledged_write_is_durable_on_a_majority(lab):
    leader, _, _ = start_writing(lab)
    copies = []
    for number in range(60):
        write(lab, leader, b"write %d." % number)
        copies.append(sum(is_durable(node, b"write %d." % number) for node in lab.nodes.values()))

    assert min(copies) == 2
    assert 3 <= copies.count(3) <= 4, "one batch for each delay"


def test_all_followers_apply_the_last_write_within_the_delay(lab):
    leader, prompt, batched = start_writing(lab)
    write(lab, leader, b"x")
    write(lab, leader, b"y")
    assert prompt.log == batched.log == [b"first"]

    pass_time(lab, PAST_DEADLINE_S)
    assert prompt.log == batched.log == [b"first", b"x", b"y"]


def test_flush_before_a_long_turn_sends_deferred_entries_with_their_commit(lab):
    leader, prompt, batched = start_writing(lab)
    write(lab, leader, b"long")

    leader.member.leadership.flush_commit()
    lab.deliver((leader.name, prompt.name), (leader.name, batched.name))
    assert prompt.log == batched.log == [b"first", b"long"]


def test_a_stalled_follower_delays_one_write_and_is_replaced(lab):
    leader, prompt, batched = start_writing(lab)
    outcome = leader.propose(b"x")
    lab.settle(prompt.name)
    assert outcome == []

    pass_time(lab, PAST_DEADLINE_S, prompt.name)
    assert outcome == [b"x"]

    for command in (b"y", b"z"):
        outcome = leader.propose(command)
        lab.settle(prompt.name)
        assert outcome == [command]
        assert is_durable(batched, command)


@pytest.mark.parametrize("by_name", [True, False], ids=["one follower", "all followers"])
def test_a_follower_with_waiting_clients_is_not_kept_waiting(lab, by_name):
    leader, prompt, batched = start_writing(lab)
    write(lab, leader, b"x")

    for follower in (batched, prompt):
        leader.member.send_commit(follower.name if by_name else None)
        leader.run()
        lab.settle()
        assert follower.log[-1] == b"x"

    leader.propose(b"y")
    assert entries_in_flight(lab, leader, batched) == 1


def test_a_leader_in_a_long_turn_sends_deferred_entries_without_a_step(lab):
    leader, _, batched = start_writing(lab)
    write(lab, leader, b"x")

    for _ in range(2):  # the first call only ends the deferral
        leader.member.send_commit(batched.name)
    assert entries_in_flight(lab, leader, batched) == 1


def test_level_all_does_not_wait_for_a_batch(lab):
    leader, _, _ = start_writing(lab)
    write(lab, leader, b"x")

    outcome = []
    leader.member.when_all_have(leader.member.applied_index, outcome.append)
    leader.run()
    lab.settle()
    assert outcome == [None]


def test_concurrent_writes_and_reads_need_only_the_majority(lab):
    leader, _, batched = start_writing(lab)
    outcomes = [leader.propose(b"x"), leader.propose(b"y")]
    errors = []
    leader.member.read_index(lambda _index, error: errors.append(error))
    leader.run()
    lab.settle()

    assert (outcomes, errors) == ([[b"x"], [b"y"]], [None])
    assert not is_durable(batched, b"x")


def test_a_write_after_a_pause_goes_to_all_followers(lab):
    leader, _, batched = start_writing(lab)
    pass_time(lab, THRIFTY_DELAY_S_MAX * 0.6)
    leader.propose(b"x")
    assert entries_in_flight(lab, leader, batched) == 1


def test_write_is_sent_at_once_to_only_a_majority_of_five_voters():
    lab = Lab("n1", "n2", "n3", "n4", "n5")
    leader = lab.elect()
    lab.advance(1.0)

    for command in (b"first", b"x", b"y"):
        write(lab, leader, command)
    assert sum(is_durable(node, b"y") for node in lab.nodes.values()) == 3


def test_a_deferred_commit_index_does_not_make_a_follower_look_fresh(lab):
    leader, prompt, _ = start_writing(lab)
    write(lab, leader, b"x")
    acknowledged_s = lab.now - GAP_S
    for _ in range(5):
        write(lab, leader, b"later")

    assert b"x" not in prompt.log
    assert prompt.member.staleness_s() >= lab.now - acknowledged_s


def test_voter_campaigns_at_once_when_a_candidate_has_a_shorter_log(lab):
    leader, prompt, batched = start_writing(lab)
    write(lab, leader, b"x")
    for follower in (prompt, batched):
        follower.member.peer_lost(leader.name)

    term = batched.member.term
    index = batched.member.status().last_index
    prompt.member.peer_message(batched.name, VoteRequest(term + 1, index, term, pre=True, transfer=False))
    lab.advance(0.003, leader.name, step=0.001)

    assert prompt.member.leads
    assert batched.log[-1] == b"x"


def test_entry_commits_while_the_sync_of_the_leader_hangs(lab):
    leader, _, _ = start_writing(lab)
    leader.slow_disk = True  # background syncs stay unfinished

    outcome = leader.propose(b"x")
    lab.advance(PAST_DEADLINE_S, step=0.001)
    assert not is_durable(leader, b"x")
    assert outcome == [b"x"]


def test_large_entry_goes_to_every_follower_at_once(lab):
    leader, _, batched = start_writing(lab)
    leader.propose(b"x" * THRIFTY_ENTRY_BYTES_MAX)
    assert entries_in_flight(lab, leader, batched) > 0
