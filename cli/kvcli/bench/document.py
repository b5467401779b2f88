"""The result of a benchmark: the JSON document (docs/reference/reports.md) and its table."""

import math
from typing import Any, Final

from kvcli.bench.load import Run
from kvcli.bench.tally import percentiles_ms
from kvstore.util.plurals import plural

# Share of one core above which the load generator is the bottleneck.
BUSY_SHARE: Final = 0.9
_RATES_SHOWN_MAX: Final = 10


def document(run: Run) -> dict[str, Any]:
    """The document. Milliseconds are null where nothing succeeded."""
    plan = run.plan
    tally = run.tally
    interval_s, rates = tally.rate()
    return {
        "workload": plan.workload,
        "protocol": plan.protocol,
        "level": plan.level,
        "endpoints": list(plan.endpoints),
        "redis_endpoints": list(plan.redis_endpoints),
        "etcd_endpoints": list(plan.etcd_endpoints),
        "nodes": run.nodes,
        "leader": run.leader,
        "clients": plan.clients,
        "batch": plan.batch,
        "watches": plan.watches,
        "reads_percent": plan.reads_percent,
        "size_bytes": plan.size_bytes,
        "keys": plan.keys,
        "seed": plan.seed,
        "warmup_seconds": plan.warmup_s,
        "seconds": round(tally.seconds, 3),
        "operations": tally.total,
        "operations_per_second": round(tally.total / tally.seconds, 1) if tally.seconds else 0.0,
        "latency_ms": percentiles_ms(tally.headline_s()),
        "by_operation": {
            name: {"operations": tally.operations[name], "latency_ms": percentiles_ms(calls)}
            for name, calls in tally.calls_s.items()
        },
        "errors": [
            {"code": code, "outcome": outcome, "count": count} for (code, outcome), count in tally.errors.most_common()
        ],
        "rate": {"interval_seconds": interval_s, "operations_per_second": rates},
        "client": {"cpu_share": round(tally.cpu_share, 3), "bottleneck": tally.cpu_share >= BUSY_SHARE},
        "keys_left": run.remaining_prefix,
    }


def rows(result: dict[str, Any]) -> list[list[str]]:
    """The table rows, as name and value. Figures that do not apply to the workload are left out."""
    table = [
        ["workload", f"{result['workload']}, level {result['level']}, protocol {result['protocol']}"],
        ["cluster", f"{plural(result['nodes'], 'node')}, leader {result['leader'] or 'none'}"],
        ["in flight", _in_flight(result)],
        ["keys", f"{result['keys']:,} with {result['size_bytes']:,} bytes each, seed {result['seed']}"],
        ["seconds", f"{result['seconds']:.2f} after {result['warmup_seconds']:g} of warm-up"],
        ["operations", f"{result['operations']:,}"],
        ["operations/s", f"{result['operations_per_second']:,.0f}"],
    ]

    table += _latencies("", result["latency_ms"])
    for name, operation in result["by_operation"].items():
        if operation["latency_ms"] != result["latency_ms"]:
            table += _latencies(f"{name} ", operation["latency_ms"])

    for error in result["errors"]:
        outcome = f", outcome {error['outcome']}" if error["outcome"] else ""
        table.append([f"errors: {error['code']}", f"{error['count']:,}{outcome}"])
    if not result["errors"]:
        table.append(["errors", "none"])

    table += _over_time(**result["rate"])
    limit = " (the bottleneck)" if result["client"]["bottleneck"] else ""
    table.append(["load generator", f"{result['client']['cpu_share']:.0%} of a core{limit}"])
    return table


def _over_time(interval_seconds: float, operations_per_second: list[float]) -> list[list[str]]:
    """The row of the rate over time. Neighbouring rates are averaged, so that at most `_RATES_SHOWN_MAX` remain."""
    rates_per_group = math.ceil(len(operations_per_second) / _RATES_SHOWN_MAX)
    if not rates_per_group:
        return []

    groups = [
        operations_per_second[start : start + rates_per_group]
        for start in range(0, len(operations_per_second), rates_per_group)
    ]
    text = " ".join(f"{sum(group) / len(group):.0f}" for group in groups)
    return [[f"/s, every {interval_seconds * rates_per_group:g} s", text]]


def bottleneck(result: dict[str, Any]) -> str | None:
    """The warning that this process, not the cluster, set the rate."""
    if not result["client"]["bottleneck"]:
        return None
    return (
        f"the load generator used {result['client']['cpu_share']:.0%} of a core and limited the rate. The "
        "cluster may be faster: try --protocol batch, or run a second 'kv bench' at the same time."
    )


def _in_flight(result: dict[str, Any]) -> str:
    text = f"{result['clients']:,} calls"
    if result["workload"] == "batch":
        text += f" of {result['batch']:,} operations"
    if result["watches"]:
        text += f", {result['watches']:,} watches"
    return text + (f", {result['reads_percent']} % gets" if result["workload"] in ("mixed", "batch") else "")


def _latencies(label_prefix: str, latency_ms: dict[str, float | None]) -> list[list[str]]:
    return [
        [f"{label_prefix}{'p99.9' if name == 'p999' else name} ms", "-" if value is None else f"{value:.3f}"]
        for name, value in latency_ms.items()
    ]
