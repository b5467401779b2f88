"""A removed node refuses every request, and raises the alarm `removed`, once it reaches a member.

That holds for a node that kept running, and for a disk that seemed lost and returns after a successor has taken its
name. The other witnesses send requests to removed nodes throughout the run.
"""

import asyncio
from functools import partial
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.plan import ROTATION
from kvjepsen.simulator.requests import TIMEOUT_S, try_request
from kvjepsen.simulator.witnesses.base import Witness
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import REMOVED
from kvstore.testing.cluster import SimNode

_NOTICE_S_MAX: Final = 8.0
_KEY: Final = b"witness/removed"
_REQUESTS: Final[dict[str, partial[Any]]] = {
    "a read at one": partial(SimNode.get, key=_KEY, level=Level.ONE),
    "a read at quorum": partial(SimNode.get, key=_KEY, level=Level.QUORUM),
    "a write at one": partial(SimNode.put, key=_KEY, value=b"", level=Level.ONE),
    "a write at quorum": partial(SimNode.put, key=_KEY, value=b"", level=Level.QUORUM),
    "a watch": partial(SimNode.watch, key=_KEY, prefix=False, start=1 << 60),
    "a backup": partial(SimNode.backup, level=Level.ONE),
}


class RemovalWitness(Witness):
    """Tests every former member in the healed cluster."""

    NAME = "removals"

    async def finish(self) -> None:
        cluster = self.cluster
        members = self.nodes()[self.leading_host()].engine.configuration
        lost_disks = {} if ROTATION in self.schedule.storage else cluster.wiped_disks  # their keys are gone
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
            if node is None or not node.engine.is_listed:
                return
            if any(alarm.code == REMOVED for alarm in node.alarms):
                break
            if Excuse.UNNOTICED_REMOVAL.covers(not _knows_an_address(node, members)):
                return
            if self.cluster.time.now > until_s:
                raise Violation(f"a removal goes unnoticed: {host} has no alarm, and the members are {members.names}")

        for what, request in _REQUESTS.items():
            if await try_request(self.cluster, host, partial(request, timeout_s=TIMEOUT_S)) is not None:
                raise Violation(f"a removed node serves {what}: {host}")
        self.checked += 1


def _knows_an_address(node: SimNode, members: Configuration) -> bool:
    """Whether `node` knows where to find one of `members`."""
    known = {(each.name, each.peer) for each in node.engine.configuration.members if each.name != node.name}
    return any((each.name, each.peer) in known for each in members.members)
