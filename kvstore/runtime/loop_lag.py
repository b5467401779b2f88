"""The lag of the event loop: how late a timer runs. Heartbeats and every request are delayed by as much."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.telemetry.metrics import Metrics

# For how long the largest lag of the event loop is kept.
LOOP_LAG_RECENT_S: Final = 300.0

_BUCKETS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)


class _Sample(NamedTuple):
    time: float
    lag: float


class LoopLag:
    """Samples the lag of `loop` every `interval_s`, and publishes it in `metrics`. Each sample calls `on_sample`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, metrics: Metrics, interval_s: float, on_sample: Callable[[], None]
    ) -> None:
        self._loop = loop
        self._interval_s = interval_s
        self._on_sample = on_sample
        self._histogram = metrics.timer("kv_event_loop_lag_seconds", bounds=_BUCKETS)
        self._peaks: deque[_Sample] = deque()
        """The recent samples whose lag is larger than that of all later ones; the largest comes first."""
        self._timer: asyncio.TimerHandle | None = None
        metrics.watch("kv_event_loop_lag_recent_max_seconds", lambda: self._peaks[0].lag if self._peaks else 0.0)

    def start(self) -> None:
        """Schedule the next sample."""
        due = self._loop.time() + self._interval_s
        self._timer = self._loop.call_at(due, self._sample, due)

    def close(self) -> None:
        """Stop."""
        if self._timer is not None:
            self._timer.cancel()

    def _sample(self, due: float) -> None:
        now = self._loop.time()
        peaks = self._peaks
        lag = max(0.0, now - due)
        self._histogram.observe(lag)

        while peaks and peaks[-1].lag <= lag:
            peaks.pop()
        peaks.append(_Sample(now, lag))
        while peaks[0].time < now - LOOP_LAG_RECENT_S:
            peaks.popleft()

        self.start()
        self._on_sample()
