"""The HTTP and etcd servers of each simulated node, and single requests to them."""

import asyncio
from collections.abc import Mapping
from contextlib import closing, suppress

from multidict import CIMultiDict

from kvjepsen.simulator.redis.hosts import RedisHosts
from kvstore.client.transport import Reply
from kvstore.etcd.members import Members
from kvstore.etcd.server import EtcdServer
from kvstore.http.server import HttpServer
from kvstore.telemetry.metrics import Metrics
from kvstore.testing.cluster import SimNode, SimProcess
from kvstore.workers.replica import Replica


class ProtocolHosts(RedisHosts):
    """Gives every process of a cluster the servers of all three protocols."""

    def start(self, process: SimProcess, node: SimNode | Replica) -> str:
        redis_address = super().start(process, node)
        host = self.running[process.loop]
        address = (process.name, 80)
        members = Members(node.consensus if isinstance(node, Replica) else node.engine, "cluster", int)
        host.apis["v1"] = HttpServer(node, Metrics(), listen=address, gate=host.gate)
        host.apis["v3"] = EtcdServer(node, Metrics(), members=members, listen=address, gate=host.gate)

        for server in host.apis.values():
            server.listener.listens_elsewhere(address)
            process.tasks.start(server.start())
        return redis_address

    def open_streams(self, node: str, api: str | None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the server of `api`, which is "v1" or "v3", or None for Redis. Raises ConnectionRefusedError."""
        host = self._accepting_host(node)
        if host is None or not (listener := (host.apis[api] if api else host.server).listener).started:
            raise ConnectionRefusedError(f"{node} does not listen")

        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        socket = self._open_socket(host, listener, (f"client-{len(host.sockets)}", 1))
        socket.attach(protocol)
        return reader, asyncio.StreamWriter(socket, protocol, reader, self.cluster.loop)

    async def http(
        self,
        node: str,
        method: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        timeout_s: float | None = None,
    ) -> Reply | None:
        """The response of the HTTP API, or of etcd's gateway, or None. A stream is cut off after `timeout_s`."""
        host = self._accepting_host(node)
        api = target.split("/")[1]
        if host is None or not host.apis[api].listener.started:
            return None

        fields = {"Host": node, "Content-Length": len(body), **(headers or {})}
        lines = "".join(f"{field}: {value}\r\n" for field, value in fields.items())
        response = asyncio.StreamReader()
        socket = self._open_socket(host, host.apis[api].listener, ("client", 1))
        socket.attach(asyncio.StreamReaderProtocol(response))
        socket.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)

        reply = None
        with closing(socket), suppress(OSError, EOFError):  # a TimeoutError is an OSError
            async with asyncio.timeout(timeout_s):
                head = await read_head(response)
                if "Transfer-Encoding" not in head.headers:
                    return head._replace(body=await response.readexactly(int(head.headers.get("Content-Length", 0))))

                reply = head
                while chunk_bytes := int(await response.readuntil(b"\r\n"), 16):
                    chunk = await response.readexactly(chunk_bytes + len(b"\r\n"))
                    reply = reply._replace(body=reply.body + chunk[:chunk_bytes])
        return reply


async def read_head(response: asyncio.StreamReader) -> Reply:
    """Read the status and the headers, and return them as a reply without a body."""
    head = await response.readuntil(b"\r\n\r\n")
    status_line, *header_lines = head.decode().removesuffix("\r\n\r\n").split("\r\n")

    headers: CIMultiDict[str] = CIMultiDict()
    for line in header_lines:
        name, _, value = line.partition(": ")
        headers.add(name, value)
    return Reply(int(status_line.split()[1]), headers, b"")
