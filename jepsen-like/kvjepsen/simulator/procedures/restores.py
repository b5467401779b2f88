"""Creates the cluster of a run from a backup of an earlier cluster, or from its last member.

The new cluster must have the earlier data, and fence a former member that returns.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Final
from unittest import mock

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import RECOVERED, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload
from kvjepsen.simulator.workloads.requests import TIMEOUT_S, try_request
from kvstore.config import Address
from kvstore.encryption.envelope import NO_KEYS
from kvstore.model.primitives import Level
from kvstore.node.base.directory import bootstrap_of
from kvstore.node.lineage import lift_fence, token_digest
from kvstore.node.recovery import new_cluster
from kvstore.node.recovery.log_replay import RecoveredState, recover_state
from kvstore.storage.disk import write_file_atomically
from kvstore.testing import PowerLoss, SimDisk
from kvstore.testing.cluster import DATA_DIR, PORT, SimCluster, SimNode

_SURVIVOR: Final = "n1"
_FORMER_MEMBER: Final = "n2"
_FORMER_HOST: Final = "former-n2"
_OLD_DIR: Final = "old"
_TOKEN: Final = "earlier"
_TLS: Final = dict.fromkeys(("tls_cert", "tls_key", "tls_ca"), "simulated")
_PENDING_KEY: Final = b"earlier/pending"
_FENCE_S_MAX: Final = 5.0


class EarlierCluster(SimWorkload):
    """The predecessor of `cluster`."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        self._cluster = cluster
        self._plan = schedule
        self._rng = random.Random(f"{cluster.seed} earlier cluster")
        self._earlier = SimCluster((_SURVIVOR, _FORMER_MEMBER), seed=f"{cluster.seed} earlier")
        self._values: dict[bytes, bytes] = {}

    def start(self) -> None:
        """Run the earlier cluster, and create the data directories of the new one."""
        cluster = self._cluster
        earlier = self._earlier
        rng = self._rng
        downtime_ms = rng.choice((20_000, 86_400_000))
        for name in earlier.names:
            earlier.flags[name].update(_TLS, data_dir=_OLD_DIR, cluster_token=_TOKEN)
            earlier.jump_clock(name, -downtime_ms)
        if cluster.feature_levels_max:  # a hold cannot lower the level
            earlier.feature_levels_max[_SURVIVOR] = min(cluster.feature_levels_max.values())

        former = (_FORMER_MEMBER, Address(_FORMER_HOST, PORT))
        for name in cluster.names:
            cluster.flags[name].update(_TLS, fence_tokens=(token_digest(_TOKEN),), fence_peers=(former,))

        with closing(earlier), mock.patch.object(new_cluster, "lock_directory", nullcontext):
            earlier.start_all()
            earlier.run_for(1.0)
            for _ in range(rng.randint(1, 12)):
                self._put(b"earlier/%d" % rng.randrange(6), Level.ALL)
            if self._plan.shape.origin == RECOVERED:
                self._recover()
            else:
                self._restore()
            for name in earlier.names:
                earlier.kill(name)

        # From here on both clusters share one simulation, in which the former member returns.
        earlier.time = cluster.time
        earlier.network = cluster.network
        earlier.loop = cluster.loop
        disk = earlier.disks[_FORMER_MEMBER]
        cluster.loop.call_later(rng.uniform(0.0, 3.0), earlier.start_on, _FORMER_HOST, _FORMER_MEMBER, disk)

    def _put(self, key: bytes, level: Level) -> None:
        """Write a value that the new cluster must have."""
        value = self._rng.randbytes(self._rng.choice((1, 200)))
        self._values[key] = value
        self._earlier.run(self._earlier.call(_SURVIVOR, lambda node: node.put(key, value, level=level, timeout_s=5.0)))

    def _restore(self) -> None:
        cluster = self._cluster
        earlier = self._earlier
        medium = SimDisk()
        index, backup = earlier.run(earlier.call(_SURVIVOR, _take_backup))
        write_file_atomically(medium, ".", "backup", [backup])
        new_cluster.inspect(medium, "backup")

        cluster.invariants.record_restore(earlier.invariants.committed[: index - 1])  # the entries 2 to `index`
        with mock.patch.object(new_cluster, "BackupDisk", return_value=medium):
            for name in cluster.first_names:
                self._create_directory(name, new_cluster.restore, "backup")

    def _recover(self) -> None:
        cluster = self._cluster
        earlier = self._earlier
        earlier.kill(_FORMER_MEMBER)
        self._put(_PENDING_KEY, Level.ONE)  # if the survivor leads, this is also an uncommitted entry
        earlier.run_for(self._rng.choice((0.0, 0.1)))

        entries = [*earlier.invariants.committed, *earlier.monitors[_SURVIVOR].journal.log[1:]]
        wall_ms = earlier.processes[_SURVIVOR].clock.wall_ms()
        earlier.power_off(_SURVIVOR)

        disk = earlier.disks[_SURVIVOR]
        cluster.disks[_SURVIVOR] = disk
        state = recover_state(disk, [_OLD_DIR], wall_ms)
        log = {entry.index: entry for entry in entries if entry.index <= state.log.chosen.last.index}
        cluster.invariants.record_restore(log.values())
        cluster.invariants.committed += state.added_entries
        self._create_directory(_SURVIVOR, new_cluster.recover, state)

    def _create_directory(self, name: str, command: Callable[..., object], source: str | RecoveredState) -> None:
        """Run `command` on the host `name`. It may lose power, and is then repeated."""
        cluster = self._cluster
        disk = self._cluster.disks[name]
        arguments = source, DATA_DIR, bootstrap_of(cluster.config(name)), self._rng, cluster.vaults.get(name, NO_KEYS)

        cluster.crash_in(name, self._rng.randint(1, 80))
        with suppress(PowerLoss):
            command(disk, *arguments)

        disk = disk.after_crash(self._rng.randrange)
        cluster.disks[name] = disk
        with suppress(new_cluster.NotEmpty):  # the first attempt was complete
            command(disk, *arguments)

    async def finish(self, voters: tuple[str, ...]) -> None:
        if not self._plan.has_random_requests:
            await self._check_data(voters[0])

        earlier = self._earlier
        await self._wait_for_former_member(serves=False)

        earlier.power_off(_FORMER_HOST)
        earlier.start(_FORMER_HOST)
        if await self._former_member_serves():
            raise Violation("a former member has lost its fence in a restart")

        lift_fence(earlier.disks[_FORMER_HOST], _OLD_DIR)
        await self._wait_for_former_member(serves=True)
        earlier.kill(_FORMER_HOST)

    async def _check_data(self, voter: str) -> None:
        for key, value in self._values.items():
            response = await self._cluster.call(
                voter, partial(SimNode.get, key=key, level=Level.ONE, timeout_s=TIMEOUT_S)
            )
            if response.record is None or response.record.value != value:
                raise Violation(f"a write of the earlier cluster was lost: {key.decode()}")

    async def _wait_for_former_member(self, *, serves: bool) -> None:
        until_s = self._cluster.time.now + _FENCE_S_MAX
        while _FORMER_HOST not in self._earlier.processes or await self._former_member_serves() != serves:
            if self._cluster.time.now > until_s:
                raise Violation("a lifted fence still holds" if serves else "a former member is not fenced")
            await asyncio.sleep(0.1)

    async def _former_member_serves(self) -> bool:
        if self._earlier.error is not None:
            raise self._earlier.error
        read = partial(SimNode.get, key=_PENDING_KEY, level=Level.ONE, timeout_s=TIMEOUT_S)
        return await try_request(self._earlier, _FORMER_HOST, read) is not None


async def _take_backup(node: SimNode) -> tuple[int, bytes]:
    with closing(await node.backup(level=Level.QUORUM, timeout_s=5.0)) as backup:
        data = b""
        while chunk := await backup.read(len(data)):
            data += chunk
        return backup.index, data
