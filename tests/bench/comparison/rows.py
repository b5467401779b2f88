"""The output directory of a comparison.

Each result is stored as soon as it is measured, so that a run can be resumed.
"""

import json
from pathlib import Path
from typing import Any, TypedDict

from tests.bench.support.workloads import IDLE


class Row(TypedDict, total=False):
    """One measurement, identified by `round`, `system` and `work`. If it failed, `failed` has the reason."""

    round: int
    system: str
    work: str
    at: str
    failed: str
    operations: int
    seconds: float
    per_second: float
    p50_ms: float
    p99_ms: float
    worst_ms: float
    errors: int
    error: str | None
    generator: str
    generator_cpu_share: float
    generator_cpu_us: float
    generator_is_the_limit: bool
    server_cpu_us: float
    leader_cpu_us: float
    others_cpu_share: float
    stolen_cpu_share: float
    busy_cpu_share: float
    gap_s: float
    acknowledged: int
    rss_mib: list[float]
    rss_loaded_mib: list[float]
    idle_cpu_share: float


class RowStore:
    """The files `rows.jsonl` (one row on each line) and `run.json` (the machine, the systems and the parameters)."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._rows_path = directory / "rows.jsonl"
        self._description_path = directory / "run.json"
        self.rows: list[Row] = []
        if self._rows_path.exists():
            # An interrupted run may have left half a line. That row is measured again.
            lines = self._rows_path.read_text(encoding="utf-8").splitlines(keepends=True)
            complete = [line for line in lines if line.endswith("\n")]
            self.rows = [json.loads(line) for line in complete]
            self._rows_path.write_text("".join(complete), encoding="utf-8")

    def add(self, row: Row) -> None:
        """Appends a row to the file."""
        self.rows.append(row)
        with self._rows_path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(row) + "\n")

    def has(self, round_number: int, system: str, workload: str) -> bool:
        """Whether this measurement exists and did not fail."""
        return any(
            (row["round"], row["system"], row["work"]) == (round_number, system, workload) and "failed" not in row
            for row in self.rows
        )

    def start_count(self) -> int:
        """How often the clusters have been started.

        It is derived from the measurements of idle clusters, which are taken at each start.
        """
        return max((row["round"] for row in self.rows if row["work"] == IDLE), default=0)

    def description(self) -> dict[str, Any] | None:
        """The content of `run.json`, or None before the first run."""
        path = self._description_path
        return json.loads(path.read_text(encoding="utf-8")) if path.exists() else None

    def save_description(self, description: dict[str, Any]) -> None:
        """Writes `run.json`."""
        self._description_path.write_text(json.dumps(description, indent=1) + "\n", encoding="utf-8")
