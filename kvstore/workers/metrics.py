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
"""Name, documentation, type and samples, as they are sent on a link."""

_TIMEOUT_S: Final = limits.TIMEOUT_MS_DEFAULT / 1000
_PER_PROCESS_PREFIXES: Final = ("process_", "python_", "kv_python_", "kv_journal_", "kv_intent_", "kv_commit_")
"""Families that every `Metrics` has, and that are not added up."""
_MAXIMUM: Final = frozenset({"kv_watch_lag_revisions"})


def to_wire(families: Iterable[Metric]) -> list[Family]:
    """`families` in the form for a link."""
    return [(each.name, each.documentation, each.type, [sample[:3] for sample in each.samples]) for each in families]


def value_of(families: Iterable[Family], name: str) -> float:
    """The value of a family without labels; 0 if it is absent."""
    return next((samples[0][2] for family, _, _, samples in families if family == name and samples), 0.0)


def _merge(own: Iterable[Family], others: Iterable[Family]) -> list[Family]:
    """`own`, with the samples of `others` added."""
    heads: dict[str, tuple[str, str]] = {}
    values: dict[str, dict[tuple[str, tuple[tuple[str, str], ...]], float]] = {}
    for name, documentation, kind, samples in (
        *own,
        *(each for each in others if not each[0].startswith(_PER_PROCESS_PREFIXES)),
    ):
        heads.setdefault(name, (documentation, kind))
        family = values.setdefault(name, {})
        for sample, labels, value in samples:
            series = sample, tuple(labels.items())
            before = family.get(series, 0.0)
            family[series] = max(before, value) if name in _MAXIMUM else before + value
    return [
        (name, *heads[name], [(sample, dict(labels), value) for (sample, labels), value in family.items()])
        for name, family in values.items()
    ]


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
        counted = [family for family in self.reports.pop(worker, ()) if family[2] != "gauge"]
        self._retired = _merge(self._retired, counted)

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
