"""A benchmark's progress bar, on standard error if that is a terminal."""

import asyncio
import time
from array import array
from typing import TYPE_CHECKING, Final

from kvcli import output
from kvcli.bench.plan import Plan
from kvcli.bench.tally import Tally, percentiles_ms

if TYPE_CHECKING:
    from rich.progress import Progress

_REFRESH_S: Final = 0.25


class Live:
    """Shows the progress of a tally until it is cancelled."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        # As of the previous progress line.
        self._latencies_reported: dict[str, int] = {}  # how many, by operation
        self._reported_at = time.monotonic()
        self._operations_reported = 0

    async def __call__(self, tally: Tally) -> None:
        if not output.shows_progress():
            return

        with _bar() as bar:
            total = self._plan.seconds if self._plan.count is None else self._plan.count
            task = bar.add_task(self._plan.workload, total=total, news="")
            started_at = time.monotonic()
            while True:
                await asyncio.sleep(_REFRESH_S)
                done = time.monotonic() - started_at if self._plan.count is None else tally.calls
                bar.update(task, completed=min(done, total), news=self.progress_line(tally))

    def progress_line(self, tally: Tally) -> str:
        """Rate and latency since the previous call, and the errors so far."""
        new_latencies_s = array("d")
        for name in tally.headline:
            latencies_s = tally.calls_s[name]
            new_latencies_s += latencies_s[self._latencies_reported.get(name, 0) :]
            self._latencies_reported[name] = len(latencies_s)

        now = time.monotonic()
        new_operations = tally.total - self._operations_reported
        rate = new_operations / max(now - self._reported_at, 1e-9)

        self._operations_reported = tally.total
        self._reported_at = now

        percentiles = percentiles_ms(new_latencies_s)
        latency = (
            "" if percentiles["p50"] is None else f", p50 {percentiles['p50']:.2f} ms, p99 {percentiles['p99']:.2f} ms"
        )
        errors = sum(tally.errors.values())
        return f"{rate:,.0f}/s{latency}" + (f", {errors:,} errors" if errors else "")


def _bar() -> Progress:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    return Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[news]}"),
        console=Console(stderr=True),
        transient=True,
    )
