"""How long writes are unavailable when the leader dies or falls silent, measured as a user would."""

import json

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore import limits
from tests.support.commands import kv

# A loose bound that only a broken election exceeds, even on a busy machine.
GAP_S_MAX = 5.0
# A client may wait for a paused node twice, at two endpoints in a row.
CLIENT_GAP_S_MAX = GAP_S_MAX + 2 * limits.WRITE_ATTEMPT_S_MAX


@pytest.mark.long
def test_bench_failover_reports_gaps_and_leaves_every_node_running(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3)
    directory = str(cluster.topology.directory)

    done = kv("bench", "failover", "--dir", directory, "--kills", "1", "--pauses", "1", "-o", "json")

    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["nodes"], report["writers"]) == (3, 6)
    for fault in ("kills", "pauses"):
        assert report[fault]["rounds"] == len(report[fault]["gaps_s"]) == 1
        assert 0 < report[fault]["median_s"] <= report[fault]["worst_s"] < GAP_S_MAX
        assert report["client"][fault]["rounds"] == 1
        assert 0 < report["client"][fault]["worst_s"] < CLIENT_GAP_S_MAX
    assert [cluster.state(name) for name in cluster.topology.names] == ["running"] * 3
