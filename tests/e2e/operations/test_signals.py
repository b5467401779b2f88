"""A node's handling of SIGHUP, and stop signals during the start of a node or a command."""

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
from tests.support.steady import PATIENCE_S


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
    with node:
        # Python handles a signal that arrives just before a blocking read only after it. So the pipe is closed.
        with settings.open("w"):  # returns once the node reads its settings
            node.send_signal(number)
        _, errors = node.communicate(timeout=60)

    assert (node.returncode, errors) == (0, b"")


def test_sigterm_interrupts_a_command_only_after_its_import(tmp_path: Path) -> None:
    """An import may swallow KeyboardInterrupt, and the command would then ignore SIGTERM."""
    (tmp_path / "imported.py").write_text("import signal\nsignal.raise_signal(signal.SIGTERM)\nprint('imported')\n")
    program = f"""
import time
from kvcli.process import stop_signals

stop_signals.interrupt_on_sigterm()
try:
    import imported
    time.sleep({PATIENCE_S})
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run([sys.executable, "-c", program], env=environment(), cwd=tmp_path, capture_output=True)
    assert (done.stdout.split(), done.stderr) == ([b"imported", b"interrupted"], b"")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_during_a_finalizer_still_interrupts_a_command(tmp_path: Path, number: signal.Signals) -> None:
    program = f"""
import signal, time
from kvcli.process import stop_signals

class Garbage:
    def __del__(self):
        signal.raise_signal({number})

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
stop_signals.interrupt_on_sigterm()
try:
    Garbage()
    time.sleep({PATIENCE_S})
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run([sys.executable, "-c", program], env=environment(), cwd=tmp_path, capture_output=True)
    assert (done.stdout.split(), done.stderr) == ([b"interrupted"], b"")
