"""The slow request log. It is rate-limited, so that a stalled disk does not flood the log."""

import time
from typing import Any, Final

import structlog

from kvstore.limits import SLOW_REQUESTS_LOGGED_PER_S_MAX

slow_log = structlog.get_logger("kvstore.slow")

OFF: Final = float("inf")


class SlowRequests:
    """Counts requests that took longer than `threshold_s`, and logs a bounded number of them per second."""

    def __init__(self, threshold_s: float = OFF) -> None:
        self.threshold_s = threshold_s
        self.total = 0
        self._second = 0
        self._written = 0  # lines in `_second`
        self._left_out = 0  # since the last line

    def note(self, event: str, seconds: float, **details: Any) -> None:
        """Record that `event` took `seconds`, which is above the threshold."""
        self.total += 1

        second = int(time.monotonic())
        if second != self._second:
            self._second = second
            self._written = 0
        if self._written >= SLOW_REQUESTS_LOGGED_PER_S_MAX:
            self._left_out += 1
            return

        self._written += 1
        if self._left_out:
            details["left_out"] = self._left_out
            self._left_out = 0
        slow_log.warning(event, ms=round(seconds * 1_000, 1), **details)
