"""The HTTP, etcd and Redis servers of a simulated cluster, and the Python client on top of them."""

import json
import random

from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import Request


class Protocols(ProtocolHosts):
    """A node with a worker serves its clients only there."""

    def _hosts_of(self, node):
        return super()._hosts_of(node)[-1:]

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
