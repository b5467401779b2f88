"""A dial is interrupted at each turn of the event loop. No connection may be left that is neither open nor closed."""

import asyncio

import pytest

from kvstore.transport.peer_tls import PeerTls
from kvstore.transport.resolver import DirectConnector, NameConnector
from tests.support.long_cases import long_except
from tests.support.security.pki import Pki
from tests.support.store.peers import Node, at_each_turn, started


class InterruptedConnector:
    """Calls `interrupt` in the `turn`-th turn of the event loop after its first `connect` has begun."""

    def __init__(self, connector, turn, interrupt):
        self.resolve = connector.resolve
        self._connector = connector
        self._turns_left = turn
        self._interrupt = interrupt
        self._has_begun = False
        self._timeout = None

    async def connect(self, factory):
        if not self._has_begun:
            self._has_begun = True
            asyncio.get_running_loop().call_soon(self._count_turn)
        async with asyncio.timeout(None) as self._timeout:
            try:
                await self._connector.connect(factory)
            finally:
                self._timeout = None

    def _count_turn(self):
        self._turns_left -= 1
        if self._turns_left:
            asyncio.get_running_loop().call_soon(self._count_turn)
        else:
            self._interrupt()

    def time_out(self):
        if self._timeout is not None:
            self._timeout.reschedule(0)


async def interrupt_dial(cause, turn, connector_type, tls):
    """Returns whether the interruption came only after the handshake."""
    a = Node("a", tls=tls.get("a"), connector=lambda *_: connector)
    b = Node("b", tls=tls.get("b"))
    was_connected = asyncio.get_running_loop().create_future()

    def interrupt():
        was_connected.set_result(a.transport.peer("b") is not None)
        if cause == "timeout":
            connector.time_out()
        elif cause == "peer dropped":
            a.transport.drop_peer("b")
            a.transport.add_peer("b", b.address)

    async with started(a, b):
        connector = InterruptedConnector(connector_type(*b.address), turn, interrupt)
        b.transport.add_peer("a", a.address)
        a.transport.add_peer("b", b.address)
        await was_connected

        if cause == "dialer closes":
            await a.transport.close()
        elif cause == "acceptor closes":
            await b.transport.close()
        else:
            await a.events.until("connected", "b")
    return was_connected.result()


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("pki"))


@pytest.mark.parametrize("secure", long_except([False, True], [False]), ids=["plain", "TLS"])
@pytest.mark.parametrize("connector_type", [DirectConnector, NameConnector])
@pytest.mark.parametrize("cause", ["timeout", "peer dropped", "dialer closes", "acceptor closes"])
def test_interrupted_dial_is_repeated_or_leaves_nothing_behind(cause, connector_type, secure, pki):
    tls = {name: PeerTls(pki.reloader(name)) for name in "ab" if secure}
    at_each_turn(lambda turn: interrupt_dial(cause, turn, connector_type, tls))
