"""Which process serves a new connection.

The main process accepts every connection, and serves it or passes its socket to a worker. So the limits on connections
are those of the node, a worker that does not respond gets no new clients, and no connection is refused while one is
being replaced.
"""

import asyncio
import socket
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Protocol

from kvstore import limits
from kvstore.net.listener import Listener


class Target(Protocol):
    """A worker."""

    @property
    def accepts(self) -> bool:
        """Whether it takes new connections."""

    def pass_connection(self, protocol: str, address: str, client: socket.socket) -> bool:
        """Sends it a duplicate of `client`. False if that has failed."""


class Dispatcher:
    """Gives each connection to the process that has the fewest of its protocol; a worker wins a tie. The main process
    takes part only while fewer than two workers do: every request of a worker would wait behind its own clients.

    Redis connections from one address stay with one process, because a client may load a script or begin a SCAN on one
    connection of its pool and continue on another.

    Until `open` is called, connections wait: otherwise all clients of a restarted node would stay in the main process.
    """

    def __init__(self, listeners: Mapping[str, Listener]) -> None:
        self._listeners = listeners
        self._passed: dict[Target, Counter[tuple[str, str]]] = {}
        """The open connections of each worker, by protocol and address."""
        self._counts: Counter[tuple[Target | None, str]] = Counter()
        """By process and protocol. None is the main process."""
        self._redis_clients: OrderedDict[str, Target | None] = OrderedDict()
        """The process of each client address, least recently used first."""
        self._waiting: list[tuple[str, socket.socket, str]] | None = []

        self._timer = asyncio.get_running_loop().call_later(limits.WORKERS_AWAITED_S_MAX, self.open)
        for protocol, listener in listeners.items():
            listener.divert = partial(self._dispatch, protocol)

    def open(self) -> None:
        """Dispatches the connections that wait, and later ones at once. Idempotent."""
        self._timer.cancel()
        waiting = self._waiting or []
        self._waiting = None
        for connection in waiting:
            self._dispatch(*connection)

    def add(self, worker: Target) -> None:
        """A worker has started."""
        self._passed[worker] = Counter()

    def remove(self, worker: Target) -> None:
        """A worker has ended, and its connections with it."""
        for protocol, address in list(self._passed[worker].elements()):
            self.closed(worker, protocol, address)
        del self._passed[worker]
        for protocol in self._listeners:
            del self._counts[worker, protocol]
        self._redis_clients = OrderedDict(
            (address, process) for address, process in self._redis_clients.items() if process is not worker
        )

    def connections(self, worker: Target) -> int:
        """How many connections `worker` has."""
        return sum(self._counts[worker, protocol] for protocol in self._listeners)

    def closed(self, worker: Target, protocol: str, address: str) -> None:
        """A connection of `worker` has ended."""
        passed = self._passed[worker]
        passed[protocol, address] -= 1
        if not passed[protocol, address]:
            del passed[protocol, address]
        self._counts[worker, protocol] -= 1
        self._listeners[protocol].count_passed(address, -1)

    def _dispatch(self, protocol: str, client: socket.socket, address: str) -> None:
        if self._waiting is not None and len(self._waiting) < limits.HTTP_BACKLOG_CONNECTIONS:
            self._waiting.append((protocol, client, address))
            return

        listener = self._listeners[protocol]
        # Beyond a limit, this process refuses the connection in its protocol.
        worker = self._choose(protocol, address) if listener.has_room(address) else None
        if worker is not None and worker.pass_connection(protocol, address, client):
            client.close()
            self._passed[worker][protocol, address] += 1
            self._counts[worker, protocol] += 1
            listener.count_passed(address, 1)
        else:
            self._counts[None, protocol] += 1
            listener.adopt(client, partial(self._counts.subtract, [(None, protocol)]))

    def _choose(self, protocol: str, address: str) -> Target | None:
        workers = [worker for worker in self._passed if worker.accepts]
        candidates: Sequence[Target | None] = workers if len(workers) > 1 else [*workers, None]
        if protocol != "redis":
            return self._least_loaded(protocol, candidates)

        clients = self._redis_clients
        if address not in clients or clients[address] not in (*workers, None):
            clients[address] = self._least_loaded(protocol, candidates)
        clients.move_to_end(address)
        if len(clients) > limits.REDIS_CONNECTIONS_MAX:
            clients.popitem(last=False)
        return clients[address]

    def _least_loaded(self, protocol: str, candidates: Sequence[Target | None]) -> Target | None:
        return min(candidates, key=lambda process: self._counts[process, protocol])
