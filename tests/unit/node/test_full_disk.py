"""Full disks: which nodes refuse which requests, what keeps working, and recovery."""

from unittest.mock import Mock

import pytest

from kvstore.errors import StorageFull
from kvstore.transport import messages as wire
from tests.support.store.lab import Lab, LabNode

SEGMENT_BYTES = 64 << 10
PUT = b"put" + bytes(5_000)
DELETE = b"delete" + bytes(5_000)


@pytest.fixture
def lab() -> Lab:
    return Lab("n1", "n2", "n3", segment_bytes=SEGMENT_BYTES)


def fill_disk(node: LabNode) -> None:
    """Leave no free space; space that is already preallocated can still be used."""
    node.disk.capacity_bytes = (1 << 40) - node.disk.free_bytes("/")


def other_nodes(lab: Lab, node: LabNode) -> list[LabNode]:
    return [each for each in lab.nodes.values() if each is not node]


def write(lab: Lab, count: int, command: bytes = PUT) -> list[list[object]]:
    """Send `count` proposals in sequence through the current leader."""
    outcomes = []
    for _ in range(count):
        outcomes.append(lab.elect().propose(command))
        lab.advance(0.06)
    return outcomes


def test_follower_with_a_full_disk_lags_and_catches_up_when_space_returns(lab: Lab) -> None:
    leader = lab.elect()
    full_follower = other_nodes(lab, leader)[0]
    fill_disk(full_follower)

    outcomes = write(lab, 60)
    assert all(outcome == [PUT] for outcome in outcomes)
    assert not leader.member.storage_full()
    assert len(full_follower.log) < 60
    assert full_follower.error is None

    full_follower.disk.capacity_bytes = 1 << 40
    lab.advance(1.0)
    assert full_follower.log == leader.log


def test_majority_with_full_disks_accepts_only_deletes_until_space_returns(lab: Lab) -> None:
    leader = lab.elect()
    for node in other_nodes(lab, leader):
        fill_disk(node)

    outcomes = write(lab, 60)
    (leader,) = lab.leaders()
    assert leader.member.storage_full()
    assert outcomes[0] == [PUT]
    assert outcomes[-1] == []

    deletes = write(lab, 5, b"delete")
    assert deletes == [[b"delete"]] * 5

    for node in lab.nodes.values():
        assert node.error is None
        node.disk.capacity_bytes = 1 << 40
    lab.advance(1.0)
    assert not lab.elect().member.storage_full()

    lab.elect().propose(b"after")
    lab.advance(0.5)
    assert all(outcome == [PUT] for outcome in outcomes), "what had waited goes through, nothing is lost"
    logs = [node.log for node in lab.nodes.values()]
    assert logs[0] == logs[1] == logs[2]


def confirmed_reads(lab: Lab) -> int:
    """How many times a read at the current leader is confirmed within 0.2 s."""
    read: list[int] = []
    lab.elect().member.read_index(lambda index, error: read.append(index) if error is None else None)
    lab.advance(0.2)
    return len(read)


def is_storage_full(outcome: list[object]) -> bool:
    return len(outcome) == 1 and isinstance(outcome[0], StorageFull)


def test_single_node_without_reserve_serves_only_reads_until_space_returns() -> None:
    alone = Lab("n1", segment_bytes=SEGMENT_BYTES)
    node = alone.elect()
    fill_disk(node)

    outcomes = write(alone, 60, DELETE)
    assert outcomes[0] == [DELETE]
    assert is_storage_full(outcomes[-1])
    assert confirmed_reads(alone) == 1
    assert node.error is None

    node.disk.capacity_bytes = 1 << 40
    alone.advance(0.5)
    assert write(alone, 1) == [[PUT]]
    assert all(len(outcome) == 1 for outcome in outcomes)


def exhaust_disks(lab: Lab, delete: bytes = DELETE) -> None:
    """Fill all disks permanently, and use up the remaining space with deletes."""
    lab.elect()
    for node in lab.nodes.values():
        fill_disk(node)
    assert is_storage_full(write(lab, 400_000 // len(delete), delete)[-1])


def test_elections_and_reads_continue_when_all_disks_stay_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.limits.ENTRY_BYTES_MAX", 900)  # small deletes use their whole share of the reserve
    lab = Lab("n1", "n2", "n3", segment_bytes=SEGMENT_BYTES)
    exhaust_disks(lab, b"delete" + bytes(800))

    terms = set()
    for _ in range(10):
        leader = lab.elect()
        lab.advance(1.0, leader.name)
        lab.advance(0.5)
        assert confirmed_reads(lab) == 1
        assert is_storage_full(write(lab, 1, DELETE)[0])
        terms.add(lab.elect().member.term)
    assert len(terms) == 10

    for node in lab.nodes.values():
        assert node.error is None
        node.disk.capacity_bytes = 1 << 40
    lab.advance(1.0)
    assert write(lab, 1) == [[PUT]]
    lab.advance(0.5)
    logs = [node.log for node in lab.nodes.values()]
    assert logs[0] == logs[1] == logs[2]


def test_elections_wait_for_space_once_their_reserve_is_exhausted(lab: Lab) -> None:
    exhaust_disks(lab)

    stalled = False
    for _ in range(200):
        leader = next(iter(lab.leaders()), None)
        lab.advance(1.0, *([leader.name] if leader else []), step=0.02)
        stalled = stalled or any(node.member._context.stalled for node in lab.nodes.values())
        if stalled:
            break
    assert stalled, "the test shows nothing"

    for node in lab.nodes.values():
        assert node.error is None
        node.disk.capacity_bytes = 1 << 40
    lab.advance(1.0)
    assert write(lab, 1) == [[PUT]]


def test_follower_with_an_exhausted_reserve_does_not_block_deletes(lab: Lab) -> None:
    leader = lab.elect()
    for node in other_nodes(lab, leader):
        fill_disk(node)

    outcomes = write(lab, 80, DELETE)
    assert outcomes[0] == [DELETE]
    assert is_storage_full(outcomes[-1])
    assert all(len(outcome) == 1 for outcome in outcomes), "each is done or refused"
    (leader,) = lab.leaders()
    assert leader.journal.commit_index == leader.journal.entries[-1][1], "nothing is left that cannot be committed"


def test_record_group_larger_than_a_segment_needs_free_disk_space(lab: Lab) -> None:
    node = lab.elect()
    size = 2 * SEGMENT_BYTES
    fill_disk(node)
    assert node.journal.has_room(1_000)
    assert not node.journal.has_room(size)

    node.disk.capacity_bytes = 1 << 40
    assert node.journal.has_room(size)
    node.journal.append(b"\x00" + bytes(size), node.journal.entries[-1][1] + 1, node.member.term)
    node.journal.sync()


def test_refused_entries_are_resent_only_at_heartbeats(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = lab.elect()
    for node in other_nodes(lab, leader):
        monkeypatch.setattr(node.journal, "fits_current_segment", lambda _size: False)
        monkeypatch.setattr(node.journal, "has_room", lambda _size: False)
        monkeypatch.setattr(node.journal, "fits_with_reserve", lambda _size, kept=False: False)

    leader.propose(PUT)
    sent = 0
    for _ in range(50):
        for node in other_nodes(lab, leader):
            wires = lab.wires[leader.name, node.name]
            sent += sum(isinstance(message, wire.Append) and bool(message.entries) for message in wires)
        if not lab.deliver():
            break

    assert leader.member.storage_full()
    assert sent <= 2, "once to each of them, and no time has passed"

    lab.advance(0.2)
    assert other_nodes(lab, leader)[0].journal.entries[-1][1] < leader.journal.entries[-1][1]

    monkeypatch.undo()
    lab.advance(0.2)
    assert len(leader.log) == 1


def test_follower_without_snapshot_space_refuses_it_and_sends_other_replies(lab: Lab) -> None:
    leader = lab.elect()
    write(lab, 1)
    follower = other_nodes(lab, leader)[0]
    fill_disk(follower)

    term = leader.member.term
    index = leader.journal.entries[-1][1]
    chunk = wire.SnapshotChunk(term, seq=501, index=50, index_term=term, offset=0, size=1 << 30, data=bytes(100))
    heartbeat = wire.Append(
        term,
        seq=502,
        prev_index=index,
        prev_term=term,
        commit_index=index,
        sync_commit=False,
        reserve=False,
        entries=[],
    )
    follower.member.peer_message(leader.name, chunk)
    follower.member.peer_message(leader.name, heartbeat)
    follower.run()

    snapshot, append = lab.wires[follower.name, leader.name]
    assert isinstance(snapshot, wire.SnapshotReply)
    assert (snapshot.seq, snapshot.room, snapshot.done) == (501, False, False)
    assert isinstance(append, wire.AppendReply)
    assert (append.seq, append.success) == (502, True)
    assert not follower.member._context.stalled


def test_follower_gives_no_snapshot_the_space_of_its_reserve(lab: Lab) -> None:
    leader = lab.elect()
    follower = other_nodes(lab, leader)[0]
    follower.disk.fill(100)
    follower.receive_snapshot = lambda incoming: Mock(is_loaded=False, received_bytes=100, cancel=incoming.abort)
    write(lab, 25)

    term = leader.member.term
    follower.member.peer_message(
        leader.name,
        wire.SnapshotChunk(term, seq=501, index=50, index_term=term, offset=0, size=40_000, data=bytes(100)),
    )
    follower.run()
    assert follower.journal.fits_with_reserve(30_000)

    follower.journal.append(bytes(30_000), follower.journal.last_index + 1, term)
    lab.advance(0.2)
    assert not follower.journal.dirty


def test_follower_far_behind_keeps_its_reserve_until_deletes_need_it(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.limits.APPEND_BYTES_MAX", SEGMENT_BYTES // 8)
    leader = lab.elect()
    first, second = other_nodes(lab, leader)
    fill_disk(first)
    write(lab, 25)
    last_index = first.journal.last_index

    second.journal.fits_current_segment = lambda _size: False
    second.journal.has_room = lambda _size: False
    lab.advance(0.2)
    assert leader.member.storage_full()

    assert write(lab, 3, b"delete") == [[b"delete"]] * 3
    assert first.journal.last_index == last_index

    outcome = leader.propose(b"delete")
    lab.advance(1.0, second.name)
    assert outcome == [b"delete"]


def test_equal_disks_that_fill_up_together_keep_their_leader_and_take_deletes(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in production, a segment holds four of the largest entries.
    monkeypatch.setattr("kvstore.limits.ENTRY_BYTES_MAX", SEGMENT_BYTES // 4)
    lab.elect()
    for node in lab.nodes.values():
        fill_disk(node)

    outcomes = write(lab, 40)
    assert outcomes[0] == [PUT]
    assert outcomes[-1] == []

    leader = lab.elect()
    term = leader.member.term
    assert term <= 3, "handing over to another full node does not help"

    lab.advance(5.0, step=0.05)
    assert lab.leaders() == [leader]
    assert leader.member.term == term
    assert write(lab, 5, b"delete") == [[b"delete"]] * 5


def test_puts_in_flight_beyond_the_reserve_cause_no_stall(lab: Lab) -> None:
    leader = lab.elect()
    for node in other_nodes(lab, leader):
        fill_disk(node)

    for _ in range(45):
        leader.propose(PUT)  # all are proposed before the first result
    lab.advance(2.0)
    assert lab.leaders() == [leader]

    read: list[int] = []
    leader.member.read_index(lambda index, _error: read.append(index))
    lab.advance(0.2)
    assert len(read) == 1, "reads go on"
    assert write(lab, 5, b"delete") == [[b"delete"]] * 5, "no delete waits behind the puts"

    for node in lab.nodes.values():
        node.disk.capacity_bytes = 1 << 40
    lab.advance(2.0)
    assert len(leader.log) == 45 + 5
    assert all(node.log == leader.log for node in lab.nodes.values())


def fill_disk_with_partial_snapshot(follower: LabNode, leader: LabNode) -> None:
    """Begin the transfer of a snapshot that takes all free space, and never continue it."""
    size = 10 * SEGMENT_BYTES
    term = leader.member.term
    follower.disk.fill(size + 100)
    follower.receive_snapshot = lambda file: Mock(is_loaded=False, received_bytes=100, cancel=file.abort)

    follower.member.peer_message(leader.name, wire.SnapshotChunk(term, 501, 5_000, term, 0, size, bytes(100)))
    follower.run()
    assert follower.disk.free_bytes("/") < SEGMENT_BYTES


def test_abandoned_snapshot_transfer_gives_its_space_to_deletes(lab: Lab) -> None:
    leader = lab.elect()
    follower, other = other_nodes(lab, leader)
    fill_disk_with_partial_snapshot(follower, leader)
    other.disk.fill()
    write(lab, 60)

    assert write(lab, 40, DELETE) == [[DELETE]] * 40


def test_abandoned_snapshot_transfer_gives_its_space_to_a_stalled_journal(lab: Lab) -> None:
    leader = lab.elect()
    follower = other_nodes(lab, leader)[0]
    fill_disk_with_partial_snapshot(follower, leader)

    for _ in range(8):  # more than the spare and the reserve hold
        follower.journal.append(bytes(30_000), follower.journal.last_index + 1, leader.member.term)
        lab.advance(0.2)
    lab.advance(5.0)

    assert not follower.member._context.stalled
