"""Keepalives from inside a long turn of the event loop, so that peers do not take a busy node for a dead one.

Work that must be atomic cannot run in slices: a log entry that removes half a million elements, or the installation of
a snapshot. A timer on the process's CPU time interrupts such work, and its signal handler sends the keepalives of rule
R15 (`kvstore.raft.rules`). Then followers start no election, and a leader keeps its majority.

A process that is frozen, or blocked on its disk, uses no CPU time and sends none. Nor does one whose turn has lasted
for `BUSY_TURN_S_MAX`: a leader in an endless loop is replaced.
"""

import asyncio
import signal
from collections.abc import Callable
from types import FrameType
from typing import Final

from kvstore import limits

# The packages that sending a message uses, and the one that runs the event loop. Their state may be half changed.
_NOT_INTERRUPTIBLE: Final = frozenset({"raft", "server", "telemetry", "tls", "transport"})


class BusyKeepalives:
    """Calls `send` once in `heartbeat_s` while a turn of `loop` lasts longer than that. Main thread only."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        monotonic: Callable[[], float],
        heartbeat_s: float,
        send: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._monotonic = monotonic  # the loop's clock may stand still during a turn
        self._heartbeat_s = heartbeat_s
        self._send = send
        self._turned_s = self._sent_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Install the signal handler, and start the timers."""
        self._on_turn()
        signal.signal(signal.SIGVTALRM, self.on_signal)
        signal.siginterrupt(signal.SIGVTALRM, False)
        signal.setitimer(signal.ITIMER_VIRTUAL, limits.BUSY_CHECK_CPU_S, limits.BUSY_CHECK_CPU_S)

    def close(self) -> None:
        """Stop."""
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, signal.SIG_IGN)
        if self._timer is not None:
            self._timer.cancel()

    def _on_turn(self) -> None:
        self._turned_s = self._sent_s = self._monotonic()
        self._timer = self._loop.call_later(self._heartbeat_s / 2, self._on_turn)

    def on_signal(self, _signal: int, frame: FrameType | None) -> None:
        """The signal handler. `frame` is the code that it has interrupted."""
        now_s = self._monotonic()
        is_due = now_s - self._sent_s >= self._heartbeat_s and now_s - self._turned_s < limits.BUSY_TURN_S_MAX
        if is_due and is_interruptible(frame):
            self._sent_s = now_s
            self._send()


def is_interruptible(frame: FrameType | None) -> bool:
    """Whether a message may be sent in the middle of `frame`. The innermost frame of this project decides."""
    while frame is not None:
        project, _, module = frame.f_globals.get("__name__", "").partition(".")
        if project == "kvstore":
            return module.partition(".")[0] not in _NOT_INTERRUPTIBLE
        frame = frame.f_back
    return False
