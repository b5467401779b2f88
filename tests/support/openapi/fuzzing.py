"""Runs Schemathesis: valid and invalid requests from a server's /openapi.json, with responses checked against it."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.commands import ROOT

CONFIG = ROOT / "tests/support/openapi/schemathesis.toml"


class FuzzResult(NamedTuple):
    """The result of a run. `failures` is empty, or the output that describes them."""

    cases: int
    failures: str


def fuzz(
    endpoint: str,
    folder: Path,
    *options: str,
    seed: int,
    bound_s: float,
    timeout_ms: int = 0,
    config: Path = CONFIG,
) -> FuzzResult:
    """Run Schemathesis against `endpoint` for at most `bound_s`. A non-zero `timeout_ms` caps the timeout of each
    request, for a real cluster.
    """
    report = folder / "report.json"
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", str(config)]
    command += ["run", f"{endpoint}/openapi.json"]
    command += ["--seed", str(seed), "--report", "json", "--report-json-path", str(report), *options]
    hooks = {"SCHEMATHESIS_HOOKS": "tests.support.openapi.hooks", "PYTHONPATH": str(ROOT)}
    process = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | hooks | {"API_FUZZ_TIMEOUT_MS": str(timeout_ms)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=bound_s,
        check=False,
    )

    if not report.exists():
        return FuzzResult(0, f"{process.returncode}: {process.stdout}")
    summary: dict[str, Any] = json.loads(report.read_text(encoding="utf-8"))
    passed = process.returncode == 0 and summary["complete"] and not summary["failures"] and not summary["errors"]
    return FuzzResult(summary["test_cases"]["generated"], "" if passed else process.stdout)
