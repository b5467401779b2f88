"""What every kind of fault has, and what the faults of one run share."""

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import ClassVar, Final

from kvjepsen.simulator.checks.history import DiskRollback
from kvjepsen.simulator.environment.clocks import ClockJumps
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, PlannedFault, Schedule
from kvjepsen.simulator.procedures.members import MemberChanges
from kvstore.testing import SimCluster
from kvstore.util.tasks import Tasks

UNLIMITED_BYTES: Final = 1 << 40
OUTLASTS_AN_ELECTION_S: Final = (0.4, 1.0)


class SharedFaultState:
    """Lets faults overlap: a host or link is healed only when the last of its faults ends.

    `started` has the hosts that should be running. `inject` lets one fault cause another.
    """

    def __init__(
        self,
        cluster: SimCluster,
        members: Iterable[str],
        inject: Callable[[PlannedFault], None],
        on_start: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._on_start = on_start
        self._host_faults: Counter[str] = Counter()
        self._link_faults: Counter[tuple[str, str]] = Counter()
        self.inject = inject
        self.started = set(members)
        self.tasks = Tasks("faults", cluster.loop)
        self.clocks = ClockJumps(cluster)
        self.members = MemberChanges(cluster, self._start_member)
        self.rollbacks: list[DiskRollback] = []

    def prevent_restart(self, name: str) -> None:
        """If the node `name` exits, it stays down until `allow_restart`."""
        self._host_faults[name] += 1

    def allow_restart(self, name: str) -> None:
        """Undo one `prevent_restart`."""
        self._host_faults[name] -= 1
        self.start_if_healed(name)

    def start_if_healed(self, name: str) -> None:
        """Start or resume the node `name`, unless a fault prevents that."""
        if self._host_faults[name]:
            return

        cluster = self._cluster
        cluster.disks[name].crash_at = None
        cluster.disks[name].failing.clear()
        cluster.resume(name)

        # Do not restart a node while its copy runs: both would vote under one name, and nothing can then prevent two
        # leaders in one term (docs/concepts/levels.md).
        if name in self.started and name not in cluster.twins and name not in cluster.processes:
            cluster.start(name)
            self._on_start(name)

    def _start_member(self, name: str) -> None:
        self.started.add(name)
        self.start_if_healed(name)

    def block(self, source: str, target: str) -> None:
        """Block one direction of a link."""
        self._link_faults[source, target] += 1
        if self._link_faults[source, target] == 1:
            self._cluster.network.block(source, target)

    def unblock(self, source: str, target: str) -> None:
        """Undo one `block`."""
        self._link_faults[source, target] -= 1
        if not self._link_faults[source, target]:
            self._cluster.network.heal(source, target)

    def heal_all(self) -> None:
        """Heal all hosts and links."""
        cluster = self._cluster
        self.tasks.cancel()
        cluster.network.heal_all()
        cluster.network.spike_chance = 0.0

        self._host_faults.clear()
        for name in cluster.names:
            cluster.disks[name].capacity_bytes = UNLIMITED_BYTES
            self.start_if_healed(name)
        cluster.expected_failures.clear()


class FaultKind(ABC):
    """One kind of fault. The class draws the faults of a plan, and one instance for each run injects and heals them.

    A kind draws from a random stream of its own, and sees no other kind's faults. So a new kind changes no other.
    """

    name: ClassVar[str]
    chance: ClassVar[float] = 0.0
    """The share of plans that have it at random times."""
    counts: ClassVar[tuple[int, ...]] = (1, 1, 1, 2, 2, 2, 3, 3, 5, 10)
    """How often such a plan may have it. A high count makes faults of one kind overlap."""
    earliest_s: ClassVar[float] = 0.0
    duration_s: ClassVar[tuple[float, float]] = (0.2, 2.0)
    nodes_min: ClassVar[int] = 1

    aims: ClassVar[Mapping[str, int]] = {}
    """Its targets at transitions, each with a weight (`kvjepsen.simulator.faults.aimed`)."""
    aimed_duration_s: ClassVar[tuple[float, float]] = (0.02, 0.2)
    """Short by default, so that the node returns while the transition is still in progress."""

    knobs: ClassVar[Mapping[str, int]] = {}
    """Limits of the store that have another value in a run with this kind."""

    def __init__(self, cluster: SimCluster, shared: SharedFaultState) -> None:
        self.cluster = cluster
        self.shared = shared

    @classmethod
    def fits(cls, plan: Schedule) -> bool:
        """Whether the cluster of `plan` can have this kind."""
        return len(plan.nodes) >= cls.nodes_min

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        """Draw this kind's faults for a plan that it fits."""
        count = rng.choice(cls.counts) if rng.random() < cls.chance else 0
        return [cls.draw_one(rng, plan) for _ in range(count)]

    @classmethod
    def draw_one(cls, rng: random.Random, plan: Schedule) -> PlannedFault:
        """Draw one fault at a random time."""
        at_s = round(rng.uniform(cls.earliest_s, FAULT_PHASE_S), 4)
        until_s = round(at_s + rng.uniform(*cls.duration_s), 4)
        return PlannedFault(at_s, until_s, cls.name, tuple(cls.draw_nodes(rng, plan)), cls.draw_amount(rng, plan))

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        """Draw the targets of a fault: by default one host, or sometimes two."""
        count = 1 if rng.random() < 0.8 or len(plan.hosts) == 1 else 2
        return rng.sample(plan.hosts, count)

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        """Draw the magnitude of a fault."""
        return 0

    @classmethod
    def draw_aimed_amount(cls, rng: random.Random, event: str) -> int:
        """Draw the magnitude of a fault that waits for `event`."""
        return 0

    def schedule(self, fault: PlannedFault) -> None:
        """Have a planned fault injected at its time. No node has started yet."""
        self.cluster.loop.call_later(fault.at_s, self.shared.inject, fault)

    @abstractmethod
    def inject(self, fault: PlannedFault) -> None:
        """Begin `fault`."""

    def heal(self, fault: PlannedFault) -> None:  # noqa: B027
        """End `fault`, unless it ends by itself."""


class PairFault(FaultKind):
    """A fault whose targets are two nodes."""

    nodes_min = 2

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return rng.sample(plan.nodes, 2)


class TimingFault(FaultKind):
    """A fault that stops no node, and so may hit one host, several or all for seconds."""

    counts: ClassVar[tuple[int, ...]] = (1, 2, 3)
    earliest_s = 1.0
    duration_s = (0.2, 4.5)
    amounts: ClassVar[tuple[int, ...]]

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        hosts = plan.hosts
        return rng.sample(hosts, rng.choice((1, rng.randint(1, len(hosts)), len(hosts))))

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.choice(cls.amounts)
