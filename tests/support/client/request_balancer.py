"""A simulated HTTP load balancer, which chooses a node for each request instead of each connection."""

import asyncio
from collections import deque

from tests.support.client.scripted_network import ScriptedSocket

_METHODS = (b"GET /", b"PUT /", b"POST /", b"DELETE /")
_EJECTED_AFTER_S = 0.1


class RequestBalancer:
    """Round robin over `nodes` of `hosts`. It passes over a node that is down, or that owes it a response."""

    def __init__(self, hosts, nodes):
        self._hosts = hosts
        self._nodes = deque(nodes)
        self.waiting_since = {}  # by node

    def accept(self, protocol):
        socket = _Frontend(protocol, self)
        protocol.connection_made(socket)
        return socket, protocol

    def connect(self, frontend, request):
        loop = asyncio.get_running_loop()
        now = loop.time()
        running = list(filter(self._hosts.is_listening, self._nodes))
        node = min(running, key=lambda node: now - self.waiting_since.get(node, now) > _EJECTED_AFTER_S)
        if b"/v1/kv" in request:  # probes and sessions take no turn, so a test knows which node gets a write
            self._nodes.rotate(-self._nodes.index(node) - 1)

        self.waiting_since.setdefault(node, now)
        socket, _ = self._hosts.connect(loop, lambda: _Backend(frontend, node), node)
        return socket


class _Frontend(ScriptedSocket):
    """Like HAProxy by default, it does not abort a request whose client has gone."""

    def __init__(self, client, balancer):
        super().__init__(client, ("balancer", 80))
        self.client = client
        self.balancer = balancer
        self.backend = None

    def write(self, data):
        if data.startswith(_METHODS):
            if self.backend is not None:
                self.backend.close()
            self.backend = self.balancer.connect(self, data)
        self.backend.write(data)


class _Backend(asyncio.Protocol):
    def __init__(self, frontend, node):
        self._frontend = frontend
        self._node = node

    def connection_made(self, transport):
        self._socket = transport

    def data_received(self, data):
        self._frontend.balancer.waiting_since.pop(self._node, None)
        if not self._frontend.closed:
            self._frontend.client.data_received(data)

    def connection_lost(self, error):
        if self._frontend.backend is self._socket and not self._frontend.closed:
            self._frontend.client.connection_lost(error)
