"""An encrypted journal has the same durability guarantee, at every crash point and while keys change."""

import random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from kvstore.errors import StorageFull
from kvstore.limits import SEGMENT_HEADER_BYTES
from kvstore.storage.journal import Journal
from kvstore.testing.disk import KEPT, LOST, PowerLoss, SimDisk
from tests.support.examples import examples
from tests.support.store.journal_crashes import UNLIMITED_BYTES, JournalCrashMachine, crash_outcomes, workload
from tests.support.store.journal_model import DIRECTORY, JournalModel, node_disk
from tests.support.store.vaults import ring, vault

SEGMENT_BYTES = SEGMENT_HEADER_BYTES + 1200
NEW_LOG = [(b"\x01", 1, 0)]  # a no-op, at index 1 and in term 0
ENCRYPTION_OFF = 0  # as the number of the active key
OUTCOMES_TRIED = 4


def run_until_crash(crash_at: int | None) -> tuple[SimDisk, JournalModel | None]:
    """Write with one key, and then with another. The model is None if the power fails while the journal opens."""
    disk = node_disk()
    disk.crash_at = crash_at
    model = None
    try:
        model = JournalModel(disk, SEGMENT_BYTES, vault(7, 8, 9, active=7))
        workload(model)
        model.vault.replace(ring(7, 8, 9, active=8))
        model.renew()
        model.append(b"\0by another key")
        model.sync()
    except PowerLoss:
        pass
    return disk, model


DISK_OPERATIONS = run_until_crash(None)[0].operations


@pytest.mark.parametrize("crash_at", range(1, DISK_OPERATIONS + 2, 3))
def test_power_loss_at_any_disk_operation_loses_nothing_acknowledged(crash_at: int) -> None:
    disk, model = run_until_crash(crash_at)
    if model is None:
        crashed = disk.after_crash(KEPT)
        journal = Journal.open(crashed, DIRECTORY, segment_bytes=SEGMENT_BYTES, vault=vault(7))
        assert journal.entries == NEW_LOG
        return

    states = model.save_states()
    for fate in crash_outcomes()[:OUTCOMES_TRIED]:
        model.restore_states(states)
        crashed = disk.after_crash(fate)
        model.reopen(crashed)  # it asserts that nothing acknowledged is lost

        model.append(b"\0goes on")
        model.sync()
        model.reopen(crashed.after_crash(LOST))


class EncryptedJournalOnABadDisk(JournalCrashMachine):
    """The same crash test with encryption. From time to time the active key changes, or encryption is switched off."""

    @initialize(segment_bytes=st.sampled_from([SEGMENT_HEADER_BYTES + 400, SEGMENT_BYTES, 20_000]))
    def begin(self, segment_bytes: int) -> None:
        self.disk = node_disk()
        self.model = JournalModel(self.disk, segment_bytes, vault(1, 2))

    @rule(active=st.sampled_from([ENCRYPTION_OFF, 1, 2]), renew=st.booleans())
    def rotate(self, active: int, renew: bool) -> None:
        self.model.vault.replace(ring(1, 2, active=active))
        if renew:
            try:
                self.model.renew()
            except StorageFull:
                assert self.disk.capacity_bytes < UNLIMITED_BYTES


TestEncryptedJournalOnABadDisk = EncryptedJournalOnABadDisk.TestCase
TestEncryptedJournalOnABadDisk.settings = settings(
    max_examples=examples(60), stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)


def test_no_plaintext_reaches_the_disk() -> None:
    disk = node_disk()
    model = JournalModel(disk, SEGMENT_BYTES, vault(3))
    marker = random.Random(1).randbytes(40)

    model.append(b"\0" + marker)
    model.sync()
    model.journal.close()

    found = b"".join(disk.open(f"{DIRECTORY}/{name}").pread(1 << 20, 0) for name in disk.list(DIRECTORY))
    assert marker not in found
    assert len(found) > SEGMENT_BYTES
