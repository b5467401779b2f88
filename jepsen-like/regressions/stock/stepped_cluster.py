"""Several nodes of the released PySyncObj in one process, with a manually stepped clock and network.

Only the library's clock (a module global) and its transport (a public interface) are replaced. Links are first-in,
first-out, like TCP: a message may be delayed or lost, but never reordered.
"""

import json
import logging
import os
import random
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated, syncobj
from pysyncobj.node import Node
from pysyncobj.transport import Transport

# Longer than any election timeout of the default configuration (0.4 to 1.4 s).
ELECTION_S = 1.5

Link = tuple[str, str]


class Killed(BaseException):
    """Raised by a script to simulate SIGKILL at that point. Written data survives."""


class Network(Transport):
    """The library's transport. Messages wait in `SteppedCluster.queues` until the script delivers them."""

    def __init__(self, cluster: SteppedCluster, name: str) -> None:
        super().__init__(None, None, [])
        self._cluster = cluster
        self._name = name

    def send(self, node: Node, message: Any) -> bool:
        self._cluster.queues[self._name, node.id].append(message)
        return True


class Store(SyncObj):
    """A replicated dictionary, as the library's manual shows it."""

    def __init__(self, name: str, others: Iterable[str], conf: SyncObjConf, transport: Network) -> None:
        self.name = name
        self.network = transport
        super().__init__(Node(name), [Node(other) for other in others], conf, transport=transport)
        self.data: dict[str, Any] = {}  # what is set after the library's own attributes is replicated state, and dumped

    @replicated
    def put(self, key: str, value: Any) -> None:
        self.data[key] = value

    def write(self, key: str, value: Any = "") -> list[int]:
        """Propose a put, and return a list.

        When the put completes, the library's result code (0 for success) is appended to it.
        """
        results: list[int] = []
        self.put(key, value, callback=lambda _result, reason: results.append(reason))
        return results

    @property
    def leads(self) -> bool:
        return self._isLeader()

    def log(self) -> list[tuple[int, int]]:
        """The (index, term) of each log entry."""
        return [(index, term) for _, index, term in self._SyncObj__raftLog[:]]

    def last_index(self) -> int:
        """Index of the last entry."""
        return self.log()[-1][0]


class SteppedCluster:
    """A cluster of nodes that run the released PySyncObj.

    With a `directory`, nodes have journals and dumps. Options configure the library.
    """

    def __init__(self, *names: str, directory: str | None = None, **options: Any) -> None:
        logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)
        random.seed(1)
        self.now = 1000.0
        syncobj.monotonicTime = lambda: self.now
        self.names = names
        self.queues: dict[Link, deque[Any]] = defaultdict(deque)
        self._directory = directory
        self._options = options
        self.nodes: dict[str, Store] = {}
        for name in names:
            self.start(name)

    def start(self, name: str) -> Store:
        """Start `name`, or restart it from its files, dropping the messages queued for its former process."""
        files = {}
        if self._directory is not None:
            files = {f"{kind}File": os.path.join(self._directory, f"{name}.{kind}") for kind in ("journal", "fullDump")}
        conf = SyncObjConf(autoTick=False, useFork=False, **files, **self._options)

        for wire in self.queues:
            if name in wire:
                self.queues[wire].clear()

        others = [other for other in self.names if other != name]
        node = Store(name, others, conf, Network(self, name))
        self.nodes[name] = node
        for other in others:
            node.network._onNodeConnected(Node(other))
        return node

    def tick(self, *names: str) -> None:
        """Run one iteration of these nodes' loops; by default, of all nodes."""
        for name in names or self.names:
            self.nodes[name].doTick(0.0)

    def deliver(self, *wires: Link) -> bool:
        """Deliver one message on each of these links. Return whether there was any."""
        found = False
        for source, target in wires:
            if self.queues[source, target]:
                found = True
                message = self.queues[source, target].popleft()
                self.nodes[target].network._onMessageReceived(Node(source), message)
        return found

    def settle(self, *, cut: Collection[str] = (), held: Collection[Link] = ()) -> None:
        """Deliver all messages, except those to or from `cut` (dropped) and those on `held` links (kept)."""
        delivered = True
        while delivered:
            for (source, target), wire in self.queues.items():
                if (source in cut or target in cut) and (source, target) not in held:
                    wire.clear()
            delivered = self.deliver(*[wire for wire in list(self.queues) if wire not in held])

    def advance(
        self, seconds: float, *names: str, cut: Collection[str] = (), held: Collection[Link] = (), step: float = 0.05
    ) -> None:
        """Let time pass for these nodes, by default for all that are not in `cut`."""
        names = names or tuple(name for name in self.names if name not in cut)
        end = self.now + seconds
        while self.now < end:
            self.now += step
            self.tick(*names)
            self.settle(cut=cut, held=held)

    def elect(self, name: str, *, cut: Collection[str] = (), held: Collection[Link] = ()) -> Store:
        """Elect `name`, by letting its election timeout expire first."""
        self.now += ELECTION_S
        self.tick(name)
        self.settle(cut=cut, held=held)
        assert self.nodes[name].leads, f"{name} was not elected"
        self.advance(0.5, cut=cut, held=held)
        return self.nodes[name]


def print_result(**found: Any) -> None:
    """Print the script's results as JSON."""
    print(json.dumps(found))
