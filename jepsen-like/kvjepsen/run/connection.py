"""Plain HTTP/1.1 over one connection, with no hidden retries. For measurements and race tests."""

import asyncio
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from kvcluster.topology import HOST

_NO_HEADERS: Mapping[str, str] = {}


class HttpResponse(NamedTuple):
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


class Connection:
    """An HTTP connection to one node, for one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, port: int) -> Connection:
        """Connect to a local port. Raises OSError."""
        return cls(*await asyncio.open_connection(HOST, port))

    async def request(
        self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] = _NO_HEADERS
    ) -> HttpResponse:
        """Send a request and return its response. Raises OSError or EOFError if the connection closes first."""
        self.send(method, target, body, headers)
        return await self.read_response()

    def send(self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] = _NO_HEADERS) -> None:
        """Send a request."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        head = f"{method} {target} HTTP/1.1\r\nHost: {HOST}\r\n{lines}Content-Length: {len(body)}\r\n\r\n"
        self._writer.write(head.encode() + body)

    async def read_response(self) -> HttpResponse:
        """Read the next response."""
        head = await self._reader.readuntil(b"\r\n\r\n")
        status_line, *header_lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
        headers = {}
        for line in header_lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()

        body = await self._reader.readexactly(int(headers.get("content-length", "0")))
        return HttpResponse(int(status_line.split()[1]), headers, body)

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()
