"""The file descriptors that client connections may use: one budget for all protocols of a process.

The kernel gives each new file the lowest free number. So a connection's descriptor shows how many are in use, by
connections, handshakes and files together, and no count is needed: the highest numbers are never left to a client.

    0 ... connections that are served | connections that are being refused | journal, snapshots, peers ... limit
"""

import asyncio
import resource
import socket
import sys
from typing import Final

# The descriptors that client connections leave for the journal, snapshots and peers.
OPEN_FILES_RESERVED: Final = 128
# Those that they leave for refusing further clients.
OPEN_FILES_FOR_REFUSALS: Final = 64
# Below this limit on open files, both reserves shrink in proportion.
OPEN_FILES_FULL_RESERVE_MIN: Final = 512


def current_limit() -> int:
    """The soft limit. It is read each time, because `prlimit` can change it while the process runs."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def may_serve(transport: asyncio.BaseTransport) -> bool:
    """Whether a client connection is within the budget."""
    return _has_spare_descriptors(transport.get_extra_info("socket"), OPEN_FILES_RESERVED + OPEN_FILES_FOR_REFUSALS)


def may_hold(transport: asyncio.BaseTransport) -> bool:
    """Whether a client connection may stay open at least for a TLS handshake and a refusal."""
    return may_accept(transport.get_extra_info("socket"))


def may_accept(client: socket.socket | None) -> bool:
    """`may_hold` for a socket that has no transport yet."""
    return _has_spare_descriptors(client, OPEN_FILES_RESERVED)


def _has_spare_descriptors(sock: socket.socket | None, descriptors: int) -> bool:
    """Whether so many descriptors lie above that of `sock`. Under a very low limit, proportionally fewer do."""
    if sock is None:
        return True
    limit = current_limit()
    return int(sock.fileno()) < limit - min(descriptors, descriptors * limit // OPEN_FILES_FULL_RESERVE_MIN)
