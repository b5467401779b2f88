"""The metrics of a node with workers: at each scrape, the main process adds those of its workers to its own."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from kvstore import limits
from kvstore.telemetry.metrics import Metrics, Sample
from kvstore.workers.link import Link

Family = tuple[str, str, str, Sequence[tuple[str, dict[str, str], float]]]
"""Name, documentation, type and samples, as they are sent on a link. A sample has a name, labels and a value."""
_Series = tuple[str, tuple[tuple[str, str], ...]]
"""The name and the labels of a sample."""

_TIMEOUT_S: Final = limits.TIMEOUT_MS_DEFAULT / 1000
_PER_PROCESS_PREFIXES: Final = ("process_", "python_", "kv_python_", "kv_journal_", "kv_intent_", "kv_commit_")
"""Families that every `Metrics` has, and that are not added up."""
_MAXIMUM: Final = frozenset({"kv_watch_lag_revisions"})
"""Families that have the highest value of any process, instead of the sum."""


def to_wire(families: Iterable[Metric]) -> list[Family]:
    """`families` in the form for a link."""
    wire: list[Family] = []
    for family in families:
        samples = [(sample.name, sample.labels, sample.value) for sample in family.samples]
        wire.append((family.name, family.documentation, family.type, samples))
    return wire


def value_of(families: Iterable[Family], name: str) -> float:
    """The value of a family without labels; 0 if it is absent."""
    for family_name, _, _, samples in families:
        if family_name == name and samples:
            _, _, value = samples[0]
            return value
    return 0.0


def _merge(own: Iterable[Family], others: Iterable[Family]) -> list[Family]:
    """`own`, with the samples of `others` added."""
    families = list(own)
    for family in others:
        name, *_ = family
        if not name.startswith(_PER_PROCESS_PREFIXES):
            families.append(family)

    descriptions: dict[str, tuple[str, str]] = {}
    totals_by_family: dict[str, dict[_Series, float]] = {}
    for name, documentation, kind, samples in families:
        descriptions.setdefault(name, (documentation, kind))
        totals = totals_by_family.setdefault(name, {})
        for sample_name, labels, value in samples:
            series = sample_name, tuple(labels.items())
            total = totals.get(series, 0.0)
            totals[series] = max(total, value) if name in _MAXIMUM else total + value

    merged: list[Family] = []
    for name, totals in totals_by_family.items():
        documentation, kind = descriptions[name]
        samples = [(sample_name, dict(labels), total) for (sample_name, labels), total in totals.items()]
        merged.append((name, documentation, kind, samples))
    return merged


class _Families(Collector):
    def __init__(self, read: Callable[[], Iterable[Family]]) -> None:
        self._read = read

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        for name, documentation, kind, samples in self._read():
            family = Metric(name, documentation, kind)
            for sample in samples:
                family.add_sample(*sample)
            yield family


class _CombinedMetrics(Metrics):
    """Counts like any `Metrics`, but exposes what `combined` returns."""

    def __init__(self) -> None:
        super().__init__()
        self._own = self.registry
        self.registry = CollectorRegistry()
        self.registry.register(_Families(self.combined))

    def own(self) -> list[Family]:
        """The metrics of this process."""
        return to_wire(self._own.collect())

    def combined(self) -> Iterable[Family]:
        """The metrics of the node, as of the last `refresh`."""
        raise NotImplementedError


class MainMetrics(_CombinedMetrics):
    """The metrics of the main process. `collect_reports` updates `reports`."""

    def __init__(self) -> None:
        super().__init__()
        self.reports: dict[object, Sequence[Family]] = {}
        """The last report of each worker."""
        self.collect_reports: Callable[[], Awaitable[None]] | None = None
        self._retired: list[Family] = []

    def retire(self, worker: object) -> None:
        """Keeps the counts of a worker that has ended, so that no counter of the node falls."""
        report = self.reports.pop(worker, ())
        counters = [
            (name, documentation, kind, samples) for name, documentation, kind, samples in report if kind != "gauge"
        ]
        self._retired = _merge(self._retired, counters)

    def combined(self) -> list[Family]:
        return _merge(self.own(), [family for report in (self._retired, *self.reports.values()) for family in report])

    async def refresh(self) -> None:
        if self.collect_reports is not None:
            await self.collect_reports()

    def serve(self, link: Link) -> None:
        """Responds to the requests of a `WorkerMetrics`."""

        async def refreshed() -> list[Family]:
            await self.refresh()
            return self.combined()

        link.serve(metrics=refreshed, recent_metrics=self.recent_samples)


class WorkerMetrics(_CombinedMetrics):
    """The metrics of a worker."""

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._link = link
        self._of_node: Any = ()
        link.handle(report_metrics=lambda respond: respond(self.own()))

    def combined(self) -> Any:
        return self._of_node

    async def refresh(self) -> None:
        self._of_node = await self._link.call("metrics", timeout_s=_TIMEOUT_S)

    async def recent_samples(self) -> list[Sample]:
        return [Sample(*sample) for sample in await self._link.call("recent_metrics", timeout_s=_TIMEOUT_S)]
