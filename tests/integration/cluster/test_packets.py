"""Packet loss injected in the kernel. The tests need root and nftables, and are skipped without them."""

import socket

import pytest

from kvcluster.privileged import PacketLoss
from kvjepsen.run.capabilities import why_no_nftables


def test_total_packet_loss_blocks_connections_silently() -> None:
    if reason := why_no_nftables():
        pytest.skip(reason)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = listening.getsockname()[:2]
        loss = PacketLoss([address[1]], 100)
        loss.start()
        try:
            with pytest.raises(TimeoutError):  # neither refused nor reset
                socket.create_connection(address, timeout=0.2)
        finally:
            dropped = loss.stop()
        assert dropped > 0
        socket.create_connection(address, timeout=10).close()
