"""Wall clocks that are wrong by `amount` ms for a while."""

import random
from collections.abc import Iterable
from typing import Final

from kvjepsen.simulator.faults.base import FaultKind, TimingFault
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule


class ClockJump(FaultKind):
    """One clock is wrong by seconds."""

    name = "clock-jump"
    chance = 0.07
    duration_s = (0.5, 2.0)

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return [rng.choice(plan.nodes)]

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.randint(-5_000, 5_000)

    def inject(self, fault: PlannedFault) -> None:
        for name in fault.nodes:
            self.cluster.jump_clock(name, fault.amount)

    def heal(self, fault: PlannedFault) -> None:
        self.inject(fault._replace(amount=-fault.amount))


class SetClock(TimingFault):
    """Clocks are set ahead or back by up to 400 days."""

    name = "set-clock"
    chance = 0.3
    # Around a downtime, a majority's error shortens times to live. Three such faults must leave most of `TTL_S`,
    # on which the checks of Redis rely. `invariants.expiry` has the keys that do expire early.
    amounts = (10_000, 45_000, 660_000, 6 * 3_600_000, 400 * 86_400_000)

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.choice(cls.amounts) * rng.choice((-1, 1))

    def inject(self, fault: PlannedFault) -> None:
        self.shared.clocks.jump(fault)

    def heal(self, fault: PlannedFault) -> None:
        self.shared.clocks.jump_back(fault)


KINDS: Final = (ClockJump, SetClock)
WRONG_CLOCKS: Final = tuple(kind.name for kind in KINDS)
