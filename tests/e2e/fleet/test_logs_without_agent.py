"""`kv logs` on a host whose agent listens elsewhere, or that has none."""

import subprocess
import sys

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from tests.support.commands import environment

pytestmark = pytest.mark.long


def test_logs_of_a_local_service_without_an_agent_fail_with_a_remedy(kv_cluster: ClusterFactory) -> None:
    env = environment() | {
        "KV_ENDPOINTS": kv_cluster(1).endpoints[0],
        "KV_AGENT": f"http://127.0.0.1:{free_ports(1)[0]}",
    }

    for options in ((), ("-f",)):
        command = [sys.executable, "-m", "kvcli", "logs", *options, "haproxy"]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        assert all(part in done.stderr for part in ("'haproxy'", "no agent answers", "set KV_AGENT=")), done.stderr
