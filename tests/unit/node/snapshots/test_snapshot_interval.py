"""The free space that backups leave for the log and the next snapshot."""

from kvstore import limits
from kvstore.node.snapshots.snapshot_interval import SnapshotInterval
from kvstore.storage.snapshots import SnapshotStore
from tests.support.store.journal_model import node_disk
from tests.support.store.snapshot_files import FRAMES, save


def test_partial_reserves_are_a_segment_with_the_newest_snapshot_and_then_a_segment_alone():
    snapshots = SnapshotStore(node_disk(), "data/snapshots")
    interval = SnapshotInterval(snapshots, 1_000, grows=True)
    assert set(interval.partial_reserves()) == {limits.SEGMENT_BYTES}

    for index, frames in [(10, FRAMES), (20, FRAMES[:1])]:
        newest = save(snapshots, index, frames)
        assert interval.partial_reserves() == (limits.SEGMENT_BYTES + newest.size, limits.SEGMENT_BYTES)
        assert max(interval.partial_reserves()) < interval.reserved_bytes()
