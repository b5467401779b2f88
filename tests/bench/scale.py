"""How memory, snapshots, restarts, the catch-up of a new member and the cost of a write grow with the number of keys.

    python -m tests.bench.scale --out DIR [--keys 1000,10000,100000,1000000]

Each number of keys gets a new cluster of three nodes, with values of 100 bytes. Its results are appended to
DIR/scale.jsonl, and the same command resumes an interrupted run. The exit code is 1 if a measurement failed.
"""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvcluster.supervisor import NotReady
from kvstore.errors import KvError, LocalError
from tests.bench.support import markdown, nodes, scale_steps
from tests.bench.support.processes import NotAvailable

KEY_COUNTS = (1_000, 10_000, 100_000, 1_000_000)

# Title, value and decimal places of each line. Of the three nodes, the highest value counts.
TABLE_LINES: tuple[tuple[str, Callable[[dict[str, Any]], float], int], ...] = (
    ("memory of an empty node, MiB", lambda row: max(row["rss_rest_mib"]), 0),
    ("memory of a node, MiB", lambda row: max(row["rss_mib"]), 0),
    ("peak memory of a node, MiB", lambda row: max(row["rss_peak_mib"]), 0),
    ("memory per key, bytes", lambda row: row["bytes_per_key"], 0),
    ("disk space of a node, MiB", lambda row: max(row["disk_mib"]), 0),
    ("keys/s while loading in batches", lambda row: row["load_per_second"], 0),
    ("PUT, 1 client, p50 ms", lambda row: row["write_p50_ms"], 2),
    ("PUT, 1 client, p99 ms", lambda row: row["write_p99_ms"], 2),
    ("PUT/s, 64 concurrent calls in batches", lambda row: row["writes_per_second_at_64"], 0),
    ("CPU of all nodes per batched PUT, us", lambda row: row["write_cpu_us_at_64"], 0),
    ("snapshot, s", lambda row: row["snapshot_seconds"], 2),
    ("GET during the snapshot, p99 ms", lambda row: row["snapshot_probe_ms"]["p99"], 1),
    ("GET during the snapshot, worst ms", lambda row: row["snapshot_probe_ms"]["worst"], 1),
    ("GET before the snapshot, p99 ms", lambda row: row["idle_probe_ms"]["p99"], 1),
    ("restart until ready, s", lambda row: row["restart_seconds"], 2),
    ("new member until it votes, s", lambda row: row["join_seconds"], 2),
)


def measure(keys: int, seconds: float, directory: Path) -> dict[str, Any]:
    """Runs all steps on a new cluster, and returns their results as one row."""
    row: dict[str, Any] = {"keys": keys, "seconds": seconds}
    with nodes.running_cluster(directory / "cluster", size=3) as cluster:
        empty_mib = nodes.resident_mib(cluster)
        steps: list[Callable[[], dict[str, Any]]] = [
            lambda: scale_steps.preload(cluster, keys),
            lambda: scale_steps.measure_writes(cluster, keys, seconds),
            lambda: scale_steps.measure_snapshot(cluster),
            lambda: scale_steps.measure_memory(cluster, empty_mib, keys),
            lambda: scale_steps.measure_restart(cluster),
            lambda: scale_steps.measure_join(cluster, directory),
        ]
        for step in steps:
            fields = step()
            _log(f"{keys:,} keys: {json.dumps(fields)}")
            row |= fields
    return row


def _table(rows: list[dict[str, Any]]) -> str:
    ordered = sorted(rows, key=lambda row: row["keys"])
    lines = [[title, *(f"{value(row):,.{digits}f}" for row in ordered)] for title, value, digits in TABLE_LINES]
    return markdown.table(["keys", *(f"{row['keys']:,}" for row in ordered)], lines)


def _read_complete_rows(path: Path) -> list[dict[str, Any]]:
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True) if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the results")
    parser.add_argument("--keys", type=lambda text: [int(each) for each in text.split(",")], default=KEY_COUNTS)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each of the two write loads")
    parser.add_argument("--data", type=Path, help="directory for the clusters' data; it should be on a real disk")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    options.out.mkdir(parents=True, exist_ok=True)
    path = options.out / "scale.jsonl"
    failed = False
    rows = _read_complete_rows(path)

    for keys in options.keys:
        if any(row["keys"] == keys for row in rows):
            continue
        with tempfile.TemporaryDirectory(prefix="kv-scale-", dir=options.data) as directory:
            try:
                rows.append(measure(keys, options.seconds, Path(directory)))
            except (NotAvailable, NotReady, KvError, LocalError, OSError) as error:
                _log(f"{keys:,} keys: failed: {error}")
                failed = True
        path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")

    if rows:
        markdown.publish(_table(rows), options.page, "scale")
    return 1 if failed else 0


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        _log("interrupted; the same command resumes the run")
        sys.exit(130)
