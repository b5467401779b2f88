"""The snapshot store installs only complete, verified snapshots, whichever step fails."""

import errno
import os
import queue
import random
import threading
from pathlib import Path

import pytest

from kvstore import limits
from kvstore.errors import CorruptData, StorageFull
from kvstore.storage.disk import OsDisk
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing.disk import KEPT, LOST, Fate, PowerLoss, SimDisk
from tests.support.store.journal_model import node_disk
from tests.support.store.snapshot_files import FRAMES, MEMBERS, read_chunks, save
from tests.support.store.vaults import ring, vault

DIRECTORY = "data/snapshots"


def crash_outcomes() -> list[Fate]:
    return [LOST, KEPT, *(random.Random(seed).randrange for seed in range(8))]


def snapshot_files(disk: SimDisk) -> list[str]:
    return disk.list(DIRECTORY)


def test_snapshot_round_trips_its_frames_and_metadata() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    assert store.latest() is None

    info = save(store, index=10, frames=FRAMES)
    assert store.latest() == info

    reopened = SnapshotStore(disk.after_crash(LOST), DIRECTORY)
    assert reopened.latest() == info
    assert (info.index, info.term, info.configuration) == (10, 2, MEMBERS)
    assert info.size == len(disk.read(info.path)) < sum(map(len, FRAMES))
    assert list(reopened.frames(info)) == FRAMES
    assert disk.open_files == 0


@pytest.mark.parametrize("operation", ["pwrite", "rename"])
def test_snapshot_that_fails_at_its_first_or_last_step_leaves_nothing(operation) -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    disk.failing[operation] = errno.ENOSPC

    with pytest.raises(StorageFull):
        store.writer(index=10, term=2, configuration=MEMBERS).commit()
    assert (snapshot_files(disk), disk.open_files, store.key_ids) == ([], 0, [])


def test_snapshot_without_frames_is_valid() -> None:
    store = SnapshotStore(node_disk(), DIRECTORY)
    assert list(store.frames(save(store, index=10, frames=[]))) == []


def test_snapshots_work_on_the_real_file_system(tmp_path: Path) -> None:
    store = SnapshotStore(OsDisk(), str(tmp_path / "snapshots"))
    save(store, index=10, frames=FRAMES)
    info = save(store, index=20, frames=FRAMES[::-1])

    reopened = SnapshotStore(OsDisk(), str(tmp_path / "snapshots"))
    assert reopened.latest() == info
    assert list(reopened.frames(info)) == FRAMES[::-1]
    assert len(list((tmp_path / "snapshots").iterdir())) == 1


def test_every_flipped_bit_is_found() -> None:
    disk = node_disk()
    info = save(SnapshotStore(disk, DIRECTORY), index=10, frames=[b"abc", b"x" * 300])

    for offset in range(info.size):
        damaged = disk.after_crash(KEPT)
        damaged.flip(info.path, offset, bit=offset % 8)
        with pytest.raises(CorruptData) as raised:
            SnapshotStore(damaged, DIRECTORY).latest()
        assert raised.value.path == info.path
        assert raised.value.offset <= max(offset, 16)
        assert raised.value.advice

        with pytest.raises(CorruptData):
            list(SnapshotStore(damaged, DIRECTORY).frames(info))
        assert damaged.open_files == 0


def test_every_truncation_and_extension_is_detected() -> None:
    disk = node_disk()
    info = save(SnapshotStore(disk, DIRECTORY), index=10, frames=[b"abc", b"x" * 300])

    for size in [*range(info.size), info.size + 1, info.size + 100]:
        damaged = disk.after_crash(KEPT)
        file = damaged.open(info.path)
        file.truncate(size)
        file.sync()
        with pytest.raises(CorruptData):
            SnapshotStore(damaged, DIRECTORY).latest()


def test_damaged_snapshot_does_not_fall_back_to_an_older_one() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    save(store, index=10, frames=FRAMES)
    disk.failing["remove"] = errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        save(store, index=20, frames=FRAMES)
    disk.failing.clear()
    assert len(snapshot_files(disk)) == 2

    disk.flip(f"{DIRECTORY}/{snapshot_files(disk)[1]}", 200)
    with pytest.raises(CorruptData):
        SnapshotStore(disk, DIRECTORY).latest()


def test_a_snapshot_under_another_name_is_refused() -> None:
    disk = node_disk()
    info = save(SnapshotStore(disk, DIRECTORY), index=10, frames=FRAMES)
    disk.rename(info.path, info.path.replace("10-", "11-"))
    with pytest.raises(CorruptData, match="unlike its name"):
        SnapshotStore(disk, DIRECTORY).latest()


def operations_of_a_second_snapshot() -> int:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    save(store, index=10, frames=FRAMES)
    before = disk.operations
    save(store, index=20, frames=FRAMES[::-1])
    return disk.operations - before


@pytest.mark.parametrize("after", range(1, operations_of_a_second_snapshot() + 2))
def test_power_loss_at_any_point_leaves_the_old_or_new_snapshot(after: int) -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    save(store, index=10, frames=FRAMES)
    disk.crash_at = disk.operations + after
    finished = False

    try:
        save(store, index=20, frames=FRAMES[::-1])
        finished = True
    except PowerLoss:
        pass

    for fate in crash_outcomes():
        crashed = disk.after_crash(fate)
        reopened = SnapshotStore(crashed, DIRECTORY)
        info = reopened.latest()
        assert info is not None
        assert info.index == 20 or not finished
        assert list(reopened.frames(info)) == (FRAMES if info.index == 10 else FRAMES[::-1])
        assert len(snapshot_files(crashed)) == 1, "leftovers and older snapshots are removed"
        # A snapshot that recovery found must also survive a second power loss.
        assert SnapshotStore(crashed.after_crash(LOST), DIRECTORY).latest() == info


@pytest.mark.parametrize("after", range(1, operations_of_a_second_snapshot() + 1))
def test_snapshot_recovered_after_a_kill_survives_later_power_loss(after: int) -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    save(store, index=10, frames=FRAMES)
    disk.crash_at = disk.operations + after
    with pytest.raises(PowerLoss):
        save(store, index=20, frames=FRAMES[::-1])

    disk.crash_at = None
    info = SnapshotStore(disk, DIRECTORY).latest()
    assert info is not None
    assert SnapshotStore(disk.after_crash(LOST), DIRECTORY).latest() == info


def test_an_older_snapshot_that_is_finished_late_does_not_replace_a_newer_one() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    late = store.writer(index=10, term=2, configuration=MEMBERS)
    newer = save(store, index=20, frames=FRAMES)

    late.add(b"old")
    assert late.commit() == newer
    assert store.latest() == newer
    assert snapshot_files(disk) == [newer.path.rpartition("/")[2]]


def test_aborted_snapshot_leaves_no_file_and_accepts_no_writes() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    writer = store.writer(index=10, term=2, configuration=MEMBERS)
    writer.add(b"half")

    writer.abort()
    writer.abort()
    assert snapshot_files(disk) == []

    with pytest.raises(ValueError, match="aborted"):
        writer.add(b"more")
    with pytest.raises(ValueError, match="aborted"):
        writer.commit()
    assert disk.open_files == 0


@pytest.mark.parametrize("frame", [b"", bytes(limits.DECOMPRESSED_BYTES_MAX + 1)], ids=["empty", "too large"])
def test_frames_are_bounded(frame: bytes) -> None:
    store = SnapshotStore(node_disk(), DIRECTORY)
    with pytest.raises(ValueError, match="frame of"):
        store.writer(index=10, term=2, configuration=MEMBERS).add(frame)


def test_full_disk_is_reported_and_the_old_snapshot_stays() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    info = save(store, index=10, frames=FRAMES)
    disk.capacity_bytes -= disk.free_bytes("") - 1000

    writer = store.writer(index=20, term=2, configuration=MEMBERS)
    with pytest.raises(StorageFull):
        writer.add(random.Random(2).randbytes(5000))
    writer.abort()
    with pytest.raises(StorageFull):
        store.incoming(index=20, term=2, size=5000)

    assert snapshot_files(disk) == [info.path.rpartition("/")[2]]
    assert store.latest() == info
    assert disk.open_files == 0


@pytest.mark.parametrize("step", ["read_back", "commit"])
def test_full_disk_is_reported_at_the_last_encrypted_chunk(step):
    disk = node_disk()
    writer = SnapshotStore(disk, DIRECTORY, vault(1)).writer(index=10, term=2, configuration=MEMBERS)
    disk.capacity_bytes -= disk.free_bytes("")

    with pytest.raises(StorageFull):
        getattr(writer, step)()
    writer.abort()
    assert (snapshot_files(disk), disk.open_files) == ([], 0)


@pytest.mark.parametrize("operation", ["pwrite", "sync", "rename"])
def test_full_disk_is_reported_although_a_received_snapshot_was_allocated(operation):
    """On a copy-on-write file system, preallocation reserves no space, so any later step can find the disk full."""
    source = node_disk()
    disk = node_disk()
    data = source.read(save(SnapshotStore(source, DIRECTORY), index=10, frames=FRAMES).path)
    incoming = SnapshotStore(disk, DIRECTORY).incoming(index=10, term=2, size=len(data))

    def receive():
        incoming.write(0, data)
        list(incoming.frames())
        incoming.commit()

    disk.failing[operation] = errno.ENOSPC
    with pytest.raises(StorageFull):
        receive()
    incoming.abort()
    assert (snapshot_files(disk), disk.open_files) == ([], 0)


def test_failed_fsync_installs_no_snapshot() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    info = save(store, index=10, frames=FRAMES)
    disk.failing["sync"] = errno.EIO

    writer = store.writer(index=20, term=2, configuration=MEMBERS)
    with pytest.raises(OSError, match="Input/output"):
        writer.commit()
    writer.abort()

    assert store.latest() == info
    assert len(snapshot_files(disk)) == 1


def test_snapshot_is_transferred_byte_for_byte() -> None:
    from_disk = node_disk()
    disk = node_disk()
    sender = SnapshotStore(from_disk, DIRECTORY)
    receiver = SnapshotStore(disk, DIRECTORY)
    sent = save(sender, index=10, frames=FRAMES)

    incoming = receiver.incoming(sent.index, sent.term, sent.size)
    for offset, data in read_chunks(from_disk.open(sent.path), 1000):
        assert incoming.offset == offset
        incoming.write(offset, data)
    assert incoming.commit() == sent

    reopened = SnapshotStore(disk.after_crash(LOST), DIRECTORY)
    assert reopened.latest() == sent
    assert list(reopened.frames(sent)) == FRAMES
    assert disk.open_files == 0


@pytest.mark.parametrize("damage", ["bit", "short", "index", "term"])
def test_snapshot_corrupted_in_transit_is_refused_and_discarded(damage: str) -> None:
    from_disk = node_disk()
    disk = node_disk()
    sender = SnapshotStore(from_disk, DIRECTORY)
    receiver = SnapshotStore(disk, DIRECTORY)
    sent = save(sender, index=10, frames=FRAMES)

    incoming = receiver.incoming(sent.index + (damage == "index"), sent.term + (damage == "term"), sent.size)
    for offset, data in read_chunks(from_disk.open(sent.path), 1000):
        if damage == "bit" and offset == 1000:
            data = bytes([data[0] ^ 1]) + data[1:]
        if not (damage == "short" and offset + len(data) == sent.size):
            incoming.write(offset, data)

    with pytest.raises(CorruptData):
        incoming.commit()
    assert snapshot_files(disk) == []
    assert receiver.latest() is None
    assert disk.open_files == 0


def test_bytes_out_of_order_or_beyond_the_announced_size_are_refused() -> None:
    incoming = SnapshotStore(node_disk(), DIRECTORY).incoming(index=10, term=2, size=100)
    incoming.write(0, b"x" * 50)
    for offset, size in ((0, 10), (60, 10), (50, 51)):
        with pytest.raises(ValueError, match="of 100 are here"):
            incoming.write(offset, b"x" * size)
    incoming.write(50, b"x" * 50)


def test_a_snapshot_that_is_being_sent_stays_readable_when_a_newer_one_replaces_it() -> None:
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    old = save(store, index=10, frames=FRAMES)
    whole = disk.read(old.path)
    reader = disk.open(old.path)
    frames = store.frames(old)

    save(store, index=20, frames=[b"new"])

    assert not disk.exists(old.path)
    assert b"".join(data for _, data in read_chunks(reader, 700)) == whole
    assert list(frames) == FRAMES


def test_a_snapshot_of_a_later_format_asks_for_a_later_version(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = node_disk()
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.storage.snapshots.FORMAT_VERSION", 2)
        save(SnapshotStore(disk, DIRECTORY), index=10, frames=FRAMES)
    with pytest.raises(CorruptData, match="Start the version of kvstore that wrote it"):
        SnapshotStore(disk, DIRECTORY).latest()


def test_readers_do_not_wait_for_the_removal_of_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = OsDisk()
    store = SnapshotStore(disk, str(tmp_path))
    save(store, index=10, frames=FRAMES)
    locked: list[bool] = []
    monkeypatch.setattr(disk, "remove", lambda _path: locked.append(store._lock.locked()))

    newest = save(store, index=20, frames=FRAMES)
    assert locked == [False]
    with store._lock:
        assert store.latest() == newest


@pytest.mark.parametrize("replaced", [False, True])
def test_a_large_snapshot_that_was_replaced_while_open_is_closed_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replaced: bool
) -> None:
    monkeypatch.setattr("kvstore.storage.disk.CLOSE_IN_PLACE_BYTES_MAX", 1_000)
    store = SnapshotStore(OsDisk(), str(tmp_path))
    save(store, index=10, frames=FRAMES)
    _, file = store.open_latest()
    if replaced:
        save(store, index=20, frames=FRAMES)
    close = os.close
    closed_by = queue.SimpleQueue()

    def record(descriptor: int) -> None:
        close(descriptor)
        if descriptor == file._fd:
            closed_by.put(threading.current_thread())

    monkeypatch.setattr(os, "close", record)
    file.close()
    assert (closed_by.get(timeout=60) is not threading.current_thread()) == replaced


def test_large_snapshot_is_synced_while_it_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.limits.SNAPSHOT_UNSYNCED_BYTES_MAX", 4_000)
    disk = node_disk()
    store = SnapshotStore(disk, DIRECTORY)
    writer = store.writer(index=10, term=2, configuration=MEMBERS)
    disk.sync_dir(DIRECTORY)
    (name,) = snapshot_files(disk)
    path = f"{DIRECTORY}/{name}"
    frames = [random.Random(seed).randbytes(1_000) for seed in range(20)]

    for frame in frames:
        writer.add(frame)
        assert len(disk.read(path)) - len(disk.after_crash(LOST).read(path)) < 6_000

    assert store.writes_large_snapshot
    assert list(store.frames(writer.commit())) == frames
    assert not store.writes_large_snapshot
    assert disk.open_files == 0


@pytest.mark.parametrize("failed_index", [10, 11, 12], ids=["same name", "name of the next", "newer than the next"])
@pytest.mark.parametrize("next_index", [10, 11])
def test_key_of_a_snapshot_whose_rename_was_not_synced_is_in_use_until_the_next_one(failed_index, next_index) -> None:
    disk = node_disk()
    keys = vault(1)
    store = SnapshotStore(disk, DIRECTORY, keys)
    save(store, index=10, frames=FRAMES)

    keys.replace(ring(2, 1))
    disk.failing["sync_dir"] = errno.EIO
    for _ in range(2):
        with pytest.raises(OSError, match="Input/output error"):
            save(store, index=failed_index, frames=FRAMES)
    disk.failing.clear()

    keys.replace(ring(1, 2))
    assert (sorted(store.key_ids), store.uses_active_key) == ([1, 2], False)

    newest = save(store, index=next_index, frames=FRAMES)
    assert (store.key_ids, store.uses_active_key) == ([1], True)
    for fate in crash_outcomes():
        assert SnapshotStore(disk.after_crash(fate), DIRECTORY, vault(1)).latest() == newest


def test_only_snapshot_survives_failed_attempts_to_encrypt_it_anew() -> None:
    disk = node_disk()
    keys = vault(1)
    store = SnapshotStore(disk, DIRECTORY, keys)
    save(store, index=10, frames=FRAMES)

    keys.replace(ring(2, 1))
    for operation in ("sync_dir", "rename"):
        disk.failing = {operation: errno.EIO}
        with pytest.raises(OSError, match="Input/output error"):
            save(store, index=10, frames=FRAMES)

    for fate in crash_outcomes():
        reopened = SnapshotStore(disk.after_crash(fate), DIRECTORY, keys)
        assert list(reopened.frames(reopened.latest())) == FRAMES
