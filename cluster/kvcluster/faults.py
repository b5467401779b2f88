"""Network faults for a cluster that has link proxies: partitions, resets, delays and bandwidth limits.

    cluster = bring_up(directory, 3, proxy=True)
    partition(cluster.topology, "n1|n2,n3")
    heal(cluster.topology)

Faults accumulate; `heal` ends all of them. Clients are not affected: they talk to the nodes directly.

A partition is written as groups of nodes:

    n1,n2|n3        n3 is cut off from n1 and n2, in both directions
    n1|n2|n3        every node is isolated
    n1,n2|n4,n5     n3 is in no group: it reaches every node, and is the bridge between the two halves
"""

import json
import socket
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal

from kvcluster.topology import PROXIES_PROCESS, Topology, socket_path
from kvstore.errors import LocalError

Pair = tuple[str, str]
"""Source and target of a directed link."""

_GROUP_SEPARATOR: Final = "|"


class BadPartition(LocalError):
    """The description of a partition is invalid: it has fewer than two groups of nodes, an empty group, or a node that
    is in two groups.
    """

    exit_code = 2


def parse_groups(text: str, resolve: Callable[[str], str] = lambda name: name) -> list[list[str]]:
    """Parse a partition such as "n1,n2|n3" into its groups of node names. `resolve` converts each word of `text` to a
    node name, and may raise an error for an unknown node. Raises BadPartition.
    """
    groups = [[word.strip() for word in part.split(",")] for part in text.split(_GROUP_SEPARATOR)]
    if len(groups) < 2 or not all(all(group) for group in groups):
        raise BadPartition(f"{text!r} does not name two groups of nodes; expected something like 'n1,n2|n3'")
    resolved = [[resolve(word) for word in group] for group in groups]
    names = [name for group in resolved for name in group]
    duplicate = next((name for name in names if names.count(name) > 1), None)
    if duplicate is not None:
        raise BadPartition(f"{text!r} names {duplicate} twice")
    return resolved


def cut_pairs(groups: Sequence[Sequence[str]], *, one_way: bool = False) -> list[Pair]:
    """The directed links that a partition cuts: all (source, target) pairs of nodes that are in different `groups`.
    With `one_way`, a pair is included only if the source's group comes before the target's group.
    """
    return [
        (source, target)
        for i, left in enumerate(groups)
        for j, right in enumerate(groups)
        if (i < j if one_way else i != j)
        for source in left
        for target in right
    ]


_RESPONSE_TIMEOUT_S: Final = 10.0


class NoProxies(LocalError):
    """The cluster has no link proxies, or they do not respond."""

    exit_code = 4


def partition(
    topology: Topology,
    groups: str,
    *,
    one_way: bool = False,
    reset: bool = False,
    resolve: Callable[[str], str] = lambda name: name,
) -> list[Pair]:
    """Partition the network into groups of nodes, such as "n1,n2|n3", and return the links that were cut.

    By default the links are stalled: connections stay up, and data sent meanwhile arrives after healing. With `reset`,
    connections are reset and refused instead. With `one_way`, only the links from a group to the groups listed after it
    are cut. For `groups` and `resolve` see `parse_groups`. Raises BadPartition, UnknownNode, NoProxies.
    """
    pairs = cut_pairs(parse_groups(groups, lambda word: topology.node(resolve(word)).name), one_way=one_way)
    _send_command(topology, "reset" if reset else "stall", pairs)
    return pairs


def delay(topology: Topology, pairs: Sequence[Pair] | None, milliseconds: float) -> None:
    """Delay the data on the links `pairs` (None: on all links), in both directions. Raises NoProxies."""
    _send_command(topology, "delay", pairs, ms=milliseconds)


def throttle(topology: Topology, pairs: Sequence[Pair] | None, mbit_per_s: float) -> None:
    """Limit the bandwidth of each link in `pairs` (None: of every link). Raises NoProxies."""
    _send_command(topology, "throttle", pairs, mbit=mbit_per_s)


def heal(topology: Topology, pairs: Sequence[Pair] | None = None) -> None:
    """End the faults of the links `pairs` (None: of all links); stalled data is delivered. Raises NoProxies."""
    _send_command(topology, "heal", pairs)


def faulty_links(topology: Topology) -> list[dict[str, Any]]:
    """The links that are stalled, reset or delayed, each as a dict with the keys `from`, `to`, `state` and `delay_ms`.
    Raises NoProxies.
    """
    links = _send_command(topology, "show", None)
    return [
        {name: link[name] for name in ("from", "to", "state", "delay_ms")}
        for link in links
        if link["state"] != "open" or link["delay_ms"]
    ]


def link_counts(topology: Topology) -> dict[str, int]:
    """The counters `resets_total` and `held_bytes_total`, summed over all links since the proxies started. Raises
    NoProxies.
    """
    links = _send_command(topology, "show", None)
    return {name: sum(link[name] for link in links) for name in ("resets_total", "held_bytes_total")}


def stall(topology: Topology, pairs: Sequence[Pair] | None) -> None:
    """Stall the links `pairs` (None: all links). Their data is held back until they are healed. Raises NoProxies."""
    _send_command(topology, "stall", pairs)


def reset(topology: Topology, pairs: Sequence[Pair] | None) -> None:
    """Reset the connections of the links `pairs` (None: of all links), and refuse new connections. Raises NoProxies."""
    _send_command(topology, "reset", pairs)


def _send_command(
    topology: Topology,
    action: Literal["stall", "reset", "heal", "delay", "throttle", "show"],
    pairs: Sequence[Pair] | None,
    **arguments: float,
) -> list[dict[str, Any]]:
    if not topology.links:
        raise NoProxies(f"the cluster in {topology.directory} has no link proxies; start a new one with --proxy")
    try:
        response = _send_and_receive(topology, {"do": action, "links": pairs, **arguments})
    except (OSError, ValueError) as error:
        raise NoProxies(f"the link proxies of {topology.directory} do not respond: {error}") from error
    if "error" in response:
        raise NoProxies(f"the link proxies of {topology.directory} rejected the command: {response['error']}")
    links: list[dict[str, Any]] = response["links"]
    return links


def _send_and_receive(topology: Topology, command: dict[str, Any]) -> dict[str, Any]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        with socket_path(topology.home(PROXIES_PROCESS)) as path:
            connection.connect(path)
        connection.sendall(json.dumps(command).encode() + b"\n")
        with connection.makefile("rb") as responses:
            response: dict[str, Any] = json.loads(responses.readline())
            return response
