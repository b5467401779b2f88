"""The Redis server of each simulated node, and the connections to it."""

import asyncio
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.redis.client import Connection
from kvstore import redis
from kvstore.auth import Authenticator
from kvstore.node import datatypes
from kvstore.redis import RedisServer, lua
from kvstore.redis.command import Services
from kvstore.telemetry.audit import AuditSink
from kvstore.telemetry.metrics import Metrics
from kvstore.testing import SimCluster, SimLoop
from kvstore.testing.cluster import SimNode, SimProcess
from kvstore.testing.sockets import SimSocket

PORT: Final = 6379
CONNECTIONS_PER_ADDRESS_MAX: Final = 3
_HANDSHAKE_S: Final = (0.0002, 0.004)
_CLEAN_UP_S_MAX: Final = 15.0
_POLL_S: Final = 0.05
_SERVER_SOURCES: Final = (str(Path(redis.__file__).parent), str(Path(datatypes.__file__).parent))


@dataclass(slots=True)
class Host:
    """The Redis server of one process. `sockets` has its end of every connection that it has ever had."""

    process: SimProcess
    node: SimNode
    server: RedisServer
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
            "locked keys": len(services.changes.turns),
            **{f"bytes of {kind}": size for kind, size in self.node.budget.usage().items() if kind != "watches"},
        }
        return {what: amount for what, amount in held.items() if amount}


class RedisHosts:
    """Gives every node of `cluster` a Redis server. Implements `kvstore.testing.cluster.ClientServer`."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.running: dict[str, Host] = {}
        self.connections: list[Connection] = []
        self.has_lua = lua.is_installed()
        self.audit: AuditSink | None = None
        self._rng = random.Random(f"{cluster.seed} redis sockets")
        self._wire = SimLoop(cluster.time, name="redis sockets")  # type: ignore[abstract]

    async def connect(self, node: str, address: str | None = None) -> Connection:
        """A connection to `node` from the machine `address`, by default a new one. It is not open if it was refused."""
        number = len(self.connections) + 1
        connection = Connection(f"c{number}", node, self.cluster.note)
        self.connections.append(connection)
        await asyncio.sleep(self._rng.uniform(*_HANDSHAKE_S))
        host = self.running.get(node)
        if host is None or host.stopping or not host.server.listener.started:
            return connection
        near = SimSocket(self.cluster.loop, self._wire, self._rng, (address or connection.name, number))
        far = SimSocket(host.process.loop, self._wire, self._rng, (node, PORT))
        near.other, far.other = far, near
        host.sockets.append(far)
        host.process.loop.call_soon(host.server.listener.adopt, cast(Any, far), lambda: None)
        near.attach(connection)
        return connection

    def has_waiter(self, node: str, key: bytes) -> bool:
        """Whether a client of `node` is blocked on the queue or the stream `key`."""
        return node in self.running and self.running[node].has_waiter(key)

    async def disconnect_all(self) -> None:
        """Close all connections, and wait until the nodes hold nothing for them. Raises Violation if they still do."""
        for connection in self.connections:
            connection.close()
        until_s = self.cluster.time.now + _CLEAN_UP_S_MAX
        while leftovers := {name: held for name, host in self.running.items() if (held := host.leftovers())}:
            if self.cluster.time.now > until_s:
                raise Violation(f"clients have left, but their nodes still hold {leftovers}")
            for host in self.running.values():
                for socket in host.sockets:
                    socket.time_out()
            await asyncio.sleep(_POLL_S)

    # -- ClientServer

    def start(self, process: SimProcess, node: SimNode) -> str:
        """Start the server of a process, and return its address."""
        address = (process.name, PORT)
        gate = Authenticator(node, clock=process.clock, audit=self.audit)
        server = RedisServer(
            node, Metrics(), listen=address, gate=gate, consensus=node.engine, per_address=CONNECTIONS_PER_ADDRESS_MAX
        )
        server.listener.listens_elsewhere(address)
        self.running[process.name] = Host(process, node, server)
        process.loop.create_task(server.start()).add_done_callback(lambda task: task.result())
        return f"{process.name}:{PORT}"

    async def stop(self, process: SimProcess) -> None:
        """Shut the server of a process down gracefully."""
        host = self.running[process.name]
        host.stopping = True
        await host.server.close()

    def on_exit(self, process: SimProcess, *, power_lost: bool) -> None:
        """The kernel closes the sockets of a process, unless it has gone too."""
        if (host := self.running.pop(process.name, None)) is not None:
            for socket in host.sockets:
                if power_lost:
                    socket.vanish()
                else:
                    socket.abort()
