"""Event loops whose clock does not advance while the process is busy or stalled.

In-process tests use short timeouts to show that a response does not arrive. On the system clock, a long garbage
collection or a busy machine could fire such a timeout although the response is ready. This clock advances only while
the loop waits, so ready callbacks run before timers. Sockets, threads and waiting are real.
"""

import asyncio
import heapq
import itertools
import selectors
import time

import uvloop

# The most that one iteration's work adds to the clock. It is not zero, so timers fire in a loop that never waits.
BUSY_S_MAX = 0.00025
TICK_S = 0.001  # the resolution of uvloop's timers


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
    """The loop of asyncio, on which clients and tools run."""

    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def advance(self, seconds: float) -> None:
        """Advance the clock, so that the timers of the next `seconds` fire in one iteration."""
        self._clock.now += seconds


class StallProofUvloop(uvloop.Loop):
    """uvloop, on which nodes run.

    libuv's clock cannot be replaced. So this class keeps the timers itself, and one native timer advances their clock.
    """

    def __init__(self) -> None:
        super().__init__()
        self._now = self._ticked_at = time.monotonic()
        self._cpu_s = time.thread_time()
        self._scheduled: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._sequence = itertools.count()
        super().call_later(TICK_S, self.tick)

    def time(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        """Advance the clock, so that the timers of the next `seconds` fire in one iteration."""
        self._now += seconds

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self._now + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        if when <= self._now:
            return super().call_later(0, callback, *args, context=context)
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._scheduled, (when, next(self._sequence), timer))
        return timer

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        """Called by TimerHandle. A cancelled timer stays in the heap until it is due."""

    def tick(self) -> None:
        """Advance the clock, and run the timers that are due."""
        super().call_later(TICK_S, self.tick)
        now, cpu_s = time.monotonic(), time.thread_time()
        busy_s = cpu_s - self._cpu_s
        waited_s = max(0.0, now - self._ticked_at - busy_s)
        self._ticked_at, self._cpu_s = now, cpu_s
        self._now += min(busy_s, BUSY_S_MAX) + min(waited_s, 2 * TICK_S)
        while self._scheduled and self._scheduled[0][0] <= self._now:
            *_, timer = heapq.heappop(self._scheduled)
            if not timer.cancelled():
                timer._run()

    def close(self) -> None:
        super().close()
        self._scheduled.clear()
