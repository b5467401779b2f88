"""TCP keepalive, for connections of clients and of peers."""

import socket


def enable_keepalive(sock: socket.socket, silence_s: int) -> None:
    """Make the kernel end the connection once the peer's machine has not answered for `silence_s`.

    An idle connection is probed in the second half of that time. Linux also ends a connection whose peer answers, but
    has accepted no data for that long. A platform that lacks one of the options keeps its own default.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", max(silence_s // 2, 1)),
        ("TCP_KEEPALIVE", max(silence_s // 2, 1)),  # its name on macOS
        ("TCP_KEEPINTVL", max(silence_s // 12, 1)),
        ("TCP_KEEPCNT", 6),
        ("TCP_USER_TIMEOUT", silence_s * 1_000),  # no probes are sent while data is unacknowledged
    ):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
