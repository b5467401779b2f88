"""Nodes that address each other by host name, configured as in the Docker Compose and Kubernetes files."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.alerts.rules import DEPLOY
from tests.support.commands import ROOT, SOURCES

needs_network_namespace = pytest.mark.skipif(
    shutil.which("unshare") is None or shutil.which("ip") is None or os.geteuid() != 0,
    reason="a network of its own needs root, unshare (util-linux) and ip (iproute2)",
)


@needs_network_namespace
@pytest.mark.long
@pytest.mark.parametrize("file", ["docker/compose.yml", "kubernetes/statefulset.yml"])
def test_nodes_find_each_other_by_name_and_survive_leader_loss(file: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [
            "unshare",
            "--net",
            "--mount",
            sys.executable,
            "-m",
            "tests.support.cluster.named_nodes",
            DEPLOY / file,
            tmp_path,
        ],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": SOURCES},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    logs = "".join(f"{log.name}: {log.read_text()[-600:]}\n" for log in tmp_path.glob("*.log"))
    assert done.returncode == 0, done.stderr + logs
    seen = json.loads(done.stdout)
    assert (seen["value"], seen["read"]) == ("after", ["after", "after"])
    # A node advertises the name in its certificate, not the address that the name resolves to.
    assert seen["advertised"] == seen["endpoints"]
