"""Replicas have converged when their digests are equal at one index that covers everything committed."""

from pathlib import Path
from typing import Any

import pytest

from kvcluster import probe
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec, Topology
from kvjepsen.run.observer import NotConverged, wait_converged

# Each node's responses in order, the last repeated forever: its commit index, and digests by member.
ScriptedViews = dict[str, list[tuple[int, dict[str, tuple[int, str]]]]]


@pytest.fixture
def scripted_views(monkeypatch: pytest.MonkeyPatch) -> ScriptedViews:
    """The scripted responses, which the test fills in."""
    answers: ScriptedViews = {}

    def view(node: NodeSpec) -> dict[str, Any] | None:
        script = answers.get(node.name)
        if not script:
            return None
        commit, digests = script.pop(0) if len(script) > 1 else script[0]
        members: list[dict[str, Any]] = [
            {"name": name, "digest": {"index": index, "value": value}} for name, (index, value) in digests.items()
        ]
        return {"node": node.name, "commit_index": commit, "members": [*members, {"name": "silent", "digest": None}]}

    monkeypatch.setattr(probe, "cluster_view", view)
    return answers


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(
        Topology(tmp_path, "t", (NodeSpec("n1", http_port=1, peer_port=2), NodeSpec("n2", http_port=3, peer_port=4)))
    )


async def test_equal_digests_at_one_index_mean_convergence(cluster: Cluster, scripted_views: ScriptedViews) -> None:
    scripted_views["n1"] = [(7, {"n1": (7, "aa"), "n2": (7, "aa")})]
    assert await wait_converged(cluster, timeout_s=1) == (7, "aa")


async def test_converge_waits_for_a_lagging_node(cluster: Cluster, scripted_views: ScriptedViews) -> None:
    scripted_views["n1"] = [(7, {"n1": (7, "aa")})]
    scripted_views["n2"] = [(5, {"n2": (5, "bb")}), (6, {"n2": (6, "cc")}), (7, {"n2": (7, "aa")})]
    assert await wait_converged(cluster, timeout_s=5) == (7, "aa")


async def test_different_digests_at_one_index_are_a_failure_at_once(
    cluster: Cluster, scripted_views: ScriptedViews
) -> None:
    scripted_views["n1"] = [(7, {"n1": (7, "aa")})]
    scripted_views["n2"] = [(7, {"n2": (7, "bb")})]
    with pytest.raises(NotConverged, match="differ at index 7"):
        await wait_converged(cluster, timeout_s=60)


async def test_two_digests_of_one_node_for_one_index_are_a_failure(
    cluster: Cluster, scripted_views: ScriptedViews
) -> None:
    scripted_views["n1"] = [(7, {"n1": (7, "aa")}), (7, {"n1": (7, "bb")})]
    with pytest.raises(NotConverged, match="n1 reported two digests for index 7"):
        await wait_converged(cluster, timeout_s=60)


async def test_agreement_below_commit_index_is_not_enough(cluster: Cluster, scripted_views: ScriptedViews) -> None:
    scripted_views["n1"] = [(9, {"n1": (7, "aa"), "n2": (7, "aa")})]
    with pytest.raises(NotConverged, match="at or above index 9"):
        await wait_converged(cluster, timeout_s=0.1)


async def test_silent_node_prevents_convergence(cluster: Cluster, scripted_views: ScriptedViews) -> None:
    scripted_views["n1"] = [(7, {"n1": (7, "aa")})]
    with pytest.raises(NotConverged, match="no common digest"):
        await wait_converged(cluster, timeout_s=0.1)
