"""A local cluster grows and shrinks, its nodes start and stop singly, and the advice of its refusals works."""

import json
import shlex
import shutil
import socket
from unittest import mock

import pytest

from kvcluster import faults, startup
from kvcluster.supervisor import Cluster
from kvcluster.topology import FILE_NAME, HOST, Topology
from kvstore.client import Client
from kvstore.errors import MembershipRefused
from tests.support.cli.command_tree import kv
from tests.support.cluster.cluster_shell import Shell
from tests.support.long_cases import long_except
from tests.support.steady import STEADY, wait_for

PASSWORD = "long enough"
# Longer than a test may take, so a command that waits in vain fails it.
FOREVER = "--wait 600"


@pytest.fixture
def start(steady_cluster, monkeypatch, capsys):
    for name, value in STEADY.items():
        monkeypatch.setenv(name, value)
    return lambda *arguments, **options: Shell(steady_cluster(*arguments, **options), capsys)


@pytest.mark.parametrize(
    "features", long_except(["", "auth", "tls", "redis etcd", "tls auth redis etcd"], ["", "tls auth redis etcd"])
)
def test_changed_members_survive_down_and_up(start, monkeypatch, features):
    shell = start(1, **{feature: True for feature in features.split() if feature != "auth"})
    with shell.client() as client:
        client.put("kept", "1")
        if "auth" in features:
            client.enable_auth(PASSWORD)
            shell.run("add", code=6)
            monkeypatch.setenv("KV_USER", "root")
            monkeypatch.setenv("KV_PASSWORD", PASSWORD)

    assert shell.run("add")["name"] == "n2"
    assert shell.run("remove n1")["lost_writes"] == 0
    assert not list(shell.directory.rglob("*n1*"))
    assert shell.run("add")["name"] == "n1"
    shell.run("down")
    assert [node["name"] for node in shell.run("up")["nodes"]] == ["n1", "n2"]

    assert shell.voters() == 2
    with shell.client() as client:
        assert client.get_text("kept") == "1"
    for port in shell.cluster.topology.ports("n1"):
        socket.create_connection((HOST, port)).close()
    assert len(shell.cluster.topology.ports("n1")) == (4 if "redis" in features else 2)

    shell.run("down --purge")
    assert not shell.directory.exists()


@pytest.mark.usefixtures("no_child_stalls")  # `up` would rightly count the delayed node as paused
def test_single_nodes_start_without_a_majority(start):
    shell = start(3)
    shell.run("down n1 n2")
    shell.run("kill n3")
    assert shell.column("state") == {"n1": "stopped", "n2": "stopped", "n3": "dead"}

    shell.run(f"up n1 {FOREVER}")
    assert "no majority: 2 of 3 voters must run, not 1" in shell.stderr
    with shell.client() as client:
        assert client.put("k", "v", level="one").receipt
    shell.run(f"restart n1 {FOREVER}", code=4)
    assert "kv cluster up n2 n3" in shell.stderr

    shell.run("kill n1")
    shell.run(f"restart n1 n2 {FOREVER}")
    assert shell.column("state") == {"n1": "running", "n2": "running", "n3": "dead"}

    for command in ("pause n3", "resume n3", "remove n3"):
        shell.run(command, code=4)
    assert shell.cluster.state("n1") == "running"
    shell.follow_advice()
    shell.run("remove n3")


def test_commands_follow_a_removal_by_kv_member(start):
    shell = start(3)
    *members, _ = shell.cluster.endpoints
    with shell.client() as client:
        client.remove_member("n3")

    assert shell.run(f"up {FOREVER}")["endpoints"] == members
    assert shell.column("role")["n3"] == "removed"
    assert shell.run("env")["KV_ENDPOINTS"] == ",".join(members)
    shell.run("down")
    assert shell.run(f"up {FOREVER}")["endpoints"] == members

    shell.run("up n3", code=4)
    shell.follow_advice()
    assert shell.voters() == 3
    shell.run("add n3", code=4)
    assert "n3 is a member already" in shell.stderr


def test_member_outside_the_directory_is_named(start, tmp_path):
    shell = start(1)
    shell.run("add extra")
    # The node moves to a directory of its own, as if it had been started by hand.
    both = shell.cluster.topology
    own, extra = both.nodes
    outside = Cluster(Topology(tmp_path / "outside", both.token, (extra,)))
    outside.topology.directory.mkdir()
    both.home("extra").rename(outside.topology.home("extra"))
    Topology(both.directory, both.token, (own,)).save()

    try:
        assert shell.column("state") == {"n1": "running", "extra": "external"}
        assert shell.run("env")["KV_ENDPOINTS"] == f"{own.http},{extra.http}"
        with shell.client() as client:
            client.transfer_leader("extra")
        wait_for(lambda: shell.cluster.leader() == "extra")

        shell.run("kill leader", code=2)
        assert "the leader, extra, is a member, but runs outside" in shell.stderr
        shell.run("down")
        assert "extra runs outside" in shell.stderr
    finally:
        outside.kill("extra")


@pytest.mark.parametrize("history", long_except(["founder", "grown", "proxy", "stopped"], ["founder", "grown"]))
def test_lost_data_is_named_at_once(start, history):
    shell = start(2 if history == "grown" else 3, proxy=history == "proxy")
    if history == "grown":
        shell.run("add")
    shell.run("down" if history == "stopped" else "kill n1")
    shutil.rmtree(shell.cluster.topology.data_dir("n1"))

    for _ in range(2):  # the second time, n1 runs, and has a new data directory
        shell.run(f"up {FOREVER}", code=4)
        assert "n1 has lost its data" in shell.stderr
    shell.follow_advice()

    shell.run("up")
    assert shell.voters() == 3


def test_node_whose_data_was_moved_keeps_its_writes(start, tmp_path):
    shell = start(3)
    assert shell.voters() == 3
    shell.run("kill n1 n2")
    with Client(shell.cluster.topology.node("n3").http, timeout_s=60) as client:
        client.put("order", "paid", level="one")
    shell.run("kill n3")
    shell.run("up n1 n2")
    data_dir = shell.cluster.topology.data_dir("n3")
    data_dir.rename(tmp_path / "aside")

    for command in ("remove n3", "add n3"):
        shell.run(command, code=4)
        assert f"put it back as {data_dir}; then: kv cluster up n3" in shell.stderr
        assert f"kv cluster {command} --force" in shell.stderr

    shell.run("up n3", code=4)
    assert f"stop n3, put it back in place of the new {data_dir}; then" in shell.stderr
    shell.run("down n3")
    shutil.rmtree(data_dir)

    (tmp_path / "aside").rename(data_dir)
    shell.run("up n3")
    with shell.client() as client:
        assert client.get_text("order", level="all") == "paid"


@pytest.mark.parametrize(
    ("port", "proxy"),
    long_except([("http", False), ("peer", False), ("peer", True), ("link", True)], [("peer", False)]),
)
def test_taken_port_starts_nothing_until_it_is_replaced(start, port, proxy):
    shell = start(2, proxy=proxy)
    topology = shell.cluster.topology
    with shell.client() as client:
        recorded = {int(member.peer.rpartition(":")[2]) for member in client.cluster().members}
    shell.run("down")

    # The members have recorded the addresses that the first leader used. Taking one of those is the harder case.
    ports = {
        "http": [topology.node("n2").http_port],
        "peer": [node.peer_port for node in topology.nodes],
        "link": [link.port for link in topology.links],
    }[port]
    taken = max(ports, key=recorded.__contains__)

    with socket.create_server((HOST, taken)):
        shell.run("up", code=4)
        assert f"port {taken}" in shell.stderr
        assert shell.cluster.dead_nodes() == ["n1", "n2"]

        shell.follow_advice()
        assert shell.voters() == 2


def test_copy_of_a_running_cluster_neither_starts_nor_changes_it(start, tmp_path, capsys):
    original = start(3)
    original.run("down n3")
    copy = Shell(Cluster.open(shutil.copytree(original.directory, tmp_path / "copy")), capsys)

    for command in ("up n3", "up --new-ports", "remove n3 --force"):
        copy.run(command, code=4)
        assert shlex.join(["down", "--dir", str(original.directory)]) in copy.stderr

    assert copy.cluster.dead_nodes() == ["n1", "n2", "n3"]
    assert (copy.directory / FILE_NAME).read_text() == (original.directory / FILE_NAME).read_text()
    assert original.cluster.roster().members == ["n1", "n2", "n3"]


def test_partition_and_stopped_proxies_are_named_at_once(start):
    shell = start(2, proxy=True)
    for command in ("add", "remove n2"):
        shell.run(command, code=2)
        assert "--proxy" in shell.stderr

    faults.partition(shell.cluster.topology, "n1|n2")
    shell.run(f"up {FOREVER}", code=4)
    shell.follow_advice()
    shell.run("up")

    shell.run("down")
    shell.run("heal", code=4)
    assert "is not running" in shell.stderr


def test_interrupted_addition_names_the_running_nodes_and_can_be_finished(start):
    shell = start(1)
    with mock.patch.object(startup, "launch", side_effect=KeyboardInterrupt):
        shell.run("add", code=130)
    assert "kv cluster add n2" in shell.stderr
    assert "n1 keeps running" in shell.stderr

    shell.run("add n2")
    assert shell.voters() == 2

    with mock.patch.object(startup, "wait", side_effect=KeyboardInterrupt):
        shell.run("up", code=130)
    assert "n1, n2 keep running" in shell.stderr


def test_refused_change_leaves_the_directory_as_it_was(start):
    shell = start(1, tls=True)
    (shell.directory / "n7" / "data").mkdir(parents=True)
    (shell.directory / "n7" / "data" / "notes").write_text("mine")
    before = shell.cluster.topology, set((shell.directory / "tls").iterdir())

    shell.run("remove n1", code=4)
    for name in ("tls", "leader", "n7"):
        shell.run(f"add {name}", code=2)
    with mock.patch.object(Client, "add_member", side_effect=MembershipRefused("no")):
        shell.run("add", code=4)

    assert (shell.cluster.topology, set((shell.directory / "tls").iterdir())) == before


def test_restart_is_not_refused_for_another_node_that_runs_without_its_pid_file(start, tmp_path):
    shell = start(3)
    pid_file = shell.cluster.topology.home("n3") / "pid"
    pid_file.rename(tmp_path / "pid")
    try:
        shell.cluster.stop("n1")
        startup.launch(shell.cluster, ["n1"])
    finally:
        (tmp_path / "pid").rename(pid_file)

    assert shell.cluster.dead_nodes() == []


def test_resume_skips_a_dead_node(start):
    shell = start(2)
    shell.run("kill n1")
    shell.run("pause n2")

    shell.run("resume n1", code=4)
    shell.run("resume n1 n2")

    assert "n1 is not running" in shell.stderr
    assert shell.cluster.condition("n2") == "running"


@pytest.mark.parametrize(
    ("fault", "remedy"),
    long_except(
        [("wipe", "add n3 --force"), ("partition n3|n1,n2", "heal"), ("pause n3", "resume n3"), ("kill n3", "up n3")],
        [("wipe", "add n3 --force")],
    ),
)
def test_doctor_gives_the_one_local_remedy(start, fault, remedy):
    shell = start(3, proxy=remedy == "heal")
    with shell.client() as client:
        if client.cluster().leader == "n3":
            client.transfer_leader("n1")
    if fault == "wipe":
        shell.run("down n3")
        shutil.rmtree(shell.cluster.topology.data_dir("n3"))
        shell.run("up n3", code=4)
    else:
        shell.run(fault)

    doctor = ["doctor", "--endpoints", ",".join(shell.cluster.endpoints)]

    def problems():
        findings = json.loads(kv(*doctor, "-o", "json")[1])["findings"]
        return {finding["code"]: finding["todo"] for finding in findings if finding["severity"] == "problem"}

    wait_for(lambda: "member_unreachable" in problems())
    (todo,) = set(problems().values())
    assert todo.endswith(f"kv cluster {remedy} --dir {shlex.quote(str(shell.directory))}")
    code, text = kv(*doctor)
    assert (code, text.count(todo), "kv member" in text) == (1, 1, False)

    shell.run(remedy)
    assert shell.voters() == 3
