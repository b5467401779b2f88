"""A real process logs the failure of an essential task, and exits."""

import subprocess
import sys

import pytest

from kvstore.server import EXIT_INTERNAL
from tests.support.commands import environment, reserved_ports
from tests.support.steady import PATIENCE_S

KV_WITH_A_BUG = """
import sys
from unittest import mock
from kvcli.__main__ import main

async def broken(*_):
    raise RuntimeError("planted bug")

with mock.patch(sys.argv.pop(1), broken):
    sys.exit(main())
"""


def run_with_a_bug(method, endpoint, *arguments):
    command = [sys.executable, "-c", KV_WITH_A_BUG, method, *arguments]
    variables = environment() | {"KV_ENDPOINTS": endpoint}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def test_node_exits_if_leases_cannot_expire(tmp_path):
    http, peer = (f"127.0.0.1:{port}" for port in reserved_ports(2, tmp_path))
    options = ("--data-dir", tmp_path / "data", "--listen", http, "--listen-peer", peer)

    node = run_with_a_bug("kvstore.node.leases.leases.LeaseKeeper._run_as_leader", http, "serve", *options)

    assert "task broken (leases) failed" in node.stderr
    assert "planted bug" in node.stderr
    assert node.returncode == EXIT_INTERNAL


@pytest.mark.long
def test_agent_exits_if_it_cannot_supervise_its_processes(tmp_path):
    store, http = (f"127.0.0.1:{port}" for port in reserved_ports(2, tmp_path))
    options = ("--data-dir", tmp_path / "data", "--name", "host", "--listen", http)

    agent = run_with_a_bug("kvfleet.process.runner.Runner._run", store, "agent", *options)

    assert "task broken (runner) failed" in agent.stderr
    assert agent.returncode == EXIT_INTERNAL
