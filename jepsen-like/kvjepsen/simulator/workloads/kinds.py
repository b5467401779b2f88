"""Creates the workloads that a plan asks for.

Clients may not import invariants, so the classes here pair each with the invariants that judge it.
"""

from collections.abc import Iterator

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.faults.wall_clocks import SetClock
from kvjepsen.simulator.invariants.nodes import check_clock_jumps
from kvjepsen.simulator.invariants.order import check_last_writes
from kvjepsen.simulator.invariants.redis import check_redis_log, watch_masters
from kvjepsen.simulator.invariants.storage import StorageRun
from kvjepsen.simulator.planning.plan import FOUNDED, HEAL_S_MAX, Schedule
from kvjepsen.simulator.probers import Probers
from kvjepsen.simulator.procedures.restores import EarlierCluster
from kvjepsen.simulator.redis.run import RedisRun
from kvjepsen.simulator.workloads.base import FinalLog, SimWorkload
from kvjepsen.simulator.workloads.cache import CacheWorkload
from kvjepsen.simulator.workloads.clients import Clients
from kvjepsen.simulator.workloads.events import EventsWorkload
from kvjepsen.simulator.workloads.eviction import EvictionWorkload
from kvjepsen.simulator.workloads.expiry import ExpiryWorkload
from kvjepsen.simulator.workloads.liveness import LivenessChecks
from kvjepsen.simulator.workloads.model import ModelWorkload
from kvjepsen.simulator.workloads.order import OrderClient
from kvjepsen.simulator.workloads.small_disks import SmallDisksWorkload
from kvstore.testing import SimCluster
from kvstore.util.tasks import Tasks


def create_workloads(
    cluster: SimCluster, plan: Schedule, faults: SimNemesis, clients: Clients
) -> Iterator[SimWorkload]:
    """The workloads of `plan`, in the order in which a run calls them."""
    yield clients
    if plan.has_gray_faults and not plan.has_random_requests:
        yield LivenessChecks(cluster, plan, faults, clients)
    if plan.small_disks:
        yield SmallDisksWorkload(cluster, plan)
    if plan.cache:
        yield CacheWorkload(cluster, clients, plan.seed)
        yield EvictionWorkload(cluster, plan.seed)
    if plan.order:
        yield _CheckedOrderClient(cluster, plan, faults.injected, moving=False)
        yield _CheckedOrderClient(cluster, plan, faults.injected, moving=True)
    if plan.has_fault(SetClock.name):
        yield _AgingEvent(cluster, plan, faults)
    if plan.expiry:
        yield ExpiryWorkload(cluster, plan)
    hosts = ProtocolHosts(cluster) if plan.model or plan.events else None
    if hosts is not None and plan.events:
        yield EventsWorkload(hosts, plan)
    if hosts is not None and plan.model:
        yield ModelWorkload(hosts, plan)
    yield _CheckedRedisRun(cluster, plan.redis, hosts)  # after those two, because it checks that all clients have left
    yield StorageRun(cluster, plan)
    if plan.shape.origin != FOUNDED:
        yield EarlierCluster(cluster, plan)
    if plan.probers:
        yield Probers(cluster, plan)


class _CheckedOrderClient(OrderClient):
    def check_log(self, log: FinalLog) -> None:
        check_last_writes(self, log.replay)


class _CheckedRedisRun(RedisRun):
    def start(self) -> None:
        watch_masters(self.workloads)
        super().start()

    def check_log(self, log: FinalLog) -> None:
        check_redis_log(self.workloads, log.entries)


class _AgingEvent(SimWorkload):
    """Appends an event before clocks are set, and checks afterwards that it has not aged."""

    def __init__(self, cluster: SimCluster, plan: Schedule, faults: SimNemesis) -> None:
        self._cluster = cluster
        self._plan = plan
        self._faults = faults.shared
        self._tasks = Tasks("aging event", cluster.loop)
        self._settled_at_s = 0.0

    def start(self) -> None:
        self._tasks.start(self._faults.clocks.prepare())

    async def on_healed(self) -> None:
        self._tasks.cancel()

    async def on_members_settled(self) -> None:
        self._settled_at_s = self._cluster.time.now

    async def finish(self, voters: tuple[str, ...]) -> None:
        clocks = self._faults.clocks
        # Random requests and a rollback may both undo the append.
        if clocks.jumps and not self._plan.has_random_requests and not Excuse.COPY_LOAD.covers(self._faults.rollbacks):
            await check_clock_jumps(self._cluster, clocks, voters[0], self._settled_at_s + HEAL_S_MAX)
