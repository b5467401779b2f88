"""Storage in a simulated run: what a node reports about its files is compared with its disk.

1. Every snapshot and every backup loads, to the digest that the nodes had at its index. This is checked in all runs.
2. A node that reports no file with an old key runs and restarts without that key. Every rotation ends.
3. A backup that a node has reported survives a power loss, and the removal of old ones leaves one.
4. A node that has reported a damaged snapshot does not send it again.
5. A copy of a data directory with a damaged file opens whole, or is refused.
6. A cluster can be recovered from such copies (`recovery`).
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.invariants.recovery import Recoveries
from kvjepsen.simulator.planning.plan import BACKUPS, DAMAGE, DATA_BOUND, ENCRYPTION, ROTATION, Schedule
from kvjepsen.simulator.workloads.base import FinalLog, SimWorkload
from kvstore.encryption.envelope import Vault
from kvstore.encryption.keys import PLAIN, KeyRing
from kvstore.errors import CorruptData, LocalError, StorageFull
from kvstore.model.lineage import founding
from kvstore.node.backups import backup_schedule
from kvstore.node.base.alarms import SNAPSHOT_DAMAGED
from kvstore.node.base.directory import Bootstrap, DataDirectory, open_directory
from kvstore.node.node import Node
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.storage.disk import Disk
from kvstore.storage.encrypted_file import check_if_encrypted
from kvstore.storage.snapshots import SnapshotInfo, SnapshotStore, read_snapshot
from kvstore.testing.cluster import SIM_SEGMENT_BYTES, SimCluster, SimProcess
from kvstore.testing.disk import KEPT, LOST, Fate, SimDisk

_UNTIL_S: Final = 6.0  # when key rotations, backups and changes of the data bound end
_POLL_S: Final = 0.1
_ROTATION_S_MAX: Final = 15.0
_BACKUP_DIR: Final = "backups"
_NEARLY_FULL_BYTES: Final = 500
_AMPLE_BYTES: Final = 1 << 30


def _key_ring(active: int, *others: int) -> KeyRing:
    """A ring with the keys of these numbers, each made from its number. PLAIN stands for no encryption."""
    return KeyRing(active, {number: number.to_bytes(32) for number in (active, *others) if number != PLAIN})


class StorageRun(SimWorkload):
    """Adds the plan's `storage` features to every process of the cluster, and checks the rules above."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        self._cluster = cluster
        self._features = schedule.storage
        rng = random.Random(f"{schedule.seed} storage")
        self._rng = rng
        self._backup_disks: dict[str, SimDisk] = {}
        self._newest_key = len(cluster.names)
        self._counts: Counter[str] = Counter()
        self._recoveries = Recoveries(cluster) if DAMAGE in self._features else None

        cluster.on_boot.append(self._on_boot)
        if ENCRYPTION in self._features:
            # Each node has its own key. A third of them begin without encrypting.
            for number, name in enumerate(cluster.names, 1):
                active_key = rng.choice((PLAIN, number, number))
                cluster.vaults[name] = Vault(_key_ring(active_key, number), rng.randbytes)

    def _on_boot(self, process: SimProcess, opened: DataDirectory) -> None:
        assert process.node is not None
        real_put = opened.snapshots.put

        def check_and_put(temporary: str, info: SnapshotInfo) -> SnapshotInfo:
            self._check_snapshot(process.name, opened.disk, temporary, opened.vault)
            return real_put(temporary, info)

        opened.snapshots.put = check_and_put  # type: ignore[method-assign]

        if ROTATION in self._features:
            process.tasks.start(self._rotate_keys(process, process.node, opened))
        if BACKUPS in self._features:
            process.tasks.start(self._back_up(process, process.node, opened))
        if DATA_BOUND in self._features:
            process.tasks.start(self._bound_data(process.node))
        if DAMAGE in self._features:
            self._damage_snapshots(process.name, process.node, opened.snapshots)
            process.loop.call_later(self._rng.uniform(0.0, _UNTIL_S), self._check_damaged_copies, process.name, opened)

    def _fail(self, problem: str) -> None:
        """End the run. An exception would not do, because the node could catch it."""
        self._cluster.error = self._cluster.error or Violation(problem)

    def _check_snapshot(self, host: str, disk: Disk, path: str, vault: Vault) -> None:
        loader = Machine.loader()
        try:
            check_if_encrypted(disk, path)
            for frame in read_snapshot(disk, path, vault):
                loader.add(frame)
            machine = loader.finish()
            self._cluster.invariants.check_digest(path, machine.applied_index, machine.digest, machine.applied_term)
        except (OSError, LocalError, CorruptSnapshot, AssertionError) as error:
            self._fail(f"a snapshot does not load to the state of {host}: {error}")
        self._counts["snapshots"] += 1

    async def _rotate_keys(self, process: SimProcess, node: Node, opened: DataDirectory) -> None:
        """Add keys at random times, and remove each as soon as the node reports no file with it."""
        vault = opened.vault
        rng = self._rng
        while not process.ended:
            unused_keys = set(vault.numbers) - {vault.active, *node.renewal.in_use()}
            if unused_keys:
                vault.replace(_key_ring(vault.active, *node.renewal.in_use()))
                self._check_restart(process.name, opened)

            if self._cluster.time.now < _UNTIL_S and rng.random() < 0.05:
                self._newest_key += 1
                active_key = PLAIN if rng.random() < 0.2 else self._newest_key
                vault.replace(_key_ring(active_key, *vault.numbers))
                node.renewal.on_key_rotated()
            await asyncio.sleep(rng.uniform(0.0, 2 * _POLL_S))

    def _disk_after_power_loss(self, host: str) -> SimDisk:
        fate: Fate = self._rng.choice((LOST, self._rng.randrange))  # all unsynced data is lost, or a random part of it
        disk = self._cluster.disks[host].after_crash(fate)
        disk.capacity_bytes = SimDisk().capacity_bytes  # the copy has room, even if the original is full
        return disk

    def _reopen(self, disk: SimDisk, opened: DataDirectory) -> object:
        """Open and close the copy of a data directory on `disk`, and return a summary of it. Raises LocalError."""
        bootstrap = Bootstrap(opened.identity.name, members={}, cluster_token="")
        vault = opened.vault
        copy = open_directory(disk, opened.path, bootstrap, self._rng, segment_bytes=SIM_SEGMENT_BYTES, vault=vault)
        with closing(copy.journal) as journal, closing(copy.hints) as hints:
            return copy.machine.digest, journal.term, journal.voted_for, journal.last_term_and_index, hints.last_index

    def _check_damaged_copies(self, host: str, opened: DataDirectory) -> None:
        """Rule 5: damage each segment and snapshot in turn, anywhere or near one of its ends."""
        rng = self._rng
        intact = self._disk_after_power_loss(host)
        intact_summary = self._reopen(intact, opened)

        for folder_name in ("journal", "intents", "snapshots"):  # "intents" holds the hints
            folder = f"{opened.path}/{folder_name}"
            for path in (f"{folder}/{name}" for name in intact.list(folder) if name.endswith((".seg", ".snap"))):
                disk = intact.after_crash(KEPT)  # a whole copy
                size = len(intact.read(path))
                offset = rng.choice((rng.randrange(size), rng.randrange(50), size - rng.randint(1, 50)))
                damage = rng.choice((disk.flip, disk.cut))
                damage(path, offset)
                with suppress(CorruptData):  # refusing to open is correct
                    if self._reopen(disk, opened) != intact_summary:
                        self._fail(f"damage goes unnoticed: {path} of {host}, at offset {offset}")

    def _check_restart(self, host: str, opened: DataDirectory) -> None:
        try:
            self._reopen(self._disk_after_power_loss(host), opened)
        except LocalError as error:
            self._fail(f"a restart needs a key that {host} has reported as unused: {error}")
        self._counts["rotations"] += 1

    async def finish(self, voters: tuple[str, ...]) -> None:
        """Wait until all files of `voters` have their active key. Raises Violation."""
        if ROTATION not in self._features:
            return

        cluster = self._cluster
        until_s = cluster.time.now + _ROTATION_S_MAX
        for name in voters:
            while (node := cluster.node(name)) is not None and not node.renewal.done:
                if cluster.time.now > until_s:
                    raise Violation(f"a key rotation does not end: {name} has files with {node.renewal.in_use()}")
                await asyncio.sleep(_POLL_S)

    def check_log(self, log: FinalLog) -> None:
        if self._recoveries is not None:
            self._recoveries.check(self._all_keys())

    def counts(self) -> Mapping[str, int]:
        return self._counts

    def _all_keys(self) -> Vault:
        return Vault(_key_ring(*range(self._newest_key + 1)))

    async def _back_up(self, process: SimProcess, node: Node, opened: DataDirectory) -> None:
        """Run scheduled backups onto a second disk of the host, which is full now and then."""
        host = process.name
        rng = self._rng
        # The disk outlives the process. A restart loses a random part of its unsynced data.
        disk = self._backup_disks.get(host, SimDisk()).after_crash(rng.randrange)
        self._backup_disks[host] = disk

        schedule = backup_schedule.Schedule(
            _BACKUP_DIR, every_s=rng.choice((1, 3)), keep=rng.randint(1, 2), keep_daily=rng.randint(0, 1)
        )
        # The backups' worker thread is replaced by the simulated loop's executor.
        no_thread = SimpleNamespace(submit=partial(process.loop.run_in_executor, None), close=lambda _timeout_s: None)
        with mock.patch.object(backup_schedule, "_DaemonWorker", return_value=no_thread):
            backups = backup_schedule.ScheduledBackups(
                loop=process.loop,
                disk=disk,
                schedule=schedule,
                cluster_id=opened.identity.cluster_id,
                founding=lambda: founding(node.machine.settings, node.machine.revision),
                node=node.name,
                backups=node.backups,
                alarms=node.alarms,
                wall_ms=node.clock.wall_ms,
                not_ready=node.ready,
                vault=opened.vault,
            )
        backups.start()

        checked = 0
        while not process.ended and self._cluster.time.now < _UNTIL_S:
            disk.fill(free_bytes=rng.choice((_NEARLY_FULL_BYTES, _AMPLE_BYTES, _AMPLE_BYTES, _AMPLE_BYTES)))
            await asyncio.sleep(_POLL_S)
            if backups.made_total > checked:
                checked = backups.made_total
                self._check_backups(host, disk)
        await backups.close()

    def _check_backups(self, host: str, disk: SimDisk) -> None:
        paths = [f"{_BACKUP_DIR}/{name}" for name in disk.list(_BACKUP_DIR) if name.endswith(".kvsnap")]
        if not paths:
            self._fail(f"a backup is missing, although {host} has reported it")
        for path in paths:
            self._check_snapshot(host, disk.after_crash(LOST), path, self._all_keys())
        self._counts["backups"] += 1

    async def _bound_data(self, node: Node) -> None:
        """Move `data_bytes_max` around the size of the data, and let the node run low on memory."""
        rng = self._rng
        unbounded = node.quota.bytes_max
        while self._cluster.time.now < _UNTIL_S:
            near_size = int(node.machine.contents.data_bytes() * rng.uniform(0.8, 1.3))
            node.quota.bytes_max = rng.choice((unbounded, near_size))
            low_memory_reason = "simulated" if rng.random() < 0.05 else None
            await node.low_memory.report(low_memory_reason)

            left_s = _UNTIL_S + _POLL_S - self._cluster.time.now
            await asyncio.sleep(min(rng.uniform(0.2, 1.5), left_s))

        node.quota.bytes_max = unbounded
        await node.low_memory.report(None)

    def _damage_snapshots(self, host: str, node: Node, snapshots: SnapshotStore) -> None:
        """Damage some snapshots just before they are sent or backed up. Often there is no room for a new one.

        Only the page cache is damaged, because a node rightly refuses to start from a damaged file.
        """
        cluster = self._cluster
        rng = self._rng
        create_writer = snapshots.writer
        damaged = None  # at most one snapshot in each process
        full_until_s = 0.0

        def damage_and_open(open_latest: Callable[[], object]) -> object:
            nonlocal damaged, full_until_s
            newest = snapshots.latest()
            if newest is not None and damaged is None and rng.random() < 0.7:
                cluster.disks[host].flip_cached(newest.path, rng.randrange(newest.size))
                damaged = newest
                full_until_s = cluster.time.now + rng.choice((0.0, 2.5))
                self._counts["damaged_snapshots"] += 1

            opened = open_latest()
            if opened and newest is damaged and any(alarm.code == SNAPSHOT_DAMAGED for alarm in node.alarms):
                self._fail(f"a damaged snapshot is used again, although {host} has reported it")
            return opened

        def writer(*arguments: Any) -> object:
            if cluster.time.now < full_until_s:
                raise StorageFull("there is no room for a snapshot")
            return create_writer(*arguments)

        # Replace these methods for this process only.
        vars(snapshots).update(
            open_latest=partial(damage_and_open, snapshots.open_latest),
            open_latest_raw=partial(damage_and_open, snapshots.open_latest_raw),
            writer=writer,
        )
