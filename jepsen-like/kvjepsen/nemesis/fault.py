"""Base classes for faults. To add a kind of fault, write a class and list it in `kinds.py`."""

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

# For faults that must last long enough for the other nodes to elect a new leader and acknowledge writes.
HELD_LONG_S: Final = (0.3, 2.5)
READY_S_MAX: Final = 30.0

_METRICS_TRIES: Final = 10
_METRICS_PAUSE_S: Final = 0.1

# The key that faults write to make the logs grow.
FILLER_KEY: Final = b"nemesis/filler"


class Sign(Enum):
    """Which effects identify a fault that is injected in a pair. Faults with ANY are never paired."""

    ANY = "any"
    NODES = "nodes"
    LINKS = "links"


class Field:
    """The cluster as faults see it: its nodes, its leader, and a seeded random number generator.

    - `hit`: nodes already hit by the other fault of a pair.
    - `held_disks`: nodes lose unsynced data whenever they exit (kvjepsen.held_disk).
    - `drops`: this machine can drop packets. `loss`: the active packet loss, if any.
    - `vault`: the keys that decrypt the nodes' files.
    - `client_urls`: proxy URLs by node name, for clients that must not connect directly.
    - `receiver`: the webhook receiver, if any.
    - `access`: the clients' credentials.
    - `observe`: records an observation about a node.
    - `overloads`: the upcoming heavy operations, with their sizes.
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
        """The names of all nodes."""
        return self.cluster.topology.names

    async def blocking(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a blocking call, such as a method of the cluster's supervisor, in a thread."""
        return await in_thread(function, *args, **kwargs)

    async def leader(self) -> str | None:
        """Return the current leader, or None."""
        return await self.blocking(self.cluster.leader)

    async def leader_or_any(self) -> str:
        """Return the current leader if it may be hit, or else a random node."""
        leader = await self.leader()
        return leader if leader in self._open() else self.any()

    def any(self) -> str:
        """Return a random node that may be hit."""
        return self.rng.choice(self._open())

    def minority(self) -> list[str]:
        """Return at least one random node, such that these and the nodes already hit are a minority."""
        some = max(1, self.rng.randint(1, max(1, (len(self.names) - 1) // 2)) - len(self.hit))
        return self.rng.sample(self._open(), some)

    def _open(self) -> list[str]:
        """Return the nodes that may be hit: all, or only those already hit once they are the largest minority."""
        return self.names if len(self.hit) < (len(self.names) - 1) // 2 or not self.hit else sorted(self.hit)

    async def leader_or_minority(self) -> list[str]:
        """Return either the leader or a random minority, with equal probability."""
        return [await self.leader_or_any()] if self.rng.random() < 0.5 else self.minority()

    @property
    def links(self) -> list[Pair]:
        """All directed links."""
        return [(link.source, link.target) for link in self.cluster.topology.links]

    async def order(self, names: list[str], **what: Any) -> None:
        """Send a command to the fault agent in each of these nodes; see kvjepsen.programs.fault_agent."""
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
    """The target of a fault: its nodes, a short description, and the `effects` that the fault observed itself.

    `held_s` is the fault's duration, or None for the default of its kind.
    """

    nodes: list[str]
    detail: str = ""
    effects: list[str] = field(default_factory=list)
    held_s: float | None = None


class Fault(ABC):
    """One kind of fault. Every kind needs Need.PROCESSES, because the nemesis inspects the processes for effects."""

    name: ClassVar[str]
    title: ClassVar[str]
    needs: ClassVar[frozenset[Need]] = frozenset({Need.PROCESSES})
    nodes_min: ClassVar[int] = 2
    held_s: ClassVar[tuple[float, float]] = HELD_S
    sign: ClassVar[Sign] = Sign.ANY
    # destroys a node's disk, and with it writes that only that node acknowledged at ONE
    loses_ones: ClassVar[bool] = False
    needs_workers: ClassVar[bool] = False
    workload: ClassVar[str] = ""  # the workload that it requires; empty for any
    conflicts: ClassVar[tuple[str, ...]] = ()  # workloads that cannot run with it

    @asynccontextmanager
    async def prepared(self, field: Field) -> AsyncIterator[None]:
        """Set up what the fault needs, from before the load starts until after the final reads."""
        yield

    @abstractmethod
    def strike(self, field: Field) -> AbstractAsyncContextManager[Struck]:
        """Inject the fault for the duration of the `async with`.

        On exit it is healed, but nodes may not be ready yet.
        """


class Toggle(Fault):
    """A fault that is switched on and later off. By default it hits a minority, so the cluster stays available."""

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        struck = Struck(await self.victims(field))
        try:
            await self.start(field, struck)
            yield struck
        finally:
            await self.stop(field, struck)

    async def victims(self, field: Field) -> list[str]:
        """Choose the nodes to hit."""
        return field.minority()

    @abstractmethod
    async def start(self, field: Field, struck: Struck) -> None:
        """Inject the fault on `struck.nodes`, and describe it in `struck`."""

    @abstractmethod
    async def stop(self, field: Field, struck: Struck) -> None:
        """Undo the fault, even if `start` only partly completed."""


class AtLeader(Toggle):
    """A fault that hits the current leader."""

    async def victims(self, field: Field) -> list[str]:
        return [await field.leader_or_any()]
