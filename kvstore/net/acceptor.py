"""Listening sockets that accept connections in batches.

uvloop's own server accepts one connection in each turn of the event loop. A busy node has only some dozen turns in a
second, so new clients, health probes among them, would time out in the kernel's queue.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

_BATCH_CONNECTIONS_MAX: Final = 64
_RETRY_S: Final = 0.1


async def listen_at(host: str, port: int, backlog: int) -> list[socket.socket]:
    """A listening socket for each address of `host` that this machine has. Raises OSError."""
    try:
        flags = socket.AI_PASSIVE | socket.AI_NUMERICHOST
        resolved = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=flags)
    except socket.gaierror:  # only a name needs the resolver, and a thread for it
        loop = asyncio.get_running_loop()
        resolved = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)

    sockets: list[socket.socket] = []
    unavailable = OSError(f"{host!r} has no address")
    with ExitStack() as opened:
        for family, *_, address in dict.fromkeys(resolved):
            try:
                sockets.append(opened.enter_context(socket.create_server(address, family=family, backlog=backlog)))
            except OSError as error:
                if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    raise
                unavailable = error  # "localhost" may resolve to ::1 although IPv6 is off
        if not sockets:
            raise unavailable
        opened.pop_all()  # they are closed only after an error
    return sockets


class Acceptor:
    """Takes over `listening`, and calls `on_connection` with the socket and the IP address of each new client."""

    def __init__(self, listening: socket.socket, on_connection: Callable[[socket.socket, str], None]) -> None:
        self._socket = listening
        self._on_connection = on_connection
        self._loop = asyncio.get_running_loop()
        self._retry: asyncio.TimerHandle | None = None
        listening.setblocking(False)
        self._start()

    def _start(self) -> None:
        self._loop.add_reader(self._socket.fileno(), self._accept_batch)

    def _accept_batch(self) -> None:
        for _ in range(_BATCH_CONNECTIONS_MAX):
            try:
                client, peer = self._socket.accept()
            except BlockingIOError:
                return
            except ConnectionAbortedError:
                continue
            except OSError:
                # Descriptors or memory have run out. The socket stays readable, so the loop would spin.
                self._loop.remove_reader(self._socket.fileno())
                self._retry = self._loop.call_later(_RETRY_S, self._start)
                return

            client.setblocking(False)
            # On macOS, a connection that was reset already takes no option, and may have no address.
            with suppress(OSError):
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._on_connection(client, peer[0] if peer else "")

    def close(self) -> None:
        """Stop listening."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
