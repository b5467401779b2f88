"""After any disk fault, a journal returns everything its last sync made durable, and nothing that was never written."""

import random

import pytest
from hypothesis import HealthCheck, settings

from kvstore.storage.journal import Journal
from tests.support.store.crash_disk import LOST, CrashDisk, PowerLoss
from tests.support.store.journal_crashes import SEEDS, JournalOnABadDisk, fates, workload
from tests.support.store.journal_model import DIRECTORY, Promise, node_disk

SEGMENT_BYTES = 8192 + 900


def run_until_crash(crash_at: int | None) -> tuple[CrashDisk, Promise | None]:
    disk = node_disk()
    disk.crash_at = crash_at
    promise = None
    try:
        promise = Promise(disk, SEGMENT_BYTES)
        workload(promise)
    except PowerLoss:
        pass
    return disk, promise


OPERATIONS = run_until_crash(None)[0].operations


@pytest.mark.parametrize("crash_at", range(1, OPERATIONS + 2))
def test_power_loss_at_any_disk_operation_loses_nothing_acknowledged(crash_at: int) -> None:
    disk, promise = run_until_crash(crash_at)
    if promise is None:
        for fate in fates():
            found = disk.after_crash(fate)
            assert Journal.open(found, DIRECTORY, segment_bytes=SEGMENT_BYTES).entries == [(b"\x01", 1, 0)]
        return
    kept = promise.remember()
    for fate in fates():
        promise.recall(kept)
        found = disk.after_crash(fate)
        promise.reopen(found)
        promise.append(b"\0goes on")
        promise.sync()
        promise.reopen(found.after_crash(LOST))


@pytest.mark.parametrize("crash_at", range(1, OPERATIONS + 2))
def test_data_recovered_after_a_kill_survives_later_power_loss(crash_at: int) -> None:
    disk, promise = run_until_crash(crash_at)
    disk.crash_at = None
    if promise is None:
        promise = Promise(disk, SEGMENT_BYTES)
    promise.reopen(disk)
    promise.reopen(disk.after_crash(LOST))


@pytest.mark.parametrize("crash_at", range(2, OPERATIONS + 2, 5))
def test_power_lost_again_during_recovery_loses_nothing_either(crash_at: int) -> None:
    disk, promise = run_until_crash(crash_at)
    if promise is None:
        return
    kept = promise.remember()
    for seed in SEEDS:
        fate = random.Random(seed).randrange
        once = disk.after_crash(fate)
        for again_at in range(1, 40):
            twice = once.copy()
            twice.crash_at = again_at
            promise.recall(kept)
            try:
                promise.reopen(twice)
                break
            except PowerLoss:
                promise.reopen(twice.after_crash(fate))
        else:
            pytest.fail("recovery never ended")


TestJournalOnABadDisk = JournalOnABadDisk.TestCase
TestJournalOnABadDisk.settings = settings(
    max_examples=60, stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
