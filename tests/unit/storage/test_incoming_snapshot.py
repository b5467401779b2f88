"""What committing a received snapshot does if its frames have not been read before."""

import pytest

from kvstore.errors import CorruptData
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing.disk import LOST
from tests.support.store.journal_model import node_disk
from tests.support.store.snapshot_files import FRAMES, save

DIRECTORY = "data/snapshots"


def receive(store, end=None):
    leader_disk = node_disk()
    info = save(SnapshotStore(leader_disk, DIRECTORY), index=10, frames=FRAMES)
    incoming = store.incoming(info.index, info.term, info.size)
    incoming.write(0, leader_disk.read(info.path)[:end])
    return incoming


def test_commit_syncs_and_verifies_the_file():
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    info = receive(store).commit()

    assert store.checked_frames_total == len(FRAMES)
    assert SnapshotStore(disk.after_crash(LOST), DIRECTORY).latest() == info


def test_incomplete_snapshot_is_not_reported_as_a_damaged_disk():
    incoming = receive(SnapshotStore(node_disk(), DIRECTORY), end=-1)
    with pytest.raises(CorruptData, match="not received to its end"):
        incoming.commit()


def test_aborted_snapshot_cannot_be_committed():
    incoming = receive(SnapshotStore(node_disk(), DIRECTORY))
    incoming.abort()
    with pytest.raises(ValueError, match="committed or aborted"):
        incoming.commit()


def test_previous_snapshot_is_removed_while_it_is_open(monkeypatch):
    """Otherwise the event loop would wait until its blocks are freed."""
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    previous = save(store, index=5, frames=FRAMES)
    removals = []
    monkeypatch.setattr(disk, "remove", lambda path: removals.append((path, disk.open_files)))
    receive(store).commit()

    assert removals == [(previous.path, 1)]
    assert disk.open_files == 0
