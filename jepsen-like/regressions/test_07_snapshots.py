"""Fact 7: a snapshot forks a threaded process and is renamed without fsync; a corrupt one is logged and ignored.

PySyncObj: `serializer.Serializer.serialize` (os.fork, atomicReplace) and `SyncObj.__loadDumpFile` (a bare except).

kvstore: `SnapshotWriter.commit` syncs the file, renames it and syncs the directory. `SnapshotStore.latest` verifies
every byte, and raises CorruptData.
"""

import os

import pytest

from kvstore.errors import CorruptData
from kvstore.testing.disk import LOST, SimDisk
from regressions import directories
from regressions.published import run_on_published_library


@pytest.fixture(scope="module")
def published_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    results: dict[str, object] = run_on_published_library("dumps", tmp_path_factory.mktemp("dumps"))
    return results


@pytest.mark.long
def test_the_published_library_forks_with_threads_and_syncs_nothing(published_results: dict[str, object]) -> None:
    assert published_results["threads_at_fork"] == [2]
    assert published_results["synced"] == []


@pytest.mark.long
def test_the_published_library_starts_empty_on_a_damaged_dump(published_results: dict[str, object]) -> None:
    assert published_results["acknowledged"] == 10
    assert published_results["starts_and_leads"]
    assert published_results["keys_after_restart"] == 0


class RecordingDisk(SimDisk):
    """A disk that records its operations."""

    def __init__(self) -> None:
        super().__init__()
        self.done: list[str] = []

    def take_step(self, operation: str) -> None:
        self.done.append(operation)
        super().take_step(operation)


def test_kvstore_syncs_a_snapshot_before_renaming_and_never_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("a fork"))
    disk = RecordingDisk()
    node = directories.open_node(disk)
    directories.write(node, last=20)
    directories.apply(node, last=20)
    disk.done.clear()

    info = directories.snapshot(node)
    assert disk.done[-3:] == ["sync", "rename", "sync_dir"]
    assert disk.done.index("sync") > max(place for place, what in enumerate(disk.done) if what == "pwrite")

    restarted = directories.open_node(disk.after_crash(LOST))
    assert restarted.snapshots.latest() == info
    assert restarted.machine.applied_index == 20


def test_kvstore_refuses_to_start_on_a_damaged_snapshot() -> None:
    disk = SimDisk()
    node = directories.open_node(disk)
    directories.write(node, last=20)
    directories.apply(node, last=20)
    info = directories.snapshot(node)

    for offset in range(0, info.size, 7):
        damaged = disk.copy()
        damaged.flip(info.path, offset)
        with pytest.raises(CorruptData, match=os.path.basename(info.path)):
            directories.open_node(damaged)
