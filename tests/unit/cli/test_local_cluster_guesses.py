"""What a new user may guess with a local cluster gets a pointer to what works."""

import shlex
import tempfile
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from kvcli import main, quickstart
from kvcli.exit_codes import Exit, explain
from kvcli.help.connection_help import advice, local_remedies
from kvcluster import lifecycle
from kvcluster.supervisor import Cluster
from kvcluster.topology import BadClusterDirectory, free_ports
from kvstore import write_failures
from kvstore.client import Client
from kvstore.errors import DeadlineExceeded, NotFound
from tests.support.cli.command_tree import kv
from tests.support.unreadable import make_unreadable

OPTIONAL = {"KV_CACERT", "KV_CERT", "KV_KEY", "KV_REDIS_ENDPOINTS", "KV_ETCD_ENDPOINTS"}
OF_ETCDCTL = {"ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY", "ETCDCTL_ENDPOINTS"}  # it warns of empty ones


@pytest.fixture
def create(tmp_path, monkeypatch):
    """Makes clusters that never start, in an empty working directory."""
    for name in (*OPTIONAL, *OF_ETCDCTL, "KV_CLUSTER_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name, port in zip(("KV_ENDPOINTS", "KV_AGENT"), free_ports(2), strict=True):
        monkeypatch.setenv(name, f"http://127.0.0.1:{port}")

    def create(name="kv-cluster", nodes=3, **features):
        return lifecycle.bring_up(tmp_path / name, nodes, start=lambda *_: None, **features).topology

    return create


@pytest.fixture
def evaluate_env(monkeypatch):
    """Acts as `eval "$(kv cluster env --dir DIRECTORY)"`, and returns the variables that were emptied."""

    def evaluate(directory):
        lines = [shlex.split(line) for line in kv("cluster", "env", "--dir", directory)[1].splitlines()]
        assert {keyword for keyword, _ in lines} == {"export"}
        variables = dict(assignment.split("=", 1) for _, assignment in lines)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return {name for name, value in variables.items() if not value}

    return evaluate


def test_env_undoes_that_of_another_cluster(create, evaluate_env, capsys):
    create("full", tls=True, redis=True, etcd=True)
    create("plain")
    assert evaluate_env("full") == evaluate_env("full") == set()

    assert evaluate_env("plain") == OPTIONAL
    assert main.run(["get", "a", "--timeout", "0.2"]) == Exit.CANNOT_CONNECT
    assert "plain is not running" in capsys.readouterr().err
    Client.from_env().close()
    assert evaluate_env("plain") == set()


def test_env_drops_the_certificates_of_a_purged_cluster(create, evaluate_env):
    create("c", tls=True)
    evaluate_env("c")
    kv("cluster", "down", "--purge")
    create("c")
    assert evaluate_env("c") == {"KV_CACERT", "KV_CERT", "KV_KEY"}


def test_env_keeps_the_variables_of_the_user(create, evaluate_env, monkeypatch, tmp_path):
    create("plain")
    evaluate_env("plain")
    monkeypatch.setenv("KV_CACERT", str(tmp_path / "tls" / "ca.pem"))
    monkeypatch.setenv("KV_ETCD_ENDPOINTS", "127.0.0.1:2379")
    assert evaluate_env("plain") == set()


@pytest.mark.parametrize(("command", "meant"), [("stop", "down"), ("start", "up"), ("restart", "restart")])
def test_command_for_services_points_to_that_for_nodes(create, monkeypatch, capsys, command, meant):
    create()
    refusals = [NotFound("none"), NotFound("none")]
    monkeypatch.setattr(f"kvfleet.deploy.deployments.Deployments.{command}", AsyncMock(side_effect=refusals))

    assert main.run([command, "n1"]) == Exit.ABSENT
    assert f"use kv cluster {meant} n1 --dir" in capsys.readouterr().err
    assert main.run([command, "shop"]) == Exit.ABSENT
    assert "kv cluster" not in capsys.readouterr().err


@pytest.mark.parametrize("flags", [[], ["-f"]])
@pytest.mark.parametrize("is_store_up", [True, False])
def test_logs_of_a_node_names_its_file(create, monkeypatch, capsys, flags, is_store_up):
    topology = create()
    if is_store_up:
        monkeypatch.setattr("kvfleet.deploy.remote_logs.read_logs", AsyncMock(return_value={}))
        monkeypatch.setattr("kvfleet.deploy.deployments.Deployments.spec", AsyncMock(side_effect=NotFound("none")))

    code = main.run(["logs", "n1", "--timeout", "0.1", *flags])

    assert code == (Exit.ABSENT if is_store_up else Exit.CANNOT_CONNECT)
    printed = capsys.readouterr().err
    assert f"its log is {topology.log_path('n1')}" in printed
    assert "agent" not in printed.replace(str(topology.directory), "")


def test_added_member_is_not_called_a_voter_yet(monkeypatch, capsys):
    monkeypatch.setattr("kvcli.commands.member.run_with_client", lambda _: SimpleNamespace(members=range(4)))
    assert main.run(["member", "add", "n9", "127.0.0.1:9"]) == Exit.OK
    assert "once n9 has caught up and votes, 4 voters survive" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["peer", "Redis", "etcd"])
def test_other_port_of_a_node_is_named(create, kind):
    node = create(redis=True, etcd=True).node("n2")
    port = getattr(node, f"{kind.lower()}_port")
    endpoints = [f"http://127.0.0.1:{port}"]

    expected = [f"{port} is the {kind} port of n2; its endpoint is {node.http}"]
    assert list(map(str, local_remedies(endpoints))) == list(map(str, advice(endpoints))) == expected
    assert local_remedies([f"http://db.example:{port}"]) == []


@pytest.mark.parametrize("command", ["down", "up", "restart"])
@pytest.mark.parametrize("has_default", [True, False])
def test_directory_in_place_of_a_node_points_to_the_option(create, capsys, command, has_default):
    create("demo")
    if has_default:
        create()
    assert main.run(["cluster", command, "demo"]) == Exit.USAGE
    assert "write --dir demo" in capsys.readouterr().err

    assert main.run(["cluster", command, "n7", "--dir", "demo"]) == Exit.USAGE
    assert "write --dir" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("nodes", "proxy", "remedies"),
    [("5", False, ["cluster add"]), ("1", False, ["remove n2", "remove n3"]), ("5", True, ["nodes are fixed"])],
)
def test_other_size_names_the_ways_to_get_it(create, capsys, nodes, proxy, remedies):
    create(proxy=proxy)
    assert main.run(["cluster", "up", "--nodes", nodes]) == Exit.USAGE
    printed = capsys.readouterr().err
    assert all(remedy in printed for remedy in [*remedies, "another --dir"])


def test_reserved_name_is_not_called_taken(create):
    with pytest.raises(BadClusterDirectory, match="'leader' is reserved"):
        lifecycle.add_node(Cluster(create()), ["leader"])


def test_unknown_outcome_is_stated_once():
    failures = [each for each in vars(write_failures).values() if isinstance(each, write_failures.WriteFailure)]
    details = [failure.what for failure in failures if failure.outcome == "unknown"]
    assert any("may still take effect" in detail for detail in details)
    for detail in details:
        assert explain(DeadlineExceeded(detail, outcome="unknown")).count(" effect") == 1


@pytest.mark.parametrize(("added", "removed"), [(["n4"], []), ([], ["n3"]), (["n4"], ["n1"])])
def test_quickstart_names_a_remedy_for_changed_nodes(create, added, removed):
    cluster = Cluster(create("kv-quickstart"))
    for name in added:
        lifecycle.add_node(cluster, [name])
    for name in removed:
        lifecycle.delete_node(cluster, name)

    result = CliRunner().invoke(quickstart.main, [])

    assert result.exit_code == Exit.USAGE
    assert "needs n1, n2, n3" in result.stderr
    assert main.run(shlex.split(result.stderr.rpartition(": kv ")[2])) == Exit.OK
    assert not cluster.topology.directory.exists()


def test_unreadable_default_directory_does_not_replace_the_error(create, tmp_path, monkeypatch):
    make_unreadable(tmp_path / "kv-cluster", monkeypatch)
    monkeypatch.setattr("kvfleet.deploy.deployments.Deployments.restart", AsyncMock(side_effect=NotFound("none")))

    assert main.run(["restart", "shop"]) == Exit.ABSENT
    assert main.run(["cluster", "logs"]) == Exit.USAGE
