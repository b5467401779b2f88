"""Three kvstore nodes, as `kv cluster up` starts them."""

from pathlib import Path
from typing import Any

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvstore import __version__
from tests.bench.clusters import Node
from tests.bench.support import nodes
from tests.bench.support.processes import wait_for


class KvCluster:
    """Has default settings, and also serves the Redis and etcd protocols."""

    def __init__(self, directory: Path, **options: Any) -> None:
        """`options` are those of `bring_up`."""
        self.version = f"kvstore {__version__}"
        try:
            self.cluster = bring_up(directory / "kvstore", nodes=3, redis=True, etcd=True, **options)
        except BaseException:
            # A failed start leaves its processes running.
            Cluster.open(directory / "kvstore").down()
            raise

    @property
    def pids(self) -> list[int]:
        return nodes.pids(self.cluster)

    @property
    def addresses(self) -> list[str]:
        return [endpoint.partition("://")[2] for endpoint in self.cluster.endpoints]

    def etcd_address(self, node: Node) -> str:
        """The node's `host:port` for etcd's API."""
        address = self.cluster.topology.nodes[node.number].etcd
        assert address is not None
        return address

    def leader(self) -> Node:
        name = wait_for("an election of kvstore", self.cluster.leader)
        number = self.cluster.topology.names.index(name)
        return Node(number, self.addresses[number])

    def stop(self) -> None:
        self.cluster.down()
