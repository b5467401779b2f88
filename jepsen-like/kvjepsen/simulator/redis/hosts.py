"""The Redis server of each simulated node, and the connections to it."""

import asyncio
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Connection
from kvstore import redis
from kvstore.auth import Authenticator, first_start
from kvstore.etcd.server import EtcdServer
from kvstore.http.server import HttpServer
from kvstore.net.listener import Listener
from kvstore.node import datatypes
from kvstore.raft.membership import decode_configuration
from kvstore.redis import RedisServer, lua
from kvstore.redis.command import Services
from kvstore.storage.entry import CONFIGURATION
from kvstore.telemetry.audit import AuditSink
from kvstore.telemetry.metrics import Metrics
from kvstore.testing import SimCluster, SimLoop
from kvstore.testing.cluster import SimNode, SimProcess
from kvstore.testing.loop import PAUSED
from kvstore.testing.sockets import SimSocket
from kvstore.workers.replica import Replica

PORT: Final = 6379
CONNECTIONS_PER_ADDRESS_MAX: Final = 3
_HANDSHAKE_S: Final = (0.0002, 0.004)
_CLEAN_UP_S_MAX: Final = 15.0
_POLL_S: Final = 0.05
_SERVER_SOURCES: Final = (str(Path(redis.__file__).parent), str(Path(datatypes.__file__).parent))


@dataclass(slots=True)
class Host:
    """The servers of one process. `sockets` has its end of every connection that it has ever had."""

    process: SimProcess
    node: SimNode | Replica
    server: RedisServer
    gate: Authenticator
    apis: dict[str, HttpServer | EtcdServer] = field(default_factory=dict)
    sockets: list[SimSocket] = field(default_factory=list)
    stopping: bool = False

    @property
    def services(self) -> Services | None:
        """What the connections share, once the server has started."""
        return self.server._services

    def has_waiter(self, key: bytes) -> bool:
        """Whether a client is blocked on the queue or the stream `key`."""
        queues = () if self.services is None else self.services.waiters._queues
        return key in queues or any(stream == key for stream, _ in self.node._stream_waits._waiting)

    def leftovers(self) -> dict[str, object]:
        """What the process holds for clients. A command that is running or blocked is a task."""
        services = self.services
        if services is None:
            return {}

        coroutines = (cast(Any, task.get_coro()).cr_code for task in asyncio.all_tasks(self.process.loop))
        held = {
            "sockets": sum(not socket.is_closing() for socket in self.sockets),
            "connections": self.server.listener.connections + len(self.server.sessions()),
            "tasks": sorted(code.co_qualname for code in coroutines if code.co_filename.startswith(_SERVER_SOURCES)),
            "waiters": services.waiters.blocked + self.node._stream_waits.waits,
            "subscriptions": [*services.channels.by_channel, *services.channels.by_pattern],
            "counted subscribers": len(self.node.subscriber_counts.tables),
            "locked keys": len(services.executor.key_locks),
            **{f"bytes of {kind}": size for kind, size in self.node.budget.usage().items() if kind != "watches"},
        }
        return {what: amount for what, amount in held.items() if amount}


class RedisHosts:
    """Gives every process of `cluster` a Redis server. Implements `kvstore.testing.cluster.ClientServer`."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.running: dict[SimLoop, Host] = {}
        self.connections: list[Connection] = []
        self.has_lua = lua.is_installed()
        self.audit: AuditSink | None = None
        self.root_password: str | None = None  # if set, the nodes have `auth_required`
        self._rng = random.Random(f"{cluster.seed} redis sockets")
        self._wire = SimLoop(cluster.time, name="redis sockets")  # type: ignore[abstract]

    async def connect(self, node: str, address: str | None = None) -> Connection:
        """A connection to `node` from the machine `address`, by default a new one. It is not open if it was refused."""
        number = len(self.connections) + 1
        connection = Connection(f"c{number}", node, self.cluster.note)
        self.connections.append(connection)
        await asyncio.sleep(self._rng.uniform(*_HANDSHAKE_S))
        if host := self._accepting_host(node, address):
            self._open_socket(host, host.server.listener, (address or connection.name, number)).attach(connection)
        return connection

    def _accepting_host(self, node: str, address: str | None = None) -> Host | None:
        hosts = [host for host in self._hosts_of(node) if host.server.listener.started]
        # A node's main process accepts the connections, and passes some of them to its workers.
        if node not in self.cluster.processes or not hosts or any(host.stopping for host in hosts):
            return None
        # It also counts them by address, which is not simulated, so it keeps those of a shared address.
        return hosts[0] if address or len(hosts) == 1 else self._rng.choice(hosts)

    def _open_socket(self, host: Host, listener: Listener, client: tuple[str, int]) -> SimSocket:
        client_end = SimSocket(self.cluster.loop, self._wire, self._rng, client)
        server_end = SimSocket(host.process.loop, self._wire, self._rng, listener.address)
        client_end.other = server_end
        server_end.other = client_end
        host.sockets.append(server_end)
        host.process.loop.call_soon(listener.adopt, cast(Any, server_end), lambda: None)
        return client_end

    def has_waiter(self, node: str, key: bytes) -> bool:
        """Whether a client of `node` is blocked on the queue or the stream `key`."""
        return any(host.has_waiter(key) for host in self._hosts_of(node))

    def has_handouts(self) -> bool:
        """Whether any node has a popped element whose delivery is not confirmed."""
        return any(host.node.machine.collections.handouts for host in self.running.values())

    def was_removed(self, node: str) -> bool:
        """Whether the cluster has been without the member `node` at some time."""
        entries = (data for data, _, _ in self.cluster.invariants.committed if data[:1] == CONFIGURATION)
        return any(decode_configuration(data).member(node) is None for data in entries)

    def is_stalled(self, node: str) -> bool:
        """Whether a process of `node` is paused, or blocked by its disk."""
        loops = (host.process.loop for host in self._hosts_of(node))
        return any(loop.state == PAUSED or loop.blocked_until > self.cluster.time.now for loop in loops)

    def _hosts_of(self, node: str) -> list[Host]:
        return [host for host in self.running.values() if host.process.name == node]

    async def disconnect_all(self) -> None:
        """Close all connections, and wait until the nodes hold nothing for them. Raises Violation if they still do."""
        for connection in self.connections:
            connection.close()

        until_s = self.cluster.time.now + _CLEAN_UP_S_MAX
        while leftovers := {loop.name: held for loop, host in self.running.items() if (held := host.leftovers())}:
            if self.cluster.time.now > until_s:
                raise Violation(f"clients have left, but their nodes still hold {leftovers}")
            for host in self.running.values():
                for socket in host.sockets:
                    socket.time_out()
            await asyncio.sleep(_POLL_S)

    # -- ClientServer

    def start(self, process: SimProcess, node: SimNode | Replica) -> str:
        """Start the server of a process, and return its address."""
        address = (process.name, PORT)
        gate = Authenticator(node, clock=process.clock, audit=self.audit, required=bool(self.root_password))
        if self.root_password and isinstance(node, SimNode):
            process.tasks.start(first_start.enable_auth(gate, lambda: node.engine.leads, self.root_password, ()))

        consensus = node.consensus if isinstance(node, Replica) else node.engine
        server = RedisServer(
            node,
            Metrics(),
            listen=address,
            gate=gate,
            flush_all=True,
            consensus=consensus,
            per_address=CONNECTIONS_PER_ADDRESS_MAX,
        )
        server.listener.listens_elsewhere(address)
        self.running[process.loop] = Host(process, node, server, gate)
        process.tasks.start(server.start())
        return f"{process.name}:{PORT}"

    async def stop(self, process: SimProcess) -> None:
        """Shut the server of a process down gracefully."""
        host = self.running[process.loop]
        host.stopping = True
        for server in host.apis.values():
            await server.close()
        await host.server.close()

    def on_exit(self, process: SimProcess, *, power_lost: bool) -> None:
        """The kernel closes the sockets of a process, unless it has gone too."""
        if (host := self.running.pop(process.loop, None)) is not None:
            for socket in host.sockets:
                if power_lost:
                    socket.vanish()
                else:
                    socket.abort()
