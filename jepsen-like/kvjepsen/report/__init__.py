"""The report of a run: one self-contained HTML file, for readers who do not know the harness.

write(directory)    reads results.json and history.jsonl in the directory, and writes report.html there

May import the rest of the harness and the packages below it, but not `kvcli`.
"""

from pathlib import Path
from typing import Final

from kvjepsen.report.page import render
from kvjepsen.report.results import BadResults, read_run
from kvstore.util.atomic_file import write_atomically

__all__ = ["REPORT", "BadResults", "write"]

REPORT: Final = "report.html"


def write(directory: Path) -> Path:
    """Writes the report of the run in `directory` and returns its path. Raises BadResults, OSError."""
    page = render(read_run(directory))
    path = directory / REPORT
    write_atomically(path, page, durable=False)
    return path
