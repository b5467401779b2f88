"""Fact 11: a late snapshot moves a follower backwards, and a missing one is not noticed.

PySyncObj: `SyncObj.__onMessageReceived` (serialized) loads any snapshot. `SyncObj._onTick` accepts a compacted log
without a dump.

kvstore: `Follower.on_snapshot_chunk` ignores a snapshot at or below the commit index, and a node refuses to start
without the snapshot that its log needs.
"""

import pytest

from kvstore.errors import CorruptData
from kvstore.testing.disk import SimDisk
from kvstore.transport import messages as wire
from regressions import directories
from regressions.published import run_on_published_library
from regressions.schedules import followers
from tests.support.store.lab import Lab


@pytest.fixture(scope="module")
def published_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, object]]:
    results: dict[str, dict[str, object]] = run_on_published_library("late_snapshot", tmp_path_factory.mktemp("late"))
    return results


@pytest.mark.long
def test_published_library_follower_reverts_to_a_late_snapshot(published_results: dict[str, dict[str, object]]) -> None:
    case = published_results["second_snapshot"]
    assert case["acknowledged"] == 20
    assert case["applied_index_and_keys"] == [[2, 0], [12, 10], [22, 20], [12, 10], [22, 20]]


@pytest.mark.long
def test_published_library_starts_empty_without_its_dump(
    published_results: dict[str, dict[str, object]],
) -> None:
    case = published_results["dump_is_gone"]
    assert case["acknowledged"] == 10
    assert case["log_begins_at"] != 1
    assert case["starts_and_leads"]
    assert case["keys"] == 0


def test_kvstore_answers_and_ignores_a_late_snapshot() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    for number in range(10):
        leader.propose(b"%d" % number)
        lab.settle()
    lab.advance(0.1)
    commit = follower.journal.commit_index
    before = (list(follower.journal.entries), follower.member.applied_index, list(follower.log))

    for index in (commit - 3, commit):
        chunk = wire.SnapshotChunk(
            term=leader.member.term, seq=1, index=index, index_term=leader.member.term, offset=0, size=4, data=b"data"
        )
        follower.member.peer_message(leader.name, chunk)
        follower.run()
        reply = lab.wires[follower.name, leader.name][-1]
        assert isinstance(reply, wire.SnapshotReply)
        assert (reply.index, reply.done) == (index, True)

    assert follower.error is None
    assert (follower.journal.entries, follower.member.applied_index, follower.log) == before


def test_kvstore_refuses_to_start_without_its_snapshot() -> None:
    disk = SimDisk()
    node = directories.open_node(disk)
    directories.write(node, last=50, value=bytes(1_000))
    directories.apply(node, last=45)
    info = directories.snapshot(node)
    node.journal.compact(info.index, keep_bytes=0)
    for _ in range(10):
        node.journal.sync()
    assert node.journal.log.first_index > 1, "nothing was cut: the test shows nothing"
    assert directories.open_node(disk.copy()).machine.applied_index == 45

    disk.remove(info.path)
    with pytest.raises(CorruptData, match="there is no snapshot"):
        directories.open_node(disk)
