"""The longest recent sync, which `kv doctor` uses to detect a slow disk."""

from types import SimpleNamespace

from kvstore import limits
from kvstore.raft.disk_speed import DiskSpeed

SNAPSHOTS = SimpleNamespace(writes_large_snapshot=False)


def observe(disk, count, seconds, now_s=10.0):
    for _ in range(count):
        disk.observe(now_s - seconds, now_s)


def test_recent_slow_syncs_count_despite_many_fast_ones():
    disk = DiskSpeed(0.05, 0.3, SNAPSHOTS)
    observe(disk, 5_000, 0.0)
    observe(disk, 2, 1.0)
    assert disk.longest_recent_sync_s(10.0) == 1.0
    assert disk.longest_recent_sync_s(11.0 + limits.LATEST_SYNCS_S_MAX) == 0.0
    observe(disk, limits.LATEST_SYNCS_MAX, 0.0)
    assert disk.longest_recent_sync_s(10.0) == 0.0


def test_sync_in_progress_counts_toward_the_longest_sync():
    disk = DiskSpeed(0.05, 0.3, SNAPSHOTS)
    disk.syncing_since_s = 10.0
    assert disk.longest_recent_sync_s(1_000.0) == 990.0
