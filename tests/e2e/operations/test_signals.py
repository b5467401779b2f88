"""A node's handling of SIGHUP, and of a stop signal during start-up."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore.client import AsyncClient
from tests.support.cluster.nodes import wait_for_log
from tests.support.commands import environment


async def test_node_without_certificates_and_keys_survives_a_reload(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1)
    process = cluster.process("n1")
    assert process is not None
    os.kill(process.pid, signal.SIGHUP)
    await wait_for_log(cluster, "n1", "reads_files_anew")
    async with AsyncClient(cluster.endpoints) as client:
        assert (await client.put(b"k", b"v")).outcome == "committed"
    assert cluster.process("n1") == process


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_that_is_stopped_while_it_starts_exits_with_0(tmp_path: Path, number: signal.Signals) -> None:
    settings = tmp_path / "settings"
    os.mkfifo(settings)
    command = [sys.executable, "-m", "kvcli", "serve", "--config", str(settings)]
    node = subprocess.Popen(command, env=environment(), cwd=tmp_path, stderr=subprocess.PIPE)
    with node, settings.open("w"):  # returns once the node reads its settings
        node.send_signal(number)
        _, errors = node.communicate(timeout=60)
    assert (node.returncode, errors) == (0, b"")
