"""After any disk fault, a journal returns everything its last sync made durable, and nothing that was never written."""

import random

import pytest
from hypothesis import HealthCheck, settings

from kvstore.storage.journal import Journal
from kvstore.testing.disk import LOST, PowerLoss, SimDisk
from tests.support.examples import examples
from tests.support.long_cases import long_except
from tests.support.store.journal_crashes import SEEDS, JournalCrashMachine, crash_outcomes, workload
from tests.support.store.journal_model import DIRECTORY, JournalModel, node_disk

SEGMENT_BYTES = 8192 + 900


def run_until_crash(crash_at: int | None) -> tuple[SimDisk, JournalModel | None]:
    disk = node_disk()
    disk.crash_at = crash_at
    model = None
    try:
        model = JournalModel(disk, SEGMENT_BYTES)
        workload(model)
    except PowerLoss:
        pass
    return disk, model


DISK_OPERATIONS = run_until_crash(None)[0].operations


@pytest.mark.parametrize("crash_at", range(1, DISK_OPERATIONS + 2))
def test_power_loss_at_any_disk_operation_loses_nothing_acknowledged(crash_at: int) -> None:
    disk, model = run_until_crash(crash_at)
    if model is None:
        for fate in crash_outcomes():
            crashed = disk.after_crash(fate)
            assert Journal.open(crashed, DIRECTORY, segment_bytes=SEGMENT_BYTES).entries == [(b"\x01", 1, 0)]
        return

    states = model.save_states()
    for fate in crash_outcomes():
        model.restore_states(states)
        crashed = disk.after_crash(fate)
        model.reopen(crashed)

        model.append(b"\0goes on")
        model.sync()
        model.reopen(crashed.after_crash(LOST))


@pytest.mark.parametrize("crash_at", long_except(range(1, DISK_OPERATIONS + 2), range(1, DISK_OPERATIONS + 2, 3)))
def test_data_recovered_after_a_kill_survives_later_power_loss(crash_at: int) -> None:
    disk, model = run_until_crash(crash_at)
    disk.crash_at = None
    if model is None:
        model = JournalModel(disk, SEGMENT_BYTES)
    model.reopen(disk)
    model.reopen(disk.after_crash(LOST))


@pytest.mark.parametrize("crash_at", long_except(range(2, DISK_OPERATIONS + 2, 5), range(2, DISK_OPERATIONS + 2, 20)))
def test_power_lost_again_during_recovery_loses_nothing_either(crash_at: int) -> None:
    disk, model = run_until_crash(crash_at)
    if model is None:
        return

    states = model.save_states()
    for seed in SEEDS:
        fate = random.Random(seed).randrange
        once = disk.after_crash(fate)
        for again_at in range(1, 40):
            twice = once.copy()
            twice.crash_at = again_at
            model.restore_states(states)
            try:
                model.reopen(twice)
                break
            except PowerLoss:
                model.reopen(twice.after_crash(fate))
        else:
            pytest.fail("recovery never ended")


TestJournalOnABadDisk = JournalCrashMachine.TestCase
TestJournalOnABadDisk.settings = settings(
    max_examples=examples(60), stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
