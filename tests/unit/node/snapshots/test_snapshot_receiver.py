"""A follower stores and loads a snapshot in the background, and a cancelled transfer leaves nothing behind."""

import asyncio
import errno

import pytest

from kvstore.errors import CorruptData, StorageFull
from kvstore.model import commands
from kvstore.node.snapshots import snapshot_receiver
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing.disk import LOST
from kvstore.util.tasks import Tasks
from tests.support.store.journal_model import node_disk
from tests.support.store.machines import apply, new_machine
from tests.support.store.snapshot_files import save

DIRECTORY = "data/snapshots"


def save_state(snapshots, index):
    machine = new_machine()
    while machine.applied_index < index:
        apply(machine, commands.put(b"k", b"%d" % index))
    return save(snapshots, index, list(machine.snapshot()), term=1)


class Transfer:
    """A follower that receives the snapshot of entry 2. Each job of its thread takes one turn of the event loop."""

    def __init__(self, heartbeat_s=0.05):
        leader_disk = node_disk()
        self.content = leader_disk.read(save_state(SnapshotStore(leader_disk, DIRECTORY), 2).path)

        self.disk = node_disk()
        self.snapshots = SnapshotStore(self.disk, DIRECTORY)
        self.tasks = Tasks("test")
        self.installed = []
        self.jobs = 0
        self.heartbeat_s = heartbeat_s
        self.begin()

    def begin(self):
        incoming = self.snapshots.incoming(2, 1, len(self.content))
        self.receiver = snapshot_receiver.BackgroundReceiver(
            incoming, self.snapshots, self.tasks, self._offload, self.installed.append, self.heartbeat_s
        )

    async def _offload(self, job):
        self.jobs += 1
        await asyncio.sleep(0)
        return job()

    def offer(self, start=0, end=None):
        self.receiver.offer(start, self.content[start:end])

    async def receive(self, start=0, end=None):
        self.offer(start, end)
        await self.tasks.wait()

    def install(self):
        """The index and the value of the installed state."""
        info, install = self.receiver.commit()
        install()
        (machine,) = self.installed
        return info.index, machine.get(b"k").value


async def test_snapshot_is_loaded_after_its_last_chunk_and_is_durable_once_installed():
    transfer = Transfer()
    await transfer.receive(0, 10)
    assert not transfer.receiver.is_loaded
    await transfer.receive(10)
    assert transfer.receiver.is_loaded

    assert transfer.install() == (2, b"2")
    assert SnapshotStore(transfer.disk.after_crash(LOST), DIRECTORY).latest().index == 2
    assert transfer.disk.open_files == 0


async def test_commit_neither_syncs_nor_reads_the_file_on_the_event_loop():
    transfer = Transfer()
    await transfer.receive()

    transfer.disk.failing["sync"] = errno.EIO
    transfer.snapshots.read = pytest.fail
    transfer.snapshots.check = pytest.fail
    assert transfer.install() == (2, b"2")


async def test_newer_stored_snapshot_is_installed_instead():
    transfer = Transfer()
    save_state(transfer.snapshots, 3)
    await transfer.receive()

    assert transfer.install() == (3, b"3")


@pytest.mark.parametrize(("start", "end"), [(0, 10), (11, 20), (10, 10)], ids=["repeated", "after a gap", "empty"])
async def test_chunk_that_does_not_continue_the_file_is_ignored(start, end):
    transfer = Transfer()
    await transfer.receive(0, 10)
    await transfer.receive(start, end)

    assert (transfer.receiver.received_bytes, transfer.jobs) == (10, 1)


@pytest.mark.parametrize(("heartbeat_s", "queued_bytes"), [(0.01, 4), (0.05, 4), (0.1, 8), (10.0, 32)])
async def test_chunks_wait_for_one_writer_in_a_bounded_queue(monkeypatch, heartbeat_s, queued_bytes):
    monkeypatch.setattr(snapshot_receiver, "SNAPSHOT_QUEUE_BYTES_MAX", 4)
    transfer = Transfer(heartbeat_s)
    for offset in range(40):
        transfer.offer(offset, offset + 1)
    assert (transfer.receiver.received_bytes, len(transfer.tasks)) == (queued_bytes, 1)

    await transfer.tasks.wait()
    await transfer.receive(queued_bytes)
    assert transfer.install() == (2, b"2")


async def test_full_disk_is_reported_at_the_next_chunk():
    transfer = Transfer()
    transfer.disk.failing["pwrite"] = errno.ENOSPC
    await transfer.receive(0, 10)

    with pytest.raises(StorageFull):
        transfer.offer(10)


async def test_damaged_snapshot_is_not_loaded():
    transfer = Transfer()
    transfer.content = transfer.content[:-4] + b"oops"
    await transfer.receive()

    assert not transfer.receiver.is_loaded
    with pytest.raises(CorruptData):
        transfer.offer()

    transfer.receiver.cancel()
    assert transfer.receiver._error is None  # its traceback holds the partly loaded state


async def test_state_is_built_over_several_turns(monkeypatch):
    monkeypatch.setattr(snapshot_receiver, "SNAPSHOT_LOAD_SLICE_BYTES", 1)
    transfer = Transfer()
    transfer.offer()
    turns = 0
    while not transfer.receiver.is_loaded and transfer.tasks:
        await asyncio.sleep(0)
        turns += 1

    info, _ = transfer.receiver.commit()
    frames = len(list(transfer.snapshots.frames(info)))
    assert frames <= turns - transfer.jobs <= 2 * frames


@pytest.mark.parametrize("turns", range(2), ids=["queued", "writing"])
async def test_cancelled_transfer_stops_after_its_current_job(turns):
    transfer = Transfer()
    transfer.offer()
    for _ in range(turns):
        await asyncio.sleep(0)

    transfer.receiver.cancel()
    assert transfer.disk.list(DIRECTORY) == []
    assert transfer.disk.open_files == 1  # the thread may be using it

    await transfer.tasks.wait()
    assert transfer.jobs == turns
    assert (transfer.receiver.is_loaded, transfer.receiver._error, transfer.disk.open_files) == (False, None, 0)


@pytest.mark.parametrize("turns", [2, 3, 4], ids=["syncing", "reading", "building"])
async def test_transfer_that_is_cancelled_while_it_loads_keeps_nothing(monkeypatch, turns):
    monkeypatch.setattr(snapshot_receiver, "SNAPSHOT_LOAD_SLICE_BYTES", 1)
    transfer = Transfer()
    transfer.offer()
    for _ in range(turns):
        await asyncio.sleep(0)

    transfer.receiver.cancel()
    await transfer.tasks.wait()
    assert (transfer.receiver.is_loaded, transfer.receiver._error, transfer.disk.open_files) == (False, None, 0)


async def test_idle_transfer_is_removed_at_once():
    transfer = Transfer()
    await transfer.receive(0, 10)
    transfer.receiver.cancel()

    assert (transfer.disk.list(DIRECTORY), transfer.disk.open_files) == ([], 0)


async def test_cancelled_transfer_does_not_remove_the_file_of_its_successor():
    transfer = Transfer()
    transfer.offer()
    transfer.receiver.cancel()

    transfer.begin()
    await transfer.receive()
    assert transfer.install() == (2, b"2")
