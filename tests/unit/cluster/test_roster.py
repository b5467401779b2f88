"""A roster derives the members, the majority and the advice from the nodes' states and views."""

import socket

import pytest

from kvcli.display.local_cluster import print_differences
from kvcluster.advice import advice_of
from kvcluster.faults import cut_pairs, parse_groups
from kvcluster.roster import Roster
from kvcluster.topology import HOST, Topology

REMOVED = "was removed from the cluster"
LOST = "has lost its data"


@pytest.fixture
def topology(tmp_path):
    """Nodes n1 to n4, each with data."""
    topology = Topology.create(tmp_path, 4)
    for name in topology.names:
        topology.data_dir(name).mkdir(parents=True)
        (topology.data_dir(name) / "identity.json").touch()
    return topology


def view(node, members, *, leader=None, term=1, commit_index=5, **entries):
    listed = [{"name": name, "voter": True, "reachable": True} | entries.get(name, {}) for name in members.split()]
    return {"node": node, "leader": leader, "term": term, "commit_index": commit_index, "members": listed}


def roster(topology, *views, dead="", not_ready=None, cut=""):
    conditions = {name: "dead" if name in dead.split() else "running" for name in topology.names}
    cut_links = frozenset(cut_pairs(parse_groups(cut)) if cut else ())
    return Roster(topology, conditions, not_ready or {}, {each["node"]: each for each in views}, cut_links)


def wipe(topology, *names):
    for name in names:
        (topology.data_dir(name) / "identity.json").rename(topology.data_dir(name) / "lock")


def advised(roster):
    return commands_of(roster.advise_repair(Exception()))


def commands_of(error):
    """The subcommands of the advice, without `kv cluster` and --dir."""
    commands = [command for line in advice_of(error) for command in line.commands]
    return [command.removeprefix("kv cluster ").partition(" --dir")[0] for command in commands]


def test_stopped_cluster_has_all_nodes_as_members(topology):
    stopped = roster(topology, dead="n1 n2 n3 n4")
    assert (stopped.members, stopped.removed, stopped.external) == (topology.names, [], {})
    assert stopped.describe_majority() == "no majority: 3 of 4 voters must run, not 0"
    assert advised(stopped) == ["up n1 n2 n3 n4"]


def test_leader_decides_that_a_dead_node_is_removed(topology):
    led = roster(topology, view("n2", "n1 n2 n3 n4", leader="n1"), view("n1", "n1 n2 n3", leader="n1"), dead="n4")
    assert (led.removed, led.down, advised(led)) == (["n4"], [], [])
    assert led.endpoints == topology.endpoints[:3]


@pytest.mark.parametrize(
    "views",
    [
        [view("n2", "n1 n2 n3")],
        [view("n2", "n1 n2 n3", leader="n1")],
        [view("n1", "n1 n2 n3", leader="n1"), view("n2", "n1 n2 n3 n4", term=2)],
    ],
    ids=["no leader", "follower", "deposed leader"],
)
def test_view_that_may_be_outdated_removes_no_node(topology, views):
    assert roster(topology, *views, dead="n4").removed == []


def test_node_that_reports_its_removal_counts_in_no_majority(topology):
    views = view("n4", "n1 n2 n3 n4", commit_index=9), view("n1", "n1 n2 n3")
    without_leader = roster(topology, *views, dead="n2 n3", not_ready={"n4": REMOVED})
    assert (without_leader.removed, without_leader.voters) == (["n4"], ["n1", "n2", "n3"])
    assert not without_leader.has_majority
    assert advised(without_leader) == ["up n2 n3"]


def test_name_that_is_listed_again_belongs_to_the_node_at_its_address(topology):
    def with_n4_at(peer):
        leader = view("n1", "n1 n2 n3 n4", leader="n1", n4={"peer": peer})
        return roster(topology, leader, not_ready={"n4": REMOVED})

    same, other = with_n4_at(topology.node("n4").peer), with_n4_at("127.0.0.1:1")
    assert (same.removed, list(same.external)) == ([], [])
    assert (other.removed, list(other.external)) == (["n4"], ["n4"])


@pytest.mark.parametrize(
    ("leader", "reachable", "external"), [("n1", False, ["x"]), (None, True, ["x"]), (None, False, [])]
)
def test_external_member_needs_the_leader_or_a_connection_as_evidence(topology, leader, reachable, external):
    seen = view("n1", "n1 n2 n3 n4 x", leader=leader, x={"reachable": reachable})
    assert list(roster(topology, seen).external) == external


def test_description_follows_the_members(topology):
    external = {"http": "http://x", "peer": "x:1", "role": "follower"}
    led = roster(topology, view("n1", "n1 n2 n3 x", leader="n1", x=external), not_ready={"n3": LOST})
    nodes = [{"name": name, "http": "own", "pid": 1} for name in topology.names]

    brief = led.apply_to({"nodes": nodes})
    full = led.apply_to({"nodes": [node | {"state": "running", "role": "follower"} for node in nodes]})

    assert brief["nodes"] == [*nodes[:3], {"name": "x", "http": "http://x", "pid": None}]
    assert brief["endpoints"] == [*topology.endpoints[:3], "http://x"]
    assert [node["role"] for node in full["nodes"]] == ["follower", "follower", None, "removed", "follower"]
    assert full["nodes"][-1]["state"] == "external"


@pytest.mark.parametrize(("term", "has_majority"), [(0, False), (1, True)])
def test_first_election_needs_every_founder(topology, term, has_majority):
    wipe(topology, "n4")
    three = roster(topology, view("n1", "n1 n2 n3 n4", term=term), dead="n4")
    assert three.has_majority == has_majority
    assert advised(three) == (["add n4 --force"] if term else ["up n4"])


def test_stopped_cluster_shows_lost_data_only_for_a_node_that_has_run(topology):
    wipe(topology, "n3", "n4")
    topology.log_path("n4").touch()
    stopped = roster(topology, dead="n1 n2 n3 n4")
    assert advised(stopped) == ["up n1 n2 n3", "add n4 --force"]

    wipe(topology, "n1", "n2")
    assert advised(stopped) == ["up n1 n2 n3 n4"]


@pytest.mark.parametrize(("dead", "commands"), [("n3", ["add n4"]), ("n2 n3", ["up n2 n3", "add n4"])])
def test_removed_node_needs_only_a_majority_to_join_again(topology, dead, commands):
    removed = roster(topology, view("n1", "n1 n2 n3"), dead=dead, not_ready={"n4": REMOVED})
    assert commands_of(removed.advise_start(Exception(), ["n4"])) == commands


def test_learner_counts_in_no_majority_and_has_no_data_to_lose(topology):
    wipe(topology, "n4")
    two = roster(topology, view("n1", "n1 n2 n3 n4", n4={"voter": False}), dead="n3 n4")
    assert (two.has_majority, two.lost) == (True, [])


def test_advice_restores_the_majority_before_it_changes_members(topology):
    broken = roster(topology, view("n1", "n1 n2 n3 n4"), dead="n2", not_ready={"n4": LOST}, cut="n1|n3")
    assert not broken.has_majority
    assert advised(broken) == ["heal", "up n2", "add n4 --force"]


def test_paused_nodes_are_resumed_before_dead_ones_start(topology):
    broken = roster(topology, dead="n1")
    broken.conditions.update(n2="paused", n3="paused")
    assert advised(broken) == ["resume n2 n3", "up n1"]


def test_no_command_is_advised_if_no_majority_has_its_data(topology):
    wipe(topology, "n3")
    broken = roster(topology, view("n1", "n1 n2 n3 n4"), dead="n3", not_ready={"n4": LOST})
    assert advised(broken) == []
    assert "majority-lost.md" in advice_of(broken.advise_repair(Exception()))[0].text


def test_advice_for_a_taken_port_replaces_it(topology):
    with socket.create_server((HOST, topology.node("n2").peer_port)):
        up, connect = advised(roster(topology, dead="n2"))
    assert up == "up n2 --new-ports"
    assert connect.startswith("eval")


@pytest.mark.parametrize(
    ("cut", "leader", "cut_off"),
    [
        ("", "n1", ""),
        ("n1|n2,n3,n4", "n1", "n1"),
        ("n1|n2,n3,n4", "n2", "n1"),
        ("n1,n2|n3,n4", None, "n1 n2 n3 n4"),
        ("n1|n2", "n3", ""),
        ("n1|n2", "n2", "n1"),
    ],
)
def test_node_is_cut_off_from_a_majority_or_from_its_leader(topology, cut, leader, cut_off):
    partitioned = roster(topology, view("n3", "n1 n2 n3 n4", leader=leader), cut=cut)
    assert list(filter(partitioned.is_cut_off, topology.names)) == cut_off.split()


@pytest.mark.parametrize(("name", "commands"), [("n3", ["up n3"]), ("n4", ["up n2 n3", "add n4 --force"])])
def test_only_a_node_that_must_join_needs_the_others_started(topology, name, commands):
    wipe(topology, "n4")
    alone = roster(topology, view("n1", "n1 n2 n3 n4"), dead="n2 n3 n4")
    assert commands_of(alone.advise_start(Exception(), [name])) == commands


def test_data_on_a_disk_that_is_not_mounted_is_not_lost(topology, tmp_path):
    topology.data_dir("n4").rename(tmp_path / "disk")
    led = roster(topology, view("n1", "n1 n2 n3 n4", leader="n1"), dead="n4")
    assert led.lost == ["n4"]

    topology.data_dir("n4").symlink_to(tmp_path / "mount point" / "data")
    assert led.lost == []


def test_status_advises_no_addition_once_a_majority_has_lost_its_data(topology, capsys):
    wiped = roster(topology, view("n1", "n1 n2 n3 n4"), not_ready={"n2": LOST, "n3": LOST})
    assert wiped.describe_majority() == "no majority: 3 of 4 voters must run with their data, not 2"

    print_differences(wiped, topology.directory)
    printed = capsys.readouterr().err
    assert "n2, n3 have lost their data\n    no majority has its data" in printed
    assert "kv cluster add" not in printed

    print_differences(roster(topology, view("n1", "n1 n2 n3 n4"), not_ready={"n2": LOST}), topology.directory)
    assert "kv cluster add n2" in capsys.readouterr().err
