"""A snapshot replaces the log of a node whose disk is full."""

import random
from itertools import count

import pytest

from kvstore.encryption.envelope import NO_KEYS
from kvstore.errors import StorageFull
from kvstore.node.base.directory import Bootstrap, open_directory
from kvstore.state.machine import Machine
from kvstore.storage.salvage import salvage_log
from kvstore.testing.disk import KEPT, LOST, PowerLoss, SimDisk
from tests.support.store.vaults import vault

SEGMENT_BYTES = 32 << 10
SHORT_SEGMENT_BYTES = 12 << 10
SNAPSHOT_INDEX = 50


def start(disk, keys=NO_KEYS):
    bootstrap = Bootstrap("n1", {"n1": "a:1", "n2": "b:1"}, "token")
    return open_directory(disk, "data", bootstrap, random.Random(1), segment_bytes=SEGMENT_BYTES, vault=keys)


def fill_until_used(disk, name, keys=NO_KEYS):
    """Start a node on a full disk, and write until the preallocated file `name` has become a segment."""
    opened = start(disk, keys)
    disk.fill()
    opened.journal.set_term(2, "n2")
    while disk.exists(f"data/journal/{name}"):
        opened.journal.append(bytes(10_000), opened.journal.last_index + 1, term=1)
        opened.journal.sync(reserve=True)
    return opened


def disk_with_uninstalled_snapshot(keys):
    disk = SimDisk()
    opened = fill_until_used(disk, "reserve", keys)
    disk.fill(SEGMENT_BYTES // 2)

    machine = Machine()
    for index in range(2, SNAPSHOT_INDEX + 1):
        machine.skip(index, 2)
    writer = opened.snapshots.writer(SNAPSHOT_INDEX, 2, opened.initial)
    for frame in machine.snapshot():
        writer.add(frame)
    writer.commit()
    return disk.after_crash(KEPT)


def assert_starts_from_snapshot(disk, keys):
    journal = start(disk, keys).journal
    assert (journal.last_index, journal.term, journal.voted_for) == (SNAPSHOT_INDEX, 2, "n2")

    journal.compact(SNAPSHOT_INDEX, keep_bytes=0)  # removes the segments that a crash has brought back
    for index in range(SNAPSHOT_INDEX + 1, SNAPSHOT_INDEX + 4):
        journal.append(bytes(3_000), index, term=2)
        journal.sync()
    assert not salvage_log(disk, "data/journal", keys, must_exist=True).damage
    assert start(disk.after_crash(LOST), keys).journal.last_index == SNAPSHOT_INDEX + 3


@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
def test_start_installs_a_stored_snapshot_without_room_for_a_segment(keys):
    assert_starts_from_snapshot(disk_with_uninstalled_snapshot(keys), keys)


@pytest.mark.long
@pytest.mark.parametrize("keys", [NO_KEYS, vault(1)], ids=["plain", "encrypted"])
def test_power_may_fail_at_any_point_of_that_start(keys):
    original = disk_with_uninstalled_snapshot(keys)
    for operation in count(1):
        disk = original.copy()
        disk.crash_at = disk.operations + operation
        try:
            start(disk, keys)
            break
        except PowerLoss:
            for fate in (KEPT, LOST, random.Random(operation).randrange):
                survived = disk.after_crash(fate)
                # The simulated disk may bring back removed files beside those that have taken their space.
                survived.capacity_bytes = SimDisk().capacity_bytes
                used_bytes = survived.capacity_bytes - survived.free_bytes("")
                survived.capacity_bytes = max(original.capacity_bytes, used_bytes + 1_000)
                assert_starts_from_snapshot(survived, keys)
    assert operation > 10


def test_reset_needs_no_free_space_while_there_is_a_reserve():
    opened = fill_until_used(SimDisk(), "spare")
    opened.journal.reset(SNAPSHOT_INDEX, term=2, configuration=opened.initial)
    assert opened.journal.has_room()


def test_reset_without_any_room_changes_nothing():
    disk = SimDisk()
    opened = fill_until_used(disk, "reserve")
    before = disk.list("data/journal"), disk.open_files, opened.journal.last_index

    with pytest.raises(StorageFull):
        opened.journal.reset(SNAPSHOT_INDEX, term=2, configuration=opened.initial)
    assert (disk.list("data/journal"), disk.open_files, opened.journal.last_index) == before


@pytest.mark.parametrize(
    ("used_file", "new_log_bytes"),
    [("spare", 0), ("reserve", SHORT_SEGMENT_BYTES)],
    ids=["the new log goes into the reserve", "the new log needs free space"],
)
def test_received_snapshot_must_fit_into_the_free_space(used_file, new_log_bytes):
    disk = SimDisk()
    journal = fill_until_used(disk, used_file).journal
    disk.fill(free_bytes=100 + new_log_bytes)
    files = disk.list("data/journal")

    journal.check_room_for_snapshot(100)
    with pytest.raises(StorageFull):
        journal.check_room_for_snapshot(101)

    assert disk.list("data/journal") == files


def test_received_snapshot_needs_room_for_its_encrypted_size():
    disk = SimDisk()
    journal = fill_until_used(disk, "spare", vault(1)).journal
    disk.fill(free_bytes=1_000)

    with pytest.raises(StorageFull):
        journal.check_room_for_snapshot(1_000)
