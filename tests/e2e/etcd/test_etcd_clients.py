"""Programs that were written for etcd, unchanged, on a cluster of three.

The real programs are used. Missing ones are installed, or reported as missing.
"""

import asyncio
import os
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import HOST, free_ports
from tests.support.commands import kv
from tests.support.programs.etcd import Etcd, EtcdClientPrograms, Stub, channel, etcd_endpoints
from tests.support.programs.extras import MissingProgram, install_extra
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

SCRIPTS = Path(__file__).parent / "etcd_clients"


def etcdctl(endpoints: list[str], *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["etcdctl", "--endpoints", ",".join(endpoints), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_python_etcd_libraries_work_at_every_node(kv_cluster: ClusterFactory, etcd_clients: EtcdClientPrograms) -> None:
    for endpoint in etcd_endpoints(kv_cluster(3, etcd=True)):
        for library, python in (
            ("aetcd", etcd_clients.python),
            ("etcd3gw", etcd_clients.python),
            ("etcetra", etcd_clients.etcetra),
        ):
            command = [python / "python", SCRIPTS / f"use_{library}.py", *endpoint.split(":")]
            done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert done.returncode == 0, f"{library}: {done.stderr[-2000:]}"


def test_packages_of_the_go_client_work_as_the_guide_says(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    tools = tmp_path / "tools"
    try:
        install_extra("--etcd-go-client", tools, "go")
    except MissingProgram as missing:
        pytest.skip(str(missing))

    env = os.environ | {"GO111MODULE": "off", "GOPATH": str((tools / "gocode").resolve()), "CGO_ENABLED": "0"}
    program = tmp_path / "use_clientv3"
    subprocess.run(
        [tools / "go", "build", "-o", program, SCRIPTS / "use_clientv3.go"], env=env, timeout=600, check=True
    )

    command = [program, *etcd_endpoints(kv_cluster(3, etcd=True))]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr[-2000:]


def test_local_writes_are_readable_locally_without_a_majority(kv_cluster: ClusterFactory) -> None:
    """An etcd node replies to a write only after applying it locally, and some clients only ever read locally."""

    async def write_and_read(endpoint: str) -> None:
        async with channel(endpoint) as connection:
            stub = Stub(connection)
            for number in range(500):
                value = b"%d" % number
                put = await stub.put(b"a", value, prev_kv=number % 2 == 0)
                read = await stub.range(key=b"a", serializable=True)
                assert (read.kvs[0].value, read.header.revision) == (value, put.header.revision)

    for endpoint in etcd_endpoints(kv_cluster(3, etcd=True)):
        asyncio.run(write_and_read(endpoint))


def test_an_election_has_one_leader_while_nodes_die(
    kv_cluster: ClusterFactory, etcd_clients: EtcdClientPrograms
) -> None:
    cluster = kv_cluster(3, etcd=True)
    endpoints = etcd_endpoints(cluster)
    command = ["etcdctl", "elect", "who"]
    candidates = [
        subprocess.Popen(
            [*command, f"c{at}", "--endpoints", ",".join(endpoints[at:] + endpoints[:at])],
            stdout=subprocess.PIPE,
            text=True,
        )
        for at in range(3)
    ]

    past_leaders = []
    try:
        # etcdctl exits if its node dies during the write that enters the election: it repeats no write.
        wait_for(
            lambda: len(etcdctl(endpoints, "get", "who/", "--prefix", "--keys-only").stdout.split()) == len(candidates),
            within_s=120,
        )

        for node in cluster.topology.nodes:
            value = election_leader(endpoints)
            assert value not in past_leaders  # a leader that has resigned is never elected again
            past_leaders.append(value)
            cluster.kill(node.name)
            assert election_leader(endpoints) == value
            cluster.start(node.name)
            leader = candidates[int(value[1:])]
            leader.terminate()
            leader.communicate(timeout=30)
    finally:
        for candidate in candidates:
            candidate.kill()
            candidate.communicate()

    assert sorted(past_leaders) == ["c0", "c1", "c2"]


def election_leader(endpoints: list[str]) -> str:
    """The value of the election's leader. Waits for one, since there may briefly be none."""
    get_oldest = ("get", "who/", "--prefix", "--sort-by=CREATE", "--limit=1", "--print-value-only")
    return wait_for(lambda: etcdctl(endpoints, *get_oldest).stdout.strip(), within_s=30)


def test_keys_are_imported_from_a_running_etcd(
    kv_cluster: ClusterFactory, etcd_clients: EtcdClientPrograms, tmp_path: Path
) -> None:
    cluster = kv_cluster(1, etcd=True)
    with Etcd(tmp_path) as etcd:
        lease = etcdctl([etcd.address], "lease", "grant", "60").stdout.split()[1]
        for key, options in (("a/1", []), ("a/2", []), ("leader", ["--lease", lease])):
            assert etcdctl([etcd.address], "put", key, f"of {key}", *options).returncode == 0
        (tmp_path / "keys").write_text(etcdctl([etcd.address], "get", "--prefix", "", "-w", "json").stdout)

    done = kv("import", "--skip-leased", str(tmp_path / "keys"), "--endpoints", ",".join(cluster.endpoints))
    assert done.returncode == 0, done.stderr
    assert etcdctl(etcd_endpoints(cluster), "get", "--prefix", "").stdout == "a/1\nof a/1\na/2\nof a/2\n"


@contextmanager
def static_server(body: bytes) -> Iterator[str]:
    """Run an HTTP server that responds with `body`; yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://{HOST}:{server.server_port}"
        server.shutdown()


def test_traefik_routes_by_keys_and_follows_a_change(
    kv_cluster: ClusterFactory, etcd_clients: EtcdClientPrograms
) -> None:
    if not etcd_clients.traefik.exists():
        pytest.skip("traefik is not here: it comes from conda-forge, by micromamba")
    endpoints = etcd_endpoints(kv_cluster(3, etcd=True))
    (port,) = free_ports(1)

    def put(key: str, value: str) -> None:
        assert etcdctl(endpoints, "put", f"traefik/http/{key}", value).returncode == 0

    def serves(body: bytes) -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://{HOST}:{port}/", timeout=2) as response:
            return bool(response.read() == body)
        return False

    def wait_until_served(body: bytes) -> None:
        deadline = time.monotonic() + 20
        while not serves(body):
            assert time.monotonic() < deadline, body
            time.sleep(0.1)

    with static_server(b"one") as one, static_server(b"two") as two:
        put("routers/r/rule", "PathPrefix(`/`)")
        put("routers/r/service", "s")
        put("services/s/loadbalancer/servers/0/url", one)

        command = [etcd_clients.traefik, f"--entrypoints.web.address={HOST}:{port}"]
        command += [f"--providers.etcd.endpoints={','.join(endpoints)}"]
        command += ["--global.checknewversion=false", "--global.sendanonymoususage=false"]
        traefik = subprocess.Popen(command, stdout=sys.stderr, stderr=sys.stderr)
        try:
            wait_until_served(b"one")
            put("services/s/loadbalancer/servers/0/url", two)
            wait_until_served(b"two")
        finally:
            traefik.kill()
            traefik.wait()
