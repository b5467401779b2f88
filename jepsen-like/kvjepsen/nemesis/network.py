"""Network faults: delay, packet loss, resets, stalls, and partitions between nodes or between clients and nodes."""

import asyncio
import math
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from kvcluster import faults, privileged
from kvcluster.faults import Pair, cut_pairs
from kvcluster.link import Link
from kvcluster.topology import HOST
from kvjepsen.nemesis.fault import (
    LONG_DURATION_S,
    EffectScope,
    Fault,
    FaultContext,
    Injection,
    LeaderFault,
    ToggleFault,
)
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread


class _LinkFault(ToggleFault):
    """A fault that is injected in the proxies between the nodes. Stopping it heals all links at once."""

    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    effect_scope = EffectScope.LINKS

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await in_thread(faults.heal, context.cluster.topology)


# Delay: everything between the nodes takes longer, up to about half of an election timeout.

_DELAY_RANGE_MS: Final = (5, 120)


class Delay(_LinkFault):
    """Delays the links of one node, or all links."""

    name = "delay"
    title = "messages between the nodes take 5 to 120 ms longer"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.names if context.rng.random() < 0.5 else [context.random_node()]

    async def start(self, context: FaultContext, injection: Injection) -> None:
        milliseconds = context.rng.randint(*_DELAY_RANGE_MS)
        injection.detail = f"{milliseconds} ms"
        pairs = context.links_of(injection.nodes)
        await in_thread(faults.delay, context.cluster.topology, pairs, milliseconds)


# Packet loss between the nodes: nftables drops a share of the loopback packets to and from peer ports.

_LOSS_PERCENT: Final = (2, 25)


class Loss(ToggleFault):
    """Drops some packets between the nodes. TCP retransmits them, so the nodes see delays and hanging connections."""

    name = "loss"
    title = "2 to 25 % of the packets between the nodes are lost"
    needs = frozenset({Requirement.PROCESSES, Requirement.PACKETS})
    effect_scope = EffectScope.LINKS

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.names

    async def start(self, context: FaultContext, injection: Injection) -> None:
        percent = context.rng.randint(*_LOSS_PERCENT)
        injection.detail = f"{percent} %"
        await _start_dropping(context, [node.peer_port for node in context.cluster.topology.nodes], percent)

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await _stop_dropping(context, injection)


async def _start_dropping(context: FaultContext, ports: Sequence[int], percent: int) -> None:
    """Start dropping `percent` of the packets to and from these ports."""
    loss = privileged.PacketLoss(ports, percent)
    await in_thread(loss.start)
    context.loss = loss


async def _stop_dropping(context: FaultContext, injection: Injection) -> None:
    """Stop dropping packets, and record the number dropped as an effect."""
    if context.loss is None:
        return
    loss = context.loss
    context.loss = None
    if dropped := await in_thread(loss.stop):
        injection.effects.append(f"{dropped:,} packets dropped")


# Connections between the nodes are reset repeatedly, and can reconnect at once.

_RESET_COUNT: Final = (6, 12)
_MEAN_PAUSE_S: Final = 0.08
_IN_FLIGHT_MS: Final = 30


class Reset(Fault):
    """Resets random links several times, while requests and responses are on their way."""

    name = "reset"
    title = "connections between nodes are reset, many times in a row"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    effect_scope = EffectScope.LINKS

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        topology = context.cluster.topology
        rng = context.rng
        times = rng.randint(*_RESET_COUNT)
        yield Injection(context.names, f"{times} times", duration_s=0.0)

        # The resets are the fault's whole duration, so they follow the `yield`, which takes no time.
        for _ in range(times):
            # Without a delay, a reset on loopback would hardly ever fall between a request and its response.
            await in_thread(faults.delay, topology, None, _IN_FLIGHT_MS)
            await asyncio.sleep(rng.uniform(2, 4) * _IN_FLIGHT_MS / 1_000)

            link_count = rng.randint(1, len(context.links))
            await in_thread(faults.reset, topology, rng.sample(context.links, link_count))
            await in_thread(faults.heal, topology)
            await asyncio.sleep(rng.uniform(0, 2 * _MEAN_PAUSE_S))


# Stall and late release: links stop forwarding without breaking connections, then deliver all buffered data.


class Stall(_LinkFault):
    """Stalls a random half of the directed links."""

    name = "stall"
    title = "links stall without breaking, then deliver their data late"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.names

    async def start(self, context: FaultContext, injection: Injection) -> None:
        chosen = context.rng.sample(context.links, max(1, len(context.links) // 2))
        injection.detail = f"{len(chosen)} of {len(context.links)} links"
        await in_thread(faults.stall, context.cluster.topology, chosen)


# Client connections are cut in the middle of requests and responses. A retried request must take effect only once.

_BYTES_BETWEEN_CUTS: Final = 6_000.0


class CutClients(ToggleFault):
    """Cuts client connections in the middle of requests and responses.

    To allow that, clients connect through proxies in this process for the whole run.
    """

    name = "cut-clients"
    title = "client connections are cut repeatedly, in the middle of requests and responses"
    effect_scope = EffectScope.LINKS
    nodes_min = 1

    def __init__(self) -> None:
        self._links: list[Link] = []

    @asynccontextmanager
    async def prepare(self, context: FaultContext) -> AsyncIterator[None]:
        self._links = []
        async with AsyncExitStack() as stack:
            for node in context.cluster.topology.nodes:
                link = Link((HOST, 0), (HOST, node.http_port))  # from any free port to the node
                await link.start()
                stack.push_async_callback(link.close)
                self._links.append(link)
                context.client_urls[node.name] = node.http.replace(f":{node.http_port}", f":{link.port}")
            yield

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.names

    async def start(self, context: FaultContext, injection: Injection) -> None:
        for link in self._links:
            link.cuts_total = 0
        # Existing connections are reset at once. Under light load, new ones may not carry enough bytes to be cut.
        if open_connections := sum(len(link.pipes) for link in self._links):
            injection.effects.append(f"{open_connections:,} connections of clients reset")
        self._cut_after(lambda: context.rng.expovariate(1 / _BYTES_BETWEEN_CUTS))

    def _cut_after(self, size: Callable[[], float]) -> None:
        """Make the proxies cut each connection after `size()` bytes.

        The limit applies only to new connections, so the existing ones are reset.
        """
        for link in self._links:
            link.cut_after = size
            link.reset()
            link.heal()

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        self._cut_after(lambda: math.inf)
        if cuts := sum(link.cuts_total for link in self._links):
            injection.effects.append(f"{cuts:,} connections of clients cut")


# Partitions of various shapes. Clients still reach every node.
#
# A link is cut in one of three ways, chosen at random. The link proxies stall it (connections stay up, and data arrives
# late) or reset it. Or, if nftables is available, the kernel drops its packets, so that neither end is notified and TCP
# has to detect it. Each directed link has its own proxy port, so no network namespaces are needed.


class _Partition(_LinkFault):
    @abstractmethod
    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        """Return the directed links to cut for these nodes, and a description of the partition."""

    async def start(self, context: FaultContext, injection: Injection) -> None:
        topology = context.cluster.topology
        pairs, shape = self.links_to_cut(context, injection.nodes)
        methods = ("stall", "reset", "drop") if context.can_drop_packets else ("stall", "reset")
        method = context.rng.choice(methods)
        injection.detail = f"{shape}, {method}"
        injection.cut_links = pairs

        if method == "drop":
            ports = [link.port for link in topology.links if (link.source, link.target) in pairs]
            await _start_dropping(context, ports, percent=100)
        elif method == "stall":
            await in_thread(faults.stall, topology, pairs)
        else:
            await in_thread(faults.reset, topology, pairs)

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await _stop_dropping(context, injection)
        await super().stop(context, injection)


class Halves(_Partition):
    """Splits the cluster into a majority and a minority."""

    name = "halves"
    title = "the cluster is split into a majority and a minority"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        largest_minority = (len(context.names) - 1) // 2
        return sorted(context.rng.sample(context.names, max(1, largest_minority)))

    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        groups = [list(nodes), [name for name in context.names if name not in nodes]]
        return cut_pairs(groups), _describe_groups(groups)


class Isolate(_Partition):
    """Isolates one node."""

    name = "isolate"
    title = "one node is cut off from all others"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return [context.random_node()]

    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        isolated = [[name] for name in nodes]
        others = [name for name in context.names if name not in nodes]
        return cut_pairs([*isolated, others]), "alone"


class IsolateLeader(LeaderFault, Isolate):
    """Isolates the leader, which must notice that it has lost its followers."""

    duration_s = LONG_DURATION_S
    name = "isolate-leader"
    title = "the leader is cut off from all others"


class Bridge(_Partition):
    """Splits the cluster into two halves, with one node that still reaches both."""

    name = "bridge"
    title = "two halves, and one node between them that reaches both"
    nodes_min = 3

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return [context.rng.choice(context.names)]

    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        others = [name for name in context.names if name not in nodes]
        shuffled = context.rng.sample(others, len(context.names) - len(nodes))
        middle = len(shuffled) // 2
        groups = [shuffled[:middle], shuffled[middle:]]  # the bridge is in neither, so it keeps its links
        return cut_pairs(groups), _describe_groups(groups)


class Ring(_Partition):
    """Jepsen's majorities ring: every node reaches a majority, but no two nodes reach the same majority."""

    name = "ring"
    title = "every node reaches a different majority"
    nodes_min = 4

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.rng.sample(context.names, len(context.names))  # all nodes, in their order around the ring

    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        # A node keeps `reach` neighbours on each side of the ring: with 5 nodes one, with 7 nodes two.
        count = len(nodes)
        majority = count // 2 + 1
        reach = majority // 2

        pairs = []
        for i, source in enumerate(nodes):
            for j, target in enumerate(nodes):
                distance_on_ring = min((i - j) % count, (j - i) % count)
                if distance_on_ring > reach:
                    pairs.append((source, target))
        return pairs, "-".join(nodes)


class OneWay(_Partition):
    """A one-way partition: one node can receive messages but not send them, or send but not receive."""

    name = "one-way"
    title = "one node cannot send to the others, or cannot receive from them"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        if context.rng.random() < 0.5:
            return [await context.leader_or_random_node()]
        return [context.random_node()]

    def links_to_cut(self, context: FaultContext, nodes: Sequence[str]) -> tuple[list[Pair], str]:
        others = [name for name in context.names if name not in nodes]
        # A killed or paused node sends nothing, so cutting its outgoing links would have no effect.
        silent = any(context.cluster.state(name) != "running" for name in nodes)
        deaf = context.rng.random() < 0.5 or silent
        if deaf:
            return cut_pairs([others, nodes], one_way=True), "deaf"
        return cut_pairs([nodes, others], one_way=True), "mute"


def _describe_groups(groups: Sequence[Sequence[str]]) -> str:
    return "|".join(",".join(sorted(group)) for group in groups)
