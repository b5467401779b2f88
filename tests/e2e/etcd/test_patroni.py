"""PostgreSQL under Patroni keeps its leader in this store, as it would in etcd: with TLS, and with a password.

Patroni and PostgreSQL are the real ones. Missing programs are installed, or reported as missing.
"""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import CLIENT
from tests.support.commands import kv
from tests.support.programs.etcd import Clients
from tests.support.programs.patroni import SCOPE, Lab, Writer, seconds

PATIENCE_S = 120.0
BACK_S_MAX = 10.0
USER, USER_PASSWORD = "patroni", "of the store"


def with_a_password(cluster: Cluster, directory: Path) -> None:
    """Create a user with the permissions that Patroni needs, and forbid anonymous access."""
    tls = cluster.tls
    assert tls is not None
    where = ["--endpoints", ",".join(cluster.endpoints), "--cacert", str(tls.cacert)]
    for name, password in (("user", USER_PASSWORD), ("root", "of the root of all")):
        (directory / name).write_text(password)
    for command in (
        ["role", "add", USER],
        ["role", "grant", USER, "read,watch,write,delete,lease", "--prefix", f"/service/{SCOPE}/"],
        ["user", "add", USER, "--new-password-file", str(directory / "user")],
        ["user", "grant", USER, USER],
        ["user", "add", CLIENT, "--no-password"],  # whom this test's certificate names
        ["auth", "enable", "--new-password-file", str(directory / "root")],
    ):
        done = kv(*command, *where)
        assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_primary_failover_loses_no_acknowledged_write(
    kv_cluster: ClusterFactory,
    etcd_clients: Clients,
    open_directory: Path,
    record_property: Callable[[str, object], None],
) -> None:
    directory = open_directory
    cluster = kv_cluster(3, etcd=True, tls=True)
    with_a_password(cluster, directory)
    assert cluster.tls is not None
    shutil.copy(str(cluster.tls.cacert), directory / "ca.pem")
    nodes = cluster.topology.nodes
    etcd = {
        "hosts": [node.etcd for node in nodes],
        "protocol": "https",
        "cacert": str(directory / "ca.pem"),
        "username": USER,
        "password": USER_PASSWORD,
    }
    lab = Lab(directory, etcd_clients.postgres, etcd_clients.python, etcd)
    writer = Writer(lab)

    def took(step: str, holds: Callable[[], object], began: float | None = None) -> float:
        """Record the duration, also for the test report."""
        if began is None:
            began = time.monotonic()
        seconds(holds, PATIENCE_S)
        told_s = time.monotonic() - began
        record_property(step, round(told_s, 1))
        print(f"{step}: {told_s:.1f} s")
        return told_s

    def writes() -> bool:
        return lab.sql("INSERT INTO seen VALUES (0)") is not None

    try:
        for server in lab.servers:
            server.start()
        took("start", lab.whole)
        assert lab.sql("CREATE TABLE seen (n int)") is not None
        writer.start()

        first = lab.leader()
        assert first is not None
        killed = time.monotonic()
        lab.server(first).kill()
        took("another primary", lambda: lab.leader() not in (None, first), killed)
        took("writes again", writes, killed)
        lab.server(first).start()
        took("the old one is a replica", lab.whole)

        asked = time.monotonic()
        lab.ctl("switchover", "--leader", str(lab.leader()), "--candidate", first, "--force", SCOPE)
        took("switchover", lambda: lab.leader() == first and writes(), asked)
        took("synchronous again", lab.whole)

        started = lab.sql("SELECT pg_postmaster_start_time()")
        cluster.kill(str(cluster.leader()))
        rows = len(writer.acknowledged)
        took("ttl and a half without one store node", lambda: len(writer.acknowledged) > rows + 100)
        assert (lab.leader(), lab.sql("SELECT pg_postmaster_start_time()")) == (first, started)
        cluster.up()

        for node in nodes[:2]:
            cluster.kill(node.name)
        took("no primary without a majority", lambda: not writes())
        for node in nodes[:2]:
            cluster.start(node.name)
        returned = time.monotonic()
        assert took("a primary after it is back", writes, returned) <= BACK_S_MAX

        writer.ends.set()
        writer.join()
        there = {int(row) for row in (lab.sql("SELECT n FROM seen") or "").split()}
        assert len(writer.acknowledged) > 100
        assert [number for number, _ in writer.acknowledged if number not in there] == []
    except BaseException:
        for server in lab.servers:
            print(f"{server.name}:\n{server.log()[-4000:]}")
        raise
    finally:
        writer.ends.set()
        for server in lab.servers:
            server.kill()
