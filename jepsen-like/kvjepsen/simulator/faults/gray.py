"""Draws gray faults. They outlast all others, so that `workloads.liveness` knows which nodes are healthy."""

import random
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.faults.disks import DiskStaysFull, HungDisk
from kvjepsen.simulator.faults.leadership import Outage
from kvjepsen.simulator.faults.network import CannotDial, CutLink, FallsBehind, OneWay, SlowLink
from kvjepsen.simulator.faults.processes import Blackout
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, FOLLOWER, LEADER, OTHER_FOLLOWER, PlannedFault, Schedule

_Targets = tuple[str, ...]
# (weight, faults that are injected together). Each leaves a healthy, connected majority.
GRAY_FAULTS: Final[tuple[tuple[int, dict[str, _Targets]], ...]] = (
    (3, {DiskStaysFull.name: (FOLLOWER,)}),
    (1, {DiskStaysFull.name: (LEADER,)}),
    (1, {HungDisk.name: (FOLLOWER,)}),
    (1, {HungDisk.name: (LEADER,)}),
    (2, {CannotDial.name: (FOLLOWER,)}),
    (1, {CannotDial.name: (LEADER,)}),
    (1, {CannotDial.name: (FOLLOWER, LEADER)}),
    (1, {CannotDial.name: (LEADER, FOLLOWER)}),
    (1, {OneWay.name: (FOLLOWER, LEADER)}),
    (1, {OneWay.name: (LEADER, FOLLOWER)}),
    (1, {FallsBehind.name: (FOLLOWER,)}),
    (1, {FallsBehind.name: (LEADER,)}),
    (4, {HungDisk.name: (LEADER,), CutLink.name: (LEADER, FOLLOWER)}),
    (1, {HungDisk.name: (LEADER,), CannotDial.name: (FOLLOWER, LEADER)}),
    (1, {DiskStaysFull.name: (LEADER,), CutLink.name: (LEADER, FOLLOWER)}),
    (1, {HungDisk.name: (FOLLOWER,), CutLink.name: (LEADER, FOLLOWER)}),
    (1, {DiskStaysFull.name: (FOLLOWER,), CannotDial.name: (LEADER, FOLLOWER)}),
)
GRAY_S: Final = 9.0  # for how long they outlast the others


def with_gray_faults(plan: Schedule) -> Schedule:
    """Add gray faults to a quarter of the plans with fixed members, and drop the faults that would end too late."""
    rng = plan.random("gray")
    if len(plan.nodes) < 3 or plan.spares or plan.has_fault(*DISK_COPIES) or rng.random() > 0.25:
        return plan

    others_end_s = FAULT_PHASE_S + rng.choice((0.0, 0.5, 1.0, 2.5))
    # These last for so long that few of them would remain.
    downtimes = [fault for fault in plan.faults if fault.kind in (Outage.name, Blackout.name)]
    others_end_s = max([others_end_s, *(fault.until_s for fault in downtimes)])
    plan = plan._replace(faults=tuple(fault for fault in plan.faults if fault.until_s <= others_end_s))
    gray = _draw(rng, plan, others_end_s)

    # With a slow link all traffic counts as bulk data, and a leader under load does not step down for delays.
    if plan.has_fault(SlowLink.name) and (safe := _without_lagging_leader(gray)) != gray:
        return plan.with_faults(safe).excluding(Excuse.LOADED_LEADER)
    return plan.with_faults(gray)


def _draw(rng: random.Random, plan: Schedule, others_end_s: float) -> list[PlannedFault]:
    _, targets_by_kind = rng.choices(GRAY_FAULTS, [weight for weight, _ in GRAY_FAULTS])[0]
    faults = list(targets_by_kind.items())
    if len(plan.nodes) == 5 and rng.random() < 0.6:
        kind = rng.choice((DiskStaysFull, HungDisk, CannotDial, FallsBehind))
        faults.append((kind.name, (OTHER_FOLLOWER,)))

    # Half of them begin among the other faults. The rest hit a node that still has its role when the checks begin.
    at_s = round(rng.choice((rng.uniform(0.4, 1.0) * others_end_s, others_end_s + 0.5)), 4)
    until_s = round(max(at_s, others_end_s) + GRAY_S, 4)
    return [PlannedFault(at_s, until_s, name, roles) for name, roles in faults]


def _without_lagging_leader(gray: list[PlannedFault]) -> list[PlannedFault]:
    """`gray`, changed so that neither the leader nor its successor falls behind."""
    others = [fault for fault in gray if fault.kind != FallsBehind.name]
    if any(fault.nodes[0] == LEADER for fault in others):
        return others  # an election may follow, which a lagging follower can win
    return [fault._replace(nodes=(FOLLOWER,)) if fault.nodes == (LEADER,) else fault for fault in gray]
