"""The real HTTP server in each node of a simulated cluster, and simulated TCP from real clients to it."""

import asyncio
import errno
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.auth import Authenticator
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.http.server import HttpServer
from kvstore.telemetry.metrics import Metrics
from kvstore.testing import SimCluster, SimLoop
from kvstore.testing.cluster import SimProcess
from kvstore.testing.sockets import SimSocket
from tests.support.client.request_balancer import RequestBalancer

PORT: Final = 80
_DIAL_S: Final = (0.0002, 0.004)
_SYN_RETRY_S: Final = 1.0


class _ServerSocket(SimSocket):
    family = None  # aiohttp sets TCP options only for the internet families


class HttpHosts:
    """Serves HTTP in the nodes of `cluster`, for clients on `cluster.loop`. Create it before the nodes start."""

    def __init__(self, cluster: SimCluster, *, token_s: float = 900) -> None:
        self._cluster = cluster
        self._token_s = token_s
        self._rng = random.Random(f"{cluster.seed} http")
        self._wire = SimLoop(cluster.time, name="wire")
        self.wires_to: dict[str, SimLoop] = {}  # by node; pausing one delays all that clients send there
        self.balancers: dict[str, RequestBalancer] = {}  # by host name
        self._servers: dict[str, HttpServer] = {}
        self._sockets: defaultdict[str, list[SimSocket]] = defaultdict(list)
        self._powered_off: set[str] = set()

        cluster.redis = self  # the cluster's hook for servers of any protocol
        cluster.loop.network = self

    def client(self, nodes: Sequence[str], **options: Any) -> AsyncClient:
        """A client of `nodes` that runs on virtual time."""
        pacing = Pacing(self._cluster.loop.time, uniform=self._rng.uniform)
        return AsyncClient([f"http://{node}:{PORT}" for node in nodes], pacing=pacing, **options)

    def start(self, process: SimProcess, node: Any) -> str:
        """See ClientServer.start."""
        address = (process.name, PORT)
        gate = Authenticator(node, clock=process.clock, token_s=self._token_s)
        server = HttpServer(node, Metrics(), listen=address, gate=gate)
        self._servers[process.name] = server
        server.listener.listens_elsewhere(address)
        process.loop.create_task(server.start())
        self._powered_off.discard(process.name)
        return ""

    async def stop(self, process: SimProcess) -> None:
        """See ClientServer.stop."""
        await self._servers.pop(process.name).close()

    def on_exit(self, process: SimProcess, *, power_lost: bool) -> None:
        """See ClientServer.on_exit."""
        self._servers.pop(process.name, None)
        if power_lost:
            self._powered_off.add(process.name)
        for socket in self._sockets.pop(process.name, ()):
            if power_lost:
                socket.vanish()
            else:
                socket.abort()

    async def dial(
        self, loop: SimLoop, new_protocol: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[SimSocket, asyncio.Protocol]:
        """What `loop.create_connection` calls."""
        if host in self.balancers:
            return self.balancers[host].accept(new_protocol())
        await self.handshake(host)
        return self.connect(loop, new_protocol, host)

    def open_client_sockets(self) -> int:
        """The number of connections to running nodes that their clients have not closed."""
        return sum(not socket.other.is_closing() for sockets in self._sockets.values() for socket in sockets)

    def is_listening(self, host: str) -> bool:
        """The kernel of a frozen node still accepts connections."""
        return host in self._servers and self._servers[host].listener.started

    async def handshake(self, host: str) -> None:
        """Takes as long as that of TCP. Raises ConnectionRefusedError."""
        await asyncio.sleep(self._rng.uniform(*_DIAL_S))
        while host in self._powered_off:
            await asyncio.sleep(_SYN_RETRY_S)
        if not self.is_listening(host):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    def connect(
        self, loop: SimLoop, new_protocol: Callable[[], asyncio.Protocol], host: str
    ) -> tuple[SimSocket, asyncio.Protocol]:
        """The connection that follows a handshake."""
        server = self._servers[host]
        node_loop = self._cluster.processes[host].loop
        client_end = SimSocket(loop, self.wires_to.get(host, self._wire), self._rng, ("client", 1))
        server_end = _ServerSocket(node_loop, self._wire, self._rng, (host, PORT))
        client_end.other = server_end
        server_end.other = client_end

        self._sockets[host].append(server_end)
        node_loop.call_soon(server.listener.adopt, server_end, lambda: None)

        protocol = new_protocol()
        client_end.attach(protocol)
        return client_end, protocol
