"""Links that are cut, reset, slow or lossy."""

import random
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from itertools import product
from typing import ClassVar, Final

from kvjepsen.simulator.faults.base import OUTLASTS_AN_ELECTION_S, FaultKind, PairFault, SharedFaultState, TimingFault
from kvjepsen.simulator.planning.plan import LEADER, PAIR, SOURCE, PlannedFault, Schedule
from kvstore.testing import SimCluster

Link = tuple[str, str]
"""A source and a target."""


def _links_between(one: Sequence[str], other: Sequence[str]) -> list[Link]:
    return [*product(one, other), *product(other, one)]


class Partition(FaultKind):
    """A fault that blocks links."""

    nodes_min = 2
    duration_s = (0.1, 2.0)

    @staticmethod
    @abstractmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        """The links among `hosts` that `fault` blocks."""

    def inject(self, fault: PlannedFault) -> None:
        for link in self.links(fault, self.cluster.names):
            self.shared.block(*link)

    def heal(self, fault: PlannedFault) -> None:
        for link in self.links(fault, self.cluster.names):
            self.shared.unblock(*link)


class Isolate(Partition):
    """Each node loses all its links. An isolated leader goes on appending, which is the usual cause of a truncation."""

    name = "isolate"
    chance = 0.2
    aims: ClassVar = {SOURCE: 3, LEADER: 6}
    aimed_duration_s = OUTLASTS_AN_ELECTION_S

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        links = []
        for name in fault.nodes:
            links += _links_between([name], [other for other in hosts if other != name])
        return links


class OneWay(Partition, PairFault):
    """Nothing gets from the first node to the second."""

    name = "one-way"
    chance = 0.2

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        source, target = fault.nodes
        return [(source, target)]


class CutLink(Partition, PairFault):
    """The first node loses its links to the others. By itself, it is drawn only while the cluster is founded."""

    name = "cut-link"
    chance = 0.05

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        if rng.random() > cls.chance:
            return []
        return [PlannedFault(at_s=0.0, until_s=1.0, kind=cls.name, nodes=tuple(cls.draw_nodes(rng, plan)))]

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        return _links_between(fault.nodes[:1], fault.nodes[1:])


class _PartitionOfAll(Partition):
    """A partition whose `nodes` are all nodes in a random order, including those that lose no link."""

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return rng.sample(plan.nodes, len(plan.nodes))

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.randint(1, len(plan.nodes) // 2)


class Halves(_PartitionOfAll):
    """The first `amount` nodes are separated from the rest."""

    name = "halves"
    chance = 0.2

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        return _links_between(fault.nodes[: fault.amount], fault.nodes[fault.amount :])


class Bridge(_PartitionOfAll):
    """The first node reaches all. The next `amount` nodes are separated from the rest."""

    name = "bridge"
    chance = 0.07

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        rest = fault.nodes[1:]
        return _links_between(rest[: fault.amount], rest[fault.amount :])


class Ring(_PartitionOfAll):
    """Each node reaches only its two neighbours. With up to three nodes, one link is cut."""

    name = "ring"
    chance = 0.07

    @staticmethod
    def links(fault: PlannedFault, hosts: Sequence[str]) -> list[Link]:
        nodes = fault.nodes
        if len(nodes) <= 3:
            return _links_between(nodes[:1], nodes[1:2])

        links = []
        for source, target in product(range(len(nodes)), repeat=2):
            # Neighbours are one place apart, or are the first and the last node.
            distance = abs(source - target)
            if 1 < distance < len(nodes) - 1:
                links.append((nodes[source], nodes[target]))
        return links


class Reset(PairFault):
    """The connections between two nodes are reset."""

    name = "reset"
    chance = 0.33
    duration_s = (0.001, 0.002)
    aims: ClassVar = {PAIR: 1}

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.network.reset(*fault.nodes)


class OneSidedReset(PairFault):
    """A firewall forgets the connections that the first node has opened to the second.

    The first node notices when it next sends. If `amount` is 1, the second notices before that.
    """

    name = "one-sided-reset"
    chance = 0.25
    duration_s = (0.001, 0.002)

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.choice((0, 0, 1))

    def inject(self, fault: PlannedFault) -> None:
        source, target = fault.nodes
        self.cluster.network.forget(source, target, resets_target=bool(fault.amount))


class CannotDial(FaultKind):
    """The first node cannot open connections to the second or, if it is the only target, to any node."""

    name = "cannot-dial"

    def inject(self, fault: PlannedFault) -> None:
        for target in fault.nodes[1:] or self.cluster.names:
            self.cluster.network.block_dialing(fault.nodes[0], target)

    def heal(self, fault: PlannedFault) -> None:
        for target in fault.nodes[1:] or self.cluster.names:
            self.cluster.network.heal_dialing(fault.nodes[0], target)


class LatencySpikes(FaultKind):
    """On all links, `amount` percent of the messages are delayed."""

    name = "slow"
    chance = 0.13

    def __init__(self, cluster: SimCluster, shared: SharedFaultState) -> None:
        super().__init__(cluster, shared)
        self._percent = 0  # the sum over the active faults, which may overlap

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return ()

    @classmethod
    def draw_amount(cls, rng: random.Random, plan: Schedule) -> int:
        return rng.randint(2, 30)

    def inject(self, fault: PlannedFault) -> None:
        self._percent += fault.amount
        self.cluster.network.spike_chance = self._percent / 100

    def heal(self, fault: PlannedFault) -> None:
        self._percent -= fault.amount
        self.cluster.network.spike_chance = self._percent / 100


class SlowLink(TimingFault):
    """Links carry `amount` bytes a second, so that one append takes about as long as an election timeout."""

    name = "slow-link"
    chance = 0.15
    counts = (1,)
    amounts = (8_000, 16_000, 40_000)
    knobs: ClassVar = {"KEEPALIVE_EVERY_BYTES": 150}  # scaled down with the entry sizes and link speeds

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.network.bytes_per_s.update(dict.fromkeys(fault.nodes, fault.amount))

    def heal(self, fault: PlannedFault) -> None:
        self.cluster.network.bytes_per_s.clear()


class PacketLoss(TimingFault):
    """The links of each node lose `amount` percent of their packets."""

    name = "packet-loss"
    chance = 0.15
    counts = (1,)
    nodes_min = 2
    amounts = (1, 5, 10, 20)

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.network.loss_chance.update(dict.fromkeys(fault.nodes, fault.amount / 100))

    def heal(self, fault: PlannedFault) -> None:
        self.cluster.network.loss_chance.clear()


class FallsBehind(FaultKind):
    """A node receives its messages with a growing delay."""

    name = "falls-behind"

    def inject(self, fault: PlannedFault) -> None:
        self.cluster.network.fall_behind(fault.nodes[0])

    def heal(self, fault: PlannedFault) -> None:
        self.cluster.network.catch_up(fault.nodes[0])


KINDS: Final = (
    Isolate,
    OneWay,
    CutLink,
    Halves,
    Bridge,
    Ring,
    Reset,
    OneSidedReset,
    CannotDial,
    LatencySpikes,
    SlowLink,
    PacketLoss,
    FallsBehind,
)
PARTITIONS_OF_ALL: Final[dict[str, type[Partition]]] = {kind.name: kind for kind in (Halves, Bridge, Ring)}
