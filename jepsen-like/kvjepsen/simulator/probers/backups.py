"""A backup is the whole store at one revision.

1. At QUORUM it has every write that was committed before the request.
2. At ONE it has all that its node had applied, also before a restart. It is never the empty state of a new member.
3. The downloaded bytes load, and have exactly the keys and the digest of that point in the log, however slowly they
   are read.
"""

import asyncio
from contextlib import closing
from copy import copy
from functools import partial

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import DAMAGE, Schedule
from kvjepsen.simulator.probers.base import TIMEOUT_S, Prober, unless_failed
from kvjepsen.simulator.probers.timeline import Timeline, records_of
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.errors import LocalError
from kvstore.model.primitives import Level
from kvstore.node.base.directory import DataDirectory
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.storage.disk import write_file_atomically
from kvstore.storage.snapshots import read_snapshot
from kvstore.testing import SimDisk
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess


class BackupProber(Prober):
    """Saves a backup now and then, and from some nodes while they replay their log."""

    NAME = "backups"

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._states: list[tuple[str, Machine]] = []

    async def run(self) -> None:
        while not self.schedule.shape.keeps_log:  # a backup takes a snapshot, which would compact the log
            await self.pause(3.0)
            self._start_backup(self.any_host(), self.rng.choice((Level.QUORUM, Level.QUORUM, Level.ONE)))

    def on_boot(self, process: SimProcess, opened: DataDirectory) -> None:
        if process.incarnation > 1 and not self.schedule.shape.keeps_log and self.rng.random() < 0.2:
            self._start_backup(process.name, Level.ONE, index_min=opened.journal.commit_index)

    def _start_backup(self, host: str, level: Level, index_min: int = 0) -> None:
        self.tasks.start(unless_failed(self.cluster.call(host, partial(self._save, level, index_min))))

    async def _save(self, level: Level, index_min: int, node: SimNode) -> None:
        index_min = max(index_min, node.machine.applied_index, 2)  # every log begins with a no-op
        revision_min = self.newest_revision() if level is Level.QUORUM else 0
        with closing(await node.backup(level=level, timeout_s=TIMEOUT_S)) as backup:
            vault = copy(self.cluster.vaults.get(node.name, NO_KEYS))  # a rotation may remove the key meanwhile
            await asyncio.sleep(self.rng.choice((0.0, 0.5)))  # newer snapshots may replace its file
            data = b""
            while chunk := await backup.read(len(data)):
                data += chunk
        if not self.is_active:
            return

        try:
            state = _load(data, vault)
        except (LocalError, CorruptSnapshot) as error:
            if DAMAGE in self.schedule.storage:
                return  # the file was damaged after its node had verified it, and the client has noticed
            raise Violation(f"a backup does not load: from {node.name}: {error}") from error

        if state.applied_index < index_min or state.revision < revision_min:
            raise Violation(
                f"a backup lacks writes: {node.name} saved index {state.applied_index} and revision {state.revision} "
                f"at {level.value}, instead of at least {index_min} and {revision_min}"
            )
        self.cluster.invariants.check_digest("a backup", state.applied_index, state.digest, state.applied_term)
        self._states.append((node.name, state))

    def check(self, timeline: Timeline) -> None:
        for name, state in self._states:
            records = records_of(state)
            expected = timeline.records(b"", state.revision)
            for key, record in expected.items():
                # A time to live from before feature level 8 turns from a lease into a deadline, without a revision.
                if 0 < record.lease < state.deadlines.first_lease and record.lease not in state.leases:
                    expected[key] = record._replace(lease=0)

            if differences := records.items() ^ expected.items():
                raise Violation(f"a backup differs from the log: from {name}, in {sorted(differences)!r:.600}")
            self.checked += 1


def _load(data: bytes, vault: Vault) -> Machine:
    disk = SimDisk()
    write_file_atomically(disk, ".", "backup", [data])
    loader = Machine.loader()
    for frame in read_snapshot(disk, "backup", vault):
        loader.add(frame)
    return loader.finish()
