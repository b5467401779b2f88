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
    """Calls `send` twice in each `heartbeat_s` that one turn of `loop` lasts. Main thread only."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        monotonic: Callable[[], float],
        heartbeat_s: float,
        send: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._monotonic = monotonic  # the loop's clock may stand still during a turn
        self._interval_s = heartbeat_s / 2
        self._send = send
        self._busy_since_s: float | None = None  # the first signal in this turn
        self._sent_s = 0.0

    def start(self) -> None:
        """Install the signal handler, and start the timer."""
        signal.signal(signal.SIGVTALRM, self.on_signal)
        signal.siginterrupt(signal.SIGVTALRM, False)
        signal.setitimer(signal.ITIMER_VIRTUAL, limits.BUSY_CHECK_CPU_S, limits.BUSY_CHECK_CPU_S)

    def close(self) -> None:
        """Stop."""
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, signal.SIG_IGN)

    def on_signal(self, _signal: int, frame: FrameType | None) -> None:
        """The signal handler. `frame` is the code that it has interrupted."""
        now_s = self._monotonic()
        if self._busy_since_s is None:
            self._busy_since_s = self._sent_s = now_s
            self._loop.call_soon_threadsafe(self._on_next_turn)
            return
        is_due = now_s - self._sent_s >= self._interval_s and now_s - self._busy_since_s < limits.BUSY_TURN_S_MAX
        if is_due and is_interruptible(frame):
            self._sent_s = now_s
            self._send()

    def _on_next_turn(self) -> None:
        self._busy_since_s = None


def is_interruptible(frame: FrameType | None) -> bool:
    """Whether a message may be sent in the middle of `frame`. The innermost frame of this project decides."""
    while frame is not None:
        project, _, module = frame.f_globals.get("__name__", "").partition(".")
        if project == "kvstore":
            return module.partition(".")[0] not in _NOT_INTERRUPTIBLE
        frame = frame.f_back
    return False
