"""Which voters a ReadIndex round is sent to, and when the next one starts."""

import pytest

from kvstore.raft.context import RaftSettings
from kvstore.raft.leader import READ_ROUND_REPEAT_S
from kvstore.transport.messages import ReadRound
from tests.support.store.lab import Lab


@pytest.fixture
def lab():
    return Lab("n1", "n2", "n3")


def start_read(leader):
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
    earlier, later = start_read(leader), start_read(leader)
    lab.deliver((leader.name, first), (first, leader.name))
    assert (earlier, later) == ([None], [])
    lab.deliver((leader.name, first), (first, leader.name))
    assert later == [None]
