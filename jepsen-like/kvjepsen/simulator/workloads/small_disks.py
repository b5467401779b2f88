"""A cluster on disks that never grow must still be able to delete.

Every other disk fault ends with an unlimited disk, which would also rescue a cluster that has lost its reserve. Here a
client fills the disks, and an operator then deletes the data in a few ranges, as docs/runbooks/disk-full.md advises.
Writers at level ONE and another program compete for any space that a node frees.

While all members are up, each of those deletes must succeed, and remove exactly its keys. Puts need not resume.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.environment.knobs import knobs_set
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.requests import TIMEOUT_S, try_request
from kvstore import limits
from kvstore.errors import CannotConnect, ConnectionLost, KvError, StorageFull
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.node.snapshots.disk_recovery import FOLLOWER_SNAPSHOT_BYTES_MAX
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode
from kvstore.util.tasks import Tasks

# Sizes keep the proportions of production. The usual simulated segment is mostly header, and would hold few deletes.
_SCALE: Final = 64
MIB: Final = (1 << 20) // _SCALE
"""The simulated bytes that stand for a MiB."""
_SCALED_NAMES: Final = """
    APPEND_BYTES_MAX DISK_RECOVERY_HISTORY_BYTES_MIN ENTRY_BYTES_MAX HINT_SEGMENT_BYTES HINTS_BATCH_BYTES_MAX
    HINTS_PENDING_BYTES_MAX IN_FLIGHT_BYTES_MAX JOURNAL_KEPT_BYTES LOG_UNSYNCED_BYTES_MAX SEGMENT_BYTES
    SNAPSHOT_CHUNK_BYTES SNAPSHOT_FRAME_BYTES_MAX SNAPSHOT_UNSYNCED_BYTES_MAX STEP_BYTES_MAX
"""
SCALED_LIMITS: Final = {
    **{name: getattr(limits, name) // _SCALE for name in _SCALED_NAMES.split()},
    "FOLLOWER_SNAPSHOT_BYTES_MAX": FOLLOWER_SNAPSHOT_BYTES_MAX // _SCALE,
}

_FILL_S_MAX: Final = 120.0
_DELETE_S_MAX: Final = 10.0
_SNAPSHOT_S: Final = 2.5  # long enough for every full node to attempt a snapshot
_RETRY_S: Final = 0.2
_GRAB_S: Final = 0.004  # how soon the competitors notice free space
_PUTS_AT_ONE_MAX: Final = 150


def _key(number: int) -> bytes:
    return b"data/%05d" % number


class SmallDisksWorkload(SimWorkload):
    """Fills the `small_disks` of a plan, and then deletes."""

    def __init__(self, cluster: SimCluster, plan: Schedule) -> None:
        assert plan.small_disks is not None
        self._cluster = cluster
        self._nodes = plan.nodes
        self._disks = plan.small_disks
        self._rng = plan.random("small disks workload")
        self._counts: Counter[str] = Counter()

    def environment(self) -> AbstractContextManager[object]:
        return knobs_set(SCALED_LIMITS)

    def start(self) -> None:
        cluster = self._cluster
        cluster.segment_bytes = limits.SEGMENT_BYTES
        cluster.settings = cluster.settings._replace(snapshot_log_bytes=32 * MIB, log_keep_bytes=8 * MIB)
        for name, size_mib in zip(self._nodes, self._disks.sizes_mib, strict=True):
            cluster.disks[name].capacity_bytes = size_mib * MIB

    async def run(self) -> None:
        stored = await self._fill()

        with Tasks("competitors for disk space") as tasks:
            for name in self._nodes:
                if self._disks.writers_at_one:
                    tasks.start(self._write_at_one(name))
                if self._disks.foreign_program:
                    tasks.start(self._take_free_space(name))
            await asyncio.sleep(_SNAPSHOT_S)

            for percent in self._disks.deleted_percents:
                await self._delete_oldest(stored * percent // 100, stored)
                await try_request(self._cluster, self._leader(), _compact)
                if self._disks.restarts:
                    await self._restart_a_node()
                await asyncio.sleep(_SNAPSHOT_S)
            await self._delete_oldest(stored, stored)

    def counts(self) -> Mapping[str, int]:
        return self._counts

    def _leader(self) -> str:
        return self._cluster.leader() or self._nodes[0]

    async def _write(self, op: commands.Op) -> Exception | None:
        """Send `op` to the leader, and return the error, if any."""
        try:
            await self._cluster.call(self._leader(), lambda node: node.write(op, timeout_s=TIMEOUT_S))
        except (KvError, CannotConnect, ConnectionLost) as error:
            return error
        return None

    async def _fill(self) -> int:
        """Put incompressible values until no snapshot makes room for more. Returns the number of keys."""
        stored = 0
        refusals = 0
        while refusals * _RETRY_S < _SNAPSHOT_S:
            error = await self._write(commands.put(_key(stored), self._rng.randbytes(MIB)))
            if error is None:
                stored += 1
                refusals = 0
                continue

            if self._cluster.time.now > _FILL_S_MAX:
                raise Violation(f"a put is neither stored nor refused for lack of room: {error}")
            refusals += isinstance(error, StorageFull)
            await asyncio.sleep(_RETRY_S)
        return stored

    async def _delete_oldest(self, count: int, stored: int) -> None:
        """Delete the first `count` of the `stored` keys, and check which are left. Raises Violation."""
        until_s = self._cluster.time.now + _DELETE_S_MAX
        while (error := await self._write(commands.delete_range(_key(0), _key(count)))) is not None:
            # An election may delay a delete, but nothing excuses a refusal.
            if isinstance(error, StorageFull) or self._cluster.time.now > until_s:
                raise Violation(f"a full cluster cannot delete: {error}")
            await asyncio.sleep(_RETRY_S)
        self._counts["deletes_on_small_disks"] += 1

        machines = [node.machine for name in self._nodes if (node := self._cluster.node(name)) is not None]
        newest = max(machines, key=lambda machine: machine.applied_index)
        left = [number for number in range(stored) if newest.get(_key(number)) is not None]
        if left != list(range(count, stored)):
            raise Violation(f"the first {count} of {stored} keys were deleted, but these are left: {left}")

    async def _restart_a_node(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, _SNAPSHOT_S))
        name = self._rng.choice(self._nodes)
        self._cluster.kill(name)
        self._cluster.start(name)

    async def _write_at_one(self, name: str) -> None:
        """Fill the hint log of `name`. To save time, a refused put is repeated only when the disk has more room."""

        async def put(node: SimNode) -> object:
            return await node.put(b"sensor", self._rng.randbytes(MIB // 2), level=Level.ONE, timeout_s=TIMEOUT_S)

        for _ in range(_PUTS_AT_ONE_MAX):
            if await try_request(self._cluster, name, put) is None:
                free_bytes = self._free_bytes(name)
                while self._free_bytes(name) <= free_bytes:
                    await asyncio.sleep(_GRAB_S)

    async def _take_free_space(self, name: str) -> None:
        """Act as another program, which takes all but half a MiB and never returns any."""
        while True:
            if self._free_bytes(name) > MIB // 2:
                self._cluster.disks[name].fill(free_bytes=MIB // 2)
            await asyncio.sleep(_GRAB_S)

    def _free_bytes(self, name: str) -> int:
        return self._cluster.disks[name].free_bytes("")


async def _compact(node: SimNode) -> object:
    return await node.write(commands.compact(node.machine.revision), timeout_s=TIMEOUT_S)
