"""Drivers that publish and consume events. Both use the same loop in Go, each with its system's client library."""

from functools import partial

from tests.bench.clusters import Node
from tests.bench.generators import native
from tests.bench.support.workloads import EVENT_WORKLOADS, EVENTS, Workload
from tests.bench.systems.driver import Run
from tests.bench.systems.native import NativeDriver

# Consumers fetch in batches, so they read beyond the last event that is counted.
_SPARE_EVENTS = 1_000


class _StreamDriver(NativeDriver):
    workloads = EVENT_WORKLOADS

    def preload(self) -> None:
        native.preload(self.command, [self.address(self.cluster.leader())], EVENTS + _SPARE_EVENTS)

    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        if workload.operation == "consume":
            return partial(native.consume, self.command, [self.address(leader)], workload.clients, EVENTS)
        return super().prepare(workload, leader, seconds)


class JetStream(_StreamDriver):
    """The driver for a stream of NATS JetStream."""

    generator = "nats.go"

    def build(self) -> list[str]:
        library = "github.com/nats-io/nats.go"
        package = "golang-github-nats-io-go-nats-dev"
        return native.build_go("nats_events", library, package, self.directory, "batches.go")


class KvstoreStream(_StreamDriver):
    """The driver for a stream of kvstore, over the Redis protocol."""

    generator = "redigo"

    def build(self) -> list[str]:
        library = "github.com/gomodule/redigo"
        package = "golang-github-gomodule-redigo-dev"
        return native.build_go("redis_events", library, package, self.directory, "batches.go")

    def address(self, node: Node) -> str:
        return self.cluster.redis_address(node)
