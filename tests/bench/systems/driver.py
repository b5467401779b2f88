"""The interface between a comparison and the load generator of one system."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

from tests.bench.clusters import Node, RunningCluster
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import Result, Workload

Run = Callable[[], Result]


class Driver(ABC):
    """Loads one cluster over one protocol. Its methods raise NotAvailable if a program is missing or fails."""

    generator: str
    """The name of the load generator, for the report."""
    workloads: frozenset[str]
    """The names of the workloads that it supports, possibly including FAILOVER."""

    def __init__(self, cluster: RunningCluster, directory: Path) -> None:
        """`directory` is for request files and compiled generators."""
        self.cluster = cluster
        self.directory = directory

    def address(self, node: Node) -> str:
        """`host:port` at which `node` serves this driver's protocol."""
        return node.address

    @abstractmethod
    def preload(self) -> None:
        """Writes the keys or events that the workloads read."""

    @abstractmethod
    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        """Prepares one run against the leader. Only the call of the returned function is measured."""

    def writer_command(self) -> list[str]:
        """The command line of a continuous writer, which is used to measure a failover.

        It behaves like the operation `writes` of `tests.bench.generators.native`.
        """
        raise NotAvailable("this driver does not measure failover")
