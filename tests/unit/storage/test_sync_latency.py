"""When a sync is overdue, and the longest recent sync, which `kv doctor` uses to detect a slow disk."""

from kvstore.storage.sync_latency import LATEST_SYNCS_MAX, LATEST_SYNCS_S_MAX, SyncLatency


def complete_syncs(syncs, count, seconds, now_s=10.0):
    for _ in range(count):
        syncs.end(now_s - seconds, now_s)


def test_recent_slow_syncs_count_despite_many_fast_ones():
    syncs = SyncLatency()
    complete_syncs(syncs, 5_000, 0.0)
    complete_syncs(syncs, 2, 1.0)
    assert syncs.longest_recent_sync_s(10.0) == 1.0
    assert syncs.longest_recent_sync_s(11.0 + LATEST_SYNCS_S_MAX) == 0.0
    complete_syncs(syncs, LATEST_SYNCS_MAX, 0.0)
    assert syncs.longest_recent_sync_s(10.0) == 0.0


def test_sync_in_progress_counts_toward_the_longest_sync():
    syncs = SyncLatency()
    syncs.begin(10.0)
    assert syncs.longest_recent_sync_s(1_000.0) == 990.0


def test_sync_is_overdue_after_a_fixed_time_however_slow_the_earlier_ones_were():
    syncs = SyncLatency()
    complete_syncs(syncs, 10, 2.5)
    syncs.begin(10.0)
    assert [syncs.is_overdue(now_s) for now_s in (12.9, 13.0)] == [False, True]


def test_syncs_stay_overdue_until_one_ends_in_time():
    syncs = SyncLatency()
    complete_syncs(syncs, 1, 5.0)
    syncs.begin(10.5)
    assert syncs.is_overdue(12.0)
    syncs.end(10.5, 12.0)
    assert not syncs.is_overdue(12.0)


def test_idle_disk_is_not_overdue():
    syncs = SyncLatency()
    complete_syncs(syncs, 1, 5.0)
    assert [syncs.is_overdue(now_s) for now_s in (10.5, 11.0)] == [True, False]
