"""Drivers that load a key-value store with a generator of `tests.bench.generators.native`."""

from abc import abstractmethod
from functools import partial
from pathlib import Path

from tests.bench.clusters import Node, RunningCluster
from tests.bench.generators import native
from tests.bench.support.workloads import FAILOVER, UNPIPELINED_WORKLOADS, Workload
from tests.bench.systems.driver import Driver, Run


class NativeDriver(Driver):
    """The base class of these drivers."""

    workloads = UNPIPELINED_WORKLOADS

    def __init__(self, cluster: RunningCluster, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.command = self.build()

    @abstractmethod
    def build(self) -> list[str]:
        """Compiles the generator if necessary, and returns its command."""

    def preload(self) -> None:
        native.preload(self.command, [self.address(self.cluster.leader())])

    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        return partial(native.run, self.command, workload, [self.address(leader)], seconds)

    def writer_command(self) -> list[str]:
        return native.writer_command(self.command, self.cluster.addresses)


class KvstoreBatches(NativeDriver):
    """The driver for kvstore's Python client, which batches concurrent calls."""

    generator = "the Python client"

    def build(self) -> list[str]:
        return [*native.KV_CLIENT, "--protocol", "batch"]


class EtcdGrpc(NativeDriver):
    """The driver for etcd's gRPC API."""

    generator = "grpc-go"

    def build(self) -> list[str]:
        return native.build_grpc_generator(self.directory)


class KvstoreGrpc(EtcdGrpc):
    """The driver for kvstore's implementation of etcd's gRPC API."""

    def address(self, node: Node) -> str:
        return self.cluster.etcd_address(node)


class NatsKv(NativeDriver):
    """The driver for a key-value bucket of NATS JetStream."""

    generator = "nats.go"
    workloads = UNPIPELINED_WORKLOADS | {FAILOVER}

    def build(self) -> list[str]:
        return native.build_go(
            "nats", "github.com/nats-io/nats.go", "golang-github-nats-io-go-nats-dev", self.directory
        )


class ZooKeeper(NativeDriver):
    """The driver for ZooKeeper, through its asynchronous C library."""

    generator = "ZooKeeper's C library"
    workloads = UNPIPELINED_WORKLOADS | {FAILOVER}

    def build(self) -> list[str]:
        header = "zookeeper/zookeeper.h"
        return native.build_c("zookeeper", header, "zookeeper_mt", "libzookeeper-mt-dev", self.directory)
