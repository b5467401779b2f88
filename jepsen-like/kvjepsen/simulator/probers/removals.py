"""A removal without force loses no write, and a removed node serves nothing.

1. When a leader appends such a removal of a voter, that voter has stopped serving level ONE, and has no pending write.
2. A removed node refuses every request, and raises the alarm `removed`, once it reaches a member. That holds for a node
   that kept running, and for a disk that seemed lost and returns after a successor has taken its name.

The other probers send requests to removed nodes throughout the run.
"""

import asyncio
from functools import partial
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.own_entries import MEMBER_CHANGE, OwnEntry
from kvjepsen.simulator.planning.plan import ROTATION, Schedule
from kvjepsen.simulator.probers.base import SHORT_TIMEOUT_S, Prober
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import REMOVED
from kvstore.node.base.directory import DataDirectory
from kvstore.node.hinted.hints import HintLog
from kvstore.raft.membership import decode_configuration
from kvstore.storage.entry import CONFIGURATION
from kvstore.testing import SimDisk
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess

_NOTICE_S_MAX: Final = 8.0
_KEY: Final = b"prober/removed"
_REQUESTS: Final[dict[str, partial[Any]]] = {
    "a read at one": partial(SimNode.get, key=_KEY, level=Level.ONE),
    "a read at quorum": partial(SimNode.get, key=_KEY, level=Level.QUORUM),
    "a write at one": partial(SimNode.put, key=_KEY, value=b"", level=Level.ONE),
    "a write at quorum": partial(SimNode.put, key=_KEY, value=b"", level=Level.QUORUM),
    "a watch": partial(SimNode.watch, key=_KEY, prefix=False, start=1 << 60),
    "a backup": partial(SimNode.backup, level=Level.ONE),
}


class RemovalProber(Prober):
    """Looks at each voter that is being removed, and tests every former member in the healed cluster."""

    NAME = "removals"

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._hints: dict[str, HintLog] = {}  # those of each host's latest process, even if it has ended

    def on_boot(self, process: SimProcess, _opened: DataDirectory) -> None:
        assert process.node is not None
        self._hints[process.name] = process.node._hints

    def on_own_entry(self, entry: OwnEntry) -> None:
        leader = self.cluster.node(entry.host)
        if entry.kind != MEMBER_CHANGE or leader is None or leader.engine.configuration.index != entry.log_index:
            return

        # Only a member that has lost its disk is removed by force.
        before = leader.engine.configuration_at(entry.log_index - 1)
        for name in set(before.voters) - set(leader.engine.configuration.names) - self.cluster.wiped:
            hints = self._hints.get(name)
            if hints is None or not hints.retired:
                raise Violation(f"a removal may lose writes: {name} is removed without force, and serves level one")
            # The writes of an earlier start may be applied, and still look pending.
            if (oldest := hints.oldest) is not None and oldest.epoch == hints.epoch:
                raise Violation(f"a removal may lose writes: {name} is removed without force, and holds {oldest}")
            self.checked += 1

    async def finish(self) -> None:
        cluster = self.cluster
        members = self.nodes()[self.leading_host()].engine.configuration
        lost_disks = {} if ROTATION in self.schedule.storage else cluster.wiped_disks  # their keys are gone
        for disk in lost_disks.values():
            disk.capacity_bytes = SimDisk().capacity_bytes
        returned = [cluster.start_on(f"{name}-lost", name, disk) for name, disk in lost_disks.items()]

        former = [host for host in cluster.processes if host not in members.names]
        await asyncio.gather(*(self._check_former_member(host, members) for host in former))
        for host in returned:
            cluster.kill(host)

    async def _check_former_member(self, host: str, members: Configuration) -> None:
        until_s = self.cluster.time.now + _NOTICE_S_MAX
        while True:
            await asyncio.sleep(0.1)
            node = self.cluster.node(host)
            if node is None or not self._has_been_listed(node):
                return
            if any(alarm.code == REMOVED for alarm in node.alarms):
                break
            if Excuse.UNNOTICED_REMOVAL.covers(not self._can_reach_member(node, members)):
                return
            if self.cluster.time.now > until_s:
                raise Violation(f"a removal goes unnoticed: {host} has no alarm, and the members are {members.names}")

        for what, request in _REQUESTS.items():
            if await self.try_call(host, partial(request, timeout_s=SHORT_TIMEOUT_S)) is not None:
                raise Violation(f"a removed node serves {what}: {host}")
        self.checked += 1

    def _has_been_listed(self, node: SimNode) -> bool:
        """Whether the log of `node` has ever made it a member. Otherwise it rightly waits to be added."""
        entries = self.cluster.invariants.committed[: max(node.engine.configuration.index - 1, 0)]
        configurations = [decode_configuration(data) for data, _, _ in entries if data[:1] == CONFIGURATION]
        identities = {member.identity for configuration in configurations for member in configuration.members}
        return node.engine.is_listed or node.membership.identity in identities

    def _can_reach_member(self, node: SimNode, members: Configuration) -> bool:
        """Whether one of `members` listens at an address that `node` knows. A cluster of one may have no peer port."""
        known = {(member.name, member.peer) for member in node.engine.configuration.members if member.name != node.name}
        listening = {
            host for host, process in self.cluster.processes.items() if process.transport and process.transport.listens
        }

        # The configuration has the old address of a moved member until a peer has reached the new one.
        actual = {(name, str(self.cluster.peer_address(name))) for name in members.names if name in listening}
        return not known.isdisjoint(actual)
