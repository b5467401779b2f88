"""Three nodes and a load balancer, which a test plays on virtual time."""

import asyncio
import itertools
import json
import re
from dataclasses import dataclass, field

from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.errors import KvError, Overloaded
from tests.support.client.scripted_network import ScriptedSocket, response
from tests.support.fakes.scripted_transport import RECORD, WRITTEN
from tests.support.virtual_time import now


@dataclass
class Node:
    """Takes `work_s` for a request, and no time for a probe. Before `frozen_until` it responds to neither."""

    name: str  # a hexadecimal digit
    work_s: float = 0.001
    frozen_until: float = 0.0
    error: KvError | None = None
    proxy_id: str = ""  # the X-Request-Id that a proxy sets
    requests: list[bytes] = field(default_factory=list)

    def respond(self, head):
        """The time of the response, and its bytes."""
        given_id = re.search(r"X-Request-Id: (\S+)", head.decode())
        request_id = self.proxy_id or (given_id[1] if given_id else f"{self.name * 12}-1")
        headers = [f"X-Request-Id: {request_id}", "Content-Type: application/json", f"KV-Node: {self.name};process=1"]

        begins = max(now(), self.frozen_until)
        if b"/livez" in head:
            return begins, response(b"", *headers)
        if b"/v1/auth/token" in head:
            return begins + self.work_s, response(b'{"token": "t", "user": "u", "expires_seconds": 900}', *headers)
        if b"/v1/sessions" in head:
            return begins, response(b'{"session": 5}', *headers)

        self.requests.append(head)
        error = self.error
        work_s = self.work_s
        timeout_s = int(re.search(rb"timeout_ms=(\d+)", head)[1]) / 1000
        if head.startswith(b"PUT") and work_s > timeout_s:
            error = Overloaded("the upload was too slow")
            work_s = timeout_s

        if error:
            return begins + work_s, response(json.dumps(error.to_problem()).encode(), *headers, status=error.status)
        if b"/v1/auth/" in head:
            return begins + work_s, response(b'{"auth_revision": 3}', *headers)
        if b"/keepalive" in head:
            return begins + work_s, response(b'{"leases": [], "gone": []}', *headers)
        if b"/v1/streams/" in head:
            return begins + work_s, response(b'{"events": [], "offset": "0"}', *headers)
        return begins + work_s, response((WRITTEN if head.startswith(b"PUT") else RECORD).body, *headers)


class NodeSocket(ScriptedSocket):
    def write(self, data):
        if data.startswith((b"GET", b"PUT", b"POST")):
            moment, reply = self.address.respond(data)
            asyncio.get_running_loop().call_at(moment, lambda: self.closed or self._protocol.data_received(reply))


class Network:
    """Each node is a host. The host "balancer" passes connections to them in turn."""

    def __init__(self, **options):
        self.nodes = {name: Node(name, **options) for name in "abc"}
        self.dials = 0
        self.turns = itertools.cycle(self.nodes.values())
        asyncio.get_running_loop().network = self

    def set_all(self, **options):
        for node in self.nodes.values():
            vars(node).update(options)

    def request_count(self):
        return sum(len(node.requests) for node in self.nodes.values())

    async def dial(self, _loop, new_protocol, host, _port):
        self.dials += 1
        protocol = new_protocol()
        socket = NodeSocket(protocol, self.nodes.get(host) or next(self.turns))
        protocol.connection_made(socket)
        return socket, protocol


def client(endpoints, **options):
    return AsyncClient(endpoints, pacing=Pacing(now, uniform=max), discover=False, **options)
