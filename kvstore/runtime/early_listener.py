"""A listening socket that is opened before the server's modules and data are loaded.

A gRPC client whose connection is refused waits longer before each new attempt, up to two minutes. One that connects to
this socket waits in its backlog instead, and is served as soon as the node has started.
"""

import socket

from kvstore import limits


def listen_early(host: str, port: int) -> socket.socket | None:
    """The socket; None if the host has several addresses, or on an error, which the server reports when it listens."""
    try:
        addresses = {
            (family, address) for family, *_, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        }
        if len(addresses) != 1:
            return None
        family, address = addresses.pop()
        return socket.create_server(address, family=family, backlog=limits.HTTP_BACKLOG_CONNECTIONS)
    except OSError, ValueError:
        return None
