"""The clusters that benchmarks start on loopback. Each module says how its cluster is configured."""

from typing import NamedTuple


class Node(NamedTuple):
    """A node's index in its cluster, and its `host:port` for clients."""

    number: int
    address: str
