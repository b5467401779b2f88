"""What all probers share: their tasks, their pace, and how they reach a node."""

import asyncio
import random
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final

from kvjepsen.simulator.faults.own_entries import OwnEntry
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.timeline import Timeline
from kvstore.errors import CannotConnect, ConnectionLost, KvError
from kvstore.model.commands import Op
from kvstore.model.results import OpResult
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess
from kvstore.util.tasks import Tasks

# Longer than most faults, so that a request which one has delayed still gets a response.
TIMEOUT_S: Final = 2.5
SHORT_TIMEOUT_S: Final = 1.0  # for a request that holds up its prober
# Once the last fault has begun and this time has passed, pauses are longer by the factor.
_CALM_AFTER_S: Final = 1.5
_CALM_PAUSE_FACTOR: Final = 5
# How long before the start or the end of a fault a request may be sent: about one round trip or one sync.
_LEAD_TIMES_S: Final = (0.0005, 0.002, 0.01, 0.04)


async def unless_failed[T](request: Awaitable[T]) -> T | None:
    """The response to a request, however late it comes; None if the request fails."""
    try:
        return await request
    except KvError, CannotConnect, ConnectionLost:
        return None


class Prober:
    """Tests one promise. A subclass overrides some of `run`, `on_boot`, `on_own_entry`, `finish` and `check`."""

    NAME: ClassVar[str]
    TOLERATES_RANDOM_REQUESTS: ClassVar[bool] = True
    """False if it relies on a lease, user or setting that a random request could change."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        self.cluster = cluster
        self.schedule = schedule
        self.rng = random.Random(f"{schedule.seed} prober of {self.NAME}")
        self.tasks = Tasks(f"prober of {self.NAME}", cluster.loop)
        self.is_active = False
        self.checked = 0
        self._fault_edges_s = sorted(at_s for fault in schedule.faults for at_s in (fault.at_s, fault.until_s))
        self._calm_from_s = max((fault.at_s for fault in schedule.faults), default=0.0) + _CALM_AFTER_S

    def start(self) -> None:
        """Begin to send requests."""
        self.is_active = True
        self.cluster.on_boot.append(self.on_boot)
        self.tasks.start(self.run())

    def stop(self) -> None:
        """Send no more requests, and ignore those in flight. Idempotent."""
        if self.is_active:
            self.is_active = False
            self.cluster.on_boot.remove(self.on_boot)
            self.tasks.cancel()

    async def run(self) -> None:
        """Send requests until `stop`."""

    def on_boot(self, process: SimProcess, opened: DataDirectory) -> None:
        """A node has started, and has yet to replay its log."""

    def on_own_entry(self, entry: OwnEntry) -> None:
        """A leader has appended an entry of its own in this instant. A request that is sent now races with it."""

    async def finish(self) -> None:
        """Test the healed cluster, after `stop`."""

    def check(self, timeline: Timeline) -> None:
        """Compare the recorded responses with the final log."""

    # -- helpers

    async def pause(self, mean_s: float) -> None:
        """Wait for a random time. It often ends just before a fault begins or ends, to have a request in flight."""
        now_s = self.cluster.time.now
        if now_s > self._calm_from_s:
            mean_s *= _CALM_PAUSE_FACTOR
        pause_s = self.rng.expovariate(1 / mean_s)

        lead_s = self.rng.uniform(0.0, self.rng.choice(_LEAD_TIMES_S))
        upcoming = self._fault_edges_s[bisect_right(self._fault_edges_s, now_s + max(_LEAD_TIMES_S)) :]
        within_reach = [at_s for at_s in upcoming if at_s < now_s + 2 * mean_s]
        if within_reach and self.rng.random() < 0.7:
            pause_s = self.rng.choice(within_reach) - lead_s - now_s
        await asyncio.sleep(pause_s)

    async def try_call[T](self, host: str, request: Callable[[SimNode], Coroutine[Any, Any, T]]) -> T | None:
        """The response of `host`; None if the request fails or takes too long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SHORT_TIMEOUT_S):
                return await unless_failed(self.cluster.call(host, request))
        return None

    async def try_write(self, op: Op) -> OpResult | None:
        """Send `op` to the leader. Returns its result if it is acknowledged."""
        written = await self.try_call(self.leading_host(), partial(SimNode.write, op=op, timeout_s=SHORT_TIMEOUT_S))
        return None if written is None else written.result

    def nodes(self) -> dict[str, SimNode]:
        """The running nodes by host, including learners and removed members."""
        return {host: process.node for host, process in self.cluster.processes.items() if process.node is not None}

    def any_host(self) -> str:
        """A random host; one that runs, if there is any."""
        return self.rng.choice([*self.nodes()] or self.cluster.endpoints)

    def leading_host(self) -> str:
        """The host at which a write is most likely to succeed."""
        return self.cluster.leader() or self.any_host()

    def newest_revision(self) -> int:
        """The highest revision that a running node has applied, and may therefore have shown to a client."""
        return max((node.machine.revision for node in self.nodes().values()), default=0)
