"""Real nodes that hold the interpreter's lock for longer than an election timeout."""

import os
import signal
import urllib.request
from pathlib import Path

import pytest

from kvcluster import lifecycle
from kvfleet.process.shim import children
from tests.support.programs.stalling_node import DONE_FILE, PROGRAM
from tests.support.steady import PATIENCE_S, STEADY, wait_for

pytestmark = pytest.mark.long


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def cluster(request, tmp_path):
    env = STEADY | {"PYTHONPATH": str(Path(__file__).parents[3])}
    try:
        cluster = lifecycle.bring_up(tmp_path / "cluster", nodes=3, env=env, tls=request.param, program=PROGRAM)
        wait_for(lambda: all(total(cluster, name, "kv_busy_reporter_connected") == 2 for name in ("n1", "n2", "n3")))
        yield cluster
    finally:
        lifecycle.destroy(tmp_path / "cluster", keep=False)


def total(cluster, name, metric):
    url = f"{cluster.topology.node(name).http}/metrics"
    context = cluster.tls and cluster.tls.context()
    with urllib.request.urlopen(url, timeout=PATIENCE_S, context=context) as page:
        return sum(float(line.split()[-1]) for line in page if line.startswith(metric.encode()))


def has_ended(pid):
    try:
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True


def test_busy_nodes_keep_their_leader_until_it_is_frozen(cluster):
    leader = cluster.wait_leader()
    followers = [node.name for node in cluster.topology.nodes if node.name != leader]
    term = total(cluster, leader, "kv_raft_term")
    pid = cluster.process(leader).pid

    for busy in (followers, [leader]):
        for name in busy:
            os.kill(cluster.process(name).pid, signal.SIGUSR1)
        for name in busy:
            wait_for((cluster.topology.home(name) / DONE_FILE).exists)
        assert (cluster.wait_leader(), total(cluster, leader, "kv_raft_term")) == (leader, term)

    reports = total(cluster, followers[0], "kv_busy_reports_total")
    os.kill(pid, signal.SIGUSR1)
    wait_for(lambda: total(cluster, followers[0], "kv_busy_reports_total") > reports)
    os.kill(pid, signal.SIGSTOP)  # the node alone, not its reporter
    wait_for(lambda: total(cluster, followers[0], "kv_raft_term") > term, within_s=20.0)

    (reporter,) = children(pid)
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: has_ended(reporter))
