"""Fact 12: compaction keeps no recent entries, so a follower with a short lag needs a whole snapshot.

PySyncObj: `SyncObj.__tryLogCompaction` deletes the log up to the second last applied entry.

kvstore: `Journal.compact` keeps `log_keep_bytes` of entries before the snapshot for lagging followers.
"""

from pathlib import Path

import pytest

from kvstore.storage.journal import Journal
from kvstore.transport import messages as wire
from regressions.published import run_on_published_library
from regressions.schedules import followers
from tests.support.store.lab import Lab

SEGMENT_BYTES = 16 << 10


@pytest.mark.long
def test_published_library_sends_a_snapshot_for_three_missing_entries(tmp_path: Path) -> None:
    found = run_on_published_library("no_tail", tmp_path)
    assert found["lag_in_entries"] == 3
    assert found["entries_left_in_the_leaders_log"] == 2
    assert found["snapshots_sent"] == 1
    assert found["caught_up"]


def test_kvstore_sends_a_lagging_follower_the_entries() -> None:
    lab = Lab("a", "b", "c", segment_bytes=SEGMENT_BYTES)
    leader = lab.elect()
    behind = followers(lab, leader)[0]
    for _ in range(50):
        leader.propose(bytes(1_000))
        lab.settle()

    follower_index = behind.journal.last_index
    for _ in range(3):
        leader.propose(bytes(4_000))
        lab.settle(behind.name)

    _, index, term = leader.journal.entries[-1]
    writer = leader.snapshots.writer(index, term, leader.member.configuration)
    writer.add(b"never sent")
    writer.commit()

    without_tail = Journal.open(leader.disk.copy(), "/journal", segment_bytes=SEGMENT_BYTES)
    compact(without_tail, index, keep_bytes=0)
    assert without_tail.entries[0].index > follower_index, (
        "a snapshot would not be needed anyway: the test shows nothing"
    )

    compact(leader.journal, index, keep_bytes=16 << 10)
    assert 1 < leader.journal.entries[0].index <= follower_index

    sent: list[wire.Message] = []
    end = lab.now + 0.3
    while lab.now < end:
        lab.now += 0.01
        leader.run()
        sent += lab.wires[leader.name, behind.name]
        lab.settle()

    assert behind.journal.entries[-1] == leader.journal.entries[-1]
    assert not any(isinstance(message, wire.SnapshotChunk) for message in sent)


def compact(journal: Journal, index: int, keep_bytes: int) -> None:
    """Compact the log, which takes one sync per segment."""
    journal.compact(index, keep_bytes)
    for _ in range(50):
        journal.sync()
