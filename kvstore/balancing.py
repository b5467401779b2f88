"""Load balancing: round robin, least connections, smooth weighted round robin, rendezvous hashing.

It uses no clock, socket or randomness. Each algorithm is a function of the nodes and of its state after the last
choice, and a small class that keeps this state. The same nodes in the same order always give the same choices.

All choose among the `candidates`: the live nodes with a weight; if there are none, the live nodes; if there are none,
all nodes, because one that seems dead may have come back. So weight 0 means "only if there is no other", which is what
an operator who drains a node wants.

Why not the usual simple forms:

- Random weighted choice is right only in the long run: of 8 requests to nodes of weight 5, 2 and 1, the last node gets
  none one time in three. Smooth weighted round robin is exact over every 8 requests, and interleaves them.
- A hash modulo the number of nodes moves three of four clients when one of four nodes fails. Rendezvous hashing moves
  only the clients of that node. The hash is blake2b, because Python's own differs in each process.
- A counter modulo the number of nodes skips or repeats turns when a node fails. Here the next node is the first
  candidate after the last one chosen.
- Taking the first node with the fewest connections sends everything to it while the cluster is idle. Here ties rotate.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

_HASH_RANGE: Final = float(1 << 64)


class Node(NamedTuple):
    """The input of a choice. `name` is unique among the nodes; `weight` is 0 or more; `connections` counts those in
    use.
    """

    name: str
    weight: int = 1
    alive: bool = True
    connections: int = 0


class Balancer(Protocol):
    """Chooses a node for each request."""

    def choose(self, nodes: Sequence[Node]) -> int:
        """The index of the chosen node. Raises ValueError if `nodes` is empty."""
        ...


def candidates(nodes: Sequence[Node]) -> list[int]:
    """The indices of the nodes that may be chosen, in order. Raises ValueError for no nodes, or a negative weight."""
    if not nodes:
        raise ValueError("there is no node to choose")
    if any(node.weight < 0 for node in nodes):
        raise ValueError("a weight is 0 or more")

    alive = [index for index, node in enumerate(nodes) if node.alive] or list(range(len(nodes)))
    return [index for index in alive if nodes[index].weight] or alive


def round_robin(nodes: Sequence[Node], last: int) -> int:
    """The first candidate after index `last`, wrapping around (-1: from the beginning)."""
    indices = candidates(nodes)
    return next((index for index in indices if index > last), indices[0])


def least_connections(nodes: Sequence[Node], last: int) -> int:
    """The candidate with the fewest connections for its weight, counting this one; of ties, the first after `last`."""
    count = len(nodes)
    return min(
        candidates(nodes),
        key=lambda index: (
            (nodes[index].connections + 1) / max(nodes[index].weight, 1),
            (index - last - 1) % count,  # the distance after `last`, wrapping around
        ),
    )


def smooth_weighted(nodes: Sequence[Node], credit: Mapping[str, int]) -> tuple[int, dict[str, int]]:
    """The candidate with the most credit, and the credit of all candidates afterwards; `credit` is empty at first.

    Each gains its weight as credit, and the chosen one pays the sum of all weights. So within that many choices each
    node is chosen exactly as often as its weight, interleaved with the others (the algorithm of nginx's upstreams).
    """
    indices = candidates(nodes)
    weights = {index: max(nodes[index].weight, 1) for index in indices}
    new_credit = {nodes[index].name: credit.get(nodes[index].name, 0) + weights[index] for index in indices}

    chosen = max(indices, key=lambda index: (new_credit[nodes[index].name], -index))
    new_credit[nodes[chosen].name] -= sum(weights.values())
    return chosen, new_credit


def rendezvous(nodes: Sequence[Node], address: bytes) -> int:
    """The candidate with the highest score for `address`: highest random weight (Thaler and Ravishankar, 1998), with
    weights by the logarithmic method (Schindelhauer and Schomaker, 2005).

    A score depends on its own node alone. So an added node takes over its share of addresses and moves no others,
    and a removed one moves only its own.
    """
    from hashlib import blake2b  # too slow for every start of `kv`

    def score(index: int) -> tuple[float, str]:
        node = nodes[index]
        name = node.name.encode()
        digest = blake2b(b"%d:%b%b" % (len(name), name, address), digest_size=8).digest()
        # In (0, 1], so that the logarithm is finite.
        share = (int.from_bytes(digest, "big") + 1) / _HASH_RANGE
        points = max(node.weight, 1) / -math.log(share) if share < 1 else math.inf
        return points, node.name  # the name breaks a tie

    return max(candidates(nodes), key=score)


class RoundRobin:
    """Each node in turn."""

    def __init__(self) -> None:
        self._last = -1

    def choose(self, nodes: Sequence[Node]) -> int:
        self._last = round_robin(nodes, self._last)
        return self._last


class LeastConnections:
    """The node with the fewest requests in progress."""

    def __init__(self) -> None:
        self._last = -1

    def choose(self, nodes: Sequence[Node]) -> int:
        self._last = least_connections(nodes, self._last)
        return self._last


class SmoothWeighted:
    """Each node in turn, as often as its weight."""

    def __init__(self) -> None:
        self._credit: dict[str, int] = {}

    def choose(self, nodes: Sequence[Node]) -> int:
        chosen, self._credit = smooth_weighted(nodes, self._credit)
        return chosen


class Rendezvous:
    """Always the same node for one client, as long as it is alive."""

    def __init__(self, address: str) -> None:
        self._address = address.encode("utf-8", "surrogateescape")

    def choose(self, nodes: Sequence[Node]) -> int:
        return rendezvous(nodes, self._address)


ALGORITHMS: Final[Mapping[str, Callable[[str], Balancer]]] = {
    "round_robin": lambda address: RoundRobin(),
    "least_connections": lambda address: LeastConnections(),
    "weighted": lambda address: SmoothWeighted(),
    "hash": Rendezvous,
}
"""By name; each takes the address of the client that will use it."""
