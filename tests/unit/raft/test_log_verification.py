"""A follower accepts a new leader's entries only once it has seen its own committed ones in that leader's log (R12).

A leader can lack committed entries if a member's disk was restored from an old copy.
"""

from unittest.mock import Mock

import pytest

from kvstore.raft.follower import Diverged
from kvstore.transport.messages import Append, SnapshotChunk, SnapshotReply
from tests.support.store.lab import Lab, plain_append


class NewLeader:
    """Sends messages of the next term to a follower that has committed a write."""

    def __init__(self, lab: Lab) -> None:
        old_leader = lab.elect()
        old_leader.propose(b"committed")
        lab.advance(0.2)

        self.name, follower_name = (name for name in lab.names if name != old_leader.name)
        self.follower = lab.nodes[follower_name]
        self.replies = lab.wires[follower_name, self.name]
        self.committed = self.follower.journal.entries[-1]
        self.term = self.committed.term + 1
        assert self.follower.log == [b"committed"]

    def send_half_a_snapshot(self) -> None:
        self.follower.receive_snapshot = lambda _incoming: Mock(received_bytes=100, is_loaded=False)
        index = self.committed.index + 10
        self._send(
            SnapshotChunk(self.term, seq=1, index=index, index_term=self.term, offset=0, size=200, data=bytes(100))
        )
        assert self.replies.pop() == SnapshotReply(self.term, seq=1, index=index, offset=100, done=False)

    def send_heartbeat(self, *, prev_index: int, prev_term: int) -> None:
        self._send(
            plain_append(
                self.term, seq=2, prev_index=prev_index, prev_term=prev_term, commit_index=prev_index, entries=[]
            )
        )

    def _send(self, message: Append | SnapshotChunk) -> None:
        self.follower.member.peer_message(self.name, message)
        self.follower.run()


@pytest.fixture(params=["first message", "after half a snapshot"])
def leader(lab: Lab, request: pytest.FixtureRequest) -> NewLeader:
    """A snapshot that breaks off replaces nothing, so the same rules hold after it."""
    leader = NewLeader(lab)
    if request.param == "after half a snapshot":
        leader.send_half_a_snapshot()
    return leader


def test_follower_stops_if_the_leader_has_another_entry_at_its_commit_index(leader: NewLeader) -> None:
    leader.send_heartbeat(prev_index=leader.committed.index, prev_term=leader.term)
    assert isinstance(leader.follower.error, Diverged)
    assert not leader.replies


def test_follower_rejects_an_append_that_ends_before_its_commit_index(leader: NewLeader) -> None:
    leader.send_heartbeat(prev_index=leader.committed.index - 1, prev_term=leader.committed.term)
    (reply,) = leader.replies
    assert (reply.success, reply.index) == (False, leader.committed.index)


def test_follower_accepts_a_leader_that_has_its_committed_entries(leader: NewLeader) -> None:
    leader.send_heartbeat(prev_index=leader.committed.index, prev_term=leader.committed.term)
    (reply,) = leader.replies
    assert reply.success
    assert leader.follower.member.leader == leader.name
