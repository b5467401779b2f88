"""Each program in docs/examples/ runs on a real cluster, and is linked from the guide to the client."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.commands import ROOT, SOURCES

EXAMPLES = sorted((ROOT / "docs" / "examples").glob("*.py"))
# The short programs for everyday needs, and what they print.
EXPECTED_OUTPUTS = {
    "feature_flags": "user 7: new checkout\nuser 70: old checkout\n",
    "leader_election": "leading, step 0\nleading, step 1\nleading, step 2\n",
    "live_config": "red serif\nchanged: ['color']\nblue\n",
    "nightly_job": "sending the invoices\n",
    "rate_limiter": "[True, True, True, False, False]\n",
    "web_sessions": "{'user': 'ada', 'cart': ['tea']} None\n",
}


@pytest.mark.long
def test_the_examples_run(steady_cluster: ClusterFactory) -> None:
    endpoints = ",".join(steady_cluster(3).topology.endpoints)

    def run(example: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, example],
            env={**os.environ, "PYTHONPATH": SOURCES, "KV_ENDPOINTS": endpoints},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    # They share the cluster, and no key.
    with ThreadPoolExecutor(3) as pool:
        for example, done in zip(EXAMPLES, pool.map(run, EXAMPLES), strict=True):
            assert (done.returncode, done.stderr) == (0, ""), (example.name, done.stdout)
            assert done.stdout == EXPECTED_OUTPUTS.get(example.stem, done.stdout)


def test_basic_examples_have_at_most_fifteen_lines_and_no_retry_loop() -> None:
    for name in EXPECTED_OUTPUTS:
        lines = (ROOT / "docs" / "examples" / f"{name}.py").read_text(encoding="utf-8").splitlines()
        assert len(lines) <= 15, name
        assert not [line for line in lines if line.lstrip().startswith("while ")], name


def test_the_examples_are_linked() -> None:
    page = (ROOT / "docs/guides/python-client.md").read_text(encoding="utf-8")
    for example in EXAMPLES:
        assert f"(../examples/{example.name})" in page
