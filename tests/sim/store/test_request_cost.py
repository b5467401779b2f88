"""The cost of a request, in bytecodes, stays within 3% of tests/golden/bytecodes.csv."""

import subprocess
import sys
from collections import Counter

import pytest

from tests.bench.bytecodes import GOLDEN_PYTHON, deviations
from tests.support.commands import ROOT


@pytest.mark.skipif(sys.version_info[:2] != GOLDEN_PYTHON, reason="the golden counts are for another Python version")
def test_requests_cost_what_the_golden_file_says():
    # In a new process, because earlier tests have filled caches and changed limits.
    command = [sys.executable, "-m", "tests.bench.bytecodes"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(("change", "is_reported"), [(-31, True), (-30, False), (30, False), (31, True)])
def test_deviation_names_the_function_that_changed(change, is_reported):
    before = Counter(total=1_000, parse=400, apply=600)
    after = Counter(total=1_000 + change, parse=400 + change, apply=600)

    report = "".join(deviations({"put": after}, {"put": before}))
    assert (f"{change:+} parse" in report, "apply" in report) == (is_reported, False)
