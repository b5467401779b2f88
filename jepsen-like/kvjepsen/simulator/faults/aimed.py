"""Draws faults that wait for a transition: an election, a change of members, a snapshot, a truncation or a start.

A transition lasts milliseconds, so a fault at a random time rarely hits one. An aimed fault is injected when a node
records the transition in its protocol trace. It often causes the transition that the next one waits for.

Others race with the commit of an entry that the leader has appended on its own (`own_entries`).
"""

import random
from itertools import product
from typing import Final

from kvjepsen.simulator.faults import own_entries
from kvjepsen.simulator.faults.base import FaultKind
from kvjepsen.simulator.faults.leadership import Transfer
from kvjepsen.simulator.faults.members import Add, Remove
from kvjepsen.simulator.faults.processes import Crash, Kill, Pause
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, PAIR, SOURCE, START, AimedFault, Schedule

_EVENT_WEIGHTS: Final = {
    "election": 1,
    "vote_granted": 1,
    "leads": 3,
    "handover": 1,
    "leadership_ended": 1,
    "members": 3,
    "snapshot_taken": 3,
    "snapshot_sending": 1,
    "snapshot_received": 2,
    "snapshot_installed": 1,
    "log_truncated": 2,
    START: 1,
}
_BASE_CHANCE: Final = 1 / 62  # for an event and a target that both have the weight 1

# The chance that a fault races with each kind of entry. It is higher for those that few runs have.
_ENTRY_CHANCES: Final = {
    own_entries.LEASE_EXPIRY: 0.15,
    own_entries.KEY_EXPIRY: 0.1,
    own_entries.HANDOFF: 0.1,
    own_entries.CHECKPOINT: 0.2,
    own_entries.CLOCK_STEP: 0.3,
    own_entries.PREFLIGHT: 0.2,
    own_entries.MEMBER_CHANGE: 0.5,
    own_entries.LEVEL_RISE: 0.5,
}
_RIVALS: Final = ((Transfer, PAIR), (Transfer, PAIR), (Kill, SOURCE), (Pause, SOURCE), (Add, PAIR), (Remove, PAIR))


def draw_aimed_faults(kind: type[FaultKind], rng: random.Random) -> list[AimedFault]:
    """The aimed faults of one kind. They all end within the fault phase."""
    return [
        _draw_one(kind, rng, event, target)
        for event, target in product(_EVENT_WEIGHTS, kind.aims)
        if rng.random() < _BASE_CHANCE * _EVENT_WEIGHTS[event] * kind.aims[target]
    ]


def draw_races(plan: Schedule) -> list[AimedFault]:
    """The faults that are injected in the instant in which a leader appends an entry of its own."""
    rivals = [(kind, target) for kind, target in _RIVALS if kind.fits(plan)]
    races = []
    for entry, chance in _ENTRY_CHANCES.items():
        rng = plan.random(f"race with {entry}")
        if rng.random() < chance:
            kind, target = rng.choice(rivals)
            races.append(_draw_one(kind, rng, entry, target)._replace(delay_s=0.0))
    return races


def _draw_one(kind: type[FaultKind], rng: random.Random, event: str, target: str) -> AimedFault:
    # Most wait until the cluster has been founded, which has many of these events.
    from_s = 0.0 if rng.random() < 0.05 else round(rng.uniform(0.1, 0.6) * FAULT_PHASE_S, 4)
    lasts_s = round(rng.uniform(*kind.aimed_duration_s), 4)
    delay_s = 0.0 if kind is Crash or rng.random() < 0.5 else round(rng.uniform(0.0, 0.03), 4)
    amount = kind.draw_aimed_amount(rng, event)
    return AimedFault(from_s, FAULT_PHASE_S, event, kind.name, target, lasts_s, delay_s, amount)
