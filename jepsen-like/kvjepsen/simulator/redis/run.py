"""Runs the Redis workloads of a plan, and checks that their clients leave nothing behind."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.odd_requests.auth import AuthWorkload
from kvjepsen.simulator.odd_requests.workload import RequestsWorkload
from kvjepsen.simulator.redis.channels import ChannelsWorkload
from kvjepsen.simulator.redis.departures import DeparturesWorkload
from kvjepsen.simulator.redis.environment import deterministic
from kvjepsen.simulator.redis.groups import GroupsWorkload
from kvjepsen.simulator.redis.hosts import RedisHosts
from kvjepsen.simulator.redis.jobs import JobsWorkload
from kvjepsen.simulator.redis.level_all import LevelAllWorkload
from kvjepsen.simulator.redis.level_one import LevelOneWorkload
from kvjepsen.simulator.redis.limits import LimitsWorkload
from kvjepsen.simulator.redis.linearizable import LinearizableWorkload
from kvjepsen.simulator.redis.plan import RANDOM_REQUESTS
from kvjepsen.simulator.redis.sentinel import SentinelWorkload
from kvjepsen.simulator.redis.workload import Workload
from kvjepsen.simulator.workloads.base import SimWorkload
from kvstore import limits
from kvstore.testing import SimCluster
from kvstore.util.tasks import Tasks

WORKLOADS: Final[dict[str, type[Workload]]] = {
    "linearizable": LinearizableWorkload,
    "sentinel": SentinelWorkload,
    "jobs": JobsWorkload,
    "groups": GroupsWorkload,
    "departures": DeparturesWorkload,
    "channels": ChannelsWorkload,
    "limits": LimitsWorkload,
    "one": LevelOneWorkload,
    "all": LevelAllWorkload,
    "requests": RequestsWorkload,
    "auth": AuthWorkload,
}

# Scaled down, so that a short run sees hand-outs end, and a few messages fill a subscriber's buffer.
_LIMITS: Final[dict[str, Any]] = {
    "HANDOUT_HOLD_MS": 2_000,
    "REDIS_SUBSCRIBER_BYTES_MAX": 4 << 10,
    "REDIS_WRITE_BUFFER_BYTES_MAX": 1 << 10,
}
_POLL_S: Final = 0.05


class RedisRun(SimWorkload):
    """The Redis side of one run. `hosts` are given if another workload needs servers too.

    Without `names` and `hosts`, the nodes get no server and nothing happens.
    """

    def __init__(self, cluster: SimCluster, names: Sequence[str], hosts: RedisHosts | None = None) -> None:
        self._cluster = cluster
        hosts_class = RedisHosts if set(names).isdisjoint(RANDOM_REQUESTS) else ProtocolHosts
        self.hosts = hosts or hosts_class(cluster)
        self.workloads = [WORKLOADS[name](self.hosts, random.Random(f"{cluster.seed} redis {name}")) for name in names]
        self._tasks = Tasks("Redis clients", cluster.loop)
        if names or hosts:
            cluster.redis = self.hosts

    @contextmanager
    def environment(self) -> Iterator[None]:
        """The context in which the whole run has to execute."""
        lowered = _LIMITS | {name: value for workload in self.workloads for name, value in workload.LIMITS.items()}
        with deterministic(self._cluster), mock.patch.multiple(limits, **lowered):
            yield

    def start(self) -> None:
        """Start the clients."""
        for workload in self.workloads:
            self._tasks.start(workload.run())

    async def on_healed(self) -> None:
        """Wait until the clients have ended, and no server is shutting down any more."""
        await self._tasks.wait()
        for workload in self.workloads:
            await workload.clean_up()
        while any(host.stopping for host in self.hosts.running.values()):
            await asyncio.sleep(_POLL_S)

    async def finish(self, voters: Sequence[str]) -> None:
        """Let the workloads finish on the healed cluster. Raises Violation."""
        for workload in self.workloads:
            await workload.finish(voters)
        await self.hosts.disconnect_all()

    def check_responses(self) -> None:
        """Check the replies of all workloads. Raises Violation."""
        for workload in self.workloads:
            workload.check()

    def counts(self) -> Counter[str]:
        """The number of replies, and the sums of the workloads' counts."""
        replies = Counter(redis_replies=sum(connection.replies_total for connection in self.hosts.connections))
        return sum((workload.counts for workload in self.workloads), replies)
