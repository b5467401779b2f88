"""Packet loss injected in the kernel. The tests need root and nftables, and are skipped without them."""

import asyncio
import socket

import pytest

from kvcluster.privileged import PacketLoss
from kvjepsen.run.capabilities import why_no_nftables
from kvstore.transport.packet_loss import read_counts
from tests.support.store.peers import PATIENCE_S, raw_listener

pytestmark = pytest.mark.root


def test_total_packet_loss_blocks_connections_silently() -> None:
    if reason := why_no_nftables():
        pytest.skip(reason)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = listening.getsockname()[:2]
        loss = PacketLoss([address[1]], percent=100)
        loss.start()
        try:
            with pytest.raises(TimeoutError):  # neither refused nor reset
                socket.create_connection(address, timeout=0.2)
        finally:
            dropped = loss.stop()
        assert dropped > 0
        socket.create_connection(address, timeout=10).close()


async def test_the_sender_has_to_retransmit_a_dropped_packet() -> None:
    if reason := why_no_nftables():
        pytest.skip(reason)
    async with raw_listener() as (address, accepted), asyncio.timeout(PATIENCE_S):
        _, writer = await asyncio.open_connection(*address)
        receiver = await accepted.get()
        loss = PacketLoss([address[1]], percent=100)
        loss.start()
        writer.write(b"x")
        loss.stop()

        assert await receiver.read_rest(1) == b"x"
        counts = read_counts(writer.transport)
        writer.close()
        assert counts.retransmitted > 0
