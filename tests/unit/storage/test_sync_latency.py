"""When a sync is overdue."""

from kvstore.storage.sync_latency import SyncLatency


def complete_syncs(syncs, count, seconds, now_s=10.0):
    for _ in range(count):
        syncs.end(now_s - seconds, now_s)


def test_sync_is_overdue_after_a_fixed_time_however_slow_the_earlier_ones_were():
    syncs = SyncLatency()
    complete_syncs(syncs, count=10, seconds=2.5)
    syncs.begin(10.0)
    assert [syncs.is_overdue(now_s) for now_s in (12.9, 13.0)] == [False, True]


def test_syncs_stay_overdue_until_one_ends_in_time():
    syncs = SyncLatency()
    complete_syncs(syncs, count=1, seconds=5.0)
    syncs.begin(10.5)
    assert syncs.is_overdue(12.0)
    syncs.end(10.5, 12.0)
    assert not syncs.is_overdue(12.0)


def test_idle_disk_is_not_overdue():
    syncs = SyncLatency()
    complete_syncs(syncs, count=1, seconds=5.0)
    assert [syncs.is_overdue(now_s) for now_s in (10.5, 11.0)] == [True, False]
