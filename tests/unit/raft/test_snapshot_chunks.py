"""What a follower acknowledges of a snapshot, and when it begins a transfer again."""

from typing import NamedTuple
from unittest.mock import Mock

import pytest

from kvstore.errors import CorruptData, StorageFull
from kvstore.storage.snapshots import SnapshotInfo
from kvstore.transport.messages import SnapshotChunk

INDEX = 50
SIZE = 20


class Reply(NamedTuple):
    offset: int
    done: bool
    room: bool


class Follower:
    """`receivers` has a stand-in for each transfer that it has begun."""

    def __init__(self, lab):
        self.leader = lab.elect()
        self.node = next(node for node in lab.nodes.values() if node is not self.leader)
        self.node.receive_snapshot = self._new_receiver
        self.replies = lab.wires[self.node.name, self.leader.name]
        self.receivers = []

    def _new_receiver(self, _incoming):
        receiver = Mock(received_bytes=0, is_loaded=False)
        receiver.offer.side_effect = lambda offset, data: setattr(receiver, "received_bytes", offset + len(data))
        self.receivers.append(receiver)
        return receiver

    def receive(self, start, end, index=INDEX):
        """Its reply to the chunk with the bytes from `start` to `end`."""
        term = self.leader.member.term
        chunk = SnapshotChunk(
            term, seq=1, index=index, index_term=term, offset=start, size=SIZE, data=bytes(end - start)
        )
        self.node.member.peer_message(self.leader.name, chunk)
        self.node.run()

        assert self.node.error is None
        reply = self.replies.pop()
        return Reply(reply.offset, reply.done, reply.room)


@pytest.fixture
def follower(lab):
    follower = Follower(lab)
    assert follower.receive(start=0, end=10) == Reply(offset=10, done=False, room=True)
    return follower


def test_last_byte_is_acknowledged_only_when_the_snapshot_is_installed(follower):
    assert follower.receive(start=10, end=SIZE) == Reply(offset=SIZE - 1, done=False, room=True)

    (receiver,) = follower.receivers
    member = follower.node.member
    replace_state = Mock()
    receiver.is_loaded = True
    receiver.commit.return_value = SnapshotInfo(INDEX, member.term, SIZE, "", member.configuration), replace_state
    assert follower.receive(start=SIZE - 1, end=SIZE) == Reply(offset=SIZE, done=True, room=True)
    replace_state.assert_called_once()

    follower.receive(start=0, end=10, index=INDEX + 1)
    receiver.cancel.assert_not_called()


def test_chunk_of_another_snapshot_cancels_the_transfer(follower):
    follower.receive(start=0, end=5, index=INDEX + 1)

    assert [receiver.cancel.called for receiver in follower.receivers] == [True, False]


@pytest.mark.parametrize(
    ("error", "room", "dropped"),
    [(StorageFull("full"), False, 0), (CorruptData("file", 0, "damaged", ""), True, 1)],
    ids=["full disk", "corrupt data"],
)
def test_failed_transfer_starts_from_the_beginning(follower, error, room, dropped):
    dropped_before = follower.node.member.dropped_total
    follower.receivers[0].offer.side_effect = error
    assert follower.receive(start=10, end=15) == Reply(offset=0, done=False, room=room)
    assert follower.node.member.dropped_total == dropped_before + dropped

    assert follower.receive(start=0, end=5) == Reply(offset=5, done=False, room=True)
    assert [receiver.cancel.called for receiver in follower.receivers] == [True, False]
