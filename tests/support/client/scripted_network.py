"""A network on which the test plays the servers, byte by byte."""

import asyncio

from tests.support.virtual_time import settle


def response(body=b"", *headers, status=200):
    """A complete HTTP response."""
    return "\r\n".join([f"HTTP/1.1 {status} -", f"Content-Length: {len(body)}", *headers, "", ""]).encode() + body


class ScriptedSocket(asyncio.Transport):
    """A client's connection to `address`. `sent` is all that it has written."""

    def __init__(self, protocol, address):
        super().__init__()
        self.address = address
        self.sent = b""
        self.closed = False
        self.paused = False
        self._protocol = protocol

    async def deliver(self, data):
        self._protocol.data_received(data)
        await settle()

    async def disconnect(self, error=None):
        self._protocol.connection_lost(error)
        await settle()

    def write(self, data):
        self.sent += data

    def is_closing(self):
        return self.closed

    def abort(self):
        self.closed = True

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False


class ScriptedNetwork:
    """Becomes the network of the running loop. Connecting takes `connect_s`, and then raises `error` if it is set."""

    def __init__(self):
        self.sockets = []
        self.connect_s = 0
        self.error = None
        asyncio.get_running_loop().network = self

    async def dial(self, _loop, new_protocol, host, port):
        await asyncio.sleep(self.connect_s)
        if self.error:
            raise self.error

        protocol = new_protocol()
        socket = ScriptedSocket(protocol, (host, port))
        self.sockets.append(socket)
        protocol.connection_made(socket)
        return socket, protocol
