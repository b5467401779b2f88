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
from kvcluster.topology import CLIENT_CERT_NAME
from tests.support.commands import kv
from tests.support.programs.etcd import EtcdClientPrograms
from tests.support.programs.patroni import SCOPE, PatroniCluster, Writer, time_until

PATIENCE_S = 120.0
RECOVERY_S_MAX = 10.0
USER = "patroni"
USER_PASSWORD = "of the store"


def enable_auth(cluster: Cluster, directory: Path) -> None:
    """Create a user with the permissions that Patroni needs, and forbid anonymous access."""
    tls = cluster.tls
    assert tls is not None
    connection = ["--endpoints", ",".join(cluster.endpoints), "--cacert", str(tls.cacert)]
    for name, password in (("user", USER_PASSWORD), ("root", "of the root of all")):
        (directory / name).write_text(password)
    for command in (
        ["role", "add", USER],
        ["role", "grant", USER, "read,watch,write,delete,lease", "--prefix", f"/service/{SCOPE}/"],
        ["user", "add", USER, "--new-password-file", str(directory / "user")],
        ["user", "grant", USER, USER],
        ["user", "add", CLIENT_CERT_NAME, "--no-password"],  # the user in this test's certificate
        ["auth", "enable", "--new-password-file", str(directory / "root")],
    ):
        done = kv(*command, *connection)
        assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_primary_failover_loses_no_acknowledged_write(
    kv_cluster: ClusterFactory,
    etcd_clients: EtcdClientPrograms,
    world_readable_dir: Path,
    record_property: Callable[[str, object], None],
) -> None:
    directory = world_readable_dir
    cluster = kv_cluster(3, etcd=True, tls=True)
    enable_auth(cluster, directory)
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
    lab = PatroniCluster(directory, etcd_clients.postgres, etcd_clients.python, etcd)
    writer = Writer(lab)

    def timed_wait(step: str, condition: Callable[[], object], started_at: float | None = None) -> float:
        """Wait for `condition`, and record the duration in the test report."""
        if started_at is None:
            started_at = time.monotonic()
        time_until(condition, PATIENCE_S)
        elapsed_s = time.monotonic() - started_at
        record_property(step, round(elapsed_s, 1))
        print(f"{step}: {elapsed_s:.1f} s")
        return elapsed_s

    def accepts_writes() -> bool:
        return lab.sql("INSERT INTO seen VALUES (0)") is not None

    try:
        for server in lab.servers:
            server.start()
        timed_wait("start", lab.is_fully_replicated)
        assert lab.sql("CREATE TABLE seen (n int)") is not None
        writer.start()

        first_primary = lab.leader()
        assert first_primary is not None
        killed_at = time.monotonic()
        lab.server(first_primary).kill()
        timed_wait("another primary", lambda: lab.leader() not in (None, first_primary), killed_at)
        timed_wait("writes again", accepts_writes, killed_at)
        lab.server(first_primary).start()
        timed_wait("the old one is a replica", lab.is_fully_replicated)

        switchover_at = time.monotonic()
        lab.ctl("switchover", "--leader", str(lab.leader()), "--candidate", first_primary, "--force", SCOPE)
        timed_wait("switchover", lambda: lab.leader() == first_primary and accepts_writes(), switchover_at)
        timed_wait("synchronous again", lab.is_fully_replicated)

        postgres_started = lab.sql("SELECT pg_postmaster_start_time()")
        cluster.kill(str(cluster.leader()))
        rows_before = len(writer.acknowledged)
        timed_wait("ttl and a half without one store node", lambda: len(writer.acknowledged) > rows_before + 100)
        assert (lab.leader(), lab.sql("SELECT pg_postmaster_start_time()")) == (first_primary, postgres_started)
        cluster.up()

        for node in nodes[:2]:
            cluster.kill(node.name)
        timed_wait("no primary without a majority", lambda: not accepts_writes())

        for node in nodes[:2]:
            cluster.start(node.name)
        restarted_at = time.monotonic()
        assert timed_wait("a primary after it is back", accepts_writes, restarted_at) <= RECOVERY_S_MAX

        writer.stop_requested.set()
        writer.join()
        stored = {int(row) for row in (lab.sql("SELECT n FROM seen") or "").split()}
        assert len(writer.acknowledged) > 100
        assert [number for number, _ in writer.acknowledged if number not in stored] == []
    except BaseException:
        for server in lab.servers:
            print(f"{server.name}:\n{server.log()[-4000:]}")
        raise
    finally:
        writer.stop_requested.set()
        for server in lab.servers:
            server.kill()
