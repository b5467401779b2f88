"""The manual page of the metrics, made from their table."""

from typing import Final

from kvstore.telemetry.metric_table import AGENT_ROWS, GROUPS

# Metrics that a node exports only with the corresponding setting.
ONLY_WITH: Final = {
    "kv_redis_": "listen_redis",
    "kv_etcd_": "listen_etcd",
    "kv_tls_": "tls_cert",
    "kv_audit_": "audit_log",
    "kv_backup": "backup_dir",
    "kv_encryption_": "encryption_key_file",
    "kv_worker": "workers",
}


_AGENTS: Final = "Agents of hosts (`kv agent` has them, and `process_*`, at its own `/metrics`)"


def page() -> str:
    """`docs/reference/metrics.md`."""
    lines = [
        "# Metrics",
        "",
        "<!-- Made by `make generate` from `kvstore/telemetry/metric_table.py`; do not edit. -->",
        "",
        "`GET /metrics` on every node, in the text",
        "format of Prometheus, or OpenMetrics on request. Alerts, a dashboard and an example of a "
        "configuration are in `cluster/deploy/`; what to do when",
        "an alert fires, in [Alerts](../runbooks/alerts.md). A histogram has `_bucket`, `_sum` and `_count`.",
    ]
    for title, rows in (*GROUPS, (_AGENTS, tuple(AGENT_ROWS.values()))):
        lines += ["", f"## {title}", "", "| name | type | labels | meaning |", "|---|---|---|---|"]
        for row in rows:
            labels = ", ".join(f"`{label}`" for label in row.labels)
            lines.append(f"| `{row.name}` | {row.kind} | {labels} | {row.meaning} |")
    lines += [
        "",
        "Some exist only with a setting of the node: "
        + "; ".join(f"`{prefix}*` with `{setting}`" for prefix, setting in ONLY_WITH.items())
        + ".",
    ]
    return "\n".join(lines) + "\n"
