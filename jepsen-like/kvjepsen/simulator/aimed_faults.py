"""Faults that wait for a transition: an election, a change of members, a snapshot, a truncation or a start.

A transition lasts milliseconds, so a fault at a random time rarely hits one. An aimed fault is injected when a node
records the transition in its protocol trace. It often causes the transition that the next one waits for.
"""

import random
from collections.abc import Collection
from typing import Final, NamedTuple

START: Final = "start"
"""The one event that is not in the trace: a node is about to recover its data directory."""

# The targets: the node that has recorded the event, the leader at that moment, the source and any node, or all.
SOURCE: Final = "source"
LEADER: Final = "leader"
PAIR: Final = "pair"
ALL: Final = "all"


class AimedFault(NamedTuple):
    """A fault of `kind`, injected `delay_s` after an `event` that occurs between `from_s` and `until_s`.

    It is injected once at most, and is healed after `lasts_s`, or at `until_s` if that is earlier.
    """

    from_s: float
    until_s: float
    event: str
    kind: str
    target: str
    lasts_s: float
    delay_s: float = 0.0
    amount: int = 0

    def __str__(self) -> str:
        amount = f" ({self.amount})" if self.amount else ""
        return (
            f"{self.from_s:8.3f} s to {self.until_s:8.3f} s  {self.delay_s} s after {self.event}: "
            f"{self.kind} {self.target}{amount} for {self.lasts_s} s"
        )


_SHARE_OF_PLANS: Final = 0.75
# Event -> the most faults that a plan aims at it.
_EVENTS: Final = {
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
# (kind, target) -> weight. An isolated leader goes on appending, which is the usual cause of a truncation.
_FAULTS: Final = {
    ("crash", SOURCE): 6,
    ("power", SOURCE): 1,
    ("kill", SOURCE): 1,
    ("pause", SOURCE): 1,
    ("slow-sync", SOURCE): 2,
    ("isolate", SOURCE): 3,
    ("reset", PAIR): 1,
    ("isolate", LEADER): 6,
    ("kill", LEADER): 3,
    ("transfer", PAIR): 4,
    ("blackout", ALL): 1,
    ("add", PAIR): 2,
    ("remove", PAIR): 2,
}
# Other faults are short, so that the node returns while the transition is still in progress.
_OUTLAST_AN_ELECTION: Final = ("isolate", "pause", "slow-sync", "remove")


def draw_aimed_faults(seed: int, until_s: float, *, without: Collection[str]) -> tuple[AimedFault, ...]:
    """The aimed faults of a plan, which all end by `until_s`. `without` has the kinds that the plan cannot have."""
    rng = random.Random(f"{seed} aimed faults")
    if rng.random() > _SHARE_OF_PLANS:
        return ()

    weights = {(kind, target): weight for (kind, target), weight in _FAULTS.items() if kind not in without}
    faults = []
    for event, count_max in _EVENTS.items():
        for kind, target in rng.choices(list(weights), list(weights.values()), k=rng.randint(0, count_max)):
            # Most wait until the cluster has been founded, which has many of these events.
            from_s = 0.0 if rng.random() < 0.05 else rng.uniform(0.1, 0.6) * until_s
            lasts_s = rng.uniform(0.4, 1.0) if kind in _OUTLAST_AN_ELECTION else rng.uniform(0.02, 0.2)
            delay_s = 0.0 if kind == "crash" or rng.random() < 0.5 else rng.uniform(0.0, 0.03)
            amount = _draw_amount(rng, kind, event)
            faults.append(
                AimedFault(round(from_s, 4), until_s, event, kind, target, round(lasts_s, 4), round(delay_s, 4), amount)
            )
    return tuple(sorted(faults))


def _draw_amount(rng: random.Random, kind: str, event: str) -> int:
    if kind == "crash":  # the number of the disk operation
        return rng.randint(1, 30 if event == START else 10)
    return rng.choice((30, 80, 350)) if kind == "slow-sync" else 0
