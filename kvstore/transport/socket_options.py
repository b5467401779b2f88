"""The options of every TCP connection between members. The busy reporter uses them too, so no library is imported."""

import socket
import sys
from contextlib import suppress
from typing import Final

from kvstore import limits
from kvstore.util.tcp_keepalive import enable_keepalive

TCP_THIN_LINEAR_TIMEOUTS: Final = 16  # from linux/tcp.h; on other systems the number means something else


def tune(sock: socket.socket) -> None:
    """Send without delay, and keep TCP's backoff from stalling the connection.

    The retransmission timeout starts at 200 ms and doubles up to two minutes. A few lost packets in a row would stall
    a link for seconds, and a partition would do so long after it has healed.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(sock, limits.PEER_SILENCE_S_MAX)

    if sys.platform == "linux":
        # The first six timeouts do not double, if fewer than four packets are in flight and slow start is over.
        with suppress(OSError):  # an emulation of Linux may lack the option
            sock.setsockopt(socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS, 1)
