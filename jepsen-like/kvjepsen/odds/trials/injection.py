"""One injection of a trial's fault: what is to be done, and what was found."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvjepsen.odds.in_flight import total
from kvjepsen.odds.kinds import Kind
from kvjepsen.odds.plan import LEVELS, NodeFailure, Trial, is_available
from kvjepsen.odds.probes import Probe
from kvjepsen.odds.results import InFlightCount

# A node that has noticed the fault can serve a request only without waiting for the others, which takes no time.
REFUSAL_S: Final = 0.4


class Failure(NamedTuple):
    """How the nodes fail: `at_first`, and `once_noticed` by the others."""

    at_first: NodeFailure
    once_noticed: NodeFailure

    @property
    def is_silent(self) -> bool:
        """Whether the connections of the nodes stay open at first, so that only a timeout reveals the failure."""
        return self.at_first != "kill"


FREEZE_THEN_KILL: Final = Failure("pause", "kill")
"""How a machine dies: unlike a killed process, it does not close its connections."""


@dataclass(frozen=True, kw_only=True)
class Injection:
    """The plan of one injection. Its keys begin with `prefix`.

    Of all the `kinds` of request, it sends `to_refuse` at the levels that have too few nodes, and `to_serve` at those
    that have enough. `is_first` says that no fault was injected into the cluster before.
    """

    trial: Trial
    failure: Failure
    prefix: str
    kinds: Sequence[Kind]
    to_refuse: Sequence[Kind]
    to_serve: Sequence[Kind]
    election_s_max: float
    is_first: bool


@dataclass
class Findings:
    """What one injection has shown. `judged` has the probes that were sent while the fault lasted.

    `is_late` says that the first requests came too late to test a leader that still believed that it led.
    """

    leader: str
    judged: list[Probe] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    requests: int = 0
    waits_s: dict[str, float] = field(default_factory=dict)
    in_flight: InFlightCount = field(default_factory=lambda: total([]))
    is_late: bool = False


def split_levels(n: int, alive: int) -> tuple[list[str], list[str]]:
    """The levels that `alive` of `n` nodes must serve, and those that they must not."""
    served = [level for level in LEVELS if is_available(level, n, n - alive)]
    return served, [level for level in LEVELS if level not in served]
