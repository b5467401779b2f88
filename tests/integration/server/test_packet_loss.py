"""Connections between members retransmit without backoff, and their packet loss is measured."""

import asyncio
import errno
import socket
import sys
from unittest.mock import Mock

import pytest

from kvstore.transport import packet_loss
from kvstore.transport.messages import TimeoutNow
from kvstore.transport.packet_loss import WINDOW_SAMPLES, LossMonitor, PacketCounts, read_counts
from kvstore.transport.socket_options import TCP_THIN_LINEAR_TIMEOUTS, tune
from tests.support.servers.silent_peer import drop_incoming_packets, needs_linux
from tests.support.store.peers import Node, on_every_loop, pair, raw_listener, started

HEALTHY = PacketCounts(sent=10, delivered=10)
LOSSY = PacketCounts(sent=10, delivered=9, retransmitted=1)
SILENT = PacketCounts(sent=5, retransmitted=5)
LATE = PacketCounts(sent=10, delivered=10, retransmitted=2, duplicates=2)


@needs_linux
@on_every_loop
async def test_connections_use_linear_timeouts():
    a = Node("a")
    b = Node("b")
    async with started(a, b):
        await pair(a, b)
        sock = a.transport.connections()["b"].get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS) == 1


@pytest.mark.parametrize(("platform", "attempts"), [("linux", 1), ("darwin", 0)])
def test_a_system_without_linear_timeouts_is_served(monkeypatch, platform, attempts):
    refused = []

    def setsockopt(level, option, value):
        if (level, option, value) == (socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS, 1):
            refused.append(option)
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")

    monkeypatch.setattr(sys, "platform", platform)
    tune(Mock(setsockopt=setsockopt))
    assert len(refused) == attempts


@needs_linux
@on_every_loop
async def test_the_kernel_reports_a_lost_packet():
    node = Node("a")
    async with started(node), raw_listener() as (address, accepted):
        node.transport.add_peer("b", address)
        peer = await accepted.get()
        await peer.read_greeting()
        assert node.transport.connections() == {"b": None}
        peer.send_hello("b")
        await node.events.until("connected", "b")
        connection = node.transport.connections()["b"]

        drop_incoming_packets(peer.writer)
        node.transport.send("b", TimeoutNow(1))
        while not read_counts(connection).lost:
            await asyncio.sleep(0.01)
        counts = read_counts(connection)
        assert counts.sent - counts.retransmitted == 2  # the Hello and the message
        assert counts.delivered - counts.duplicates == 2  # the SYN and the Hello
    assert read_counts(connection) is None


@pytest.mark.parametrize(
    "result", [bytes(104), OSError(errno.ENOPROTOOPT, "Protocol not available")], ids=["old", "none"]
)
def test_a_kernel_without_the_counters_reports_no_ratio(result):
    sock = Mock(getsockopt=Mock(side_effect=[result]))
    monitor = LossMonitor(lambda: {"b": Mock(is_closing=lambda: False, get_extra_info=lambda _: sock)})
    monitor.sample()
    assert monitor.loss_ratios() == {}


@pytest.mark.parametrize(
    ("seconds", "ratio"),
    [
        pytest.param([LOSSY] * 3, 0.1, id="loss"),
        pytest.param([None, HEALTHY, LOSSY, HEALTHY, HEALTHY, None] * 3, 0.05, id="loss with reconnections"),
        pytest.param([LOSSY] * 9 + [HEALTHY] * WINDOW_SAMPLES, 0, id="repaired"),
        pytest.param([LATE] * 9, 0, id="late acknowledgments"),
        pytest.param([PacketCounts(sent=1, delivered=9, duplicates=8)] + [LOSSY] * 3, 0, id="earlier duplicates"),
        pytest.param([HEALTHY, LOSSY, SILENT, SILENT, LOSSY, HEALTHY] * 4, 0, id="outages"),
        pytest.param([HEALTHY, LOSSY, LOSSY, HEALTHY], 0, id="short outage"),
        pytest.param([HEALTHY, LOSSY, SILENT, SILENT, None, HEALTHY] * 4, 0, id="reboots"),
        pytest.param([LOSSY] * 9 + [None] * WINDOW_SAMPLES, None, id="dead"),
    ],
)
def test_only_repeated_and_recent_loss_counts(monkeypatch, seconds, ratio):
    """`seconds` has the packets of each second, or None without a connection."""
    monkeypatch.setattr(packet_loss, "read_counts", lambda history: PacketCounts(*map(sum, zip(*history, strict=True))))
    connections = {}
    monitor = LossMonitor(lambda: connections)

    for packets in seconds:
        if packets is None:
            connections["b"] = None
        else:
            connections["b"] = connections.get("b") or []
            connections["b"].append(packets)
        monitor.sample()
    assert monitor.loss_ratios().get("b") == ratio
    assert monitor.retransmissions() == {"b": sum(packets.retransmitted for packets in seconds if packets)}

    connections.clear()
    monitor.sample()
    assert monitor.retransmissions() == {}


async def test_each_new_connection_is_counted_from_zero(monkeypatch):
    monkeypatch.setattr(packet_loss, "SAMPLE_EVERY_S", 0)
    monkeypatch.setattr(packet_loss, "read_counts", lambda _connection: LOSSY)
    monitor = LossMonitor(Mock(side_effect=[{"b": object()}, {"b": object()}, EOFError]))
    with pytest.raises(EOFError):
        await monitor.run()
    assert monitor.retransmissions() == {"b": 2}


def test_connections_send_without_delay():
    with socket.socket() as sock:
        tune(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_counters_may_wrap_around():
    assert PacketCounts(sent=3).since(PacketCounts(sent=2**32 - 2)) == PacketCounts(sent=5)
