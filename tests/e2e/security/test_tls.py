"""TLS on real clusters: `kv cluster up --tls`, refused connections, and CA replacement under load."""

import asyncio
import json
import os
import shlex
import shutil
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvcluster import faults, probe
from kvcluster.lifecycle import bring_up, purge
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore import limits
from kvstore.client import AsyncClient, Tls
from kvstore.errors import CannotConnect
from kvstore.tls import authority
from kvstore.transport import framing
from tests.support.cli.cluster_commands import nodes_with_roles, stop
from tests.support.cluster.nodes import ExtraNodes
from tests.support.commands import kv
from tests.support.security.pki import Pki
from tests.support.steady import STEADY

PATIENCE_S = 20.0


@pytest.fixture
def cluster_dir(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "cluster"
    stop(tmp_path / "cluster")


def test_cluster_up_with_tls_creates_working_certificates(cluster_dir: Path) -> None:
    options = ("--dir", str(cluster_dir), "-o", "json")
    done = kv("cluster", "up", "--nodes", "3", "--tls", *options, env=STEADY)
    assert done.returncode == 0, done.stderr

    document = json.loads(done.stdout)
    assert all(endpoint.startswith("https://127.0.0.1:") for endpoint in document["endpoints"])
    assert document["endpoints"] == [node["http"] for node in document["nodes"]]
    quoted_ca = shlex.quote(f"{cluster_dir}/tls/ca.pem")
    assert f"KV_CACERT={quoted_ca}" in kv("cluster", "env", "--dir", str(cluster_dir)).stdout

    keys = list((cluster_dir / "tls").glob("*-key.pem"))
    assert len(keys) == 5  # the CA's, three nodes', a client's
    assert {key.stat().st_mode & 0o777 for key in keys} == {0o600}
    assert sorted(node["role"] for node in nodes_with_roles(cluster_dir)) == ["follower", "follower", "leader"]

    flags = ["--endpoints", ",".join(document["endpoints"])]
    assert kv("put", "a", "b", *flags).returncode == 3  # the CA is not trusted
    flags += [word for name, path in document["tls"].items() for word in (f"--{name}", path)]
    assert kv("put", "a", "b", *flags).returncode == 0
    members = json.loads(kv("status", "-o", "json", *flags).stdout)["members"]
    assert [member["http"] for member in members] == document["endpoints"]

    assert bring_up(cluster_dir, nodes=3, tls=True).endpoints == document["endpoints"]
    purge(Cluster.open(cluster_dir))
    assert not cluster_dir.exists()


@pytest.mark.long
def test_node_logs_and_counts_refused_connections_on_each_port(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = kv_cluster(2, tls=True, redis=True, env={"KV_TLS_CLIENT_AUTH": "required"})
    node = cluster.topology.node("n1")
    ours = Pki.__new__(Pki)  # it gets the cluster's CA below, and must not create one
    foreign = Pki(tmp_path / "stranger")
    assert cluster.topology.tls is not None
    ours.directory = cluster.topology.tls.directory
    assert node.redis_port is not None
    ports = {"http": node.http_port, "redis": node.redis_port, "peer": node.peer_port}
    contexts = {
        "not_tls": None,
        "no_certificate": ours.context(),
        "unknown_ca": ours.context(foreign.node("n2")),
        "expired": ours.context(ours.node("old", age_days=400)),
    }
    expected = {(listener, reason) for listener in ports for reason in contexts} | {("peer", "wrong_name")}

    for port in ports.values():
        for context in contexts.values():
            _assert_connection_refused(port, context)

    # A valid node certificate, but the handshake names another node.
    with _dial(node.peer_port, ours.context(ours.node("n9"))) as connection:
        view = probe.cluster_view(node)
        assert view is not None
        hello = framing.Hello(
            protocol=1, cluster_id=view["cluster_id"], name="n2", identity="id", incarnation=1, http="https://x"
        )
        connection.sendall(framing.encode_greeting(hello))
        assert connection.recv(1) != b""  # a refusal, with the reason

    deadline = time.monotonic() + PATIENCE_S
    while True:
        log_entries = [
            json.loads(line) for line in cluster.topology.log_path("n1").read_text().splitlines() if line[:1] == "{"
        ]
        details = {
            (line["door"], line["reason"]): line["detail"] for line in log_entries if line["event"] == "tls_refused"
        }
        if expected <= details.keys():
            break
        assert time.monotonic() < deadline, expected - details.keys()
        time.sleep(0.05)

    for listener, reason in expected:
        count = probe.metric(node, f'kv_tls_refused_total{{door="{listener}",reason="{reason}"}}')
        assert count is not None, (listener, reason)
        assert count >= 1
    assert "n9" in details["peer", "wrong_name"]
    assert probe.metric(node, "kv_peer_refused_handshakes_total") == 1


def _dial(port: int, context: ssl.SSLContext) -> ssl.SSLSocket:
    raw = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
    return context.wrap_socket(raw, server_hostname="localhost")


def _assert_connection_refused(port: int, context: ssl.SSLContext | None) -> None:
    """Connect, send some bytes, and expect only a closed connection."""
    if context is None:
        with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S) as plain:
            plain.sendall(b"PING\r\n")
            while plain.recv(4_096):
                pass
        return
    with suppress(ssl.SSLError), _dial(port, context) as connection:
        connection.sendall(b"PING\r\n")
        raise AssertionError(connection.recv(1))


@pytest.mark.long
async def test_a_node_joins_a_cluster_with_tls_by_its_own_certificate(
    kv_cluster: ClusterFactory, tmp_path: Path
) -> None:
    cluster = kv_cluster(2, tls=True, env={"KV_TLS_CLIENT_AUTH": "required"})
    certificates = cluster.topology.tls
    assert certificates is not None
    certificate = authority.make_node(certificates.directory, "n9")
    joiners = ExtraNodes(tmp_path)

    try:
        async with AsyncClient(cluster.endpoints, tls=cluster.tls, timeout_s=20.0) as client:
            await client.put(b"k", b"v")
            await client.add_member("n9", joiners.reserve_addresses("n9"))
            flags = (
                *("--tls-cert", str(certificate.cert)),
                *("--tls-key", str(certificate.key)),
                *("--tls-ca", str(certificates.ca)),
            )
            joiners.start("n9", cluster.endpoints[0], None, *flags)
            async with asyncio.timeout(PATIENCE_S):
                while not any(member.name == "n9" and member.voter for member in (await client.cluster()).members):
                    await asyncio.sleep(0.05)

        new_endpoint = joiners.http["n9"].replace("http:", "https:")
        async with AsyncClient([new_endpoint], tls=cluster.tls, timeout_s=20.0) as at_new_node:
            assert await at_new_node.get_value(b"k", level="all") == b"v"
    finally:
        joiners.stop()


@pytest.mark.long
async def test_the_ca_is_replaced_under_load_and_no_request_fails(
    steady_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TLS_FILES_CHECK_S", 0.0)  # clients reread their certificates for each connection
    cluster = steady_cluster(3, tls=True, proxy=True, env={"KV_TLS_CLIENT_AUTH": "required"})
    rotation = await asyncio.to_thread(CaRotation, cluster, tmp_path)
    load = [asyncio.create_task(rotation.load(number)) for number in range(4)]
    load.append(asyncio.create_task(rotation.load_by_new_clients()))

    try:
        for step in (
            rotation.trust_both_cas,
            rotation.install_new_node_certificates,
            rotation.install_new_client_certificate,
            rotation.trust_only_new_ca,
        ):
            counts_before = list(rotation.counts)
            await step()
            await rotation.reconnect_peers()
            # Wait until every client, including those with new connections, has been served since the step.
            async with asyncio.timeout(PATIENCE_S):
                while any(count < before + 6 for count, before in zip(rotation.counts, counts_before, strict=True)):
                    await asyncio.sleep(0.02)
                    assert not any(task.done() for task in load), [task.exception() for task in load if task.done()]
    finally:
        rotation.stopped = True
        failed = [each for each in await asyncio.gather(*load, return_exceptions=True) if each is not None]

    assert failed == []
    assert sum(rotation.counts) > 100
    for node in cluster.topology.nodes:
        assert probe.metric(node, 'kv_tls_reloads_total{outcome="failed"}') == 0
        assert probe.metric(node, 'kv_tls_reloads_total{outcome="ok"}') == 3
        assert probe.metric(node, 'kv_tls_refused_total{door="peer",reason="unknown_ca"}') is None

    with pytest.raises(CannotConnect, match="rejected this side's certificate"):
        async with AsyncClient(cluster.endpoints, tls=rotation.revoked, timeout_s=PATIENCE_S) as late:
            await late.put(b"late", b"v")


class CaRotation:
    """Replaces a cluster's CA in the steps that the manual gives, while clients keep sending requests."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        assert cluster.topology.tls is not None
        self._files = cluster.topology.tls
        self._new = directory / "new"
        authority.make_ca(self._new)
        for name in cluster.topology.names:
            authority.make_node(self._new, name)
        self._client = authority.make_client(self._new, "admin")

        old = directory / "old"
        shutil.copytree(self._files.directory, old)
        self._bundle = (old / "ca.pem").read_bytes() + (self._new / "ca.pem").read_bytes()
        self.revoked = Tls(str(self._new / "ca.pem"), str(old / "client-admin.pem"), str(old / "client-admin-key.pem"))

        self.stopped = False
        self.counts = [0] * 5  # of four lasting clients, and of all new ones
        self._reloads = 0

    async def load(self, number: int) -> None:
        """Put and get through one client until `stopped`. Any failure is raised."""
        async with AsyncClient(self.cluster.endpoints, tls=self.cluster.tls, timeout_s=PATIENCE_S) as client:
            while not self.stopped:
                await self._operation(client, number)

    async def load_by_new_clients(self) -> None:
        """Like `load`, but with a new client and connection for each operation."""
        while not self.stopped:
            async with AsyncClient(self.cluster.endpoints, tls=self.cluster.tls, timeout_s=PATIENCE_S) as client:
                await self._operation(client, number=4)

    async def _operation(self, client: AsyncClient, number: int) -> None:
        value = b"%d" % self.counts[number]
        await client.put(b"k%d" % number, value)
        record = await client.get(b"k%d" % number)
        assert record is not None
        assert record.value == value
        self.counts[number] += 1

    async def trust_both_cas(self) -> None:
        _replace_file(self._files.ca, self._bundle)
        await self._reload_all()

    async def install_new_node_certificates(self) -> None:
        for name in self.cluster.topology.names:
            for path, new in zip(self._files.node(name), authority.paths(self._new, f"node-{name}"), strict=True):
                _replace_file(path, new.read_bytes())
        await self._reload_all()

    async def install_new_client_certificate(self) -> None:
        for path, new in zip(self._files.client, (self._client.cert, self._client.key), strict=True):
            _replace_file(path, new.read_bytes())

    async def trust_only_new_ca(self) -> None:
        _replace_file(self._files.ca, (self._new / "ca.pem").read_bytes())
        await self._reload_all()

    async def _reload_all(self) -> None:
        """Ask all nodes to reload, and wait until each has."""
        self._reloads += 1
        for name in self.cluster.topology.names:
            process = self.cluster.process(name)
            assert process is not None
            os.kill(process.pid, signal.SIGHUP)
        async with asyncio.timeout(PATIENCE_S):
            while await asyncio.to_thread(self._reload_pending):
                await asyncio.sleep(0.02)

    def _reload_pending(self) -> bool:
        reloads = [probe.metric(node, 'kv_tls_reloads_total{outcome="ok"}') for node in self.cluster.topology.nodes]
        return any(count != self._reloads for count in reloads)

    async def reconnect_peers(self) -> None:
        """Make peers repeat their handshakes with their current certificates."""
        await asyncio.to_thread(faults.reset, self.cluster.topology, None)
        await asyncio.to_thread(faults.heal, self.cluster.topology)
        async with asyncio.timeout(PATIENCE_S):
            while not await asyncio.to_thread(self._all_connected):
                await asyncio.sleep(0.02)

    def _all_connected(self) -> bool:
        views: list[dict[str, Any] | None] = list(self.cluster.views().values())
        return len(views) == 3 and all(
            view is not None and all(member["reachable"] for member in view["members"]) for view in views
        )


def _replace_file(path: Path, content: bytes) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.chmod(path.stat().st_mode)
    temporary.replace(path)
