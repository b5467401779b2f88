"""The variables of the fixture `kv_cluster`, and a local cluster after auth is enabled."""

import os

import pytest

from kvstore.client import Client
from kvstore.errors import Unauthenticated
from tests.support.cli.command_tree import kv

PASSWORD = "long enough"


def enable_auth(cluster):
    assert os.environ["KV_ENDPOINTS"] == ",".join(cluster.endpoints)
    with Client.from_env(timeout_s=60) as client:
        client.enable_auth(PASSWORD)


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
def test_leader_is_found_without_credentials(steady_cluster, nodes):
    cluster = steady_cluster(nodes, tls=True)
    enable_auth(cluster)

    leader = cluster.wait_leader(60)
    assert [node["name"] for node in cluster.status()["nodes"] if node["role"] == "leader"] == [leader]

    assert kv("cluster", "kill", "leader", "--dir", str(cluster.topology.directory))[0] == 0
    assert cluster.state(leader) == "dead"


def test_private_metrics_need_the_credentials_of_the_environment(steady_cluster, monkeypatch):
    cluster = steady_cluster(1, env={"KV_METRICS_PRIVATE": "true"})
    enable_auth(cluster)

    assert cluster.status()["nodes"][0]["state"] == "running"
    with pytest.raises(Unauthenticated, match="needs KV_USER"):
        cluster.wait_leader()

    monkeypatch.setenv("KV_USER", "root")
    monkeypatch.setenv("KV_PASSWORD", PASSWORD)
    assert cluster.wait_leader(60) == "n1"
