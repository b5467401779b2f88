"""The client on a real cluster that has lost its majority or its leader."""

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore import limits
from kvstore.client import Client
from tests.support.steady import PATIENCE_S, wait_for


@pytest.mark.long
def test_mirror_at_level_one_starts_on_the_last_node_and_catches_up(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(nodes=3)
    with Client(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        client.put("config/size", "1", level="all")
    for name in ("n1", "n2"):
        cluster.kill(name)

    with Client(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        mirror = client.mirror("config/", decode=int, level="one")
        assert (mirror["size"], mirror.stale) == (1, True)

        cluster.start("n1")
        wait_for(lambda: not mirror.stale)
        client.put("config/size", "2")
        wait_for(lambda: mirror["size"] == 2)


@pytest.mark.long
def test_write_fails_over_from_a_frozen_leader_before_its_attempt_times_out(
    kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WRITE_ATTEMPT_S_MAX", 3600.0)
    cluster = kv_cluster(nodes=3)
    leader = cluster.wait_leader()
    endpoints = dict(zip(("n1", "n2", "n3"), cluster.endpoints, strict=True))

    with Client([endpoints.pop(leader), *endpoints.values()], timeout_s=PATIENCE_S) as client:
        client.put("k", "before")
        cluster.pause(leader)
        client.put("k", "during")
        cluster.resume(leader)  # it finds the first attempt in its socket
        assert client.put("k", "after", level="all").version == 3
