"""Drivers that load a server of the Redis protocol with redis-benchmark."""

from functools import partial
from pathlib import Path

from tests.bench.clusters import Node, RunningCluster
from tests.bench.clusters.redis import send_commands
from tests.bench.generators import redis_benchmark
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import KEY_WORKLOADS, KEYS, VALUE, WORKLOADS, Workload
from tests.bench.systems.driver import Driver, Run

_KEYS_PER_PIPELINE = 500


class Redis(Driver):
    """The driver for one Redis server. There are no stale reads, since redis-benchmark cannot select a read level."""

    workloads = frozenset(name for name in KEY_WORKLOADS if WORKLOADS[name].operation != "stale")

    def __init__(self, cluster: RunningCluster, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.generator = redis_benchmark.version()

    def preload(self) -> None:
        address = self.address(self.cluster.leader())
        for first in range(0, KEYS, _KEYS_PER_PIPELINE):
            keys = [redis_benchmark.key(number) for number in range(first, first + _KEYS_PER_PIPELINE)]
            if set(send_commands(address, [[b"SET", key, VALUE] for key in keys])) != {b"+OK"}:
                raise NotAvailable(f"the server at {address} refused a key")

    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        address = self.address(leader)
        operations = redis_benchmark.estimate_operations(workload, address, seconds)
        return partial(redis_benchmark.run, workload, address, operations)


class KvstoreRedis(Redis):
    """The driver for kvstore's implementation of the Redis protocol."""

    def address(self, node: Node) -> str:
        return self.cluster.redis_address(node)
