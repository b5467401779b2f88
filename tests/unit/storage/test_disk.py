"""What storage needs from a file system: durable folders, open files that stay in place, and checksums."""

import asyncio
import os
import shutil
import subprocess
from contextlib import closing
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from kvstore.errors import CorruptData
from kvstore.runtime.directory_guard import guard_journal
from kvstore.storage.disk import OsDisk, make_durable_directory
from kvstore.storage.journal import Journal
from kvstore.testing.disk import LOST, SimDisk
from tests.support.steady import PATIENCE_S


@pytest.mark.parametrize("made_before", ["", "a/b", "a/b/data"])
def test_nested_directory_survives_a_power_loss(made_before):
    disk = SimDisk()
    disk.mkdir(made_before)
    make_durable_directory(disk, "a/b/data/")
    assert disk.after_crash(LOST).exists("a/b/data")


@pytest.mark.parametrize(
    "unlink", [lambda disk: disk.remove("old"), lambda disk: disk.rename("empty", "old")], ids=["removed", "replaced"]
)
def test_simulated_file_takes_space_until_its_last_handle_is_closed(unlink):
    disk = SimDisk(capacity_bytes=100)
    disk.open("empty", create=True).close()
    writer = disk.open("old", create=True)
    writer.allocate(60)
    reader = disk.open("old")
    assert disk.free_bytes("") == 40

    unlink(disk)
    writer.close()
    assert disk.free_bytes("") == 40
    assert disk.after_kill().free_bytes("") == disk.copy().free_bytes("") == 100

    reader.close()
    assert disk.free_bytes("") == 100


async def test_guard_accepts_a_compacted_segment_but_not_a_replaced_one(tmp_path, monkeypatch):
    first, second, copy = (tmp_path / name for name in ("1.seg", "2.seg", "copy"))
    second.touch()
    copy.touch()
    journal = SimpleNamespace(segments=[SimpleNamespace(path=first)])
    events = [lambda: journal.segments.append(SimpleNamespace(path=second)), lambda: None, lambda: copy.replace(second)]

    async def after_next_event(call, path):
        events.pop(0)()
        return call(path)

    monkeypatch.setattr("kvstore.runtime.directory_guard.CHECK_EVERY_S", 0)
    monkeypatch.setattr(asyncio, "to_thread", after_next_event)
    errors = []
    await asyncio.wait_for(guard_journal(journal, errors.append), PATIENCE_S)

    (error,) = errors
    assert isinstance(error, CorruptData)
    assert "2.seg" in str(error)
    assert not events


@pytest.fixture
def btrfs(tmp_path):
    if os.geteuid() != 0 or shutil.which("mkfs.btrfs") is None:
        pytest.skip("needs root and mkfs.btrfs")

    image = tmp_path / "image"
    mount_point = tmp_path / "mounted"
    mount_point.mkdir()
    image.touch()
    os.truncate(image, 128 << 20)
    subprocess.run(["mkfs.btrfs", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, mount_point], check=False).returncode:
        pytest.skip("needs btrfs and loop devices in the kernel")

    yield mount_point
    subprocess.run(["umount", "--lazy", mount_point], check=True)
    image.unlink()


def append_after_restart(directory, command):
    """Open the journal, append `command`, and return all its commands."""
    with closing(Journal.open(OsDisk(), str(directory), segment_bytes=1 << 20)) as journal:
        journal.append(command, journal.last_index + 1, 0)
        journal.sync()
        return [entry.command for entry in journal.entries[1:]]


def nocow_files(directory):
    files = [path.name for path in directory.iterdir() if path.stat().st_size]
    listing = subprocess.check_output(["lsattr", *files], cwd=directory, text=True)
    return [name for attributes, name in map(str.split, listing.splitlines()) if "C" in attributes]


@pytest.mark.long
def test_new_journal_keeps_the_checksums_of_btrfs(btrfs):
    append_after_restart(btrfs, b"first")
    assert nocow_files(btrfs) == []


@pytest.mark.long
def test_files_without_checksums_get_no_new_entries(btrfs):
    subprocess.run(["chattr", "+C", btrfs], check=True)
    append_after_restart(btrfs, b"first")
    subprocess.run(["chattr", "-C", btrfs], check=True)
    (old_segment,) = btrfs.glob("*.seg")
    assert len(nocow_files(btrfs)) == 3

    append_after_restart(btrfs, b"second")
    assert nocow_files(btrfs) == [old_segment.name]
    assert b"second" not in old_segment.read_bytes()

    assert append_after_restart(btrfs, b"third") == [b"first", b"second", b"third"]
    assert len(list(btrfs.glob("*.seg"))) == 2


@pytest.mark.long
def test_without_room_for_new_files_the_journal_keeps_its_reserve_and_warns(btrfs, monkeypatch):
    subprocess.run(["chattr", "+C", btrfs], check=True)
    append_after_restart(btrfs, b"first")
    subprocess.run(["chattr", "-C", btrfs], check=True)
    (old_segment,) = btrfs.glob("*.seg")

    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(OsDisk, "free_bytes", lambda *_: 0)
        append_after_restart(btrfs, b"second")
    assert (btrfs / "reserve").stat().st_size == 1 << 20
    assert [each["paths"] for each in logs] == [[str(old_segment), str(btrfs / "reserve")]]

    with capture_logs() as logs:
        assert append_after_restart(btrfs, b"third") == [b"first", b"second", b"third"]
    assert nocow_files(btrfs) == [old_segment.name]
    assert logs == []


@pytest.mark.long
def test_restart_adds_no_segment_if_the_operator_has_turned_off_checksums(btrfs):
    subprocess.run(["mount", "-o", "remount,nodatacow", btrfs], check=True)
    append_after_restart(btrfs, b"first")
    append_after_restart(btrfs, b"second")
    assert len(nocow_files(btrfs)) == 3
