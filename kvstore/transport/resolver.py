"""Name lookups and TCP connections for peers, such that trouble with one name or address delays no other.

`getaddrinfo` cannot be cancelled, and the event loop has only a few threads for it. So each name gets a thread of its
own, for one lookup at a time. A lookup outlives the attempt that began it, and a later attempt uses its result.
"""

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from aiohappyeyeballs import AddrInfoType, start_connection

from kvstore import limits

# How long an attempt to connect waits for the lookup of a name.
PEER_LOOKUP_S_MAX: Final = 1.0
# The same, if it has the result of an earlier lookup.
PEER_REFRESH_S_MAX: Final = 0.1
# The delay before the host's next address is tried as well.
PEER_NEXT_ADDRESS_S: Final = 0.25

ProtocolFactory = Callable[[], asyncio.Protocol]


class Connector(Protocol):
    """Opens connections to one host and port."""

    async def resolve(self) -> float:
        """Looks the host up, and returns the seconds that `connect` may take. Raises OSError."""

    async def connect(self, factory: ProtocolFactory) -> None:
        """Connects a protocol of `factory`. Raises OSError. If it is cancelled, no protocol has been created."""


class _Placeholder(asyncio.Protocol):
    """The protocol of a connection until `create_connection` has returned.

    When that call is cancelled, uvloop may call `connection_made` and never `connection_lost`. The real protocol would
    then wait forever for the end of a connection that is closed.
    """

    def __init__(self) -> None:
        self._received = b""

    def data_received(self, data: bytes) -> None:
        self._received += data

    def hand_over(self, transport: asyncio.Transport, factory: ProtocolFactory) -> None:
        """Give the connection to a protocol of `factory`. Raises OSError."""
        if transport.is_closing():
            raise ConnectionResetError("the other side closed the connection at once")
        try:
            protocol = factory()
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
            if self._received:
                protocol.data_received(self._received)
        except Exception:
            transport.abort()
            raise


class DirectConnector:
    """For a host that needs no lookup."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port

    async def resolve(self) -> float:
        """See Connector."""
        return limits.PEER_DIAL_S_MAX

    async def connect(self, factory: ProtocolFactory) -> None:
        """See Connector."""
        loop = asyncio.get_running_loop()
        transport, placeholder = await loop.create_connection(_Placeholder, self._host, self._port)
        placeholder.hand_over(transport, factory)


class NameConnector:
    """For a host name. While the name servers are slow or fail, the addresses of the last lookup stay in use."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._addresses: list[AddrInfoType] = []
        self._problem = "no response from the name servers"
        self._lookup: asyncio.Event | None = None  # while one runs; set at its end

    async def resolve(self) -> float:
        """See Connector."""
        if self._lookup is None:
            self._lookup = asyncio.Event()
            threading.Thread(
                target=self._look_up, args=(asyncio.get_running_loop(),), name=f"lookup {self._host}", daemon=True
            ).start()

        with suppress(TimeoutError):
            async with asyncio.timeout(PEER_REFRESH_S_MAX if self._addresses else PEER_LOOKUP_S_MAX):
                await self._lookup.wait()
        if not self._addresses:
            raise OSError(f"cannot look up {self._host}: {self._problem}")
        return limits.PEER_DIAL_S_MAX + PEER_NEXT_ADDRESS_S * (len(self._addresses) - 1)

    async def connect(self, factory: ProtocolFactory) -> None:
        """See Connector. The first address that accepts is used, with IPv6 and IPv4 tried in turn (RFC 8305)."""
        sock = await start_connection(self._addresses, happy_eyeballs_delay=PEER_NEXT_ADDRESS_S)
        transport, placeholder = await asyncio.get_running_loop().create_connection(_Placeholder, sock=sock)
        placeholder.hand_over(transport, factory)

    def _look_up(self, loop: asyncio.AbstractEventLoop) -> None:
        """Runs in the lookup's thread."""
        result: list[Any] | Exception
        try:
            result = socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            result = error
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._finished, result)

    def _finished(self, result: list[Any] | Exception) -> None:
        if isinstance(result, list):
            self._addresses = result
        else:
            self._problem = str(result)
            if isinstance(result, socket.gaierror) and result.errno == socket.EAI_NONAME:
                self._addresses = []  # the name servers work, and say that the name does not exist

        if self._lookup is not None:
            self._lookup.set()
            self._lookup = None


def connector_for(host: str, port: int) -> Connector:
    """The connector for an IP address or a host name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return NameConnector(host, port)
    return DirectConnector(host, port)
