"""Changes of members, which `kvjepsen.simulator.procedures.members` carries out. They are not undone."""

import random
from collections.abc import Iterable
from typing import ClassVar, Final

from kvjepsen.simulator.faults.base import OUTLASTS_AN_ELECTION_S, FaultKind
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, PAIR, PlannedFault, Schedule


class _MemberChange(FaultKind):
    """A procedure for the last of the fault's nodes. Only plans with spare hosts have them."""

    counts = (1, 1, 2, 4, 6)
    earliest_s = 0.3

    @classmethod
    def fits(cls, plan: Schedule) -> bool:
        return bool(plan.spares)

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        # Old configurations list the first founder most often.
        return [plan.nodes[0] if rng.random() < 0.3 else rng.choice(plan.nodes)]


class Add(_MemberChange):
    """A host becomes a voter."""

    name = "add"
    chance = 0.6
    aims: ClassVar = {PAIR: 2}

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        faults = super().draw(rng, plan)
        for joiner in plan.nodes[len(plan.founders) :]:
            at_s = round(rng.uniform(0.0, FAULT_PHASE_S / 3), 4)
            faults.append(PlannedFault(at_s, round(at_s + 2.0, 4), cls.name, (joiner,)))
        return faults

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return [rng.choice(rng.choice((plan.spares, plan.hosts)))]

    def inject(self, fault: PlannedFault) -> None:
        self.shared.members.begin(self.shared.members.add(fault.nodes[-1]))


class Remove(_MemberChange):
    """A member is removed, and keeps running."""

    name = "remove"
    chance = 0.6
    aims: ClassVar = {PAIR: 2}
    aimed_duration_s = OUTLASTS_AN_ELECTION_S

    def inject(self, fault: PlannedFault) -> None:
        self.shared.members.begin(self.shared.members.remove(fault.nodes[-1], fault.until_s))


class Replace(_MemberChange):
    """A member loses its disk, and is removed and added again."""

    name = "replace"
    chance = 0.75
    duration_s = (0.5, 3.0)

    def inject(self, fault: PlannedFault) -> None:
        self.shared.members.begin(self.shared.members.replace(fault.nodes[-1], fault.until_s))


class Move(_MemberChange):
    """A member restarts at a new address."""

    name = "move"
    chance = 0.25

    def inject(self, fault: PlannedFault) -> None:
        self.shared.members.begin(self.shared.members.move(fault.nodes[-1]))


KINDS: Final = (Add, Remove, Replace, Move)
MEMBER_CHANGES: Final = tuple(kind.name for kind in KINDS)
