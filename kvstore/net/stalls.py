"""Recognizes the input that has waited in a socket while this process was stalled, and whose client has given up.

That client may have written newer values at another node since, so its requests must not be executed. At any other
time, and in a cluster of one, a client may close right after sending and still expect its requests to run.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from kvstore.net.tcp import is_disconnected

_TICK_S: Final = 0.25
# A gap between two ticks from which on the process counts as stalled.
_STALL_S_MIN: Final = 1.0
# The input from a stall is read over several turns of the loop.
_AFTER_STALL_S: Final = 1.0


class StallGuard:
    """The guard of one server. `has_peers` returns whether clients have another node to go to."""

    def __init__(self, has_peers: Callable[[], bool]) -> None:
        self.fresh_until_s = math.inf
        """Input that is read by this loop time has not waited through a stall. For later input, ask `is_stale`.

        A timer alone could not tell: the loop reads its sockets before it runs its timers.
        """
        self._has_peers = has_peers
        self._stall_count = 0
        self._ticked_s = math.inf
        self._woke_s = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Watch the running loop until `close`."""
        self._tick(asyncio.get_running_loop())

    def close(self) -> None:
        """Stop watching."""
        if self._timer is not None:
            self._timer.cancel()
        self.fresh_until_s = math.inf

    def is_stale(self, transport: asyncio.BaseTransport | None) -> bool:
        """Whether to drop input that was read from `transport` after `fresh_until_s`."""
        return self._has_peers() and is_disconnected(transport)

    def stall_count(self, now_s: float) -> int:
        """The number of stalls so far, including one that the timer has yet to notice. 0 in a cluster of one."""
        if not self._has_peers():
            return 0
        return self._stall_count + 1 if self._is_tick_overdue(now_s) else self._stall_count

    def _is_tick_overdue(self, now_s: float) -> bool:
        return now_s - self._ticked_s > _STALL_S_MIN

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        now_s = loop.time()
        self._timer = loop.call_later(_TICK_S, self._tick, loop)
        if self._is_tick_overdue(now_s):
            self._stall_count += 1
            self._woke_s = now_s
        self._ticked_s = now_s

        has_just_woken = now_s - self._woke_s < _AFTER_STALL_S
        self.fresh_until_s = -math.inf if has_just_woken else now_s + _STALL_S_MIN
