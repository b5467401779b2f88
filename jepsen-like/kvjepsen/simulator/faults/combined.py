"""Draws faults of several kinds together, for states that independent faults hardly ever reach."""

import random
from typing import Final

from kvjepsen.simulator.faults.disks import FULL_DISKS, BulkWrites
from kvjepsen.simulator.faults.leadership import Outage, Transfer
from kvjepsen.simulator.faults.network import LatencySpikes, OneWay, Reset
from kvjepsen.simulator.faults.processes import Blackout, Pause
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, PlannedFault, Schedule


def _draw_start_s(rng: random.Random) -> float:
    return round(rng.uniform(1.0, FAULT_PHASE_S / 2), 4)


def _full_majority(rng: random.Random, plan: Schedule) -> list[PlannedFault]:
    """A majority of the disks run out of space under load."""
    if rng.random() > 0.1:
        return []

    at_s = _draw_start_s(rng)
    full = rng.sample(plan.nodes, rng.randint(len(plan.nodes) // 2 + 1, len(plan.nodes)))
    return [
        *(PlannedFault(at_s, FAULT_PHASE_S, rng.choice(FULL_DISKS), (name,)) for name in full),
        PlannedFault(at_s, FAULT_PHASE_S, BulkWrites.name, plan.nodes, rng.choice((300, 1_000, 3_000))),
    ]


def _leader_churn(rng: random.Random, plan: Schedule) -> list[PlannedFault]:
    """Leaders change rapidly while snapshots are sent."""
    if not Transfer.fits(plan) or rng.random() > 0.1:
        return []

    kinds = rng.choices((Transfer, Reset, OneWay, Pause), (12, 6, 1, 1), k=30)
    return [
        PlannedFault(_draw_start_s(rng), FAULT_PHASE_S, LatencySpikes.name, (), 30),
        PlannedFault(0.5, FAULT_PHASE_S, BulkWrites.name, plan.nodes, 2_000),
        *(kind.draw_one(rng, plan) for kind in kinds),
    ]


def _downtime(rng: random.Random, plan: Schedule) -> list[PlannedFault]:
    """While times to live run, all nodes or all followers are down for seconds."""
    if not plan.expiry:
        return []

    if rng.random() < 0.4:
        at_s = _draw_start_s(rng)
        # Keys are still created after a short blackout. Only a long one exceeds the 4.1 s by which they may be late.
        duration_s = rng.uniform(2.5, 4.0) if rng.random() < 0.6 else rng.uniform(6.0, 8.0)
        return [PlannedFault(at_s, round(at_s + duration_s, 4), Blackout.name, plan.nodes)]
    return [Outage.draw_one(rng, plan)] if Outage.fits(plan) and rng.random() < 0.5 else []


COMBINED: Final = {"full majority": _full_majority, "leader churn": _leader_churn, "downtime": _downtime}
