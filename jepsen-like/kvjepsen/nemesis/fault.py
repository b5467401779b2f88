"""What every fault is made of. A new kind is a class, and its row in `kinds.py`."""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, ClassVar, Final, ParamSpec, TypeVar

from kvcluster import privileged, probe
from kvcluster.faults import Pair
from kvcluster.supervisor import Cluster
from kvjepsen.overload import Operation
from kvjepsen.programs import fault_agent
from kvjepsen.programs.receiver import Receiver
from kvjepsen.run.access import OPEN
from kvjepsen.run.capabilities import Need
from kvjepsen.run.observer import Progress, in_thread
from kvstore.encryption.envelope import NO_KEYS

P = ParamSpec("P")
T = TypeVar("T")

# Followers wait for 300 to 500 ms of silence before an election. Most faults need not outlast one.
HELD_S: Final = (0.2, 1.4)

# Where it counts what the others do meanwhile: elect another leader, and let it acknowledge something.
HELD_LONG_S: Final = (0.3, 2.5)
READY_S_MAX: Final = 30.0

_METRICS_TRIES: Final = 10
_METRICS_PAUSE_S: Final = 0.1

# What faults write themselves, to make logs grow.
FILLER_KEY: Final = b"nemesis/filler"


class Sign(Enum):
    """By what a fault is known when another is there at the same time. Those of ANY are always alone."""

    ANY = "any"
    NODES = "nodes"
    LINKS = "links"


class Field:
    """A cluster, as faults see it: who is there, who leads, and chance, which a seed decides. `hit`: who is struck
    already, by the other one of two faults. `held_disks`: a
    node loses what it has not synced whenever it ends (kvjepsen.held_disk). `drops`: packets can be dropped here.
    `loss`: those that are dropped now. `vault`: what opens the files of the nodes. `client_urls`: by name, for
    clients that must not go to the nodes directly. `receiver`: of webhooks, where there is one. `access`:
    the credentials of clients. `observe` records a fact about a node. `overloads`: the coming heavy operations, with
    their sizes.
    """

    def __init__(self, cluster: Cluster, rng: random.Random, progress: Progress = lambda line: None) -> None:
        self.cluster = cluster
        self.rng = rng
        self.progress = progress
        self.observe: Callable[[str, dict[str, Any]], object] = lambda name, view: None
        self.access = OPEN
        self.overloads: Iterator[tuple[Operation, int]] = iter(())
        self.held_disks = False
        self.drops = False
        self.loss: privileged.Loss | None = None
        self.client_urls: dict[str, str] = {}
        self.vault = NO_KEYS
        self.receiver: Receiver | None = None
        self.hit: set[str] = set()

    @property
    def names(self) -> list[str]:
        """All nodes."""
        return self.cluster.topology.names

    async def blocking(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls of the supervisor block."""
        return await in_thread(function, *args, **kwargs)

    async def leader(self) -> str | None:
        """Who leads now."""
        return await self.blocking(self.cluster.leader)

    async def leader_or_any(self) -> str:
        """Who leads now, or somebody."""
        leader = await self.leader()
        return leader if leader in self._open() else self.any()

    def any(self) -> str:
        """Somebody."""
        return self.rng.choice(self._open())

    def minority(self) -> list[str]:
        """Fewer than half of the nodes, one at least, together with who is hit already."""
        some = max(1, self.rng.randint(1, max(1, (len(self.names) - 1) // 2)) - len(self.hit))
        return self.rng.sample(self._open(), some)

    def _open(self) -> list[str]:
        """Who may be hit. Once a minority is, only they."""
        return self.names if len(self.hit) < (len(self.names) - 1) // 2 or not self.hit else sorted(self.hit)

    async def leader_or_minority(self) -> list[str]:
        """Whoever leads, or fewer than half of the nodes, as chance has it."""
        return [await self.leader_or_any()] if self.rng.random() < 0.5 else self.minority()

    @property
    def links(self) -> list[Pair]:
        """All directed links."""
        return [(link.source, link.target) for link in self.cluster.topology.links]

    async def order(self, names: list[str], **what: Any) -> None:
        """Have each of these nodes do it: see kvjepsen.programs.fault_agent."""
        for name in names:
            await self.blocking(fault_agent.order, self.cluster, name, **what)

    async def metric(self, name: str, sample: str) -> float:
        """A sample of a node's metrics. Retried while the node is busy; 0 if it cannot be had."""
        for _ in range(_METRICS_TRIES):
            found = await self.blocking(probe.metric, self.cluster.topology.node(name), sample)
            if found is not None:
                return found
            await asyncio.sleep(_METRICS_PAUSE_S)
        return 0.0


@dataclass
class Struck:
    """What was hit: nodes, and one phrase for people. A fault adds `effects` that it saw itself.

    `held_s`: how long it lasts, None for as long as its kind says.
    """

    nodes: list[str]
    detail: str = ""
    effects: list[str] = field(default_factory=list)
    held_s: float | None = None


class Fault(ABC):
    """One kind of fault. Each needs the processes at least: the driver looks at them for what it sees of the fault."""

    name: ClassVar[str]
    title: ClassVar[str]
    needs: ClassVar[frozenset[Need]] = frozenset({Need.PROCESSES})
    nodes_min: ClassVar[int] = 2
    held_s: ClassVar[tuple[float, float]] = HELD_S
    sign: ClassVar[Sign] = Sign.ANY
    loses_ones: ClassVar[bool] = False  # a node is lost with what it alone has acknowledged, at level ONE
    needs_workers: ClassVar[bool] = False
    workload: ClassVar[str] = ""  # the one that it is about; empty for all
    conflicts: ClassVar[tuple[str, ...]] = ()  # workloads that cannot run with it

    @asynccontextmanager
    async def prepared(self, field: Field) -> AsyncIterator[None]:
        """What has to be there from before the load until after the last read."""
        yield

    @abstractmethod
    def strike(self, field: Field) -> AbstractAsyncContextManager[Struck]:
        """The fault lasts as long as the `async with`. On leaving it is over, though nodes may not be ready yet."""


class Toggle(Fault):
    """A fault that is switched on, and off again after a while: for a minority, so that the others can go on, unless
    its kind says otherwise.
    """

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        struck = Struck(await self.victims(field))
        try:
            await self.start(field, struck)
            yield struck
        finally:
            await self.stop(field, struck)

    async def victims(self, field: Field) -> list[str]:
        """Who is hit."""
        return field.minority()

    @abstractmethod
    async def start(self, field: Field, struck: Struck) -> None:
        """Hit the nodes of `struck`, and describe there what was done."""

    @abstractmethod
    async def stop(self, field: Field, struck: Struck) -> None:
        """Take it back, as far as it was done."""


class AtLeader(Toggle):
    """For whoever leads."""

    async def victims(self, field: Field) -> list[str]:
        return [await field.leader_or_any()]
