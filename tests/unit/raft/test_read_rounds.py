"""Which voters a ReadIndex round is sent to, when the next one starts, and what confirms a read."""

import pytest

from kvstore.model.membership import Member
from kvstore.raft.context import RaftSettings
from kvstore.raft.reads import READ_ROUND_REPEAT_S
from kvstore.transport.messages import ReadRound, ReadRoundReply
from kvstore.util.rounds import ROUNDS_IN_FLIGHT_MAX
from tests.support.store.lab import Lab


def start_read(leader):
    """Return a list that gets the read's error, or None once the read is confirmed."""
    errors = []
    leader.member.read_index(lambda _index, error: errors.append(error))
    leader.run()
    return errors


def recipients(lab, leader):
    wires = {name: lab.wires[leader.name, name] for name in lab.nodes}
    return {name for name, wire in wires.items() if any(type(message) is ReadRound for message in wire)}


def confirm_first_round(lab):
    """Returns the leader, the follower that replied first, and the other one."""
    leader = lab.elect()
    first, second = (name for name in lab.nodes if name != leader.name)
    outcome = start_read(leader)
    assert recipients(lab, leader) == {first, second}

    lab.deliver((leader.name, first), (first, leader.name))
    assert outcome == [None]
    lab.settle()
    return leader, first, second


def test_read_rounds_go_to_the_last_majority_and_to_all_voters_once_per_heartbeat(lab):
    leader, first, second = confirm_first_round(lab)
    outcome = start_read(leader)
    assert (recipients(lab, leader), outcome) == ({first}, [])

    lab.settle()
    assert outcome == [None]

    lab.advance(1.1 * RaftSettings().heartbeat_s)
    start_read(leader)
    assert recipients(lab, leader) == {first, second}


def test_a_stalled_follower_delays_one_round_and_is_replaced(lab):
    leader, first, second = confirm_first_round(lab)
    outcome = start_read(leader)
    lab.settle(first)
    assert outcome == []

    lab.advance(READ_ROUND_REPEAT_S + 0.002, first, step=0.001)
    assert outcome == [None]

    start_read(leader)
    assert recipients(lab, leader) == {second}


def test_a_read_that_arrives_during_a_round_gets_the_next_one_without_delay(lab):
    leader, first, _ = confirm_first_round(lab)
    earlier = start_read(leader)
    later = start_read(leader)

    lab.deliver((leader.name, first), (first, leader.name))
    assert (earlier, later) == ([None], [])

    lab.deliver((leader.name, first), (first, leader.name))
    assert later == [None]


def test_a_reply_confirms_its_round_and_earlier_ones_but_no_later_one(lab):
    leader, first, _ = confirm_first_round(lab)
    outcomes = [start_read(leader) for _ in range(3)]
    _, second_round, third_round = lab.wires[leader.name, first]

    for number in (third_round.round + 1, second_round.round):
        leader.member.peer_message(first, ReadRoundReply(second_round.term, number))
    assert outcomes == [[None], [None], []]


def test_reads_beyond_the_bound_on_rounds_share_the_next_free_one(lab):
    leader, first, _ = confirm_first_round(lab)
    outcomes = [start_read(leader) for _ in range(ROUNDS_IN_FLIGHT_MAX + 3)]
    assert len(lab.wires[leader.name, first]) == ROUNDS_IN_FLIGHT_MAX

    for _ in range(ROUNDS_IN_FLIGHT_MAX):
        lab.deliver((leader.name, first), (first, leader.name))
    assert outcomes[-4:] == [[None], [], [], []]

    lab.deliver((leader.name, first), (first, leader.name))
    assert outcomes[-3:] == [[None]] * 3


def test_steady_reads_do_not_keep_the_rounds_at_a_stalled_follower(lab):
    leader, first, _ = confirm_first_round(lab)
    outcome = start_read(leader)

    for _ in range(3):
        lab.advance(READ_ROUND_REPEAT_S / 2, first, step=READ_ROUND_REPEAT_S / 2)
        start_read(leader)
    assert outcome == [None]


def register_members(lab):
    """Record each voter's identity, and add a learner. Returns the leader and the name of a follower."""
    leader = lab.elect()
    voters = [each._replace(identity=f"id-{each.name}") for each in leader.member.configuration.members]
    for members in (voters, [*voters, Member("learner", peer="", http="", voter=False, identity="id-learner")]):
        assert leader.member.change(tuple(members), lambda *_: None) is None
        lab.advance(0.1, "learner")
    return leader, next(name for name in lab.nodes if name != leader.name)


def test_a_request_confirms_the_leader_only_from_a_voters_directory_in_its_term(lab):
    leader, follower = register_members(lab)
    read_index = leader.member.read_index_confirmed_by
    term = leader.member.term

    assert read_index(follower, f"id-{follower}", term) == leader.member.applied_index
    assert read_index(follower, f"id-{follower}", term + 1) is None
    assert read_index(follower, f"id-{follower}", term - 1) is None
    assert read_index(follower, "a replaced directory", term) is None
    assert read_index("learner", "id-learner", term) is None
    assert read_index("stranger", "id-stranger", term) is None


@pytest.mark.parametrize("voters", [4, 5])
def test_a_request_and_the_leader_are_no_majority_of_more_than_three(voters):
    leader, follower = register_members(Lab(*(f"n{number}" for number in range(voters))))
    assert leader.member.read_index_confirmed_by(follower, f"id-{follower}", leader.member.term) is None


def test_a_new_leader_gives_no_read_index_before_it_has_committed_in_its_term(lab):
    former, name = register_members(lab)
    successor = lab.nodes[name].member
    former.member.transfer(name, lambda _error: None)
    former.run()
    while not successor.leads:
        assert lab.deliver(*(pair for pair in lab.wires if "learner" not in pair))

    request = (former.name, f"id-{former.name}", successor.term)
    assert successor.read_index_confirmed_by(*request) is None
    lab.settle("learner")
    assert successor.read_index_confirmed_by(*request) == successor.applied_index
