"""A parser for `/metrics`: samples by name and labels, and histogram quantiles.

Bounded by METRICS_SAMPLES_MAX. Unparsable lines are ignored, because other versions may write other things.
"""

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from kvcli import limits

Labels = frozenset[tuple[str, str]]


class Samples:
    """Samples of one node at one moment."""

    def __init__(self, values: Mapping[str, Mapping[Labels, float]]) -> None:
        self._values = values

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def get(self, name: str, **labels: str) -> float | None:
        """The sample with exactly these labels; None if there is none."""
        return self._values.get(name, {}).get(frozenset(labels.items()))

    def rows(self, name: str) -> Iterator[tuple[dict[str, str], float]]:
        """Every sample of this name, with its labels."""
        for labels, value in self._values.get(name, {}).items():
            yield dict(labels), value

    def total(self, name: str, **labels: str) -> float | None:
        """The sum of the samples with these labels, whatever others they have; None if there is none."""
        wanted = set(labels.items())
        values = [value for sample_labels, value in self._values.get(name, {}).items() if wanted <= sample_labels]
        return sum(values) if values else None

    def buckets(self, name: str, **labels: str) -> Buckets:
        """A histogram, added up over all labels but these."""
        wanted = set(labels.items())
        counts: dict[float, float] = {}
        for sample_labels, value in self._values.get(f"{name}_bucket", {}).items():
            if wanted <= sample_labels:
                edge = float(dict(sample_labels)["le"])
                counts[edge] = counts.get(edge, 0.0) + value
        return Buckets(tuple(sorted(counts.items())))


class Buckets(NamedTuple):
    """Cumulative (upper bound in seconds, count) pairs, in order."""

    counts: tuple[tuple[float, float], ...]

    @property
    def total(self) -> float:
        """The number of observations."""
        return self.counts[-1][1] if self.counts else 0.0

    def since(self, before: Buckets) -> Buckets:
        """The observations since `before`, or all of them if the process has restarted."""
        earlier = dict(before.counts)
        counts = tuple((edge, count - earlier.get(edge, 0.0)) for edge, count in self.counts)
        return Buckets(counts) if all(count >= 0 for _, count in counts) else self

    def plus(self, other: Buckets) -> Buckets:
        """The sum of both histograms."""
        edges = sorted({edge for edge, _ in (*self.counts, *other.counts)})
        mine = dict(self.counts)
        theirs = dict(other.counts)
        return Buckets(tuple((edge, mine.get(edge, 0.0) + theirs.get(edge, 0.0)) for edge in edges))

    def quantile(self, share: float) -> float | None:
        """The quantile in seconds, interpolated linearly within a bucket and capped at the highest bound."""
        rank = share * self.total
        count_below = 0.0
        edge_below = 0.0
        if not self.total:
            return None

        for edge, count in self.counts:
            if count >= rank and count > count_below:
                if math.isinf(edge):
                    return edge_below
                return edge_below + (edge - edge_below) * (rank - count_below) / (count - count_below)
            count_below = count
            edge_below = edge
        return edge_below


def read(text: str) -> Samples:
    """Parse `text`. Raises ValueError if it is not in the exposition format."""
    values: dict[str, dict[Labels, float]] = {}
    count = 0
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            count += 1
            if count > limits.METRICS_SAMPLES_MAX:
                raise ValueError(f"more than {limits.METRICS_SAMPLES_MAX:,} samples")
            values.setdefault(sample.name, {})[frozenset(sample.labels.items())] = float(sample.value)
    return Samples(values)
