"""Renders the results of a comparison as a Markdown report."""

import statistics
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

from tests.bench.comparison.rows import Row
from tests.bench.support import markdown
from tests.bench.support.workloads import FAILOVER, IDLE
from tests.bench.systems import SYSTEMS

_GENERATOR_LIMITED: Final = "\N{DAGGER}"


class Metric(NamedTuple):
    """One line of the report's table. It shows `field` of the results of `workload`, multiplied by `factor`."""

    title: str
    workload: str
    field: str
    digits: int = 0
    factor: float = 1


PUT_LATENCY: Final = Metric("PUT, 1 client, p50 ms", "put-1", "p50_ms", digits=2)
PUT_RATE: Final = Metric("PUT/s, 64 clients", "put-64", "per_second")
GET_RATE: Final = Metric("GET/s, 64 clients", "get-64", "per_second")
PUBLISH_RATE: Final = Metric("events published/s, 64 clients", "publish-64", "per_second")
CONSUME_RATE: Final = Metric("events consumed/s, 4 clients", "consume-4", "per_second")

METRICS: Final = (
    PUT_LATENCY,
    Metric("GET, 1 client, p50 ms", "get-1", "p50_ms", digits=2),
    PUT_RATE,
    Metric("PUT, 64 clients, p99 ms", "put-64", "p99_ms", digits=1),
    Metric("PUT/s, 256 clients", "put-256", "per_second"),
    Metric("PUT/s, 64 pipelines of 16", "put-64x16", "per_second"),
    GET_RATE,
    Metric("stale GET/s, 64 clients", "stale-64", "per_second"),
    Metric("CPU of all nodes per PUT, 64 clients, us", "put-64", "server_cpu_us"),
    Metric("CPU of all nodes per GET, 64 clients, us", "get-64", "server_cpu_us"),
    PUBLISH_RATE,
    Metric("publishing, 64 clients, p99 ms", "publish-64", "p99_ms", digits=1),
    CONSUME_RATE,
    Metric("CPU of all nodes per event published, us", "publish-64", "server_cpu_us"),
    Metric("CPU of all nodes per event consumed, us", "consume-4", "server_cpu_us"),
    Metric("pause in writes after the leader is killed, s", FAILOVER, "gap_s", digits=2),
    Metric("memory of an empty node, MiB", IDLE, "rss_mib"),
    Metric("memory of a node with 10,000 keys, MiB", IDLE, "rss_loaded_mib"),
    Metric("CPU of all idle nodes, % of a core", IDLE, "idle_cpu_share", digits=1, factor=100),
)

RATIO_METRICS: Final = (PUT_LATENCY, PUT_RATE, GET_RATE, PUBLISH_RATE, CONSUME_RATE)
RATIO_SYSTEMS: Final = (
    ("kvstore-http", "etcd-http"),
    ("kvstore-grpc", "etcd-grpc"),
    ("kvstore-http", "nats"),
    ("kvstore-events", "nats-events-synced"),
    ("kvstore-events", "nats-events"),
)


def progress_line(row: Row) -> str:
    """A one-line summary of a measurement, for progress output."""
    if "failed" in row:
        return f"failed: {row['failed']}"
    if "gap_s" in row:
        return f"gap {row['gap_s']:.3f} s"
    figures = f"{row['per_second']:,.0f}/s, p50 {row['p50_ms']:.2f} ms, {row['server_cpu_us']:.0f} us of server CPU"
    limit = ", limited by the generator" if row["generator_is_the_limit"] else ""
    return figures + limit + (f", {row['errors']} errors: {row['error']}" if row["errors"] else "")


def render(rows: Sequence[Row], description: dict[str, Any]) -> str:
    """The whole report: the machine, the medians, the ratios, and notes on systems and failures."""
    machine = description["machine"]
    rounds = {row["round"] for row in rows if row["work"] != IDLE}
    systems = [name for name in SYSTEMS if name in description["systems"]]
    medians = _medians(rows, systems)

    parts = [
        f"{machine['cores']} cores ({machine['cpu']}), {machine['memory_gib']} GiB, Linux {machine['kernel']}, "
        f"Python {machine['python']}, data on {machine['filesystem']}; "
        f"medians of {len(rounds)} rounds of {description['seconds']} s.",
        medians,
        _ratios(rows),
        "\n".join(f"- {note}" for note in _notes(rows, systems, description, _GENERATOR_LIMITED in medians)),
    ]
    return "\n\n".join(filter(None, parts))


def values_by_round(rows: Sequence[Row], system: str, metric: Metric) -> dict[int, float]:
    """The metric's value in each round without errors. A list of values, one for each node, is averaged."""
    values = {row["round"]: row.get(metric.field) for row in _successful(rows, system, metric)}
    return {
        number: metric.factor * (statistics.fmean(value) if isinstance(value, list) else value)
        for number, value in values.items()
        if value is not None
    }


def _successful(rows: Sequence[Row], system: str, metric: Metric) -> list[Row]:
    return [row for row in rows if (row["system"], row["work"]) == (system, metric.workload) and not _failure(row)]


def _failure(row: Row) -> str | None:
    return row.get("failed") or (f"{row['errors']:,} errors: {row.get('error')}" if row.get("errors") else None)


def _medians(rows: Sequence[Row], systems: Sequence[str]) -> str:
    def cell(system: str, metric: Metric) -> str:
        values = values_by_round(rows, system, metric).values()
        if not values:
            return ""
        limited_rounds = sum(row.get("generator_is_the_limit", False) for row in _successful(rows, system, metric))
        limited = metric.field == "per_second" and 2 * limited_rounds > len(values)
        return markdown.median(values, metric.digits) + f" {_GENERATOR_LIMITED}" * limited

    lines = [[metric.title, *(cell(system, metric) for system in systems)] for metric in METRICS]
    return markdown.table(["", *(SYSTEMS[name].title for name in systems)], (line for line in lines if any(line[1:])))


def _ratios(rows: Sequence[Row]) -> str:
    def cell(system: str, other: str, metric: Metric) -> str:
        ours = values_by_round(rows, system, metric)
        theirs = values_by_round(rows, other, metric)
        rounds = ours.keys() & theirs.keys()
        return markdown.ratio(map(ours.get, rounds), map(theirs.get, rounds)) if rounds else ""

    metrics = [metric for metric in RATIO_METRICS if any(cell(*pair, metric) for pair in RATIO_SYSTEMS)]
    lines = [
        [" / ".join(SYSTEMS[name].title for name in pair), *(cell(*pair, metric) for metric in metrics)]
        for pair in RATIO_SYSTEMS
    ]
    header = ["ratio", *(metric.title for metric in metrics)]
    return markdown.table(header, (line for line in lines if any(line[1:]))) if metrics else ""


def _notes(rows: Sequence[Row], systems: Sequence[str], description: dict[str, Any], limited: bool) -> list[str]:
    notes = []
    for (_, caveat), names in groupby(systems, lambda name: (SYSTEMS[name].cluster, SYSTEMS[name].caveat)):
        group = [description["systems"][name] for name in names]
        generators = ", ".join(each["generator"] for each in group)
        remarks = "; ".join(filter(None, (group[0]["notes"], caveat)))
        notes.append(f"{group[0]['version']}: {remarks}. Load: {generators}.")

    notes += [f"{SYSTEMS[name].title} was skipped: {reason}." for name, reason in description["skipped"].items()]
    if limited:
        notes.append(f"{_GENERATOR_LIMITED}: the load generator was saturated, so the system may be faster.")
    if others := [row["others_cpu_share"] + row["stolen_cpu_share"] for row in rows if "others_cpu_share" in row]:
        notes.append(f"The idle clusters and other processes used {statistics.median(others):.0%} of one core.")
    return notes + [
        f"Not counted: round {row['round']}, {row['system']}, {row['work']}: {_failure(row)}"
        for row in rows
        if _failure(row)
    ]
