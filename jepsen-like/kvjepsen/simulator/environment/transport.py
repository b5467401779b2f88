"""The transport of the Python client, for requests to the HTTP servers of simulated nodes."""

import asyncio
import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlsplit

from kvjepsen.run.access import Access
from kvjepsen.simulator.environment.protocols import ProtocolHosts, read_head
from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import Broken, NotSent, Reply, Request, TimedOut


def urls_of(nodes: Iterable[str]) -> dict[str, str]:
    """The endpoint of each simulated node, by name."""
    return {name: f"http://{name}:80" for name in nodes}


@contextmanager
def _as_failed_attempt() -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise TimedOut from error
    except (OSError, EOFError) as error:
        raise Broken from error


class _Stream:
    """The body of a response, which has a length or comes in chunks."""

    def __init__(self, head: Reply, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, idle_s: float) -> None:
        self.status = head.status
        self.headers = head.headers
        self._reader = reader
        self._writer = writer
        self._idle_s = idle_s
        self._unread_bytes = int(head.headers.get("Content-Length", 0))

    async def read(self) -> bytes:
        with _as_failed_attempt():
            async with asyncio.timeout(self._idle_s):
                if "Transfer-Encoding" in self.headers:
                    size = int(await self._reader.readuntil(b"\r\n"), 16)
                    return (await self._reader.readexactly(size + len(b"\r\n")))[:size]

                body = await self._reader.readexactly(self._unread_bytes)
                self._unread_bytes = 0
                return body

    def close(self) -> None:
        self._writer.close()


class SimTransport:
    """Implements `kvstore.client.transport.Transport`, with a connection for each request."""

    def __init__(self, hosts: ProtocolHosts) -> None:
        self._hosts = hosts

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        body = b""
        with _as_failed_attempt():
            async with asyncio.timeout(total_s):
                with closing(await self.open(endpoint, request, begin_s=total_s, idle_s=idle_s)) as stream:
                    while chunk := await stream.read():
                        body += chunk
        return Reply(stream.status, stream.headers, body)

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> _Stream:
        node = str(urlsplit(endpoint).hostname)
        try:
            reader, writer = self._hosts.open_streams(node, "v1")
        except ConnectionRefusedError as error:
            raise NotSent from error

        body = request.body or b""
        headers = {"Host": node, "Content-Length": len(body), **request.headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"{request.method} {request.path}?{request.query} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        try:
            with _as_failed_attempt():
                async with asyncio.timeout(begin_s):
                    return _Stream(await read_head(reader), reader, writer, idle_s)
        except BaseException:
            writer.transport.abort()
            raise

    async def close(self) -> None:
        """There is no pool to close."""


class SimAccess(Access):
    """Gives a workload of real runs its clients of a simulated cluster. `rng` draws the pauses between retries."""

    def __init__(self, hosts: ProtocolHosts, rng: random.Random) -> None:
        self._transport = SimTransport(hosts)
        self._pacing = Pacing(hosts.cluster.loop.time, uniform=rng.uniform)

    def client(self, endpoints: Sequence[str], **options: Any) -> AsyncClient:
        return super().client(endpoints, transport=self._transport, pacing=self._pacing, **options)
