"""Runs the Redis workloads of a plan, and checks that their clients leave nothing behind."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from kvjepsen.simulator.checks import Entry
from kvjepsen.simulator.redis.environment import deterministic
from kvjepsen.simulator.redis.hosts import RedisHosts
from kvjepsen.simulator.redis.linearizable import LinearizableWorkload
from kvjepsen.simulator.redis.sentinel import SentinelWorkload
from kvjepsen.simulator.redis.workload import Workload
from kvstore.testing import SimCluster

WORKLOADS: Final[dict[str, type[Workload]]] = {
    "linearizable": LinearizableWorkload,
    "sentinel": SentinelWorkload,
}

_POLL_S: Final = 0.05


class RedisRun:
    """The Redis side of one run. If `names` is empty, the nodes get no Redis server and nothing happens."""

    def __init__(self, cluster: SimCluster, names: Sequence[str]) -> None:
        self._cluster = cluster
        self.hosts = RedisHosts(cluster)
        self.workloads = [WORKLOADS[name](self.hosts, random.Random(f"{cluster.seed} redis {name}")) for name in names]
        self._tasks: list[asyncio.Task[None]] = []
        if names:
            cluster.redis = self.hosts

    @contextmanager
    def environment(self) -> Iterator[None]:
        """The context in which the whole run has to execute."""
        with deterministic(self._cluster):
            yield

    def start(self) -> None:
        """Start the clients."""
        self._tasks = [self._cluster.loop.create_task(workload.run()) for workload in self.workloads]
        for task in self._tasks:
            task.add_done_callback(lambda done: done.result())

    async def wait(self) -> None:
        """Wait until the clients have ended, and no server is shutting down any more."""
        for task in self._tasks:
            await task
        while any(host.stopping for host in self.hosts.running.values()):
            await asyncio.sleep(_POLL_S)

    async def finish(self, voters: Sequence[str]) -> None:
        """Let the workloads finish on the healed cluster. Raises Violation."""
        for workload in self.workloads:
            await workload.finish(voters)
        for connection in self.hosts.connections:
            connection.close()

    def check(self, committed: Sequence[Entry]) -> None:
        """Check the replies of all workloads. Raises Violation."""
        for workload in self.workloads:
            workload.check(committed)

    def counts(self) -> Counter[str]:
        """The sums of the workloads' counts."""
        return sum((workload.counts for workload in self.workloads), Counter())
