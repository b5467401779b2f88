"""Base classes for faults. To add a kind of fault, write a class and list it in `kinds.py`."""

import asyncio
import itertools
import random
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from enum import Enum
from http import HTTPStatus
from typing import Any, ClassVar, Final, Literal

from kvcluster import faults, privileged, probe
from kvcluster.faults import Pair
from kvcluster.supervisor import Cluster, NotReady
from kvjepsen.checking.probes import Outcome
from kvjepsen.overload import Operation
from kvjepsen.programs import fault_agent
from kvjepsen.programs.receiver import Receiver
from kvjepsen.run.access import NO_CREDENTIALS
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import Progress, in_thread
from kvstore.client import AsyncClient
from kvstore.encryption.envelope import NO_KEYS
from kvstore.errors import KvError, LocalError

ClockError = Literal["ahead", "behind"]

# Followers wait for 300 to 500 ms of silence before an election. Most faults need not outlast one.
DURATION_S: Final = (0.2, 1.4)

# For faults that must last long enough for the other nodes to elect a new leader and acknowledge writes.
LONG_DURATION_S: Final = (0.3, 2.5)
READY_S_MAX: Final = 30.0

_METRICS_TRIES: Final = 10
_METRICS_PAUSE_S: Final = 0.1
_POLL_S: Final = 0.05
_WAIT_S_MAX: Final = 60.0

# The key that faults write to make the logs grow.
FILLER_KEY: Final = b"nemesis/filler"


class EffectScope(Enum):
    """Where a fault's effects are visible: on the nodes, or on the links between them.

    When two faults overlap, this attributes each effect to the right one. A fault with the scope ANY never overlaps
    another.
    """

    ANY = "any"
    NODES = "nodes"
    LINKS = "links"


class FaultContext:
    """The cluster as faults see it: its nodes, its leader, and a seeded random number generator.

    - `affected_nodes`: nodes already targeted by the other fault of a pair.
    - `held_disks`: nodes lose unsynced data whenever they exit (kvjepsen.held_disk).
    - `has_fault_agent`: nodes take commands (kvjepsen.programs.fault_agent).
    - `can_drop_packets`: this machine can drop packets. `loss`: the active packet loss, if any.
    - `vault`: the keys that decrypt the nodes' files.
    - `client_urls`: proxy URLs by node name, for clients that must not connect directly.
    - `receiver`: the webhook receiver, if any.
    - `access`: the clients' credentials.
    - `observe`: records an observation about a node.
    - `overloads`: the upcoming heavy operations, with their sizes.
    - `memory_mib`: the memory limit of each node; 0 for none.
    - `founder`: the node with which the cluster began, or None if all nodes founded it.
    - `had_wrong_clocks`: a fault has changed a wall clock.
    - `load_allowed`: while it is clear, the workloads begin no operation.
    """

    def __init__(self, cluster: Cluster, rng: random.Random, progress: Progress = lambda line: None) -> None:
        self.cluster = cluster
        self.rng = rng
        self.progress = progress
        self.observe: Callable[[str, dict[str, Any]], object] = lambda name, view: None
        self.access = NO_CREDENTIALS
        self.overloads: Iterator[tuple[Operation, int]] = iter(())
        self.memory_mib = 0
        self.founder: str | None = None
        self.had_wrong_clocks = False
        self.load_allowed = asyncio.Event()
        self.held_disks = False
        self.has_fault_agent = False
        self.can_drop_packets = False
        self.loss: privileged.PacketLoss | None = None
        self.client_urls: dict[str, str] = {}
        self.vault = NO_KEYS
        self.receiver: Receiver | None = None
        self.affected_nodes: set[str] = set()
        self._prefixes = itertools.count(1)

    @property
    def names(self) -> list[str]:
        """The names of all nodes."""
        return self.cluster.topology.names

    def others(self, name: str) -> list[str]:
        """The names of all nodes but `name`."""
        return [other for other in self.names if other != name]

    def client(self, timeout_s: float, endpoints: Sequence[str] = ()) -> AsyncClient:
        """A client for the fault's own requests, to all nodes unless `endpoints` names some."""
        return AsyncClient(endpoints or self.cluster.topology.endpoints, timeout_s=timeout_s, tls=self.cluster.tls)

    def client_of(self, names: Sequence[str], timeout_s: float, **options: Any) -> AsyncClient:
        """A client that stays with these nodes, even if they are removed. `options` are those of `AsyncClient`."""
        endpoints = [self.cluster.topology.node(name).http for name in names]
        return AsyncClient(endpoints, timeout_s=timeout_s, tls=self.cluster.tls, discover=False, **options)

    def new_prefix(self) -> str:
        """A prefix that no key has yet."""
        return f"nemesis/{next(self._prefixes)}/"

    def record_probe(self, node: str, check: str, what: str, outcome: Outcome) -> None:
        """Record the outcome of a request to `node`, for kvjepsen.checking.probes."""
        self.observe(node, {"probe": check, "what": what, "outcome": outcome})

    async def insist[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat `request` until it succeeds. Raises NotReady if that takes too long, or a node has exited."""
        deadline = time.monotonic() + _WAIT_S_MAX
        while True:
            try:
                return await request()
            except (KvError, LocalError) as error:
                await in_thread(self.cluster.check_alive, self.names)
                if time.monotonic() >= deadline:
                    raise NotReady(f"a request that the cluster should serve keeps failing: {error}") from error
            await asyncio.sleep(_POLL_S)

    @asynccontextmanager
    async def cut_off(self, names: Sequence[str]) -> AsyncIterator[list[Pair]]:
        """Reset the links of these nodes during the block, and yield them. Nothing that is sent meanwhile arrives."""
        links = self.links_of(names)
        if not links:  # a cluster of one
            yield links
            return

        try:
            await in_thread(faults.reset, self.cluster.topology, links)
            yield links
        finally:
            await in_thread(faults.heal, self.cluster.topology)

    @contextmanager
    def pausing_load(self) -> Iterator[None]:
        """The workloads begin no operation during the block."""
        self.load_allowed.clear()
        try:
            yield
        finally:
            self.load_allowed.set()

    async def kill_at_once(self, names: Sequence[str]) -> None:
        """Kill these nodes, at nearly the same moment. Raises NotReady if a node has exited by itself."""
        await in_thread(self.cluster.check_alive, self.names)
        await asyncio.gather(*(in_thread(self.cluster.kill, name) for name in names))

    async def leader(self) -> str | None:
        """Return the current leader, or None."""
        return await in_thread(self.cluster.leader)

    async def leader_or_random_node(self) -> str:
        """Return the current leader if it is eligible as a target, or else a random eligible node."""
        leader = await self.leader()
        return leader if leader in self._eligible_nodes() else self.random_node()

    def random_node(self) -> str:
        """Return a random node that is eligible as a target."""
        return self.rng.choice(self._eligible_nodes())

    async def random_follower(self) -> str:
        """Return a random node that does not lead."""
        leader = await self.leader()
        return self.rng.choice([name for name in self.names if name != leader])

    def random_minority(self) -> list[str]:
        """Return at least one random node, such that these and `affected_nodes` together are a minority."""
        minority_size = self.rng.randint(1, max(1, self._minority_max))
        count = max(1, minority_size - len(self.affected_nodes))
        return self.rng.sample(self._eligible_nodes(), count)

    @property
    def _minority_max(self) -> int:
        return (len(self.names) - 1) // 2

    def _eligible_nodes(self) -> list[str]:
        """Return the possible targets: normally all nodes.

        If the other fault of a pair already affects the largest possible minority, return only its `affected_nodes`.
        """
        if self.affected_nodes and len(self.affected_nodes) >= self._minority_max:
            return sorted(self.affected_nodes)
        return self.names

    async def leader_or_minority(self) -> list[str]:
        """Return either the leader or a random minority, with equal probability."""
        if self.rng.random() < 0.5:
            return [await self.leader_or_random_node()]
        return self.random_minority()

    @property
    def links(self) -> list[Pair]:
        """Every (source, target) pair of different nodes."""
        return [(link.source, link.target) for link in self.cluster.topology.links]

    def links_of(self, names: Sequence[str]) -> list[Pair]:
        """The links from and to these nodes."""
        return [pair for pair in self.links if set(pair) & set(names)]

    async def send_command(self, names: list[str], **command: Any) -> None:
        """Send a command to the fault agent in each of these nodes; see kvjepsen.programs.fault_agent."""
        for name in names:
            await in_thread(fault_agent.send_command, self.cluster, name, **command)

    async def metric(self, name: str, sample: str) -> float:
        """Return the value of a node's metric, retrying while the node is busy; 0 if it never responds."""
        for _ in range(_METRICS_TRIES):
            value = await in_thread(probe.metric, self.cluster.topology.node(name), sample)
            if value is not None:
                return value
            await asyncio.sleep(_METRICS_PAUSE_S)
        return 0.0

    async def wait_metric_above(self, name: str, sample: str, bound: float, failure: str) -> None:
        """Poll the metric `sample` of node `name` until it exceeds `bound`. Raises NotReady."""
        deadline = time.monotonic() + _WAIT_S_MAX
        while await self.metric(name, sample) <= bound:
            await in_thread(self.cluster.check_alive, [name])
            if time.monotonic() >= deadline:
                raise NotReady(f"{failure} at {name} within {_WAIT_S_MAX:g} s")
            await asyncio.sleep(_POLL_S)

    async def wait_until_responding(self, name: str) -> None:
        """Wait until node `name` has started, with or without a leader. Raises NotReady."""
        node = self.cluster.topology.node(name)
        deadline = time.monotonic() + _WAIT_S_MAX
        # Metrics need credentials in a sealed cluster, and a node without data knows none.
        while (await in_thread(probe._get, node, "/livez"))[0] != HTTPStatus.OK:
            await in_thread(self.cluster.check_alive, [name])
            if time.monotonic() >= deadline:
                raise NotReady(f"{name} did not start within {_WAIT_S_MAX:g} s")
            await asyncio.sleep(_POLL_S)


@dataclass
class Injection:
    """One injection of a fault: the target nodes, a short description, and the effects that were observed.

    `duration_s`, if set, replaces the default duration of this kind of fault. A partition sets `cut_links`, and a fault
    of wall clocks sets `clocks`.
    """

    nodes: list[str]
    detail: str = ""
    effects: list[str] = field(default_factory=list)
    duration_s: float | None = None
    cut_links: list[Pair] = field(default_factory=list)
    clocks: ClockError | None = None


class Fault(ABC):
    """One kind of fault. Every kind needs Requirement.PROCESSES, because the nemesis inspects the processes for
    effects.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    needs: ClassVar[frozenset[Requirement]] = frozenset({Requirement.PROCESSES})
    nodes_min: ClassVar[int] = 2
    duration_s: ClassVar[tuple[float, float]] = DURATION_S
    effect_scope: ClassVar[EffectScope] = EffectScope.ANY
    # Whether the fault destroys a node's disk, and with it the writes that only that node acknowledged at ONE.
    destroys_disk: ClassVar[bool] = False
    kills_together: ClassVar[bool] = False  # whether all its targets are down at the same time
    needs_workers: ClassVar[bool] = False
    workload: ClassVar[str] = ""  # the workload that it requires; empty for any
    conflicts: ClassVar[tuple[str, ...]] = ()  # workloads that cannot run with it
    probes: ClassVar[tuple[str, ...]] = ()  # the checks of kvjepsen.checking.probes that it makes requests for

    @asynccontextmanager
    async def prepare(self, context: FaultContext) -> AsyncIterator[None]:
        """Set up what the fault needs, from before the load starts until after the final reads."""
        yield

    @abstractmethod
    def inject(self, context: FaultContext) -> AbstractAsyncContextManager[Injection]:
        """Inject the fault for the duration of the `async with`.

        On exit it is healed, but nodes may not be ready yet.
        """


class ToggleFault(Fault):
    """A fault that is switched on and later off.

    By default it targets a minority of the nodes, so that the cluster stays available.
    """

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        injection = Injection(await self.choose_targets(context))
        try:
            await self.start(context, injection)
            yield injection
        finally:
            await self.stop(context, injection)

    async def choose_targets(self, context: FaultContext) -> list[str]:
        """Choose the nodes on which to inject the fault."""
        return context.random_minority()

    @abstractmethod
    async def start(self, context: FaultContext, injection: Injection) -> None:
        """Inject the fault on `injection.nodes`, and describe it in `injection`."""

    @abstractmethod
    async def stop(self, context: FaultContext, injection: Injection) -> None:
        """Undo the fault, even if `start` only partly completed."""


class LeaderFault(ToggleFault):
    """A fault that targets the current leader."""

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return [await context.leader_or_random_node()]
