"""`kv cluster up` and `restart` wait for what can happen, and end at once otherwise."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from kvcli.display.local_cluster import print_differences
from kvcluster import lifecycle, members, probe, startup
from kvcluster.advice import advice_of
from kvcluster.faults import cut_pairs, parse_groups
from kvcluster.old_nodes import require_no_old_nodes
from kvcluster.roster import Roster
from kvcluster.supervisor import Cluster, NotReady
from kvcluster.topology import BadClusterDirectory, Topology, UnknownNode
from kvstore.model.features import FLOOR, LEVEL


def cluster_with(monkeypatch, topology, *rosters):
    """A cluster whose nodes listen, and whose roster is each of `rosters` in turn."""
    monkeypatch.setattr(startup, "_wait_until_listening", Mock())
    return Mock(topology=topology, locked=lambda: nullcontext(topology), roster=Mock(side_effect=rosters))


def partitioned(topology, groups, leader):
    entries = [{"name": name, "voter": True, "reachable": True} for name in topology.names]
    view = {"node": leader, "leader": leader, "term": 1, "commit_index": 5, "members": entries}
    running = dict.fromkeys(topology.names, "running")
    return Roster(topology, running, {}, {leader: view}, frozenset(cut_pairs(parse_groups(groups))))


def only_node_removed(topology):
    return Roster(topology, {"n1": "running"}, {"n1": "was removed from the cluster"}, {}, frozenset())


def test_node_without_a_link_to_the_leader_is_awaited_until_the_handover(monkeypatch, tmp_path):
    topology = Topology.create(tmp_path, 3)
    before, after = (partitioned(topology, "n1|n2", leader) for leader in ("n1", "n3"))

    assert startup.wait(cluster_with(monkeypatch, topology, before, after), ["n2"], timeout_s=600) is after


def test_node_in_a_minority_is_not_awaited(monkeypatch, tmp_path):
    topology = Topology.create(tmp_path, 3)
    cluster = cluster_with(monkeypatch, topology, partitioned(topology, "n1,n3|n2", "n1"))

    with pytest.raises(NotReady, match="n2 cannot become ready in this partition"):
        startup.wait(cluster, ["n2"], timeout_s=600)


def test_directory_whose_nodes_were_all_removed_says_so_and_keeps_its_endpoints(monkeypatch, tmp_path):
    topology = Topology.create(tmp_path, 1)
    removed = only_node_removed(topology)

    with pytest.raises(NotReady, match="not a member of the cluster: n1") as refusal:
        startup.up(cluster_with(monkeypatch, topology, removed, removed), timeout_s=600)

    (advice,) = advice_of(refusal.value)
    assert ("down --purge" in advice.text, advice.commands) == (True, ())

    description = {"endpoints": [topology.node("n1").http], "nodes": [{"name": "n1"}]}
    assert removed.apply_to(description)["endpoints"] == description["endpoints"]


def test_node_that_another_program_has_deleted_is_not_started(monkeypatch, tmp_path):
    monkeypatch.setattr(Cluster, "_start", Mock())
    Topology.create(tmp_path, 3).save()
    (tmp_path / "notes").touch()  # keeps the directory after a purge
    restarting, other = Cluster.open(tmp_path), Cluster.open(tmp_path)

    lifecycle.delete_node(other, "n3")
    with pytest.raises(UnknownNode):
        restarting.launch(["n1", "n3"])
    lifecycle.purge(other)
    with pytest.raises(BadClusterDirectory):
        restarting.launch(["n1"])

    assert not Cluster._start.called


def test_no_join_is_advised_once_all_nodes_were_removed(monkeypatch, capsys, tmp_path):
    topology = Topology.create(tmp_path, 1)
    removed = only_node_removed(topology)

    print_differences(removed, tmp_path)
    assert capsys.readouterr().err == "kv: n1 is not a member of the cluster\n"

    with pytest.raises(NotReady, match="no node of this directory reaches a majority"):
        members.add(cluster_with(monkeypatch, topology, removed), Mock(), "n1", timeout_s=600)


OLD, PREVIOUS, HELD, SILENT = (FLOOR - 1, 0), (FLOOR, 0), (LEVEL, FLOOR - 1), None


@pytest.mark.parametrize(
    ("nodes", "starting", "refused"),
    [
        ([OLD, OLD, OLD], ["n1", "n2", "n3"], "n1, n2, n3"),
        ([PREVIOUS, HELD, SILENT], ["n1"], "n2"),
        ([PREVIOUS, PREVIOUS, OLD], [], "n3"),
        ([PREVIOUS, PREVIOUS, OLD], ["n3"], None),
        ([PREVIOUS, (LEVEL, FLOOR), SILENT], ["n1"], None),
    ],
)
def test_no_node_starts_beside_one_that_is_too_old(monkeypatch, tmp_path, nodes, starting, refused):
    """`nodes` has the level that each one knows, and its hold."""
    topology = Topology.create(tmp_path, 3)
    page = 'kv_node_info{{node="n",features="{}"}} 1.0\nkv_feature_level_max {}.0\n'
    pages = {name: page.format(*node) if node else "" for name, node in zip(topology.names, nodes, strict=True)}
    monkeypatch.setattr(probe, "_metrics", lambda node: pages[node.name])

    with pytest.raises(NotReady, match=f"cannot run beside {refused}:") if refused else nullcontext():
        require_no_old_nodes(partitioned(topology, "n1|n2", "n3"), starting)
