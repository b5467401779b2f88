"""A rolling upgrade, in which members hold the feature level."""

import random
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.base import FaultKind
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, PlannedFault, Schedule
from kvstore.model import commands
from kvstore.model.features import FEATURE_LEVEL, FLOOR, LEVEL
from kvstore.raft.membership import decode_configuration
from kvstore.storage.entry import CONFIGURATION, REGULAR_ENTRY


class Hold(FaultKind):
    """From its first start, a member holds the feature level at `amount`. At the end it restarts without the hold."""

    name = "hold"
    chance = 0.2

    @classmethod
    def fits(cls, plan: Schedule) -> bool:
        return not plan.spares

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        if rng.random() > cls.chance:
            return []
        holders = rng.sample(plan.nodes, rng.randint(1, len(plan.nodes)))
        return [
            PlannedFault(0.0, round(rng.uniform(1.0, FAULT_PHASE_S), 4), cls.name, (name,), FLOOR) for name in holders
        ]

    def schedule(self, fault: PlannedFault) -> None:
        self.shared.inject(fault)  # a node reads its hold only when it starts

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.feature_levels_max[fault.nodes[0]] = fault.amount

    def heal(self, fault: PlannedFault) -> None:
        """Check that the hold has worked, and restart the node without it."""
        (name,) = fault.nodes
        cluster = self.cluster
        for host in cluster.processes:
            node = cluster.node(host)
            if node is not None and node.machine.feature_level > fault.amount and self._hold_counted(fault):
                raise Violation(f"the held level has risen: {host} is at {node.machine.feature_level}, {name} holds")

        del cluster.feature_levels_max[name]
        cluster.kill(name)
        self.shared.start_if_healed(name)

    def _hold_counted(self, fault: PlannedFault) -> bool:
        """Whether the leader that raised the level above this hold had to know of it.

        The first leader has met every member. A later one waits only for members whose data directory is registered.
        """
        (name,) = fault.nodes
        raises_above_hold = [commands.set_setting(FEATURE_LEVEL, level) for level in range(fault.amount + 1, LEVEL + 1)]

        for data, index, term in self.cluster.invariants.committed:
            if index <= self.cluster.invariants.restored_index:
                continue
            if data[:1] == CONFIGURATION and (member := decode_configuration(data).member(name)) and member.identity:
                break
            if data[:1] == REGULAR_ENTRY and any(op in raises_above_hold for op in commands.decode(data[1:]).ops):
                return not Excuse.UNKNOWN_HOLD.covers(term != 1, name)
        return True


KINDS: Final = (Hold,)
