"""The Redis server of each simulated node, and the connections to it."""

import asyncio
import random
from dataclasses import dataclass, field
from typing import Any, Final, cast

from kvjepsen.simulator.redis.client import Connection
from kvstore.auth import Authenticator
from kvstore.redis import RedisServer, lua
from kvstore.telemetry.metrics import Metrics
from kvstore.testing import SimCluster, SimLoop
from kvstore.testing.cluster import SimNode, SimProcess
from kvstore.testing.sockets import SimSocket

PORT: Final = 6379
_HANDSHAKE_S: Final = (0.0002, 0.004)


@dataclass(slots=True)
class Host:
    """The Redis server of one process. `sockets` has its end of every connection that it has ever had."""

    process: SimProcess
    server: RedisServer
    sockets: list[SimSocket] = field(default_factory=list)
    stopping: bool = False


class RedisHosts:
    """Gives every node of `cluster` a Redis server. Implements `kvstore.testing.cluster.ClientServer`."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.running: dict[str, Host] = {}
        self.connections: list[Connection] = []
        self.has_lua = lua.is_installed()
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

    # -- ClientServer

    def start(self, process: SimProcess, node: SimNode) -> str:
        """Start the server of a process, and return its address."""
        address = (process.name, PORT)
        gate = Authenticator(node, clock=process.clock)
        server = RedisServer(node, Metrics(), listen=address, gate=gate, consensus=node.engine)
        server.listener.listens_elsewhere(address)
        self.running[process.name] = Host(process, server)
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
