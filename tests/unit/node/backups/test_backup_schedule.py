"""Scheduled backups when their directory or the snapshot fails, and when there is nothing new."""

import asyncio
import random
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.encryption.envelope import NO_KEYS
from kvstore.model.lineage import FOUNDED_MS
from kvstore.node.backups.backup_directory import BackupDirectory
from kvstore.node.backups.backup_schedule import Schedule, ScheduledBackups
from kvstore.node.base.alarms import Alarms
from kvstore.node.recovery.new_cluster import verify
from kvstore.storage.disk import OsDisk, write_file_atomically
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing.disk import SimDisk
from tests.support.servers.memory_store import MemoryBackup
from tests.support.steady import eventually
from tests.support.store.backups import busy_machine, write_backup
from tests.support.store.machines import new_machine, with_settings
from tests.support.store.snapshot_files import save

NOW_MS = 1_700_000_000_000


class ObservedAlarms(Alarms):
    def __init__(self):
        super().__init__()
        self.raised = asyncio.Event()

    def set(self, alarm):
        super().set(alarm)
        self.raised.set()


def start(
    directory,
    take,
    disk=None,
    every_s=3_600.0,
    keep_daily=0,
    not_ready=lambda: None,
    now_ms=NOW_MS,
    space=None,
    **options,
):
    alarms = ObservedAlarms()
    scheduled = ScheduledBackups(
        loop=asyncio.get_running_loop(),
        disk=disk or OsDisk(),
        schedule=Schedule(str(directory), every_s, keep=3, keep_daily=keep_daily),
        cluster_id="c",
        node="n1",
        backups=SimpleNamespace(take=take, next_index=0, next_bytes_min=0, reclaimable_bytes=0),
        alarms=alarms,
        wall_ms=lambda: now_ms,
        not_ready=not_ready,
        node_space=space,
        **options,
    )
    scheduled.start()
    return scheduled, alarms


async def attempt_backup(data):
    """Let the schedule copy `data` to a simulated disk, and return that disk and the alarms."""
    disk = SimDisk()
    backup = MemoryBackup(data)

    async def take(_level, _timeout_s):
        return backup

    scheduled, alarms = start("backups", take, disk)
    await eventually(lambda: scheduled.made_total + scheduled.failed_total)
    await scheduled.close()
    assert not backup.open
    return disk, [alarm.code for alarm in alarms]


async def test_finished_backup_survives_a_power_loss(tmp_path):
    machine = busy_machine()
    disk, alarms = await attempt_backup(Path(write_backup(machine, tmp_path)).read_bytes())

    disk = disk.after_crash(lambda _states: 0)  # whatever was not synced is lost
    (name,) = disk.list("backups")
    assert (name.endswith(".kvsnap"), alarms) == (True, [])
    assert verify(disk, f"backups/{name}")[1].digest == machine.digest


async def test_damaged_backup_raises_the_alarm_and_leaves_no_file(tmp_path):
    disk, alarms = await attempt_backup(Path(write_backup(busy_machine(), tmp_path)).read_bytes()[:-1])
    assert (disk.list("backups"), alarms) == ([], ["backup_failed"])


async def test_backups_are_retried_after_a_fault_and_raise_an_alarm(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.limits.BACKUP_RETRY_S_MAX", 0.001)
    attempts = asyncio.Semaphore(0)

    async def take(_level, _timeout_s):
        attempts.release()
        raise ZeroDivisionError("a fault")

    scheduled, alarms = start(tmp_path, take)
    async with asyncio.timeout(60):
        for _ in range(3):
            await attempts.acquire()
    assert [(alarm.code, alarm.node) for alarm in alarms] == [("backup_failed", "n1")]
    await scheduled.close()


@pytest.mark.parametrize("call", ["list", "open"])
async def test_a_blocked_directory_raises_the_alarm_and_does_not_block_the_stop(tmp_path, monkeypatch, call):
    monkeypatch.setattr("kvstore.limits.BACKUP_STALLED_S_MAX", 0.01)
    monkeypatch.setattr("kvstore.limits.BACKUP_CLOSE_S_MAX", 0.01)
    loop = asyncio.get_running_loop()
    blocked = asyncio.Event()
    release = threading.Event()
    threads = []

    def block(*_, **__):
        threads.append(threading.current_thread())
        loop.call_soon_threadsafe(blocked.set)
        release.wait(120)
        raise OSError("stale file handle")

    async def take(_level, _timeout_s):
        return SimpleNamespace(index=7, size=1, close=lambda: None)

    monkeypatch.setattr(OsDisk, call, block)
    scheduled, alarms = start(tmp_path, take)
    try:
        async with asyncio.timeout(60):
            await blocked.wait()
            await alarms.raised.wait()
            await scheduled.close()
        assert "has not responded" in next(iter(alarms)).detail
        (thread,) = threads
        assert thread.is_alive()
        assert thread.daemon, "the interpreter would wait for it at exit"
    finally:
        release.set()


@pytest.mark.parametrize("stagger_s", [0, 600])
async def test_an_idle_store_waits_a_whole_interval_between_checks(tmp_path, monkeypatch, stagger_s):
    data = Path(write_backup(new_machine(), tmp_path)).read_bytes()
    pauses = asyncio.Queue()

    async def sleep(seconds):
        pauses.put_nowait(seconds)

    async def take(_level, _timeout_s):
        return MemoryBackup(data)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    scheduled, _ = start(tmp_path, take, stagger_s=stagger_s)
    async with asyncio.timeout(60):
        assert [await pauses.get() for _ in range(3)] == [0, 3_600 - stagger_s, 3_600]
    await scheduled.close()
    assert (scheduled.made_total, scheduled.last_s) == (1, NOW_MS / 1000)


async def test_no_backup_is_taken_until_the_member_has_caught_up(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.limits.HEALTH_CHECK_S", 0.001)
    reasons = [None, "catching up", "no leader is known"]
    taken = asyncio.Queue()

    async def take(_level, _timeout_s):
        taken.put_nowait(list(reasons))
        await asyncio.Event().wait()

    scheduled, alarms = start(tmp_path, take, not_ready=reasons.pop)
    assert await asyncio.wait_for(taken.get(), 60) == []
    assert not alarms
    await scheduled.close()


@pytest.mark.parametrize(("keep_daily", "days"), [(0, []), (7, range(3, 11))], ids=["no daily backups", "a week"])
async def test_first_backup_of_each_day_outlives_the_newest(tmp_path, keep_daily, days):
    scheduled, _ = start(tmp_path, take=None, keep_daily=keep_daily)
    await scheduled.close()
    for day in range(1, 11):
        for hour in range(24):
            (tmp_path / f"c-n1-{24 * day + hour:020d}-202001{day:02}T{hour:02}0000Z.kvsnap").touch()
            scheduled._directory.remove_surplus()

    kept = [path.stem[-10:-5] for path in sorted(tmp_path.iterdir())]
    assert kept == [*(f"{day:02}T00" for day in days), "10T21", "10T22", "10T23"]


async def test_restart_continues_from_the_newest_backup_and_removes_only_its_own_partial_files(tmp_path):
    kept = [f"c-n1-{day:020d}-1970010{day}T000000Z.kvsnap" for day in (1, 2, 3)] + ["c-n2-1.kvsnap.partial"]
    for name in (*kept, "c-n1-4.kvsnap.partial"):
        (tmp_path / name).touch()

    is_due = asyncio.Event()
    scheduled, _ = start(tmp_path, take=None, not_ready=lambda: is_due.set() or "no leader is known")
    await asyncio.wait_for(is_due.wait(), 60)
    await scheduled.close()

    assert scheduled.last_s == 2 * 86_400
    assert sorted(path.name for path in tmp_path.iterdir()) == kept


@pytest.mark.parametrize("former_index", [1, 7, 900], ids=["lower index", "same index", "higher index"])
@pytest.mark.parametrize("former_year", [2020, 2040], ids=["steady clock", "clock set back"])
async def test_new_backups_replace_former_ones_whatever_their_index_and_time(tmp_path, former_index, former_year):
    data = Path(write_backup(new_machine(), tmp_path / "snapshots")).read_bytes()
    written = [tmp_path / f"c-n1-{former_index:020d}-{former_year}010{day}T000000Z.kvsnap" for day in (1, 2, 3)]
    for path in written:
        path.touch()

    for day in range(3):
        take = AsyncMock(return_value=MemoryBackup(data))
        scheduled, _ = start(tmp_path, take, now_ms=NOW_MS + day * 86_400_000)
        written.append(tmp_path / f"c-n1-{7:020d}-202311{14 + day}T221320Z.kvsnap")
        await eventually(lambda: set(tmp_path.glob("*.kvsnap")) == set(written[-3:]))
        await scheduled.close()


class SharedDisk(SimDisk):
    """The node's disk, with a backup of each of the first `days` of 2020. Sizes are counted in backups."""

    RESERVED = 10
    REQUIRED = 6

    def __init__(self, tmp_path, days, *, spare):
        super().__init__()
        self.data = Path(write_backup(new_machine(), tmp_path)).read_bytes()
        self.mkdir("backups")
        for day in range(1, days + 1):
            write_file_atomically(self, "backups", f"c-n1-{day:020d}-2020010{day}T000000Z.kvsnap", [self.data])
        self.leave(spare)

    def leave(self, spare):
        self.fill((self.RESERVED + spare) * len(self.data))

    def start(self, node_disk=None, **options):
        space = SimpleNamespace(
            free_bytes=lambda: (node_disk or self).free_bytes(""),
            reserved_bytes=lambda: self.RESERVED * len(self.data),
            partial_reserves=lambda: (self.REQUIRED * len(self.data), len(self.data) // 2),
        )
        return start("backups", AsyncMock(side_effect=lambda *_: MemoryBackup(self.data)), self, space=space, **options)

    def indices(self):
        return [int(name.split("-")[2]) for name in self.list("backups")]


@pytest.mark.parametrize(
    ("days", "spare", "kept", "alarm"),
    [
        (2, 1, [1, 2, 7], None),
        (2, 0, [2, 7], "removed 1 backup early"),
        (3, -1, [3, 7], "removed 2 backups early"),
        (1, 0, [1], "was skipped"),
        (0, 0, [], "was skipped"),
    ],
    ids=["room for one", "one removed", "two removed", "only backup stays", "no backup"],
)
async def test_new_backup_leaves_the_room_that_the_node_needs(tmp_path, days, spare, kept, alarm):
    disk = SharedDisk(tmp_path, days, spare=spare)
    scheduled, alarms = disk.start()
    await eventually(lambda: scheduled.made_total + scheduled.failed_total)
    await scheduled.close()

    assert disk.indices() == kept
    assert disk.free_bytes("") >= disk.RESERVED * len(disk.data)
    assert [alarm in each.detail for each in alarms] == ([True] if alarm else [])


@pytest.mark.parametrize(("is_shared", "snapshots"), [(True, 0), (False, 1)], ids=["node's disk", "other disk"])
async def test_retries_of_a_backup_that_cannot_fit_take_no_snapshots(tmp_path, monkeypatch, is_shared, snapshots):
    monkeypatch.setattr("kvstore.limits.BACKUP_RETRY_S_MAX", 0.001)
    disk = SharedDisk(tmp_path, days=1, spare=0 if is_shared else -SharedDisk.RESERVED)
    scheduled, alarms = disk.start(node_disk=None if is_shared else SimDisk())
    scheduled._backups.next_bytes_min = len(disk.data)
    await eventually(lambda: scheduled.failed_total > 3)
    assert scheduled._backups.take.await_count == snapshots

    disk.leave(spare=1)
    await eventually(lambda: scheduled.made_total and not alarms)
    await scheduled.close()


@pytest.mark.parametrize("reported_bytes", [0, 1 << 40], ids=["no free space is reported", "quota"])
async def test_other_disk_that_stays_full_costs_one_snapshot(tmp_path, monkeypatch, reported_bytes):
    monkeypatch.setattr("kvstore.limits.BACKUP_RETRY_S_MAX", 0.001)
    disk = SharedDisk(tmp_path, days=1, spare=-SharedDisk.RESERVED)
    mount = Mock(wraps=disk, free_bytes=lambda _directory: reported_bytes)
    take = AsyncMock(side_effect=lambda *_: MemoryBackup(disk.data))
    scheduled, alarms = start("backups", take, mount)
    scheduled._backups.next_bytes_min = len(disk.data)
    await eventually(lambda: scheduled.failed_total > 5)
    assert take.await_count == 1

    disk.capacity_bytes *= 10
    await eventually(lambda: scheduled.made_total and not alarms)
    await scheduled.close()
    assert disk.indices() == [1, 7]


async def test_backup_is_made_if_its_snapshot_frees_the_room(tmp_path):
    disk = SharedDisk(tmp_path, days=1, spare=0)

    async def take(_level, _timeout_s):
        disk.leave(spare=1)
        return MemoryBackup(disk.data)

    scheduled, alarms = disk.start()
    size = len(disk.data)
    scheduled._backups = SimpleNamespace(take=take, next_index=7, next_bytes_min=size, reclaimable_bytes=size)
    await eventually(lambda: scheduled.made_total + scheduled.failed_total)
    await scheduled.close()
    assert (disk.indices(), list(alarms)) == ([1, 7], [])


@pytest.mark.parametrize("is_fuse", [False, True])
async def test_backup_is_synced_in_steps_except_on_fuse(monkeypatch, is_fuse):
    monkeypatch.setattr("kvstore.limits.SNAPSHOT_UNSYNCED_BYTES_MAX", 4_000)
    disk = SimDisk()
    data = disk.read(save(SnapshotStore(disk, "snapshots"), 7, [random.Random(1).randbytes(50_000)]).path)
    backup = MemoryBackup(data)
    backup.read = AsyncMock(side_effect=lambda offset: data[offset : offset + 1_000])
    synced_bytes = []
    disk.transferring = synced_bytes.append
    disk.is_on_fuse = lambda _path: is_fuse

    scheduled, _ = start("backups", AsyncMock(return_value=backup), disk)
    await eventually(lambda: scheduled.made_total)
    await scheduled.close()
    if is_fuse:
        assert max(synced_bytes) >= len(data)
    else:
        assert max(synced_bytes) < 6_000


async def test_skipped_backup_is_made_once_there_is_room(tmp_path):
    disk = SharedDisk(tmp_path, days=1, spare=0)
    scheduled, alarms = disk.start(every_s=0.01)
    await eventually(lambda: scheduled.failed_total)

    disk.leave(spare=1)
    await eventually(lambda: scheduled.made_total and not alarms)
    await scheduled.close()


@pytest.mark.parametrize(
    ("missing", "is_newest_damaged", "kept"),
    [(1, False, [2, 3]), (2, False, [3]), (3, False, [1, 2, 3]), (1, True, [2, 3]), (2, True, [1, 2, 3])],
    ids=["one missing", "two missing", "too much missing", "damaged, one missing", "damaged, two missing"],
)
async def test_full_node_removes_backups_only_if_that_frees_enough(tmp_path, missing, is_newest_damaged, kept):
    disk = SharedDisk(tmp_path, days=3, spare=-missing)
    if is_newest_damaged:
        disk.flip(f"backups/{disk.list('backups')[-1]}", 30)

    scheduled, alarms = disk.start(not_ready=lambda: "the disk is full")
    await scheduled._make_room()
    await scheduled.close()
    assert disk.indices() == kept
    assert alarms.raised.is_set() == (len(kept) < 3)


@pytest.mark.parametrize(
    ("free", "kept"),
    [(6, [1, 2, 3]), (5, [2, 3]), (4, [3]), (3, [1, 2, 3])],
    ids=["enough", "one missing", "two missing", "too much missing"],
)
async def test_backups_that_cannot_free_the_reserve_still_make_room_for_writes(tmp_path, free, kept):
    disk = SharedDisk(tmp_path, days=3, spare=free - SharedDisk.RESERVED)
    scheduled, _ = disk.start(not_ready=lambda: "the disk is full")
    await scheduled._make_room()
    await scheduled.close()
    assert disk.indices() == kept


async def test_only_spare_backup_makes_room_for_a_segment(tmp_path):
    disk = SharedDisk(tmp_path, days=2, spare=-SharedDisk.RESERVED)
    scheduled, _ = disk.start(not_ready=lambda: "the disk is full")
    await scheduled._make_room()
    await scheduled.close()
    assert disk.indices() == [2]


async def test_skipped_backup_names_the_former_backups_that_take_its_room(tmp_path):
    disk = SharedDisk(tmp_path, days=0, spare=2)
    machine = with_settings(new_machine(), **{FOUNDED_MS: founded_on(day=1)})
    name = f"c-n1-{1:020d}-19700101T120000Z.kvsnap"
    write_file_atomically(disk, "backups", name, [Path(write_backup(machine, tmp_path / "former")).read_bytes()])
    disk.leave(spare=0)

    scheduled, alarms = disk.start(founding=lambda: founded_on(day=2))
    await eventually(lambda: scheduled.failed_total)
    await scheduled.close()
    assert f"1 backup of a former cluster, up to {name}" in next(iter(alarms)).detail


async def test_full_node_keeps_its_backups_on_another_disk(tmp_path):
    disk = SharedDisk(tmp_path, days=2, spare=1_000_000)
    scheduled, alarms = disk.start(node_disk=SimDisk(0))
    await eventually(lambda: scheduled.made_total)
    await scheduled.close()
    assert (disk.indices(), list(alarms)) == ([1, 2, 7], [])


async def test_lower_keep_frees_space_without_a_new_backup(tmp_path):
    disk = SharedDisk(tmp_path, days=6, spare=0)
    scheduled, _ = disk.start(not_ready=lambda: "no leader is known")
    await eventually(lambda: scheduled.last_s)
    await scheduled.close()
    assert disk.indices() == [4, 5, 6]


async def test_backup_that_was_damaged_after_it_was_written_does_not_displace_the_last_good_one(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.node.backups.backup_schedule.ROOM_CHECK_S", 0.001)
    disk = SharedDisk(tmp_path, days=2, spare=5)
    scheduled, alarms = disk.start()
    await eventually(lambda: scheduled.made_total)

    disk.flip(f"backups/{disk.list('backups')[-1]}", 30)
    disk.leave(spare=-2)
    assert not await scheduled._make_room()

    disk.leave(spare=-1)
    await eventually(alarms.raised.is_set)
    await scheduled.close()
    assert disk.indices() == [2, 7]


def founded_on(day):
    return (day - 1) * 86_400_000 + 1


@pytest.mark.parametrize(
    ("founding", "kept"),
    [(founded_on(day=4), [1, 2, 3, 6]), (founded_on(day=1), [3, 4, 5, 6]), (None, [1, 2, 3, 4, 5, 6])],
    ids=["founded again", "back to the first", "not founded yet"],
)
@pytest.mark.parametrize("is_disk_tight", [False, True])
def test_backups_of_another_founding_stay(tmp_path, founding, kept, is_disk_tight):
    """The cluster of the days 1 to 3 was founded again on day 4. The backups of the days 2 and 5 are unreadable."""
    disk = SimDisk()
    disk.mkdir("backups")
    sizes = {}
    for day in range(1, 7):
        machine = with_settings(new_machine(), **{FOUNDED_MS: founded_on(1 if day < 4 else 4)})
        data = b"?" if day in (2, 5) else Path(write_backup(machine, tmp_path / str(day))).read_bytes()
        write_file_atomically(disk, "backups", f"c-n1-{day:020d}-1970010{day}T120000Z.kvsnap", [data])
        sizes[day] = len(data)

    missing = max(1, sum(size for day, size in sizes.items() if day not in kept))
    space = SimpleNamespace(free_bytes=lambda: 0, reserved_bytes=lambda: missing, partial_reserves=tuple)
    directory = BackupDirectory(
        disk, Schedule("backups", every_s=1, keep=1), "c-n1-", lambda: NOW_MS, NO_KEYS, space, lambda: founding
    )

    if is_disk_tight:
        disk.fill(0)
        directory.make_room()
    else:
        directory.remove_surplus()
    assert [int(name.split("-")[2]) for name in disk.list("backups")] == kept
