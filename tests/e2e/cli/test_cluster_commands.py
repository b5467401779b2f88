"""`kv cluster` as a user runs it: processes, exit codes, and the JSON that scripts read."""

import asyncio
import json
import os
import shlex
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvcluster.supervisor import Cluster
from kvjepsen.run.observer import wait_converged
from tests.support.cli.cluster_commands import kv, kv_json, nodes_with_roles, stop


@pytest.fixture(scope="module")
def shared_cluster_dir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory of a running three-node cluster. Tests that use it must leave all nodes running."""
    directory = tmp_path_factory.mktemp("commands") / "shared"
    try:
        assert kv("cluster", "up", "--dir", str(directory)).returncode == 0
        yield directory
    finally:
        stop(directory)


@pytest.fixture
def cluster_dir(tmp_path: Path) -> Iterator[Path]:
    """A directory for the test's own cluster, which is stopped afterwards."""
    yield tmp_path / "cluster"
    stop(tmp_path / "cluster")


def test_cluster_up_prints_one_json_line_when_every_node_is_ready(cluster_dir: Path) -> None:
    done = kv("cluster", "up", "--nodes", "3", "--dir", str(cluster_dir), "-o", "json")

    assert done.returncode == 0, done.stderr
    assert "n3 is ready" in done.stderr

    document = json.loads(done.stdout)
    assert list(document) == ["dir", "cluster_id", "endpoints", "nodes"]
    assert document["dir"] == str(cluster_dir)
    assert document["cluster_id"]
    assert document["endpoints"] == [node["http"] for node in document["nodes"]]

    for number, node in enumerate(document["nodes"], start=1):
        assert list(node) == ["name", "http", "peer", "pid", "data_dir"]
        assert node["name"] == f"n{number}"
        assert Path(node["data_dir"]).is_dir()
        os.kill(node["pid"], 0)
        with urllib.request.urlopen(f"{node['http']}/readyz", timeout=30) as response:
            assert response.status == 200


def test_env_prints_the_cluster_variables(shared_cluster_dir: Path) -> None:
    done = kv("cluster", "env", "--dir", str(shared_cluster_dir))
    variables = dict(shlex.split(line.removeprefix("export "))[0].split("=", 1) for line in done.stdout.splitlines())
    assert variables == kv_json("cluster", "env", "--dir", str(shared_cluster_dir))
    assert variables["KV_CLUSTER_DIR"] == str(shared_cluster_dir)
    with urllib.request.urlopen(f"{variables['KV_ENDPOINTS'].split(',')[0]}/readyz", timeout=30) as response:
        assert response.status == 200


def test_cluster_status_shows_state_and_role_of_each_node(shared_cluster_dir: Path) -> None:
    nodes = nodes_with_roles(shared_cluster_dir)
    assert [list(node) for node in nodes] == [["name", "http", "peer", "pid", "data_dir", "state", "role"]] * 3
    assert [node["state"] for node in nodes] == ["running"] * 3
    assert sorted(node["role"] for node in nodes) == ["follower", "follower", "leader"]


def test_paused_node_is_reported_and_resumes(shared_cluster_dir: Path) -> None:
    paused = kv_json("cluster", "pause", "n1", "--dir", str(shared_cluster_dir))["nodes"]
    assert [(node["name"], node["state"]) for node in paused] == [("n1", "paused")]
    shown = kv_json("cluster", "status", "--dir", str(shared_cluster_dir))["nodes"][0]
    assert (shown["state"], shown["role"]) == ("paused", None)

    assert kv_json("cluster", "resume", "n1", "--dir", str(shared_cluster_dir))["nodes"][0]["state"] == "running"

    # Leave a converged cluster for the next test.
    asyncio.run(wait_converged(Cluster.open(shared_cluster_dir)))


def test_up_restarts_only_the_killed_node(shared_cluster_dir: Path) -> None:
    before = kv_json("cluster", "up", "--dir", str(shared_cluster_dir))

    done = kv("cluster", "kill", "leader", "--dir", str(shared_cluster_dir), "-o", "json")
    killed = json.loads(done.stdout)["nodes"][0]
    assert done.stderr == f"kv: killed the leader, {killed['name']}, with SIGKILL\n"
    assert (killed["state"], killed["pid"]) == ("dead", None)

    after = kv_json("cluster", "up", "--dir", str(shared_cluster_dir))
    assert after["cluster_id"] == before["cluster_id"]
    for old, new in zip(before["nodes"], after["nodes"], strict=True):
        assert (new["pid"] != old["pid"]) == (new["name"] == killed["name"])
        assert new | {"pid": None} == old | {"pid": None}


def test_restart_gives_a_node_a_new_process(shared_cluster_dir: Path) -> None:
    before = kv_json("cluster", "status", "--dir", str(shared_cluster_dir))["nodes"][1]["pid"]
    after = kv_json("cluster", "restart", "n2", "--dir", str(shared_cluster_dir))["nodes"][0]
    assert after["state"] == "running"
    assert after["pid"] != before


def test_down_keeps_the_data_and_purge_deletes_it(cluster_dir: Path) -> None:
    endpoint = kv_json("cluster", "up", "--nodes", "1", "--dir", str(cluster_dir))["endpoints"][0]
    assert kv("put", "k", "kept", "--endpoints", endpoint).returncode == 0

    quoted_dir = shlex.quote(str(cluster_dir))
    kept = f"the data is kept in {quoted_dir}: kv cluster up --dir {quoted_dir} starts it again"
    for expected in ("stopped", "was not running"):
        done = kv("cluster", "down", "--dir", str(cluster_dir), "-o", "json")
        document = {"dir": str(cluster_dir), "nodes": [{"name": "n1", "state": "stopped", "pid": None}]}
        assert (done.returncode, json.loads(done.stdout)) == (0, document)
        assert done.stderr == f"kv: {expected}; {kept}\n"
    assert "is not running: kv cluster up --dir" in kv("get", "k", "--endpoints", endpoint).stderr

    assert kv_json("cluster", "up", "--dir", str(cluster_dir))["endpoints"] == [endpoint]
    assert kv("get", "k", "--endpoints", endpoint).stdout.strip() == "kept"

    purged = kv("cluster", "down", "--purge", "--dir", str(cluster_dir))
    assert (purged.returncode, purged.stderr) == (0, f"kv: stopped; the data in {quoted_dir} is deleted\n")
    assert not cluster_dir.exists()

    gone = kv("cluster", "down", "--purge", "--dir", str(cluster_dir))
    assert (gone.returncode, gone.stdout) == (2, "")
    assert f"{cluster_dir} holds no cluster" in gone.stderr
    assert "nothing was stopped or deleted" in gone.stderr
    assert "up" not in gone.stderr.replace(str(cluster_dir), "")


@pytest.mark.long
def test_no_leader_in_time_is_exit_code_4(cluster_dir: Path) -> None:
    assert kv("cluster", "up", "--dir", str(cluster_dir)).returncode == 0
    assert kv("cluster", "kill", "n1", "n2", "n3", "--dir", str(cluster_dir)).returncode == 0

    late = kv("cluster", "up", "--wait", "0", "--dir", str(cluster_dir))
    assert (late.returncode, late.stdout) == (4, "")
    assert "not ready after 0 s: n1" in late.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["status", "--dir", "{}/nowhere"], "kv cluster up --dir"),
        (["kill", "n4", "--dir", "{}"], "n1, n2, n3"),
        (["up", "--nodes", "5", "--dir", "{}"], "holds a cluster of size 3, not 5"),
        (["up", "--nodes", "16", "--dir", "{}/new"], "from 1 to 15"),
        (["up", "--nodes", "0", "--dir", "{}/new"], "from 1 to 15"),
        (["kill", "--dir", "{}"], "NODE"),
    ],
    ids=["no cluster", "unknown node", "other size", "too many nodes", "zero nodes", "no node named"],
)
def test_invalid_command_exits_with_2_and_a_reason(
    shared_cluster_dir: Path, arguments: list[str], message: str
) -> None:
    done = kv("cluster", *(argument.format(shared_cluster_dir) for argument in arguments))
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr
