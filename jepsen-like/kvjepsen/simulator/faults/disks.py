"""Disks that fail, fill up, slow down or hang."""

import asyncio
import errno
import random
from itertools import cycle
from typing import ClassVar, Final

from kvjepsen.simulator.faults.base import OUTLASTS_AN_ELECTION_S, UNLIMITED_BYTES, FaultKind, TimingFault
from kvjepsen.simulator.faults.processes import HostFault
from kvjepsen.simulator.planning.plan import SOURCE, PlannedFault, Schedule
from kvjepsen.simulator.workloads.requests import try_write
from kvstore.model import commands


class _DiskError(HostFault):
    """The disk returns errors, so its node may stop itself."""

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.expected_failures.update(fault.nodes)
        super().inject(fault)

    def heal(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            disk = self.cluster.disks[name]
            disk.capacity_bytes = UNLIMITED_BYTES
            disk.failing.clear()
        super().heal(fault)


class _FailingOperation(_DiskError):
    """One `operation` of `SimDisk` fails with EIO."""

    operation: ClassVar[str]
    chance = 0.07
    duration_s = (0.05, 0.6)

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.disks[name].failing[self.operation] = errno.EIO


class BadSync(_FailingOperation):
    """Syncs of files fail."""

    name = "bad-sync"
    operation = "sync"


class BadDirectorySync(_FailingOperation):
    """Syncs of directories fail. They are rare, so this fault lasts longer, and also waits for transitions."""

    name = "bad-dir-sync"
    operation = "sync_dir"
    duration_s = (0.3, 2.0)
    aims: ClassVar = {SOURCE: 1}


class BadWrite(_FailingOperation):
    """Writes fail."""

    name = "bad-write"
    operation = "pwrite"


class DiskFull(_DiskError):
    """Only `amount` bytes are free."""

    name = "disk-full"
    chance = 0.07
    duration_s = (0.2, 1.0)

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.randint(0, 30_000)

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.disks[name].fill(fault.amount)


class DiskStaysFull(_DiskError):
    """The disk is full, and another program takes whatever space the node frees."""

    name = "disk-stays-full"

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.disks[name].capacity_bytes = 0


class BulkWrites(FaultKind):
    """Puts of `amount` bytes use up the space that journals have allocated. Until then a full disk does little."""

    name = "bulk-writes"

    def inject(self, fault: PlannedFault) -> None:
        self.shared.tasks.start(self._write(fault))

    async def _write(self, fault: PlannedFault) -> None:
        put = commands.put(b"bulk", bytes(fault.amount))
        for name in cycle(fault.nodes):
            if self.cluster.time.now > fault.until_s:
                return
            for op in (put, put, commands.delete(b"bulk" * 100)):
                self.shared.tasks.start(try_write(self.cluster, name, op))
            await asyncio.sleep(0.1)


class SlowSync(TimingFault):
    """Each sync takes `amount` ms longer."""

    name = "slow-sync"
    chance = 0.25
    counts = (1, 2)
    amounts = (30, 80, 200, 350, 600)
    aims: ClassVar = {SOURCE: 2}
    aimed_duration_s = OUTLASTS_AN_ELECTION_S

    @classmethod
    def draw_aimed_amount(cls, rng: random.Random, event: str) -> int:
        return rng.choice((30, 80, 350))

    def inject(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            self.cluster.slow_disk(name, fault.lasts_s, delay_s=fault.amount / 1000)


class HungDisk(FaultKind):
    """No sync returns."""

    name = "hung-disk"

    def inject(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            self.cluster.hang_disk(name, fault.lasts_s)


KINDS: Final = (BadSync, BadDirectorySync, BadWrite, DiskFull, DiskStaysFull, BulkWrites, SlowSync, HungDisk)
FULL_DISKS: Final = (DiskFull.name, DiskStaysFull.name)
