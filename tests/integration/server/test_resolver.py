"""Peers connect by name although other lookups hang, lookups are slow, or one of the name's addresses is dead."""

import socket
import threading
from collections import Counter
from unittest.mock import Mock

import pytest

from kvstore import limits
from kvstore.transport.interfaces import Peer
from kvstore.transport.peers import PeerTransport
from kvstore.transport.resolver import NameConnector
from tests.support.steady import eventually


class FakeResolver:
    """Replaces `getaddrinfo`.

    Names under `.test` resolve to `addresses`. Lookups of the names in `hanging` block until `released` is set.
    """

    def __init__(self):
        self.addresses = ["127.0.0.1"]
        self.hanging = set()
        self.error = None
        self.released = threading.Event()
        self.lookups = Counter()
        self._getaddrinfo = socket.getaddrinfo

    def __call__(self, host, port, *arguments, **options):
        if not host.endswith(".test"):
            return self._getaddrinfo(host, port, *arguments, **options)
        self.lookups[host] += 1
        if host in self.hanging:
            self.released.wait()
        if self.error is not None:
            raise socket.gaierror(self.error, "lookup failed")
        return [info for each in self.addresses for info in self._getaddrinfo(each, port, *arguments, **options)]


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", server := FakeResolver())
    monkeypatch.setattr("kvstore.transport.resolver.PEER_LOOKUP_S_MAX", 0.01)
    monkeypatch.setattr(limits, "PEER_REDIAL_S_MAX", 0.02)
    yield server
    server.released.set()


@pytest.fixture
async def pair():
    """The transport of `a`, and the port of `b`."""
    transports = [
        PeerTransport(
            hello=Peer(name, identity=name, incarnation=1, http=""),
            cluster_id="c1",
            events=Mock(),
            authorize=lambda _peer: None,
            admits_unknown=lambda _peer: True,
            listen=("127.0.0.1", 0),
        )
        for name in "ab"
    ]
    for transport in transports:
        await transport.start()
    yield transports[0], transports[1].address[1]
    for transport in transports:
        await transport.close()


def failed_dials(transport, name):
    return transport._registry.log._counts["peer_dial_failed", name]


async def test_hanging_lookups_do_not_delay_another_name(dns, pair):
    transport, port = pair
    dns.hanging = {f"dead{number}.test" for number in range(40)}  # more than any pool has threads
    for number, host in enumerate(dns.hanging):
        transport.add_peer(f"dead{number}", (host, port))
    await eventually(lambda: failed_dials(transport, "dead0") >= 3)

    transport.add_peer("b", ("b.test", port))
    await eventually(lambda: transport.peer("b"))

    assert {dns.lookups[host] for host in dns.hanging} == {1}


async def test_slow_lookup_result_is_used_by_a_later_attempt(dns, pair):
    transport, port = pair
    dns.hanging = {"b.test"}
    transport.add_peer("b", ("b.test", port))
    await eventually(lambda: failed_dials(transport, "b") >= 2)

    first = dns.released
    dns.released = threading.Event()  # later lookups hang again
    first.set()
    await eventually(lambda: transport.peer("b"))


async def test_a_hanging_name_does_not_hide_another_address_of_the_peer(dns, pair):
    transport, port = pair
    dns.hanging = {"b.test"}
    transport.add_peer("b", ("b.test", port), ("127.0.0.1", port))
    await eventually(lambda: transport.peer("b"))


async def test_the_next_address_is_tried_while_the_first_drops_packets(dns, pair):
    transport, port = pair
    dns.addresses = ["127.0.0.2", "127.0.0.1"]
    # Linux drops further attempts while the backlog of a listening socket is full.
    with socket.create_server(("127.0.0.2", port), backlog=0), socket.create_connection(("127.0.0.2", port)):
        transport.add_peer("b", ("b.test", port))
        await eventually(lambda: transport.peer("b"))


async def test_addresses_survive_dns_failures_but_not_removal_of_the_name(dns, monkeypatch):
    for name in ("PEER_LOOKUP_S_MAX", "PEER_REFRESH_S_MAX"):
        monkeypatch.setattr(f"kvstore.transport.resolver.{name}", 60.0)
    connector = NameConnector("b.test", 1)
    await connector.resolve()

    dns.error = socket.EAI_AGAIN
    await connector.resolve()

    dns.error = socket.EAI_NONAME
    with pytest.raises(OSError, match=r"cannot look up b\.test: .*lookup failed"):
        await connector.resolve()
