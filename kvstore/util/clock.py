"""The two clocks a node reads, so that a simulator can hand it others."""

import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

_TIME_MONOTONIC: Final = partial(time.monotonic)  # wrapped, because freezegun replaces plain references in modules


def monotonic_clock(name: str = "CLOCK_MONOTONIC") -> Callable[[], float]:
    """A function that reads the clock `name`, or the monotonic clock on a system without it. Libraries that freeze
    time in tests do not affect it.
    """
    if not hasattr(time, "clock_gettime"):  # Windows
        return _TIME_MONOTONIC
    return partial(time.clock_gettime, getattr(time, name, time.CLOCK_MONOTONIC))


class Clock(Protocol):
    """Monotonic seconds for deadlines, wall milliseconds for stamps."""

    def monotonic(self) -> float:
        """Seconds since an arbitrary moment; never goes back, nor stands still while the machine is suspended."""

    def wall_ms(self) -> int:
        """Milliseconds since the Unix epoch; may jump."""

    def wall_us(self) -> int:
        """The same in microseconds."""


class SystemClock:
    """The clocks of the operating system."""

    monotonic = staticmethod(monotonic_clock("CLOCK_BOOTTIME"))  # called many times for each write

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def wall_us(self) -> int:
        return time.time_ns() // 1_000
