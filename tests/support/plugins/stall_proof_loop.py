"""An event loop whose clock does not advance while the process is busy or stalled.

In-process tests use short timeouts to show that a response does not arrive. On the system clock, a long garbage
collection or a busy machine could fire such a timeout although the response is ready. This clock advances only while
the loop waits, so ready callbacks run before timers. Sockets, threads and waiting are real.
"""

import asyncio
import selectors
import time

# The most that one iteration's work adds to the clock. It is not zero, so timers fire in a loop that never waits.
BUSY_S_MAX = 0.00025


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = self._woke = time.monotonic()

    def select(self, timeout=None):
        began = time.monotonic()
        self.now += min(began - self._woke, BUSY_S_MAX)
        ready = super().select(timeout)
        self._woke = time.monotonic()
        waited = self._woke - began
        self.now += waited if timeout is None else min(waited, timeout)
        return ready


class StallProofLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def advance(self, seconds: float) -> None:
        """Advance the clock, so that the timers of the next `seconds` fire in one iteration."""
        self._clock.now += seconds
