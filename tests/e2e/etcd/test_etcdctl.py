"""etcdctl against a cluster of three while nodes are killed."""

import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from tests.support.programs.etcd import etcd_endpoints

ETCDCTL = shutil.which("etcdctl")
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(ETCDCTL is None, reason="etcdctl is not here: cluster/install-extras.sh"),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = bring_up(tmp_path / "cluster", 3, etcd=True)
    yield cluster
    cluster.down()


def start_etcdctl(endpoints: list[str], *args: str) -> subprocess.Popen[str]:
    env = {"PATH": os.environ["PATH"], "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": ",".join(endpoints)}
    pipe = subprocess.PIPE
    return subprocess.Popen([str(ETCDCTL), *args], env=env, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


def run_etcdctl(endpoints: list[str], *args: str, stdin: str = "") -> str:
    process = start_etcdctl(endpoints, *args)
    out, err = process.communicate(stdin, timeout=30)
    assert process.returncode == 0, err
    return out


def test_a_watch_misses_nothing_when_its_node_dies(cluster: Cluster) -> None:
    endpoints = etcd_endpoints(cluster)
    watch = start_etcdctl(endpoints, "watch", "w")
    assert watch.stdout is not None

    values: list[str] = []
    for number in range(30):
        if number % 10 == 5:  # kill each node once, so that the watch's node is among them
            name = cluster.topology.names[number // 10]
            assert cluster.kill(name)
            cluster.restart(name)
        run_etcdctl(endpoints, "put", "w", str(number))
        if not number:  # give the watch time to start
            time.sleep(0.5)
            run_etcdctl(endpoints, "put", "w", "begun")

    while not values or values[-1] != "29":
        event, key, value = (watch.stdout.readline().strip() for _ in range(3))
        assert (event, key) == ("PUT", "w"), watch.communicate(timeout=10)
        values.append(value)
    watch.terminate()
    watch.communicate()
    assert values[values.index("begun") :] == ["begun", *map(str, range(1, 30))]


def test_lock_has_one_holder_while_nodes_die(cluster: Cluster, tmp_path: Path) -> None:
    """Each holder logs its start and end to one file; the intervals must not overlap."""
    endpoints = etcd_endpoints(cluster)
    log = tmp_path / "log"
    quoted_log = shlex.quote(str(log))
    hold = f"echo in >> {quoted_log}; sleep 0.3; echo out >> {quoted_log}"
    contenders = [
        start_etcdctl(endpoints[at:] + endpoints[:at], "lock", "--ttl=5", "name", "--", "sh", "-c", hold)
        for at in (0, 1, 2) * 3
    ]

    time.sleep(1.0)
    follower = next(name for name in cluster.topology.names if name != cluster.leader())
    assert cluster.kill(follower)
    cluster.restart(follower)

    stderr = [process.communicate(timeout=60)[1] for process in contenders]
    lines = log.read_text().split()
    assert lines == ["in", "out"] * (len(lines) // 2)
    assert len(lines) >= 2 * 6, stderr  # the clients of the killed node may have given up


def test_etcdctl_manages_users_and_saves_a_backup(cluster: Cluster, tmp_path: Path) -> None:
    endpoints = etcd_endpoints(cluster)
    run_etcdctl(endpoints, "put", "app/a", "1")
    run_etcdctl(endpoints, "role", "add", "app")
    run_etcdctl(endpoints, "role", "grant-permission", "app", "readwrite", "app/", "--prefix")
    for user in ("root", "alice"):
        run_etcdctl(endpoints, "user", "add", user, "--new-user-password=secret of nobody")
    run_etcdctl(endpoints, "user", "grant-role", "alice", "app")
    run_etcdctl(endpoints, "auth", "enable")

    alice = "--user=alice:secret of nobody"
    root = "--user=root:secret of nobody"
    assert run_etcdctl(endpoints, alice, "get", "app/a") == "app/a\n1\n"
    for arguments, reason in (((alice, "get", "b"), "permission denied"), (("get", "app/a"), "user name is empty")):
        process = start_etcdctl(endpoints, *arguments)
        assert reason in process.communicate(timeout=30)[1]
        assert process.returncode == 1

    run_etcdctl(endpoints[:1], root, "snapshot", "save", str(tmp_path / "backup"))
    snapshot = [str(Path(sys.executable).parent / "kv"), "snapshot"]
    backup = str(tmp_path / "backup")
    read = subprocess.run([*snapshot, "get", backup, "app/a"], capture_output=True, check=True, text=True)
    assert read.stdout.strip() == "1"
    assert " 1 key," in subprocess.run([*snapshot, "verify", backup], capture_output=True, text=True).stdout
