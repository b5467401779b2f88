"""The nemesis: injects the faults of a plan into a simulated cluster, and heals each when its time is over."""

import random
from collections import Counter
from collections.abc import Iterable
from functools import partial

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.faults.base import SharedFaultState
from kvjepsen.simulator.faults.kinds import KINDS
from kvjepsen.simulator.faults.members import Add
from kvjepsen.simulator.faults.own_entries import follow_own_entries
from kvjepsen.simulator.faults.processes import Crash
from kvjepsen.simulator.planning.plan import ALL, LEADER, ROLES, SOURCE, START, AimedFault, PlannedFault
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimProcess


class SimNemesis:
    """Injects and heals the faults of a simulated run.

    `injected` has the faults so far, with the nodes that they have hit, and `gray_nodes` the targets of gray faults.
    `events` counts the events of all nodes' protocol traces, and the leaders' own entries.
    """

    def __init__(self, cluster: SimCluster, members: tuple[str, ...]) -> None:
        self.cluster = cluster
        self.shared = SharedFaultState(cluster, members, self.inject, partial(self._on_event, event=START))
        self.total = 0
        self.gray_nodes: set[str] = set()
        self.injected: list[PlannedFault] = []
        self.events: Counter[str] = Counter()
        self._kinds = {name: kind(cluster, self.shared) for name, kind in KINDS.items()}
        self._aimed: list[AimedFault] = []
        self._rng = random.Random(f"{cluster.seed} targets")
        cluster.on_boot.append(self._follow_trace)

    def schedule(self, faults: Iterable[PlannedFault]) -> None:
        """Inject each of `faults` at its time. Call it before the nodes start."""
        for fault in faults:
            self._kinds[fault.kind].schedule(fault)

    def inject(self, fault: PlannedFault) -> None:
        """Inject `fault` now and schedule its healing."""
        if fault.is_gray:
            if not self._is_founded() or Excuse.LATE_FOUNDER.covers(not self._can_all_founders_vote()):
                return
            fault = fault._replace(nodes=tuple(map(self._node_in_role, fault.nodes)))
            self.gray_nodes.update(fault.nodes)

        self.total += 1
        self.injected.append(fault)
        self.cluster.note(f"-- {fault.kind} {','.join(fault.nodes)} {fault.amount or ''}")
        self._kinds[fault.kind].inject(fault)
        self.cluster.loop.call_later(fault.lasts_s, self._heal_fault, fault)

    def heal(self) -> None:
        """Heal all faults."""
        self.cluster.note("-- everything heals")
        self.shared.heal_all()

    def _heal_fault(self, fault: PlannedFault) -> None:
        self.cluster.note(f"-- end of {fault.kind} {','.join(fault.nodes)}")
        self._kinds[fault.kind].heal(fault)

    def _is_founded(self) -> bool:
        """Whether every founder has a log. Until then an election needs them all."""
        monitors = [self.cluster.monitors.get(name) for name in self.cluster.first_names]
        return all(monitor is not None and monitor.journal.durable_index > 1 for monitor in monitors)

    def _can_all_founders_vote(self) -> bool:
        """False while a founder that missed the first election has not received its registration (M7)."""
        return all(self.cluster.monitors[name].engine.is_listed for name in self.cluster.first_names)

    def _node_in_role(self, role: str) -> str:
        """The leader, or one of the nodes after it. While there is no leader, the first node stands in."""
        names = self.cluster.first_names
        return names[(names.index(self.cluster.leader() or names[0]) + ROLES.index(role)) % len(names)]

    # -- aimed faults

    def aim(self, faults: Iterable[AimedFault]) -> None:
        """Inject each of `faults` when its event occurs."""
        self._aimed += faults

    def _follow_trace(self, process: SimProcess, _opened: object) -> None:
        assert process.node is not None
        process.node.trace.listeners.append(lambda event, _about: self._on_event(process.name, event))
        follow_own_entries(process, lambda entry: self._on_event(process.name, entry.kind))

    def _on_event(self, host: str, event: str) -> None:
        self.events[event] += 1
        now_s = self.cluster.time.now
        due = (
            waiting
            for waiting in self._aimed
            if waiting.event == event and waiting.from_s <= now_s < waiting.until_s - waiting.delay_s
        )
        aimed = next(due, None)
        if aimed is None or host not in self.cluster.names:  # the host of a twin gets no faults
            return

        self._aimed.remove(aimed)
        self.cluster.note(f"-- aimed at {event} of {host}")
        at_s = now_s + aimed.delay_s
        until_s = min(at_s + aimed.lasts_s, aimed.until_s)
        fault = PlannedFault(at_s, until_s, aimed.kind, self._targets(aimed, host), aimed.amount)
        if aimed.kind == Crash.name:
            self.inject(fault)  # it must count the disk operations of the running callback
        else:
            self.cluster.loop.call_later(aimed.delay_s, self.inject, fault)

    def _targets(self, aimed: AimedFault, source: str) -> tuple[str, ...]:
        cluster = self.cluster
        leader = cluster.leader()
        if aimed.target == ALL:
            return cluster.names
        if aimed.target == LEADER:
            return (leader if leader is not None and leader in cluster.names else source,)
        if aimed.target == SOURCE:
            return (source,)
        return source, self._rng.choice(cluster.names if aimed.kind == Add.name else cluster.endpoints)
