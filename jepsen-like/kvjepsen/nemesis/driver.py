"""The nemesis: injects faults, singly or in pairs, with quiet periods in between.

It injects every kind once before repeating any. A fault counts only if it had an observable effect: an election, a new
process id, connection resets, delayed bytes, rejected writes, or an effect that the fault reports itself.

A name like `kill+delay` is a pair: one fault on nodes and one on the network. An election does not count as an effect
of either fault: each fault needs an effect that the other cannot cause. If both faults pick a minority
(`FaultContext.random_minority`), they hit at most a minority together. A fault that hits a majority or all nodes does
so in a pair too.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvcluster import faults
from kvcluster.faults import NoProxies
from kvjepsen.nemesis.fault import READY_S_MAX, ClockError, EffectScope, Fault, FaultContext, Injection
from kvjepsen.nemesis.kinds import FAULTS
from kvjepsen.run.observer import in_thread
from kvstore.util.plurals import plural

_LEADER_WAIT_S_MAX: Final = 5.0
_DURATION_S_MIN: Final = 0.5


@dataclass
class InjectedFault:
    """An injected fault. Times are from `time.monotonic_ns`; `to_ns` is 0 until every node is ready again."""

    fault: str
    title: str
    nodes: list[str]
    detail: str
    from_ns: int
    to_ns: int = 0
    effects: list[str] = field(default_factory=list)
    cut_links: list[faults.Pair] = field(default_factory=list)
    clocks: ClockError | None = None
    downtime: bool = False  # whether all nodes are down at the same time


class _ClusterState(NamedTuple):
    """The externally visible state of the cluster, compared before and after a fault."""

    term: int
    leader: str | None
    pids: dict[str, int | None]
    resets: int
    held_bytes: int
    failed_operations: int


class Nemesis:
    """Injects faults into a cluster, and heals them.

    `injected` lists the faults so far, and `counts` has their number by name. The callback `on_fault` is called when a
    fault starts and when it ends.
    """

    def __init__(
        self,
        context: FaultContext,
        *,
        on_fault: Callable[[InjectedFault], None] = lambda record: None,
        failed_operations: Callable[[], int] = lambda: 0,
    ) -> None:
        """`failed_operations` returns the number of operations so far that were rejected or unanswered."""
        self.counts: Counter[str] = Counter()
        self.injected: list[InjectedFault] = []
        self._completed: set[str] = set()
        self._context = context
        self._on_fault = on_fault
        self._failed_operations = failed_operations

    @asynccontextmanager
    async def prepare(self, names: Iterable[str]) -> AsyncIterator[dict[str, str]]:
        """Set up what the named faults need.

        Enter before the load starts, and exit after the final reads. Yields replacement URLs, by node name, for the
        nodes that clients must reach through a proxy.
        """
        async with AsyncExitStack() as stack:
            distinct_parts = dict.fromkeys(part for name in names for part in split_pair(name))
            for part in distinct_parts:
                await stack.enter_async_context(FAULTS[part].prepare(self._context))
            yield self._context.client_urls

    async def run(self, names: Sequence[str], quiet_s: tuple[float, float], stop: asyncio.Event) -> None:
        """Alternate quiet periods and faults until `stop` is set. Raises NotReady if the cluster does not recover."""
        rng = self._context.rng
        remaining: list[str] = []
        while not stop.is_set():
            try:
                await asyncio.wait_for(stop.wait(), rng.uniform(*quiet_s))
            except TimeoutError:  # the quiet period is over
                if not remaining:
                    remaining = rng.sample(names, len(names))
                await self.inject(remaining.pop(), stop)

    def has_injected(self, names: Iterable[str]) -> bool:
        """Whether each of these faults or pairs has been injected and healed."""
        return self._completed.issuperset(names)

    async def inject(self, name: str, stop: asyncio.Event | None = None) -> list[InjectedFault]:
        """Inject the fault or pair of faults `name`, heal it, and wait until every node is ready.

        Setting `stop` shortens the fault, but leaves it time to have an effect. Raises NotReady.
        """
        before = await self._cluster_state()
        kinds = [FAULTS[part] for part in split_pair(name)]
        injections: list[Injection] = []
        records: list[InjectedFault] = []
        self._context.affected_nodes.clear()

        try:
            async with AsyncExitStack() as stack:
                for fault in kinds:
                    injection = await stack.enter_async_context(fault.inject(self._context))
                    injections.append(injection)
                    self._context.affected_nodes.update(injection.nodes)
                    records.append(self._record_start(fault, injection, before.leader))

                # In a pair, the first fault sets the duration.
                duration_s = injections[0].duration_s
                if duration_s is None:
                    duration_s = self._context.rng.uniform(*kinds[0].duration_s)
                await _hold(duration_s, stop or asyncio.Event())

            cluster = self._context.cluster
            await in_thread(cluster.wait_ready, cluster.topology.names, READY_S_MAX)
        finally:
            for record in records:
                record.to_ns = time.monotonic_ns()
            self._context.affected_nodes.clear()

        after = await self._cluster_state()
        for fault, injection, record in zip(kinds, injections, records, strict=True):
            scope = fault.effect_scope if len(kinds) > 1 else EffectScope.ANY
            record.effects = [*injection.effects, *_observed_effects(before, after, scope)]
            self.counts[record.fault] += 1
            self._on_fault(record)
        self._completed.add(name)
        return records

    def _record_start(self, fault: Fault, injection: Injection, leader: str | None) -> InjectedFault:
        labels = [f"{node} (leader)" if node == leader else node for node in injection.nodes]
        detail = ", ".join([*labels, injection.detail] if injection.detail else labels)
        record = InjectedFault(fault.name, fault.title, injection.nodes, detail, time.monotonic_ns())
        record.cut_links = injection.cut_links
        record.clocks = injection.clocks
        record.downtime = fault.kills_together and len(injection.nodes) == len(self._context.names)

        self.injected.append(record)
        self._context.progress(f"{fault.name} {detail}")
        self._on_fault(record)
        return record

    async def _cluster_state(self) -> _ClusterState:
        cluster = self._context.cluster
        deadline = time.monotonic() + _LEADER_WAIT_S_MAX
        views = await in_thread(cluster.views)
        while not any(view and view["leader"] for view in views.values()) and time.monotonic() < deadline:
            views = await in_thread(cluster.views)
        answers = [view for view in views.values() if view]
        newest = max(answers, key=lambda view: int(view["term"]), default=None)

        pids = {}
        for name in cluster.topology.names:
            process = cluster.process(name)
            pids[name] = None if process is None else process.pid

        counts = {"resets_total": 0, "held_bytes_total": 0}
        if cluster.topology.links:
            with suppress(NoProxies):
                counts = await in_thread(faults.link_counts, cluster.topology)
        return _ClusterState(
            term=0 if newest is None else int(newest["term"]),
            leader=None if newest is None else newest["leader"],
            pids=pids,
            resets=counts["resets_total"],
            held_bytes=counts["held_bytes_total"],
            failed_operations=self._failed_operations(),
        )


async def _hold(duration_s: float, stop: asyncio.Event) -> None:
    """Wait for `duration_s`, or until `stop` is set. Always wait briefly, or the fault would have no visible effect."""
    minimum_s = min(duration_s, _DURATION_S_MIN)
    await asyncio.sleep(minimum_s)
    with suppress(TimeoutError):
        await asyncio.wait_for(stop.wait(), duration_s - minimum_s)


def split_pair(name: str) -> list[str]:
    """Split a name like `kill+delay` into its one or two kinds of fault."""
    return name.split("+")


def pairing_error(name: str) -> str:
    """Return why the faults in `name` cannot be combined, or "" if they can or there is only one."""
    scopes = [FAULTS[part].effect_scope for part in split_pair(name)]
    if len(scopes) == 1 or scopes == [EffectScope.NODES, EffectScope.LINKS]:
        return ""

    names_by_scope = {
        scope: ", ".join(fault.name for fault in FAULTS.values() if fault.effect_scope is scope)
        for scope in EffectScope
    }
    return f"a pair is one of {names_by_scope[EffectScope.NODES]}, then one of {names_by_scope[EffectScope.LINKS]}"


def _observed_effects(before: _ClusterState, after: _ClusterState, scope: EffectScope = EffectScope.ANY) -> list[str]:
    """Describe the changes between the cluster states `before` and `after`, as the effects of a fault.

    `scope` restricts them to changes of nodes or of links.
    """
    effects = []
    if scope is EffectScope.ANY and after.term > before.term:
        effects.append(f"election: term {before.term} to {after.term}")
    if scope is EffectScope.ANY and after.leader != before.leader and after.leader is not None:
        effects.append(f"{after.leader} leads instead of {before.leader or 'no leader'}")
    restarted = [name for name, pid in after.pids.items() if pid != before.pids.get(name)]
    if scope is not EffectScope.LINKS and restarted:
        effects.append(f"restarted: {', '.join(restarted)}")
    if scope is not EffectScope.NODES and after.resets > before.resets:
        effects.append(f"{after.resets - before.resets:,} connections reset")
    if scope is not EffectScope.NODES and after.held_bytes > before.held_bytes:
        effects.append(f"{after.held_bytes - before.held_bytes:,} bytes delayed")
    if scope is EffectScope.ANY and after.failed_operations > before.failed_operations:
        failed = plural(after.failed_operations - before.failed_operations, "operation")
        effects.append(f"{failed} refused or unanswered")
    return effects
