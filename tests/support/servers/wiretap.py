"""The network between clients and simulated nodes, which records HTTP requests and can lose responses."""

import asyncio
import re

_REQUEST_LINE = re.compile(rb"[A-Z]+ /\S* HTTP/1\.1\r\n")


class Wiretap:
    """Wraps the `dial` of `network`. `requests` has the text of each request that was sent.

    `on_response(request, socket)` is called when data for a client arrives. If it returns False, the data is lost.
    `on_request(data, socket)` does the same for the data that a client sends.
    """

    def __init__(self, network):
        self._network = network
        self.requests = []
        self.on_request = lambda _data, _socket: True
        self.on_response = lambda _request, _socket: True

    async def dial(self, loop, new_protocol, host, port):
        socket, connection = await self._network.dial(loop, lambda: _Connection(self, new_protocol()), host, port)
        return socket, connection.client


class _Connection(asyncio.Protocol):
    def __init__(self, wiretap, client):
        self._wiretap = wiretap
        self._request = ""
        self.client = client

    def connection_made(self, transport):
        self._socket = transport
        self._write = transport.write
        transport.write = self._record_and_write
        self.client.connection_made(transport)

    def _record_and_write(self, data):
        if _REQUEST_LINE.match(data):
            self._request = bytes(data).decode(errors="replace")
            self._wiretap.requests.append(self._request)
        if self._wiretap.on_request(bytes(data), self._socket):
            self._write(data)

    def data_received(self, data):
        if self._wiretap.on_response(self._request, self._socket):
            self.client.data_received(data)

    def eof_received(self):
        return self.client.eof_received()

    def connection_lost(self, exc):
        self.client.connection_lost(exc)
