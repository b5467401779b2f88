"""The registry of a server's metrics; `metric_table` defines them.

Each server has its own registry, so that several nodes can share a process.

Frequent events are counted where they happen, through an object resolved in advance (`HttpMeter`, `RedisMeter`,
`journal_sync_seconds`). Current values are read by a callable at each scrape (`watch`).
"""

import math
import sys
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple, cast

import structlog
from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder, generate_latest
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from kvstore import limits
from kvstore.telemetry.metric_table import AGENT_ROWS, ROWS, Row
from kvstore.telemetry.requests import RequestCounts, Requests, is_monitoring, outcome_of
from kvstore.telemetry.shared_pages import SharedPages
from kvstore.util.reloader import Reloader

_log = structlog.get_logger("kvstore.telemetry")


# Seconds. The lower end tells an in-memory read from one that took a round, the upper end is the default deadline.
REQUEST_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
_SYNC_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)

# The outcome of a request whose response names none. Any other status is "ok" below 400, and "failed" from there on.
_OUTCOMES = {202: "pending", 404: "absent"}

# The metric families whose recent values are kept for the charts of the web page.
CHARTED: Final = frozenset(
    {
        "kv_requests",
        "kv_request_seconds",
        "kv_http_request_seconds",
        "kv_redis_wait_seconds",
        "kv_etcd_request_seconds",
        "kv_journal_sync_seconds",
        "kv_staleness_seconds",
        "kv_raft_commit_index",
        "kv_raft_leader_changes",
        "process_resident_memory_bytes",
        "kv_journal_bytes",
        "kv_writes_pending_bytes",
        "kv_writes_pending",
        "kv_reads_pending",
        "kv_intents_pending",
    }
)

Value = float | Mapping[str, float] | Mapping[tuple[str, ...], float] | Mapping[tuple[str, str], float]
"""A number, or for a metric with labels, a number for each value of its label or tuple of its labels."""

Histograms = Mapping[tuple[str, ...], "Seconds"]


class _Source(NamedTuple):
    row: Row
    read: Callable[[], Value | Histograms]


class _Sources(Collector):
    """Turns the callables given to `Metrics.watch` into samples at scrape time."""

    def __init__(self) -> None:
        self.by_name: dict[str, _Source] = {}

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        for row, read in self.by_name.values():
            try:
                value = read()
            except Exception as error:
                # One failing metric must not hide the others.
                _log.warning("metric_unreadable", metric=row.name, error=repr(error))
                continue
            to_metric = _histogram if row.kind == "histogram" else _family
            yield to_metric(row, cast(Any, value))


def agent_exposition(values: Mapping[str, Callable[[], Value | Histograms]], accept: str) -> tuple[bytes, str]:
    """Like `Metrics.exposition`, for an agent. `values` maps each metric's name to a callable that returns its value.

    Raises KeyError for a name without a row in `AGENT_ROWS`.
    """
    registry = CollectorRegistry()
    sources = _Sources()
    sources.by_name = {name: _Source(AGENT_ROWS[name], read) for name, read in values.items()}
    ProcessCollector(registry=registry)
    registry.register(sources)

    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


def _family(row: Row, value: Value) -> Metric:
    kind = GaugeMetricFamily if row.kind == "gauge" else CounterMetricFamily
    family = kind(row.name, row.meaning, labels=row.labels or None)
    if isinstance(value, Mapping):
        for label, number in list(value.items()):
            family.add_metric([label] if isinstance(label, str) else list(label), number)
    else:
        family.add_metric([], value)
    return family


class Seconds:
    """A histogram of durations in plain numbers; the library's histograms take a lock."""

    __slots__ = ("_bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = REQUEST_BUCKETS) -> None:
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)  # the last bucket has no upper bound
        self.total = 0.0

    def observe(self, seconds: float) -> None:
        """Add one observation."""
        self.counts[bisect_left(self._bounds, seconds)] += 1
        self.total += seconds

    def add(self, other: Seconds) -> None:
        """Add the observations of `other`, which has the same bounds."""
        self.counts = [own + theirs for own, theirs in zip(self.counts, other.counts, strict=True)]
        self.total += other.total

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)

    def quantile_since(self, earlier: Sequence[int], share: float) -> float:
        """Estimate the quantile `share` of the observations since `earlier`, an older copy of `counts`.

        The estimate is the lower bound of the quantile's bucket.
        """
        cumulative_counts = list(accumulate(now - then for now, then in zip(self.counts, earlier, strict=True)))
        lower_bounds = (0.0, *self._bounds)
        observation_count = cumulative_counts[-1]
        return lower_bounds[bisect_left(cumulative_counts, share * observation_count)]

    def buckets(self) -> list[tuple[str, float]]:
        """The cumulative count for each upper bound."""
        bounds = map(floatToGoString, (*self._bounds, math.inf))
        return [(bound, float(count)) for bound, count in zip(bounds, accumulate(self.counts), strict=True)]


class HttpMeter:
    """Counts the requests for one method on one route.

    It uses plain numbers: the library's counters take a lock each time, which costs more than all other measuring.
    """

    __slots__ = ("_cells", "kind", "method", "route", "service")

    def __init__(self, method: str, route: str, kind: str) -> None:
        self.method = method
        self.route = route
        self.kind = kind
        self.service = service_of(route)
        self._cells: dict[tuple[int, str, str], Seconds] = {}  # by status, level and outcome

    def done(self, status: int, level: str, seconds: float, outcome: str = "") -> None:
        """Count one answered request.

        `level` is "" where no consistency level applies. `outcome` is that of the error, if it has one; otherwise it
        follows from the status.
        """
        cell = self._cells.get((status, level, outcome))
        if cell is None:
            cell = Seconds()
            self._cells[status, level, outcome] = cell
        # `Seconds.observe`, without the cost of a call.
        cell.counts[bisect_left(REQUEST_BUCKETS, seconds)] += 1
        cell.total += seconds

    def __iter__(self) -> Iterator[tuple[int, str, str, Seconds]]:
        """(status, level, outcome, durations)."""
        for (status, level, outcome), cell in list(self._cells.items()):
            if not outcome:
                usual_outcome = "ok" if status < 400 else "failed"
                outcome = _OUTCOMES.get(status, usual_outcome)
            yield status, level, outcome, cell


def service_of(route: str) -> str:
    """The part of the API that `route` belongs to: its first segment after the version. A bounded set."""
    first_segment, _, _ = route.removeprefix("/v1").strip("/").partition("/")
    name, _, _extension = first_segment.partition(".")
    return name or "other"


class _Meters(Collector):
    """Collects all meters at scrape time."""

    def __init__(self) -> None:
        self.meters: list[HttpMeter] = []

    def requests(self) -> Iterator[Requests]:
        """The request counts of all meters, excluding monitoring requests."""
        for meter in self.meters:
            if is_monitoring(meter.route):
                continue
            for status, _, _, cell in meter:
                yield Requests(meter.kind or "other", outcome_of(status), cell.count)

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        by_route: dict[tuple[str, ...], Seconds] = {}
        by_status: dict[tuple[str, ...], int] = {}
        by_outcome: dict[tuple[str, ...], Seconds] = {}
        by_service: dict[tuple[str, ...], Seconds] = {}
        for meter in self.meters:
            for status, level, outcome, cell in meter:
                by_route.setdefault((meter.method, meter.route, level), Seconds()).add(cell)
                labels = meter.method, meter.route, str(status)
                by_status[labels] = by_status.get(labels, 0) + cell.count
                by_service.setdefault((meter.service, meter.method, str(status)), Seconds()).add(cell)
                if level and meter.kind:
                    by_outcome.setdefault((meter.kind, level, outcome), Seconds()).add(cell)

        yield _family(ROWS["kv_http_requests_total"], by_status)
        yield _family(
            ROWS["request_count_total"], {labels: durations.count for labels, durations in by_service.items()}
        )
        for name, by_labels in (
            ("kv_http_request_seconds", by_route),
            ("kv_request_seconds", by_outcome),
            ("request_duration_seconds", by_service),
        ):
            yield _histogram(ROWS[name], by_labels)


class _Timers(Collector):
    """Collects the histograms that belong to no protocol."""

    def __init__(self) -> None:
        self.timers: dict[str, dict[tuple[str, ...], Seconds]] = {}

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        for name, by_labels in self.timers.items():
            yield _histogram(ROWS[name], by_labels)


def _histogram(row: Row, by_labels: Mapping[tuple[str, ...], Seconds]) -> Metric:
    family = HistogramMetricFamily(row.name, row.meaning, labels=row.labels or None)
    for labels, seconds in by_labels.items():
        family.add_metric(list(labels), seconds.buckets(), seconds.total)
    return family


class Sample(NamedTuple):
    """The values of the `CHARTED` metrics at `time` (Unix time), in the text format of /metrics."""

    time: float
    text: str


class Metrics:
    """All metrics of one server."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.pages = SharedPages()
        self.recent: deque[Sample] = deque(maxlen=limits.METRICS_RECENT_SAMPLES_MAX)
        """Samples of the last few minutes, so that a newly opened chart shows history; see `Recording`."""

        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)
        self._meters = _Meters()
        self.registry.register(self._meters)
        self._timers = _Timers()
        self.registry.register(self._timers)

        self.journal_sync_seconds = self.timer("kv_journal_sync_seconds")
        self.hint_sync_seconds = self.timer("kv_intent_sync_seconds")
        self.commit_seconds = self.timer("kv_commit_seconds", bounds=REQUEST_BUCKETS)

        self._sources = _Sources()
        self.registry.register(self._sources)

        self.requests = RequestCounts()
        self.requests.add_protocol("http", self._meters.requests)
        self.watch("kv_requests_total", self.requests.totals)
        self.watch("kv_python_allocated_blocks", sys.getallocatedblocks)

        # `record` keeps copies of the histogram. The recent syncs are those since the oldest copy.
        syncs = self.journal_sync_seconds
        self._sync_counts = deque([tuple(syncs.counts)], maxlen=limits.METRICS_RECENT_SYNC_SAMPLES_MAX)
        self.watch("kv_journal_sync_recent_p99_seconds", lambda: syncs.quantile_since(self._sync_counts[0], 0.99))

    def timer(self, name: str, labels: tuple[str, ...] = (), bounds: tuple[float, ...] = _SYNC_BUCKETS) -> Seconds:
        """A histogram of seconds, for these values of its labels, which must come from a bounded set."""
        timer = Seconds(bounds)
        self._timers.timers.setdefault(name, {})[labels] = timer
        return timer

    def http_meter(self, method: str, route: str, kind: str = "") -> HttpMeter:
        """The meter of `method` on `route`, a path template. Both must come from a bounded set.

        `kind` is "read" or "write" for routes that have a consistency level.
        """
        meter = HttpMeter(method, route, kind)
        self._meters.meters.append(meter)
        return meter

    def watch(self, name: str, read: Callable[[], Value]) -> None:
        """Publish the `Value` that `read` returns at each scrape.

        Raises KeyError if `name` has no row in `metric_table`, and ValueError if it is already published.
        """
        if name in self._sources.by_name:
            raise ValueError(f"the metric {name} is watched already")
        self._sources.by_name[name] = _Source(ROWS[name], read)

    async def refresh(self) -> None:
        """Before a scrape, fetch the counts of the node's worker processes, if any. Raises KvError."""

    async def recent_samples(self) -> list[Sample]:
        """The `recent` samples of the node. Raises KvError."""
        return list(self.recent)

    def exposition(self, accept: str) -> tuple[bytes, str]:
        """All samples in the text format that `accept` prefers, and the content type of that format."""
        encode, content_type = choose_encoder(accept)
        return encode(self.registry), content_type

    async def scrape(self, accept: str, collector: Collector | None = None) -> tuple[bytes, str]:
        """`refresh`, then the `exposition` of `collector` or of all metrics; shared by concurrent requests."""
        encode, content_type = choose_encoder(accept)

        async def render() -> bytes:
            await self.refresh()
            return encode(collector or self.registry)

        key = collector, content_type
        return await self.pages.get(key, render), content_type  # type: ignore[arg-type]  # hashed by identity

    def record(self) -> None:
        """Record the current values of `CHARTED`, without comments and empty buckets."""
        lines = []
        for line in generate_latest(_Charted(self.registry)).decode().splitlines():
            is_empty_bucket = "_bucket{" in line and line.endswith(" 0.0")
            if not line.startswith("#") and not is_empty_bucket:
                lines.append(line)

        self.recent.append(Sample(time.time(), "\n".join(lines)))
        self._sync_counts.append(tuple(self.journal_sync_seconds.counts))


class Recording(Reloader):
    """Records the metrics periodically."""

    def __init__(self, metrics: Metrics) -> None:
        super().__init__(limits.METRICS_RECENT_EVERY_S)
        self._metrics = metrics

    async def refresh(self) -> None:
        """Record the current values."""
        await self._metrics.refresh()
        self._metrics.record()


class _Charted(Collector):
    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        return (family for family in self._registry.collect() if family.name in CHARTED)
