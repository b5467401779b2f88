"""A disk that buffers unsynced writes: what readers see, and what survives when the process is killed."""

import os
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvjepsen import held_disk
from kvstore.storage.disk import OsDisk, OsFile, write_file_atomically
from kvstore.storage.journal import Journal
from kvstore.testing.disk import LOST, SimDisk
from tests.support.long_cases import long_except

NAMES = ("a", "b", "c", "d")
REAL_METHODS = {
    (owner, name): getattr(owner, name)
    for owner, names in {
        OsFile: ("pwrite", "pread", "size", "allocate", "truncate", "sync"),
        OsDisk: ("open", "exists", "list", "rename", "remove", "sync_dir"),
    }.items()
    for name in names
}


def restart_process() -> None:
    """Simulate a new process: remove the buffering, which loses all unsynced data."""
    for (owner, name), method in REAL_METHODS.items():
        setattr(owner, name, method)


@pytest.fixture
def held_disk_installed(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Buffer unsynced writes for one test."""
    monkeypatch.setattr(held_disk, "_SYNC_S", 0)
    held_disk.install()
    yield
    restart_process()


def surviving_files(directory: Path) -> dict[str, bytes]:
    """The files that would survive if the process were killed now."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.startswith(".held-")}


def visible_files(disk: OsDisk | SimDisk, directory: str) -> dict[str, bytes]:
    files = {}
    for name in disk.list(directory):
        file = disk.open(os.path.join(directory, name))
        files[name] = file.pread(file.size(), 0)
        file.close()
    return files


@pytest.mark.usefixtures("held_disk_installed")
@pytest.mark.parametrize("seed", long_except(range(15), range(5)))
def test_held_disk_matches_simulated_disk(tmp_path: Path, seed: int) -> None:
    """After each random operation both disks show the same files, and keep the same ones in a crash."""
    rng = random.Random(seed)
    disk = OsDisk()
    model = SimDisk()
    real = str(tmp_path)
    simulated = "data"
    model.mkdir(simulated)
    model.sync_dir("")

    for _ in range(80):
        apply_random_operation(rng, disk, real, model, simulated)
        assert visible_files(disk, real) == visible_files(model, simulated)
        assert surviving_files(tmp_path) == visible_files(model.after_crash(LOST), simulated)


def apply_random_operation(rng: random.Random, disk: OsDisk, real: str, model: SimDisk, simulated: str) -> None:
    """Apply one random operation to both disks."""
    sides = [(disk, real), (model, simulated)]
    existing = disk.list(real)
    name = rng.choice(NAMES)
    other = rng.choice(NAMES)
    kind = rng.choice(("create", "write", "write", "write", "resize", "sync", "sync", "rename", "remove", "sync_dir"))
    data = rng.randbytes(rng.randint(1, 700))
    offset = rng.randint(0, 900)
    size = rng.randint(0, 1_500)

    for side, directory in sides:
        path = os.path.join(directory, name)
        if kind == "sync_dir":
            side.sync_dir(directory)
        elif kind == "create" and name not in existing:
            side.open(path, create=True).close()
        elif name not in existing:
            continue
        elif kind == "rename":
            if name != other:
                side.rename(path, os.path.join(directory, other))
        elif kind == "remove":
            side.remove(path)
        elif kind != "create":
            file = side.open(path)
            if kind == "write":
                file.pwrite(data, offset)
            elif kind == "resize":
                file.truncate(size)
            else:
                file.sync()
            file.close()


@pytest.mark.usefixtures("held_disk_installed")
def test_killed_journal_keeps_only_synced_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal.open(OsDisk(), str(tmp_path / "journal"))
    journal.set_term(1, "n1")
    first_index = journal.entries[-1][1] + 1
    journal.append(b"synced", first_index, 1)
    journal.sync()

    journal.append(b"not synced", first_index + 1, 1)
    with monkeypatch.context() as skipping:
        skipping.setattr(OsFile, "sync", lambda file: None)  # as the server with the bug `no-fsync` does
        journal.sync()

    write_file_atomically(OsDisk(), str(tmp_path), "whole", [b"in place"])
    OsDisk().open(str(tmp_path / "new"), create=True).close()

    restart_process()
    held_disk.install()

    assert OsDisk().list(str(tmp_path)) == ["journal", "whole"]
    reopened = Journal.open(OsDisk(), str(tmp_path / "journal"))
    assert [command for command, _, _ in reopened.entries[1:]] == [b"synced"]


@pytest.mark.usefixtures("held_disk_installed")
def test_sync_keeps_nothing_before_its_end_and_no_later_write(tmp_path, monkeypatch):
    write_file_atomically(OsDisk(), str(tmp_path), "file", [b"a"])
    file = OsDisk().open(str(tmp_path / "file"))
    file.pwrite(b"b", 1)

    def during_the_sync(_seconds):
        assert surviving_files(tmp_path) == {"file": b"a"}
        file.pwrite(b"c", 2)

    with monkeypatch.context() as patch:
        patch.setattr(held_disk, "time", SimpleNamespace(sleep=during_the_sync))
        file.sync()
    assert surviving_files(tmp_path) == {"file": b"ab"}

    file.sync()
    file.close()
    assert surviving_files(tmp_path) == {"file": b"abc"}


@pytest.mark.usefixtures("held_disk_installed")
def test_new_file_is_empty_after_a_removed_one_was_read(tmp_path):
    """Most file systems give the new file the inode of the removed one."""
    disk = OsDisk()
    write_file_atomically(disk, str(tmp_path), "old", [b"snapshot"])
    old = disk.open(str(tmp_path / "old"))
    disk.remove(str(tmp_path / "old"))
    disk.sync_dir(str(tmp_path))
    assert old.pread(8, 0) == b"snapshot"
    old.close()

    new = disk.open(str(tmp_path / "new"), create=True)

    assert new.size() == 0
    new.close()
