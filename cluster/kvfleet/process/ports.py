"""The TCP ports of this host: which are free, and which have connections."""

import errno
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvcluster.topology import free_ports
from kvfleet import limits
from kvstore.errors import LocalError

_TCP_STATE_ESTABLISHED: Final = "01"
_TCP_STATE_LISTEN: Final = "0A"
_PORT_MAX: Final = 65_535


class PortInUse(LocalError):
    """The port that an instance needs is held by another process."""


def choose(wanted: int, exact: bool, previous: int, is_usable: Callable[[int], bool]) -> int:
    """Choose the port for a new process. Raises PortInUse.

    With `exact`, the port must be `wanted`. Otherwise the instance's `previous` port is preferred, and then the first
    usable port from `wanted` upwards. If `wanted` is 0 and `previous` is not usable, a random port outside the kernel's
    ephemeral range is chosen.
    """
    if wanted and exact:
        if not is_usable(wanted):
            raise PortInUse(f"port {wanted} is in use")
        return wanted
    if previous and is_usable(previous):
        return previous

    for offset in range(limits.FLEET_PORTS_TRIED_MAX):
        port = min(wanted + offset, _PORT_MAX) if wanted else free_ports(1)[0]
        if is_usable(port):
            return port
    raise PortInUse(f"every port from {wanted} upwards is in use")


def is_free(port: int, address: str = "0.0.0.0") -> bool:
    """Whether a server could bind `port` at `address`."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            return error.errno != errno.EADDRINUSE  # the service may have privileges that the agent lacks
    return True


def is_listening(port: int) -> bool:
    """Whether a process listens at a port, on any address."""
    return _count_sockets(port, _TCP_STATE_LISTEN) > 0


def connection_count(port: int) -> int:
    """The number of connections to a port of this host."""
    return _count_sockets(port, _TCP_STATE_ESTABLISHED)


def _count_sockets(port: int, state: str) -> int:
    # A line of /proc/net/tcp begins with its number, the local address and port, the remote ones, and the state.
    local = re.compile(rf"^\s*\d+: [0-9A-F]+:{port:04X} \S+ {state} ", re.MULTILINE)
    count = 0
    for table in ("tcp", "tcp6"):
        with suppress(OSError):  # tcp6 is missing without IPv6
            count += len(local.findall(Path("/proc/net", table).read_text()))
    return count
