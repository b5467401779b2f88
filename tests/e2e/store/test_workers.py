"""Nodes with workers, as real processes."""

import http.client
import json
import signal
import socket
import ssl
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
import redis

from kvcluster import probe, processes
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.plan import read_scenario
from kvjepsen.run.runner import run
from kvstore.client import Client
from kvstore.model.primitives import database_prefix
from tests.support.steady import wait_for

pytestmark = pytest.mark.long


def log_events(cluster: Cluster, event: str) -> list[dict]:
    lines = cluster.topology.log_path("n1").read_text().splitlines()
    return [json.loads(line) for line in lines if f'"event": "{event}"' in line and line.endswith("}")]


def wait_for_worker(cluster: Cluster, start: int = 1) -> processes.Process:
    """Wait until n1 has started a worker for the `start`-th time and it accepts connections. Return its process."""
    node = cluster.topology.node("n1")
    wait_for(
        lambda: len(log_events(cluster, "worker_serving")) >= start and probe.metric(node, "kv_workers_ready"),
        within_s=120,
    )
    return processes.identify(log_events(cluster, "worker_serving")[start - 1]["pid"])


def get(connection: http.client.HTTPConnection, path: str, token: str = "") -> tuple[int, bytes]:
    connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
    response = connection.getresponse()
    return response.status, response.read()


def connection_to_worker(cluster: Cluster) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("127.0.0.1", cluster.topology.node("n1").http_port, timeout=60)

    def reconnect() -> bool:
        connection.close()
        time.sleep(0.1)
        lines = get(connection, "/metrics")[1].splitlines()
        return {b"kv_http_connections 1.0", b'kv_worker_connections{worker="1"} 1.0'} <= set(lines)

    wait_for(reconnect, within_s=120)
    return connection


def test_replacement_worker_has_all_data_and_users(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1, env={"KV_WORKERS": "1"}, timeout_s=120)
    with Client(cluster.endpoints, timeout_s=60) as client:
        client.put("before", "1")
        client.enable_auth("long enough")

    for start, signum in enumerate((signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP), 1):
        with Client(cluster.endpoints, user="root", password="long enough", timeout_s=60) as root:
            token = root.get_token("root", "long enough")[0]
        old = wait_for_worker(cluster, start)
        processes.send(old, signum)
        wait_for_worker(cluster, start + 1)
        assert processes.state(old) == "dead"

        with closing(connection_to_worker(cluster)) as connection:
            assert get(connection, "/v1/kv/before", token) == (200, b"1")
            assert get(connection, "/v1/kv/before", "wrong")[0] == 401
            assert get(connection, "/v1/snapshot", token)[1].startswith(b"kvsnap")  # the next worker begins with it


def test_deletes_at_a_worker_supersede_only_permitted_pending_writes(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(3, env={"KV_WORKERS": "1"}, redis=True, timeout_s=120)
    with Client(cluster.endpoints, timeout_s=60) as client:
        client.add_role("app")
        for prefix in ("app/", database_prefix(1)):
            client.grant_permission("app", ["delete"], prefix=prefix)
        client.add_user("app", "long enough")
        client.grant_role("app", "app")
        client.enable_auth("long enough")

    kept = [database_prefix(2) + b"key", b"other"]
    with Client(cluster.endpoints[2:], user="root", password="long enough", timeout_s=60) as holder:
        token, _ = holder.get_token("app", "long enough")
        holder.delete_range(start="\0", level="all")
        for name in ("n1", "n2"):
            cluster.stop(name)
        for key in ("app/key", "app/range/key", "app/redis", database_prefix(1) + b"key", *kept):
            holder.put(key, "v", level="one")
        cluster.stop("n3")

        starts = len(log_events(cluster, "worker_serving"))
        for name in ("n1", "n2"):
            cluster.start(name)
        cluster.wait_ready(["n1", "n2"], timeout_s=120)
        wait_for_worker(cluster, starts + 1)

        with closing(connection_to_worker(cluster)) as connection:
            statuses = {"/app/key": 404, "?prefix=app/range/": 200, "/other": 403, "?start=%00": 403}
            for path, status in statuses.items():
                connection.request("DELETE", f"/v1/kv{path}", headers={"Authorization": f"Bearer {token}"})
                response = connection.getresponse()
                body = response.read()
                assert response.status == status, body

        address = cluster.topology.node("n1").redis
        with redis.from_url(f"redis://{address}/0", username="app", password="long enough") as database:
            assert database.delete("app/redis") == 0
            for flush in (database.flushdb, database.flushall, database.pipeline().flushall().execute):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    flush()
        with redis.from_url(f"redis://{address}/1", username="app", password="long enough") as database:
            assert database.flushdb()

        cluster.start("n3")
        cluster.wait_ready(cluster.topology.names, timeout_s=120)
        assert [key for key, _ in holder.scan("")] == kept


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
def test_workers_end_with_their_main_process(kv_cluster: ClusterFactory, signum: signal.Signals) -> None:
    cluster = kv_cluster(1, env={"KV_WORKERS": "2"}, timeout_s=120)
    workers = [wait_for_worker(cluster, start=1), wait_for_worker(cluster, start=2)]
    main = cluster.process("n1")

    processes.send(main, signum)

    assert all(processes.wait_dead(each, timeout_s=60) for each in (main, *workers))
    assert len(log_events(cluster, "worker_stopped")) == (2 if signum == signal.SIGTERM else 0)


def test_poll_of_an_empty_queue_can_be_retried_when_the_main_process_is_killed(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1, env={"KV_WORKERS": "2"}, redis=True, timeout_s=120)
    wait_for_worker(cluster, start=2)
    host, _, port = cluster.topology.node("n1").redis.rpartition(":")

    with socket.create_connection((host, int(port)), timeout=60) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"RPOP jobs\r\nLLEN jobs\r\n" * 2_000)
        assert replies.readline() == b"$-1\r\n"

        processes.send(cluster.process("n1"), signal.SIGKILL)
        with suppress(ConnectionResetError):
            for line in replies:
                assert line.startswith((b"$-1", b":0", b"-LOADING"))


def test_worker_serves_tls_and_reloads_certificates_on_sighup(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1, env={"KV_WORKERS": "1"}, tls=True, timeout_s=120)
    node = cluster.topology.node("n1")
    wait_for_worker(cluster)

    for _ in range(4):
        with closing(http.client.HTTPSConnection("127.0.0.1", node.http_port)) as client, pytest.raises(ssl.SSLError):
            client.request("GET", "/livez")  # this client does not trust the CA
    wait_for(lambda: probe.metric(node, 'kv_worker_connections{worker="1"}') == 1, within_s=120)  # that of the scrape

    processes.send(cluster.process("n1"), signal.SIGHUP)
    wait_for(lambda: len(log_events(cluster, "certificates_looked_at")) == 2, within_s=120)


def test_every_guarantee_holds_while_workers_are_killed_paused_and_cut_off(tmp_path: Path) -> None:
    plan = read_scenario("workers", {"rate_hz": 100, "seconds": 20})

    result = run(plan, tmp_path / "out", log=print, faults_min=len(plan.faults))

    assert (result.verdict, result.document["problem"], result.document["vacuous"]) == ("passed", None, [])
    assert {fault["fault"] for fault in result.document["faults"]} == set(plan.faults)
