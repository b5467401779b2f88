"""The clusters that `tests.bench.compare` starts on loopback. Each module says how its cluster is configured."""

from typing import NamedTuple, Protocol


class Node(NamedTuple):
    """A node's index in its cluster, and its `host:port` for clients."""

    number: int
    address: str


class RunningCluster(Protocol):
    """A cluster that its constructor has started. `version` and `notes` describe it in the report."""

    version: str
    notes: str

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes, in the order of their numbers."""

    @property
    def addresses(self) -> list[str]:
        """Each node's `host:port` for clients."""

    def leader(self) -> Node:
        """Waits for a leader. Raises NotAvailable."""

    def kill(self, number: int) -> None:
        """Sends SIGKILL to one node."""

    def restart(self, number: int) -> None:
        """Starts a killed node, and waits until it has rejoined."""

    def stop(self) -> None:
        """Stops all nodes."""
