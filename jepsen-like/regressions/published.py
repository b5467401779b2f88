"""Runs a script of `regressions.stock` in a separate process, and returns its results.

kvstore's adapter changes globals of PySyncObj's modules, so the unmodified PySyncObj must not share a process with it.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

SCRIPT_S_MAX = 60.0


def run_on_published_library(
    script: str, directory: Path, *, python: str = sys.executable, wrap: tuple[str, ...] = ()
) -> Any:
    """The JSON object that `regressions.stock.<script>` prints. It may write to `directory`."""
    command = [*wrap, python, "-m", f"regressions.stock.{script}", str(directory)]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTHONHASHSEED": "0"}
    ended = subprocess.run(
        command, env=environment, cwd=directory, capture_output=True, text=True, timeout=SCRIPT_S_MAX, check=False
    )
    assert ended.returncode == 0, f"{' '.join(command)} ended with {ended.returncode}:\n{ended.stderr}"
    return json.loads(ended.stdout)
