"""Whether memory, disk space and latency stay level under a long write load.

    python -m tests.bench.sustained --out DIR [--minutes 10] [--clients 64]

wrk overwrites 10,000 keys of 100 bytes at the leader of three nodes. A row is measured every 30 s; all are written to
DIR/sustained.jsonl. The exit code is 1 if the term changed, a put failed, or nothing could be measured. Trends are
left to the reader, because the machine's speed changes during a run.
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvcluster import probe
from kvcluster.supervisor import Cluster, NotReady
from tests.bench.generators import wrk
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import Workload

INTERVAL_S: Final = 30

# Title, value and decimal places of each column. Of the three nodes, the highest value counts.
COLUMNS: Final[tuple[tuple[str, Callable[[dict[str, Any]], float], int], ...]] = (
    ("s", lambda row: row["seconds"], 0),
    ("PUT/s", lambda row: row["puts_per_second"], 0),
    ("p50 ms", lambda row: row["p50_ms"], 1),
    ("p99 ms", lambda row: row["p99_ms"], 1),
    ("memory of a node, MiB", lambda row: max(row["rss_mib"]), 0),
    ("allocated blocks, thousands", lambda row: max(row["allocated_blocks"]) / 1_000, 0),
    ("disk space of a node, MiB", lambda row: max(row["disk_mib"]), 0),
    ("term", lambda row: max(row["terms"]), 0),
)


def measure(cluster: Cluster, directory: Path, clients: int, seconds: float) -> list[dict[str, Any]]:
    """Runs the load, and returns the measurements of each interval. Raises NotAvailable if wrk or a node fails."""
    requests = wrk.write_key_requests(directory, "PUT")
    address = nodes.http_address(nodes.leader(cluster))
    started = time.monotonic()
    rows: list[dict[str, Any]] = []
    while (left_s := seconds - (time.monotonic() - started)) > 0:
        result = wrk.run(Workload("put", clients), address, "PUT", requests, min(INTERVAL_S, max(1, round(left_s))))
        rows.append(
            {
                "seconds": round(time.monotonic() - started),
                "puts_per_second": round(result.operations / result.seconds, 1),
                "p50_ms": result.p50_ms,
                "p99_ms": result.p99_ms,
                "errors": result.errors,
                "rss_mib": [round(each, 1) for each in nodes.resident_mib(cluster)],
                "disk_mib": nodes.disk_mib(cluster),
                "allocated_blocks": _metric_of_each_node(cluster, "kv_python_allocated_blocks"),
                "terms": _metric_of_each_node(cluster, "kv_raft_term"),
            }
        )
        print(json.dumps(rows[-1]), file=sys.stderr, flush=True)
    return rows


def _metric_of_each_node(cluster: Cluster, name: str) -> list[float]:
    values = [probe.metric(node, name) for node in cluster.topology.nodes]
    if None in values:
        raise NotAvailable(f"a node did not report {name}")
    return values


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the results")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--clients", type=int, default=64, help="concurrent puts")
    parser.add_argument("--data", type=Path, help="directory for the cluster's data; it should be on a real disk")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="kv-sustained-", dir=options.data) as directory:
        try:
            with nodes.running_cluster(Path(directory) / "cluster", size=3) as cluster:
                rows = measure(cluster, Path(directory), options.clients, 60 * options.minutes)
        except (NotAvailable, NotReady) as error:
            print(f"not measured: {error}", file=sys.stderr)
            return 1

    (options.out / "sustained.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    lines = [[f"{value(row):,.{digits}f}" for _, value, digits in COLUMNS] for row in rows]
    markdown.publish(markdown.table([title for title, _, _ in COLUMNS], lines), options.page, "sustained")

    terms = {term for row in rows for term in row["terms"]}
    errors = sum(row["errors"] for row in rows)
    if len(terms) > 1 or errors:
        print(f"terms: {sorted(terms)}; failed puts: {errors}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)
