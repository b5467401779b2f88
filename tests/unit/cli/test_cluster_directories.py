"""Which directory a command of `kv cluster` acts on, and that it refuses the wrong kind by name."""

import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvcli.commands import cluster_hosts
from kvcluster import folders, members, startup
from kvcluster.production.plan import FORMAT
from kvcluster.supervisor import Cluster
from kvcluster.topology import FILE_NAME, Topology
from tests.support.cli.command_tree import kv
from tests.support.cluster.cached_wheel import use_cached_wheel
from tests.support.unreadable import make_unreadable


@pytest.fixture(autouse=True)
def _empty_shell(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("KV_")]:
        monkeypatch.delenv(name)


def make_local(name, **features):
    Path(name).mkdir()
    Topology.create(Path(name), 3, **features).save()


def make_hosts(name):
    Path(name, "ca").mkdir(parents=True)
    Path(name, FILE_NAME).write_text(f'{{"format": {FORMAT}, "ports": {{}}}}')
    Path(name, "admin.toml").touch()


@pytest.mark.parametrize(
    ("clusters", "variable", "arguments", "used"),
    [
        pytest.param("kv-quickstart", "", "", "kv-quickstart", id="only the quick start"),
        pytest.param("kv-quickstart other", "", "--dir other", "other", id="flag"),
        pytest.param("kv-quickstart kv-cluster", "", "", "kv-cluster", id="also the default"),
        pytest.param("kv-quickstart demo", "demo", "", "demo", id="variable"),
    ],
)
def test_default_is_the_quick_start_only_if_there_is_no_other(monkeypatch, capsys, clusters, variable, arguments, used):
    for name in clusters.split():
        make_local(name)
    monkeypatch.setenv("KV_CLUSTER_DIR", variable)

    code, output = kv("-o", "json", "cluster", "env", *arguments.split())
    assert code == 0
    assert json.loads(output)["KV_ENDPOINTS"].split(",") == Topology.load(Path(used)).endpoints
    assert ("using the cluster in" in capsys.readouterr().err) == (used == "kv-quickstart")


def test_env_does_not_pass_its_guess_on_to_a_purge():
    make_local("kv-quickstart")

    assert "KV_CLUSTER_DIR" not in kv("cluster", "env")[1]
    assert "KV_CLUSTER_DIR" in kv("cluster", "env", "--dir", "kv-quickstart")[1]


@pytest.mark.parametrize("arguments", ["", "--wait 60", "--nodes 3"])
def test_script_with_a_cluster_of_its_own_spares_the_quick_start(monkeypatch, capsys, arguments):
    make_local("kv-quickstart")
    monkeypatch.setattr(startup, "up", Mock())

    assert kv("cluster", "up", *arguments.split())[0] == 0
    assert "add --dir kv-quickstart" in capsys.readouterr().err
    assert kv("cluster", "up")[0] == 0
    assert "second cluster" not in capsys.readouterr().err

    monkeypatch.setenv("KV_CLUSTER_DIR", json.loads(kv("-o", "json", "cluster", "env")[1])["KV_CLUSTER_DIR"])
    assert kv("cluster", "down", "--purge")[0] == 0
    assert os.listdir() == ["kv-quickstart"]


def test_repeated_purge_spares_the_quick_start(capsys):
    make_local("kv-quickstart")
    make_local("kv-cluster")

    assert [kv("cluster", "down", "--purge")[0] for _ in range(2)] == [0, 2]
    assert "--dir kv-quickstart" in capsys.readouterr().err
    assert os.listdir() == ["kv-quickstart"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("up n1 --dir new", "holds no cluster"),
        ("up n1 --tls", "cannot be combined"),
        ("up 5", "--nodes 5"),
        ("up --nodes 4", "kv cluster add"),
        ("down n1 --purge", "kv cluster remove"),
        ("add 2", "not a number"),
        ("add ../n4", "not a node name"),
        ("add a=host", "is on this machine"),
        ("remove n4", "there are n1, n2, n3"),
    ],
)
def test_usage_error_changes_nothing(capsys, arguments, message):
    make_local("kv-cluster")
    before = sorted(Path().rglob("*"))

    assert kv("cluster", *arguments.split())[0] == 2
    assert message in capsys.readouterr().err
    assert sorted(Path().rglob("*")) == before


def test_env_prints_json_only_by_flag(monkeypatch):
    make_local("kv-cluster")
    monkeypatch.setenv("KV_OUTPUT", "json")

    assert kv("cluster", "env")[1].startswith("export ")
    assert kv("-o", "json", "cluster", "env")[1].startswith("{")


@pytest.mark.parametrize(
    "command", ["up", "up n1", "down", "env", "status", "kill n1", "pause n1", "resume n1", "restart n1", "heal"]
)
def test_local_command_refuses_a_directory_for_hosts(capsys, command):
    make_hosts("prod")
    assert kv("cluster", *command.split(), "--dir", "prod")[0] == 2
    assert "prod is a directory of 'kv cluster init'" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["", "--dir kv-cluster"])
@pytest.mark.parametrize("command", ["apply", "replace n1", "renew", "set a=b"])
def test_command_for_hosts_refuses_a_local_directory(capsys, command, flag):
    make_local("kv-cluster")
    assert kv("cluster", *command.split(), *flag.split())[0] == 2
    assert "kv-cluster holds a cluster on this machine" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("local", "hosts", "arguments", "meant"),
    [
        ("kv-cluster", "", "add", "local"),
        ("kv-cluster", "", "add kv4", "local"),
        ("kv-quickstart", "", "remove n3", "add --dir kv-quickstart"),
        ("kv-quickstart", "", "add db4", "hosts"),
        ("kv-quickstart", "", "add 127.0.0.4", "hosts"),
        ("kv-cluster", "", "remove kv3.example.com", "hosts"),
        ("", "kv-production", "add n4", "hosts"),
        ("", "kv-production", "add", "needs HOST"),
        ("", "kv-production", "add kv4 --force", "kv cluster replace"),
        ("kv-cluster", "kv-production", "add kv4", "hosts"),
        ("kv-cluster", "kv-production", "add n4=kv4", "hosts"),
        ("kv-cluster", "profile", "remove kv3", "hosts"),
        ("kv-cluster", "kv-production", "add", "--dir kv-cluster or --dir kv-production"),
        ("kv-cluster", "kv-production", "add n4", "--dir kv-cluster or --dir kv-production"),
        ("kv-quickstart", "profile", "remove n3", "hosts"),
        ("kv-cluster", "profile", "remove leader", "--dir kv-cluster or --dir profile"),
        ("kv-cluster", "kv-production", "add --dir kv-cluster", "local"),
        ("kv-cluster", "kv-production", "remove n3 --dir kv-production", "hosts"),
        ("", "", "add", "kv-cluster holds no cluster"),
    ],
)
def test_add_and_remove_never_guess_between_two_clusters(monkeypatch, capsys, local, hosts, arguments, meant):
    if local:
        make_local(local)
    if hosts:
        make_hosts(hosts)
    if hosts == "profile":
        monkeypatch.setenv("KV_CONFIG", "profile/admin.toml")
    changes = {"local": Mock(return_value=0), "hosts": Mock()}
    for verb in ("add", "remove"):
        monkeypatch.setattr(members, verb, changes["local"])
        monkeypatch.setattr(cluster_hosts, f"{verb}_host", changes["hosts"])

    code, _ = kv("cluster", *arguments.split())

    changed = [kind for kind, change in changes.items() if change.called]
    if meant in changes:
        assert (code, changed) == (0, [meant])
    else:
        assert (code, changed) == (2, [])
        assert meant in capsys.readouterr().err


@pytest.mark.parametrize("command", ["add", "remove n3"])
@pytest.mark.parametrize(
    ("endpoints", "flag", "code"),
    [
        ("{other}", "", 2),
        ("http://db.example:{port}", "", 2),
        ("{other}", "--dir kv-cluster", 0),
        ("127.0.0.1:{port},{other}", "", 0),
        ("http://localhost:{port}", "", 0),
    ],
)
def test_add_and_remove_need_the_flag_if_the_endpoints_disagree(monkeypatch, capsys, command, endpoints, flag, code):
    make_local("kv-cluster")
    make_local("other")
    port = Topology.load(Path("kv-cluster")).node("n2").http_port
    monkeypatch.setenv("KV_ENDPOINTS", endpoints.format(port=port, other=Topology.load(Path("other")).endpoints[0]))
    change = Mock(return_value=0)
    monkeypatch.setattr(members, command.split()[0], change)

    assert kv("cluster", *command.split(), *flag.split())[0] == code
    assert change.called == (code == 0)
    assert ("with --dir kv-cluster" in capsys.readouterr().err) == (code == 2)


def test_variable_that_names_a_directory_for_hosts_demands_the_flag(monkeypatch, capsys):
    make_hosts("prod")
    monkeypatch.setenv("KV_CLUSTER_DIR", "prod")

    assert kv("cluster", "add", "kv4")[0] == 2
    assert "Add --dir prod" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("lost_writes", "ending"), [(0, "deleted its data"), (2, "are lost"), (None, "only it held are lost")]
)
def test_removal_of_the_leader_reports_lost_writes(monkeypatch, capsys, lost_writes, ending):
    make_local("kv-cluster")
    monkeypatch.setattr(Cluster, "wait_leader", lambda cluster: "n2")
    monkeypatch.setattr(members, "remove", Mock(return_value=lost_writes))

    document = json.loads(kv("cluster", "remove", "leader", "--force", "-o", "json")[1])

    assert (document["name"], document["lost_writes"]) == ("n2", lost_writes)
    message = capsys.readouterr().err.splitlines()[0]
    assert "removed n2 from the local cluster in kv-cluster" in message
    assert message.endswith(ending)


@pytest.mark.parametrize(("ca", "used"), [("kv-cluster/tls/ca.pem", "root.pem"), ("other.pem", "client-admin.pem")])
def test_change_uses_the_certificate_of_the_shell_only_if_it_is_for_this_cluster(monkeypatch, ca, used):
    make_local("kv-cluster", tls=True)
    client = Mock()
    monkeypatch.setattr("kvstore.client.Client", client)
    monkeypatch.setattr(members, "add", lambda cluster, connect, *_, **__: connect(cluster.endpoints))

    assert kv("cluster", "add", "--cacert", ca, "--cert", "root.pem", "--key", "root-key.pem")[0] == 0
    assert Path(client.call_args.kwargs["tls"].cert).name == used
    assert client.call_args.kwargs["discover"] is False


def test_unreadable_folder_nearby_does_not_stop_a_command_for_another_cluster(monkeypatch):
    make_unreadable(Path("kv-production"), monkeypatch)
    use_cached_wheel(monkeypatch)
    assert kv("cluster", "init", "kv1", "--dir", "mine")[0] == 0

    monkeypatch.setenv("KV_CONFIG", "mine/admin.toml")
    assert kv("cluster", "set", "log_level=debug")[0] == 0
    assert "debug" in Path("mine", FILE_NAME).read_text()


def test_quick_start_is_not_guessed_if_the_default_directory_is_unreadable(monkeypatch):
    make_local("kv-quickstart")
    make_unreadable(Path("kv-cluster"), monkeypatch)

    assert folders.local_folder() == Path("kv-cluster")


def test_unreadable_data_does_not_count_as_lost(monkeypatch):
    make_local("kv-cluster")
    topology = Topology.load(Path("kv-cluster"))
    topology.data_dir("n2").mkdir(parents=True)
    (topology.data_dir("n2") / "lock").touch()
    make_unreadable(topology.data_dir("n3"), monkeypatch)

    assert [topology.has_data(name) for name in topology.names] == [False, False, True]
