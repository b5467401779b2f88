"""A large file is synced in steps while it is written, and completely at its end."""

import errno

import pytest

from kvstore import limits
from kvstore.storage.large_file import LargeFileWriter
from kvstore.testing.disk import LOST
from tests.support.store.journal_model import node_disk

PATH = "data/large"


@pytest.fixture
def disk(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_UNSYNCED_BYTES_MAX", 4)
    return node_disk()


def new_writer(disk, **options):
    file = disk.open(PATH, create=True)
    disk.sync_dir("data")
    return LargeFileWriter(disk, PATH, file, **options)


@pytest.mark.parametrize(
    ("syncs_in_steps", "expected_sizes"),
    [(True, [0, 0, 4, 4, 8, 8]), (False, [0] * 6)],
    ids=["in steps", "only at the end"],
)
def test_full_step_is_synced_before_the_next_append(disk, syncs_in_steps, expected_sizes):
    writer = new_writer(disk, syncs_in_steps=syncs_in_steps)
    for expected_size in expected_sizes:
        writer.append(b"ab")
        assert len(disk.after_crash(LOST).read(PATH)) == writer.synced_bytes == expected_size


@pytest.mark.parametrize("syncs_in_steps", [True, False])
@pytest.mark.parametrize("size", [1, 4, 5, 9])
def test_finished_file_survives_a_power_loss(disk, size, syncs_in_steps):
    writer = new_writer(disk, syncs_in_steps=syncs_in_steps)
    for number in range(size):
        writer.append(bytes([number]))
    writer.finish()
    writer.close()

    assert disk.after_crash(LOST).read(PATH) == bytes(range(size))
    assert disk.open_files == 0


def test_finished_file_is_not_synced_again(disk):
    """A follower finishes a snapshot in a thread, and once more on the event loop."""
    writer = new_writer(disk)
    writer.append(b"ab")
    writer.finish()

    disk.failing["sync"] = errno.EIO
    writer.finish()
    assert writer.synced_bytes == 2
