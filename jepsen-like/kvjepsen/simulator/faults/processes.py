"""Faults that end, freeze or slow down the process of a node."""

import random
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterable
from typing import ClassVar, Final

from kvjepsen.simulator.faults.base import OUTLASTS_AN_ELECTION_S, FaultKind, SharedFaultState, TimingFault
from kvjepsen.simulator.planning.plan import ALL, FAULT_PHASE_S, LEADER, SOURCE, START, PlannedFault, Schedule
from kvstore.testing import SimCluster, busy_reporter


class HostFault(FaultKind):
    """A fault that may end a node. The node is restarted when the fault is healed."""

    def inject(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            self.shared.prevent_restart(name)
            self.hit(name, fault)

    @abstractmethod
    def hit(self, name: str, fault: PlannedFault) -> None:
        """Inject `fault` on the host `name`."""

    def heal(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            self.shared.allow_restart(name)


class Kill(HostFault):
    """SIGKILL."""

    name = "kill"
    chance = 0.2
    duration_s = (0.02, 1.5)
    aims: ClassVar = {SOURCE: 1, LEADER: 3}

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.kill(name)


class Power(HostFault):
    """A power loss."""

    name = "power"
    chance = 0.26
    duration_s = (0.02, 1.5)
    aims: ClassVar = {SOURCE: 1}

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.power_off(name)


class Blackout(Power):
    """Every node loses power."""

    name = "blackout"
    chance = 0.13
    duration_s = (0.01, 0.6)
    aims: ClassVar = {ALL: 1}

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return plan.nodes


class Crash(HostFault):
    """A power loss at the disk operation with the number `amount`, counted from the injection."""

    name = "crash"
    chance = 0.4
    duration_s = (0.02, 1.0)
    aims: ClassVar = {SOURCE: 6}

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.randint(1, 40)

    @classmethod
    def draw_aimed_amount(cls, rng: random.Random, event: str) -> int:
        return rng.randint(1, 30 if event == START else 10)

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.crash_in(name, fault.amount)


class Stop(HostFault):
    """SIGTERM. If a shutdown outlasts the fault, the node restarts once it has exited."""

    name = "stop"
    chance = 0.13
    duration_s = (0.02, 0.8)

    def hit(self, name: str, fault: PlannedFault) -> None:
        self.cluster.stop(name).add_done_callback(lambda _exited: self.shared.start_if_healed(name))


class Pause(HostFault):
    """SIGSTOP. It ends on time even while a fault of the node's disk lasts."""

    name = "pause"
    chance = 0.2
    duration_s = (0.05, 1.5)
    aims: ClassVar = {SOURCE: 1}
    aimed_duration_s = OUTLASTS_AN_ELECTION_S

    def __init__(self, cluster: SimCluster, shared: SharedFaultState) -> None:
        super().__init__(cluster, shared)
        self._pauses: Counter[str] = Counter()

    def hit(self, name: str, fault: PlannedFault) -> None:
        self._pauses[name] += 1
        self.cluster.pause(name)

    def heal(self, fault: PlannedFault) -> None:
        self._pauses.subtract(fault.nodes)
        for name in fault.nodes:
            if not self._pauses[name]:
                self.cluster.resume(name)
        super().heal(fault)


class LongTurn(TimingFault):
    """Nodes compute without a turn of their event loops. Halfway through, they may lose connections (`amount`)."""

    LOSES_OWN_CONNECTIONS: Final = 1
    LOSES_REPORTER_CONNECTIONS: Final = 2

    name = "long-turn"
    chance = 0.2
    duration_s = (0.2, 1.5)
    amounts = (0, 0, LOSES_OWN_CONNECTIONS, LOSES_REPORTER_CONNECTIONS)

    def inject(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            turn = busy_reporter.LongTurn(self.cluster, name, fault.lasts_s)
            if fault.amount == self.LOSES_OWN_CONNECTIONS:
                self.cluster.loop.call_later(fault.lasts_s / 2, turn.disconnect_node)
            elif fault.amount == self.LOSES_REPORTER_CONNECTIONS:
                self.cluster.loop.call_later(fault.lasts_s / 2, turn.disconnect_reporter)


class SlowApply(TimingFault):
    """Every tenth entry takes `amount` ms to apply."""

    name = "slow-apply"
    chance = 0.05

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        if rng.random() > cls.chance:
            return []
        at_s = round(rng.uniform(cls.earliest_s, FAULT_PHASE_S / 2), 4)
        return [PlannedFault(at_s, FAULT_PHASE_S, cls.name, tuple(cls.draw_nodes(rng, plan)), 110)]

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.apply_s.update(dict.fromkeys(fault.nodes, fault.amount / 1000))

    def heal(self, fault: PlannedFault) -> None:
        self.cluster.apply_s.clear()


KINDS: Final = (Kill, Power, Blackout, Crash, Stop, Pause, LongTurn, SlowApply)
