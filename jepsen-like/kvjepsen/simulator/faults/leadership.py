"""Faults that move the leadership."""

import asyncio
import random
from collections.abc import Iterable
from typing import ClassVar, Final

from kvjepsen.simulator.faults.base import FaultKind, PairFault
from kvjepsen.simulator.faults.processes import Power
from kvjepsen.simulator.planning.plan import PAIR, PlannedFault, Schedule
from kvjepsen.simulator.workloads.requests import try_write
from kvstore.errors import CannotConnect, ConnectionLost, KvError
from kvstore.model import commands
from kvstore.testing import SimCluster

_TRANSFER_S_MAX: Final = 0.5
_BARE_MAJORITY_S: Final = 1.5


async def _transfer(cluster: SimCluster, via: str, name: str, until_s: float) -> None:
    while cluster.time.now < until_s:
        try:
            await asyncio.wait_for(cluster.call(via, lambda node: node.membership.transfer(name, 0.8)), 1.0)
            return
        except (KvError, CannotConnect, ConnectionLost, TimeoutError) as error:
            cluster.note(f"{via}: {error!r}")
            await asyncio.sleep(0.2)


class Transfer(PairFault):
    """An operator asks the first node to make the second the leader."""

    name = "transfer"
    chance = 0.13
    duration_s = (0.1, 0.5)
    aims: ClassVar = {PAIR: 4}

    def inject(self, fault: PlannedFault) -> None:
        via, successor = fault.nodes
        self.shared.tasks.start(_transfer(self.cluster, via, successor, fault.until_s))


class Outage(FaultKind):
    """A new leader loses all its followers before it commits a write. Seconds later, it is elected again."""

    name = "outage"
    earliest_s = 3.0
    duration_s = (4.0, 5.0)
    nodes_min = 3

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return rng.sample(plan.nodes, len(plan.nodes))

    def inject(self, fault: PlannedFault) -> None:
        self.shared.tasks.start(self._outage_after_election(fault))

    async def _outage_after_election(self, fault: PlannedFault) -> None:
        """Move the leadership, cut the power of all other nodes, and send the new leader a write.

        Only a bare majority returns at first, in which that write makes the survivor's log the longest.
        """
        cluster = self.cluster
        former = self.cluster.leader()
        if former is None:
            return

        successor = next(name for name in fault.nodes if name != former)
        self.shared.tasks.start(_transfer(cluster, former, successor, fault.at_s + _TRANSFER_S_MAX))
        while cluster.leader() != successor:
            if cluster.time.now > fault.at_s + _TRANSFER_S_MAX:
                return
            await asyncio.sleep(0.002)

        others = [name for name in fault.nodes if name != successor]
        for place, name in enumerate(others):
            until_s = fault.until_s - (_BARE_MAJORITY_S if place < len(others) // 2 else 0.001)
            self.shared.inject(PlannedFault(cluster.time.now, until_s, Power.name, (name,)))
        await try_write(cluster, successor, commands.close_session(0))


KINDS: Final = (Transfer, Outage)
