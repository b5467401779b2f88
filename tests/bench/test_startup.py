"""The measurement of one `kv get` runs."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.long
def test_every_command_is_measured() -> None:
    command = [sys.executable, "-m", "tests.bench.startup", "--rounds", "1"]
    printed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=300)
    seconds = [float(line.split("|")[2].split()[0]) for line in printed.splitlines()[2:]]
    assert len(seconds) == 3
    assert min(seconds) > 0
