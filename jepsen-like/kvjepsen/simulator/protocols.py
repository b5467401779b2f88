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
        host, address = self.running[process.loop], (process.name, 80)
        members = Members(node.consensus if isinstance(node, Replica) else node.engine, "cluster", int)
        host.apis["v1"] = HttpServer(node, Metrics(), listen=address, gate=host.gate)
        host.apis["v3"] = EtcdServer(node, Metrics(), members=members, listen=address, gate=host.gate)
        for server in host.apis.values():
            server.listener.listens_elsewhere(address)
            process.tasks.start(server.start())
        return redis_address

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
        host, api = self._accepting_host(node), target.split("/")[1]
        if host is None or not host.apis[api].listener.started:
            return None
        fields = {"Host": node, "Content-Length": len(body), **(headers or {})}
        lines = "".join(f"{field}: {value}\r\n" for field, value in fields.items())
        response, reply = asyncio.StreamReader(), None
        socket = self._open_socket(host, host.apis[api].listener, ("client", 1))
        socket.attach(asyncio.StreamReaderProtocol(response))
        socket.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        with closing(socket), suppress(OSError, EOFError):  # a TimeoutError is an OSError
            async with asyncio.timeout(timeout_s):
                status, *head = (await response.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
                empty = Reply(int(status.split()[1]), CIMultiDict(line.partition(": ")[::2] for line in head), b"")
                if "Transfer-Encoding" not in empty.headers:
                    return empty._replace(body=await response.readexactly(int(empty.headers.get("Content-Length", 0))))
                reply = empty
                while size := int(await response.readuntil(b"\r\n"), 16):
                    reply = reply._replace(body=reply.body + (await response.readexactly(size + 2))[:-2])
        return reply
