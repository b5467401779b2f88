"""Clients' TLS handshakes are answered a few in each turn of the event loop, ahead of sliced work."""

import asyncio
import ssl
from itertools import pairwise
from unittest.mock import Mock

import pytest

from kvstore import limits
from kvstore.tls.listener import TlsListener
from kvstore.util import slices
from tests.support.security.pki import Pki

CLIENTS = 20


@pytest.mark.parametrize(("port", "at_once"), [("http", 4), ("peer", CLIENTS)])
async def test_simultaneous_hellos_of_clients_are_answered_in_turns(tmp_path, monkeypatch, port, at_once):
    monkeypatch.setattr(limits, "TLS_HANDSHAKES_PENDING_MAX", at_once + 1)  # waiting for a turn does not count
    monkeypatch.setattr("kvstore.tls.listener.TLS_HELLOS_TURN_S_MAX", at_once)  # on a clock that counts the answers
    monkeypatch.setattr("kvstore.tls.listener.thread_time", lambda: sum(each.write.called for each in sockets))
    pki = Pki(tmp_path)
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        pki.context().wrap_bio(ssl.MemoryBIO(), sent, server_hostname="n1").do_handshake()

    hello = sent.read()
    reloader = pki.reloader("n1")
    listener = TlsListener(port, reloader.clients, asyncio.Protocol, reloader.counts)
    sockets = [Mock(is_closing=lambda: False) for _ in range(CLIENTS)]

    # Sliced work that fills more turns than the test runs.
    for _ in range(2 * CLIENTS):
        slices.call(lambda: None, limits.TURN_ITEMS_MAX)

    for each in sockets:
        stream = listener()
        stream.connection_made(each)
        stream.data_received(hello)

    answered = [0]
    for _ in range(CLIENTS):
        answered.append(sum(each.write.called for each in sockets))
        await asyncio.sleep(0)

    assert max(after - before for before, after in pairwise(answered)) == at_once
    assert answered[-1] == CLIENTS
    assert not any(each.abort.called for each in sockets)
