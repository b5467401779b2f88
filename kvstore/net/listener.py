"""The listening socket of a node's protocol (HTTP, Redis, etcd) or an agent's API: TLS, connection limits, draining.

A connection calls `admit` from `connection_made` and `release` from `connection_lost`. To shut down, a server calls
`stop_accepting`, ends its connections in the way of its protocol while it awaits `drained`, and then calls `close`.

With workers, the listener of the main process gives each new socket to `divert`, and the listener of the process that
is chosen to serve it calls `adopt`.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Literal, Protocol, cast

import structlog

from kvstore import limits
from kvstore.net import descriptors
from kvstore.net.acceptor import Acceptor, listen_at
from kvstore.tls.listener import TlsListener
from kvstore.tls.reloader import CertificateReloader
from kvstore.util.tasks import Tasks

log = structlog.get_logger()

_SWEEP_S: Final = 0.25
_WARN_EVERY_S: Final = 60.0


class Refusals(Protocol):
    """The responses, in a server's own protocol, to connections that it does not serve."""

    def too_many_connections(self, detail: str) -> bytes:
        """For a connection beyond a limit, which `detail` names."""

    def not_tls(self) -> bytes:
        """For a client that sends plain text to a TLS port."""


class Listener:
    """Listens at `listen`, a host and a port (0 for a free one). With `tls` it accepts nothing but TLS."""

    def __init__(
        self,
        protocol: Literal["http", "redis", "etcd"],
        refusals: Refusals,
        listen: tuple[str, int],
        tls: CertificateReloader | None,
        per_address: int,
    ) -> None:
        self.per_address = per_address
        """How many connections one client address may have, so that no client takes them all."""
        self.divert: Callable[[socket.socket, str], None] | None = None
        """If set before `start`, takes over the socket of each new connection, with the client's address."""
        self._protocol = protocol
        self._refusals = refusals
        self._listen = listen
        self._tls = tls

        self._handshakes: TlsListener | None = None
        self._acceptors: list[Acceptor] = []
        self._accept: Callable[[], asyncio.BaseProtocol] | None = None
        self._address: tuple[str, int] | None = None

        self._passed = 0
        """Connections that workers serve."""
        self._adopting = Tasks("listener")
        self._adopted: dict[object, tuple[asyncio.BaseTransport, Callable[[], None]]] = {}
        """For each adopted connection that has an `on_closed`: its socket's transport, and that callback.

        The key is the transport that `admit` gets, which is another one with TLS.
        """
        self._sweep_timer: asyncio.TimerHandle | None = None

        self._open: dict[asyncio.Transport, str] = {}  # the admitted connections, with their clients' addresses
        self._of_address: Counter[str] = Counter()  # connections by address, including those of workers
        self._rejected: set[asyncio.Transport] = set()  # refused, and not closed yet
        self._none_open = asyncio.Event()
        self._warn_from_s = float("-inf")  # refusals before this time are not logged

    @property
    def connections(self) -> int:
        """How many admitted connections are open."""
        return len(self._open)

    @property
    def started(self) -> bool:
        """Whether `start` has succeeded."""
        return self._accept is not None

    @property
    def address(self) -> tuple[str, int]:
        """The host and the actual port. Raises RuntimeError before `start`."""
        if self._address is None:
            raise RuntimeError("the server has not been started")
        return self._address

    def listens_elsewhere(self, address: tuple[str, int]) -> None:
        """Another process listens at `address`: `start` opens no socket, and all connections come through `adopt`."""
        self._address = address

    async def start(self, accept: Callable[[], asyncio.BaseProtocol], listening: socket.socket | None = None) -> None:
        """Listens, or accepts on a socket that is `listening` already; `accept` makes the protocol of each connection.
        Raises OSError if the address cannot be bound.
        """
        if (tls := self._tls) is not None:
            context = tls.http2 if self._protocol == "etcd" else tls.clients
            self._handshakes = TlsListener(
                self._protocol, context, accept, tls.counts, self._refusals.not_tls, descriptors.may_hold
            )
            accept = self._handshakes  # it calls the original `accept` for the connections inside TLS
        if self._address is None:  # otherwise another process listens
            await self._open_socket(listening)
        self._accept = accept

    async def _open_socket(self, listening: socket.socket | None) -> None:
        backlog = limits.REDIS_BACKLOG_CONNECTIONS if self._protocol == "redis" else limits.HTTP_BACKLOG_CONNECTIONS
        if listening is None:
            sockets = await listen_at(*self._listen, backlog)
        else:
            sockets = [listening]
        self._address = sockets[0].getsockname()[:2]  # the host and the port; IPv6 has more fields
        self._acceptors = [Acceptor(sock, self._on_accepted) for sock in sockets]

    def _on_accepted(self, client: socket.socket, address: str) -> None:
        if not descriptors.may_accept(client):
            # Closed at once: a batch of these would otherwise use up the descriptors that the journal needs.
            with client, suppress(OSError):
                refusal = self._refusals.too_many_connections(self._report_open_files())
                if self._tls is None:
                    client.send(refusal)
        elif self.divert is None:
            self.adopt(client)
        else:
            self.divert(client, address)

    def new_protocol(self) -> asyncio.Protocol:
        """The protocol for a new connection. Call it only after `start`."""
        assert self._accept is not None
        return cast(asyncio.Protocol, self._accept())

    def adopt(self, client: socket.socket, on_closed: Callable[[], None] | None = None) -> None:
        """Serves a connection that was accepted here or elsewhere, and calls `on_closed` after its end."""
        self._adopting.start(self._adopt(client, on_closed))

    async def _adopt(self, client: socket.socket, on_closed: Callable[[], None] | None) -> None:
        loop = asyncio.get_running_loop()
        try:
            transport, protocol = await loop.connect_accepted_socket(self.new_protocol, client)
        except OSError:
            client.close()
            transport = None

        if on_closed is None:
            return
        if transport is None or transport.is_closing():
            on_closed()
            return

        # With TLS, the socket's protocol is the TLS layer, which in turn is the transport of the server's protocol.
        admitted_as = transport if self._tls is None else protocol
        self._adopted[admitted_as] = transport, on_closed
        if self._sweep_timer is None:
            self._sweep_timer = loop.call_later(_SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        """Finds the adopted connections that have ended without being admitted, as after a failed handshake."""
        ended = [key for key, (transport, _) in self._adopted.items() if transport.is_closing()]
        for key in ended:
            _, on_closed = self._adopted.pop(key)
            on_closed()

        self._sweep_timer = None
        if self._adopted:
            self._sweep_timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep)

    def _limit(self) -> int:
        return limits.REDIS_CONNECTIONS_MAX if self._protocol == "redis" else limits.HTTP_CONNECTIONS_MAX

    def has_room(self, address: str) -> bool:
        """Whether one more connection from `address` is within the limits."""
        return len(self._open) + self._passed < self._limit() and self._of_address[address] < self.per_address

    def count_passed(self, address: str, change: int) -> None:
        """A worker has got (1) or lost (-1) a connection, which counts against the limits."""
        self._passed += change
        self._count(address, change)

    def _count(self, address: str, change: int) -> None:
        self._of_address[address] += change
        if not self._of_address[address]:
            del self._of_address[address]

    def admit(self, transport: asyncio.Transport) -> bool:
        """Counts a new connection. Beyond a limit it takes the connection over, refuses it, and returns False."""
        address = client_address(transport)
        if len(self._open) + self._passed >= self._limit():
            detail = f"{self._limit()} connections are open already"
            self._warn_of_refusal(reason=detail, address=address)
        elif self._of_address[address] >= self.per_address:
            detail = f"{self.per_address} connections of this address are open already"
            self._warn_of_refusal(reason=detail, address=address)
        elif not descriptors.may_serve(transport):
            detail = self._report_open_files()
        else:
            self._open[transport] = address
            self._count(address, change=1)
            return True

        rejected = _Rejected(self._refusals.too_many_connections(detail), self._rejected)
        transport.set_protocol(rejected)
        rejected.connection_made(transport)
        return False

    def _report_open_files(self) -> str:
        """Warns in the log from time to time, and returns the reason for the client."""
        limit = descriptors.current_limit()
        self._warn_of_refusal(open_files_limit=limit, advice="raise it: ulimit -n, or LimitNOFILE of the systemd unit")
        return f"the limit of {limit} open files leaves no room for another connection"

    def _warn_of_refusal(self, **details: object) -> None:
        if (now_s := asyncio.get_running_loop().time()) >= self._warn_from_s:
            self._warn_from_s = now_s + _WARN_EVERY_S
            log.warning("connections_refused", protocol=self._protocol, **details)

    def release(self, transport: asyncio.Transport) -> None:
        """An admitted connection has ended."""
        address = self._open.pop(transport)
        self._count(address, change=-1)
        if transport in self._adopted:
            _, on_closed = self._adopted.pop(transport)
            on_closed()
        if not self._open:
            self._none_open.set()

    async def stop_accepting(self) -> None:
        """Closes the socket, and the connections that are still in their TLS handshake."""
        while self._acceptors:
            self._acceptors.pop().close()
        # These tasks are awaited. If one were cancelled, uvloop might call `connection_made` but not `connection_lost`.
        await self._adopting.wait()
        if self._handshakes is not None:
            await self._handshakes.close()

    async def drained(self, timeout_s: float) -> None:
        """Returns once no connection is open, or after `timeout_s`."""
        if self._open:
            self._none_open.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._none_open.wait(), timeout_s)

    async def close(self) -> None:
        """Aborts the connections that are left."""
        for transport in [*self._open, *self._rejected]:
            transport.abort()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        await asyncio.sleep(0)  # an aborted transport calls `connection_lost` in the next turn


def client_address(transport: asyncio.BaseTransport | None) -> str:
    """The IP address at the other end, without a port; empty if it is unknown."""
    peer = None if transport is None else transport.get_extra_info("peername")
    return str(peer[0]) if isinstance(peer, tuple) else ""


class _Rejected(asyncio.Protocol):
    """Sends `response`, and discards input for a moment: closing a socket with unread input resets the connection, and
    the client might never see the response. `lingering` holds the transports that are in that state.
    """

    def __init__(self, response: bytes, lingering: set[asyncio.Transport]) -> None:
        self._response = response
        self._lingering = lingering
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(self._response)
        if len(self._lingering) >= limits.HTTP_REFUSALS_MAX or not descriptors.may_hold(transport):
            self._transport.close()
            return

        self._lingering.add(self._transport)
        self._transport.write_eof()
        self._timer = asyncio.get_running_loop().call_later(limits.HTTP_REFUSAL_S_MAX, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._lingering.discard(self._transport)
        if self._timer is not None:
            self._timer.cancel()
