"""The HTTP, etcd and Redis servers of a simulated cluster, and the Python client on top of them."""

import asyncio
import json
import random

from multidict import CIMultiDict

from kvjepsen.simulator.redis.hosts import RedisHosts
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import Reply, Request
from kvstore.etcd.members import Members
from kvstore.etcd.server import EtcdServer
from kvstore.http.server import HttpServer
from kvstore.telemetry.metrics import Metrics
from kvstore.testing.sockets import SimSocket
from kvstore.workers.replica import Replica


class _ServerSocket(SimSocket):
    family = None  # aiohttp sets TCP options only for the internet families


class _Response(asyncio.Protocol):
    def __init__(self, loop):
        self.reply = loop.create_future()
        self._data = b""

    def data_received(self, data):
        self._data += data
        head, complete, body = self._data.partition(b"\r\n\r\n")
        if complete:
            status, *lines = head.decode().split("\r\n")
            headers = CIMultiDict(line.split(": ", 1) for line in lines)
            if len(body) == int(headers["Content-Length"]):
                self.reply.set_result(Reply(int(status.split()[1]), headers, body))


class Protocols(RedisHosts):
    """Gives every process of a cluster all three servers. A node with a worker serves its clients only there."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self._servers = {}

    def start(self, process, node):
        address = (process.name, 80)
        members = Members(node.consensus if isinstance(node, Replica) else node.engine, "cluster", int)
        http = HttpServer(node, Metrics(), listen=address)
        etcd = EtcdServer(node, Metrics(), members=members, listen=address)
        for version, server in (("v1", http), ("v3", etcd)):
            server.listener.listens_elsewhere(address)
            process.loop.create_task(server.start())
            self._servers[process.name, version] = process.loop, server
        return super().start(process, node)

    def _hosts_of(self, node):
        return super()._hosts_of(node)[-1:]

    async def http(self, name, method, target, headers=(), body=b""):
        """Send one request to the HTTP API of the node `name`, or to its etcd gateway, and return the `Reply`."""
        loop, server = self._servers[name, target.split("/")[1]]
        near = SimSocket(self.cluster.loop, self._wire, self._rng, ("client", 1))
        far = _ServerSocket(loop, self._wire, self._rng, (name, 80))
        near.other, far.other = far, near
        loop.call_soon(server.listener.adopt, far, lambda: None)
        near.attach(response := _Response(self.cluster.loop))
        fields = {"Host": name, "Content-Length": len(body), **dict(headers)}
        lines = "".join(f"{field}: {value}\r\n" for field, value in fields.items())
        near.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        try:
            return await response.reply
        finally:
            near.close()

    async def etcd(self, name, method, request):
        """Call a method of etcd's KV service, and return its response."""
        reply = await self.http(name, "POST", f"/v3/kv/{method}", body=json.dumps(request).encode())
        return json.loads(reply.body)


class MovingClient:
    """One Python client, whose next node the test chooses. It is also that client's `Transport`."""

    def __init__(self, protocols, **options):
        self._protocols = protocols
        pacing = Pacing(protocols.cluster.loop.time, uniform=random.Random(0).uniform)
        self._client = AsyncClient("http://node:80", transport=self, pacing=pacing, **options)

    def at(self, name):
        """The client, which from now on sends its requests to the node `name`."""
        self._name = name
        return self._client

    async def send(self, _endpoint, request: Request, **_timeouts):
        self.last_request = request
        target = f"{request.path}?{request.query}"
        return await self._protocols.http(self._name, request.method, target, request.headers, request.body or b"")
