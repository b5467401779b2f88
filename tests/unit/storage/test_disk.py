"""What storage needs from a file system: durable folders, open files that stay in place, and reserved space."""

import asyncio
import os
import shutil
import subprocess
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from kvstore.errors import CorruptData
from kvstore.runtime.directory_guard import guard_journal
from kvstore.storage.disk import OsDisk, make_durable_directory
from kvstore.storage.segments import RESERVE_FILE, SegmentFiles
from kvstore.testing.disk import LOST, SimDisk
from tests.support.steady import PATIENCE_S


@pytest.mark.parametrize("made_before", ["", "a/b", "a/b/data"])
def test_nested_directory_survives_a_power_loss(made_before):
    disk = SimDisk()
    disk.mkdir(made_before)
    make_durable_directory(disk, "a/b/data/")
    assert disk.after_crash(LOST).exists("a/b/data")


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
    image, mount_point = tmp_path / "image", tmp_path / "mounted"
    mount_point.mkdir()
    image.touch()
    os.truncate(image, 128 << 20)
    subprocess.run(["mkfs.btrfs", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, mount_point], check=False).returncode:
        pytest.skip("needs btrfs and loop devices in the kernel")
    yield mount_point
    subprocess.run(["umount", "--lazy", mount_point], check=True)
    image.unlink()


def fill(path):
    with path.open("ab", buffering=0) as file:
        for size in (1 << 20, 4096, 4096):
            with suppress(OSError):
                while file.write(bytes(size)):
                    pass
            os.fsync(file.fileno())


@pytest.mark.long
@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_reserve_can_be_written_on_a_full_btrfs_disk(btrfs, is_from_earlier_release):
    size = 1 << 20
    if is_from_earlier_release:
        with (btrfs / RESERVE_FILE).open("wb") as old:
            os.posix_fallocate(old.fileno(), 0, size)

    with closing(SegmentFiles(OsDisk(), str(btrfs), size)) as files:
        files.open_preallocated()
        assert files.preallocate_missing_files()
        reserve = files.preallocated[RESERVE_FILE]
        for offset in range(5):
            fill(btrfs / "filler")
            reserve.pwrite(b"x", offset)
            reserve.sync()
        assert reserve.pread(5, 0) == b"xxxxx"
