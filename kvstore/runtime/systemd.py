"""Notifies systemd that the node has started (sd_notify(3)), so that `systemctl restart` returns only then.

That is when the node can serve. A node that finds no leader does not wait for one, because the other members may be
started only after it.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

from kvstore import limits

# systemd waits for a starting node this long while it has no leader, and this long in all.
START_LEADERLESS_S_MAX: Final = 5.0
START_CATCH_UP_S_MAX: Final = 300.0

log = structlog.get_logger()


async def notify_when_started(
    not_ready: Callable[[], str | None], has_leader: Callable[[], bool], election_s: float
) -> None:
    """Report the start to systemd, if it has started this process. `not_ready` returns why the node cannot serve."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        await report_start(partial(_send, address), not_ready, has_leader, election_s)


async def report_start(
    send: Callable[[str], None], not_ready: Callable[[], str | None], has_leader: Callable[[], bool], election_s: float
) -> None:
    """Send READY=1 when the start is over. Until the node can serve, `systemctl status` shows the reason."""
    now_s = asyncio.get_running_loop().time
    leaderless_s_max = max(START_LEADERLESS_S_MAX, limits.UNAVAILABLE_AFTER_ELECTIONS * election_s)
    began_s = now_s()
    leader_seen_s = began_s
    last_message = ""

    while (reason := not_ready()) is not None:
        if has_leader():
            leader_seen_s = now_s()
        has_waited_enough = now_s() - leader_seen_s >= leaderless_s_max or now_s() - began_s >= START_CATCH_UP_S_MAX
        message = f"STATUS=not ready: {reason}" + ("\nREADY=1" if has_waited_enough else "")
        if message != last_message:
            last_message = message
            send(message)
        await asyncio.sleep(limits.HEALTH_CHECK_S)

    send("STATUS=\nREADY=1")


def _send(address: str, message: str) -> None:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(limits.HEALTH_CHECK_S)
            # A leading @ stands for the abstract namespace.
            connection.sendto(message.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError as error:
        log.warning("systemd_not_notified", error=str(error))
