"""Counts the calls and requests of each simulated client, and slows down its requests or its name lookups."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final
from unittest import mock

from kvstore.client import AsyncClient
from kvstore.client._http.connection import Connection
from kvstore.client._http.dialer import Dialer
from kvstore.client._http.pool import HttpTransport
from kvstore.client._retry.failover import Failover
from kvstore.testing import SimLoop

DIALING: Final = ContextVar("the activity whose client dials", default="")

_FIRST_LOOKUP_S: Final = 0.6  # no address is known yet, so a client can only wait
_LOOKUP_S: Final = 6.0


class Traffic:
    """`calls` and `requests` are by activity. Probes and discovery do not count as requests.

    A busy node serves small requests first. So probes and keepalives do not queue for `queue_s`.
    """

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        self.queue_s = 0.0
        self.slow_lookups = False
        self._resolved: set[tuple[str, str]] = set()
        self._names: dict[int, str] = {}  # by the id of a part of the client

    def add(self, name: str, client: AsyncClient) -> None:
        """Other clients are not affected. The connections of a client are known by the buffer that they share."""
        transport = client._transport
        while not isinstance(transport, HttpTransport):
            transport = transport._transport
        self._names[id(transport._buffer)] = name
        self._names[id(client._failover)] = name

    def _name_of(self, part: object) -> str:
        return self._names.get(id(part), "")

    @contextmanager
    def intercepted(self, loop: SimLoop) -> Iterator[None]:
        """Applies to the clients on `loop` in the block."""
        run = Failover.run
        exchange = Connection.exchange
        dial = Dialer.dial
        getaddrinfo = loop.getaddrinfo

        def counted_run(failover, *arguments):
            self.calls[self._name_of(failover)] += 1
            return run(failover, *arguments)

        async def counted_exchange(connection, request, *arguments, **options):
            name = self._name_of(connection._buffer)
            self.requests[name] += request.path not in ("/livez", "/v1/cluster")
            if self.queue_s and name and not request.urgent:
                at_node = connection._transport.other
                at_node.pause_reading()
                loop.call_later(self.queue_s, at_node.resume_reading)
            await exchange(connection, request, *arguments, **options)

        def named_dial(dialer, context, buffer, within_s, **options):
            DIALING.set(self._name_of(buffer))
            return dial(dialer, context, buffer, within_s, **options)

        def named_refresh(transport, now, refresh=HttpTransport._keep_addresses_fresh):
            DIALING.set(self._name_of(transport._buffer))
            refresh(transport, now)

        async def slow_getaddrinfo(host, port, **wanted):
            lookup = DIALING.get(), host
            if self.slow_lookups and DIALING.get():
                await asyncio.sleep(_LOOKUP_S if lookup in self._resolved else _FIRST_LOOKUP_S)
            self._resolved.add(lookup)
            return await getaddrinfo(host, port, **wanted)

        with (
            mock.patch.object(Failover, "run", counted_run),
            mock.patch.object(Connection, "exchange", counted_exchange),
            mock.patch.object(Dialer, "dial", named_dial),
            mock.patch.object(HttpTransport, "_keep_addresses_fresh", named_refresh),
            mock.patch.object(loop, "getaddrinfo", slow_getaddrinfo),
        ):
            yield
