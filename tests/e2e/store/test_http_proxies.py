"""The shipped HAProxy file and the manual's nginx example: where requests go, and `kv` behind them."""

import io
import json
import os
import shutil
import socket
import subprocess
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue
from threading import Event, Thread

import pytest

from kvcluster.topology import HOST, free_ports
from kvstore.client import Client, KeyPart
from tests.support.cli.kv_command import Kv
from tests.support.programs.nginx import nginx_arguments
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
PATIENCE_S = 30


def haproxy_arguments(directory, port, nodes):
    config = (ROOT / "cluster/deploy/haproxy/http.cfg").read_text().replace("127.0.0.1:8480", f"{HOST}:{port}")
    for number, node in enumerate(nodes, 1):
        config = config.replace(f"10.0.0.{number}:8480", node)
    assert "10.0.0." not in config

    # Each response says how many nodes HAProxy takes for ready.
    config = config.replace(
        "frontend http\n", "frontend http\n    http-after-response set-header Ready %[nbsrv(ready)]\n"
    )
    (directory / "http.cfg").write_text(config)
    return ["-db", "-f", directory / "http.cfg"]


PROXIES = {"haproxy": haproxy_arguments, "nginx": nginx_arguments}


@pytest.fixture
def connect_through(tmp_path):
    """A function that starts a proxy in front of three addresses, and returns a connection to it."""
    with ExitStack() as stack:

        def connect(proxy, nodes):
            program = shutil.which(proxy, path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
            if program is None:
                pytest.skip(f"needs {proxy}")
            (port,) = free_ports(1)
            process = stack.enter_context(subprocess.Popen([program, *PROXIES[proxy](tmp_path, port, nodes)]))
            stack.callback(process.kill)
            wait_for(lambda: is_listening(port))
            return stack.enter_context(closing(HTTPConnection(HOST, port, timeout=PATIENCE_S)))

        yield connect


def is_listening(port):
    with suppress(OSError), socket.create_connection((HOST, port)):
        return True
    return False


class FailingNode(BaseHTTPRequestHandler):
    """Is ready, but answers no write: it closes after a DELETE, and stalls after a PUT."""

    timeout = PATIENCE_S

    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def do_DELETE(self):
        self.server.events.put("received")

    def do_PUT(self):
        self.server.events.put("received")
        with suppress(ConnectionError):
            self.rfile.read()
        self.server.events.put("closed")


@pytest.fixture
def failing_nodes():
    """The addresses of three such nodes, and the queue of their events."""
    with ThreadingHTTPServer((HOST, 0), FailingNode) as server:
        server.events = Queue()
        Thread(target=server.serve_forever, daemon=True).start()
        yield [f"{HOST}:{server.server_port}"] * 3, server.events
        server.shutdown()


@pytest.mark.parametrize("proxy", PROXIES)
def test_write_is_not_repeated_after_its_node_has_failed(proxy, failing_nodes, connect_through):
    nodes, events = failing_nodes
    connection = connect_through(proxy, nodes)

    connection.request("DELETE", "/v1/kv/k")
    with connection.getresponse() as response:
        assert (response.status, events.qsize()) == (502, 1)


@pytest.mark.parametrize("proxy", PROXIES)
def test_close_of_a_client_reaches_its_node(proxy, failing_nodes, connect_through):
    nodes, events = failing_nodes
    connection = connect_through(proxy, nodes)
    connection.request("PUT", "/v1/kv/k")
    assert events.get(timeout=PATIENCE_S) == "received"

    connection.close()
    assert events.get(timeout=PATIENCE_S) == "closed"


def test_haproxy_takes_writes_past_a_node_that_is_down(steady_cluster, connect_through):
    cluster = steady_cluster(3)
    nodes = cluster.topology.nodes
    connection = connect_through("haproxy", [node.http.removeprefix("http://") for node in nodes])

    def put():
        connection.request("PUT", f"/v1/kv/k?timeout_ms={PATIENCE_S * 1000}", b"v")
        with connection.getresponse() as response:
            response.read()
            return response.status

    assert [put() for _ in nodes] == [200, 200, 200]

    cluster.stop(nodes[0].name)
    assert [put() for _ in nodes] == [200, 200, 200]


def test_haproxy_takes_writes_at_level_one_without_a_majority(steady_cluster, connect_through):
    cluster = steady_cluster(3)
    nodes = cluster.topology.nodes
    connection = connect_through("haproxy", [node.http.removeprefix("http://") for node in nodes])

    def request(method, target):
        connection.request(method, target)
        with connection.getresponse() as response:
            response.read()
            return response

    assert request("PUT", f"/v1/kv/k?level=all&timeout_ms={PATIENCE_S * 1000}").status == 200

    cluster.kill(nodes[0].name)
    cluster.kill(nodes[1].name)
    wait_until_ready(connection, count=0)

    wait_for(lambda: request("PUT", "/v1/kv/k?level=one").status == 202)


class NumberedNode(BaseHTTPRequestHandler):
    """Answers with its port. A backup takes three requests. A PUT freezes the node until its server's `thaw` is set."""

    protocol_version = "HTTP/1.1"

    def handle(self):
        with suppress(ConnectionError):  # HAProxy ends its checks with a reset
            super().handle()

    def do_GET(self):
        self.server.thaw.wait()
        status = 200
        if self.path == "/readyz" and not self.server.is_ready:
            status = 503
        elif self.path.startswith("/v1/snapshot"):
            self.server.backup_requests += 1
            status = 202 if self.server.backup_requests < 3 else 200

        self.send_response(status)
        self.send_header("Port", self.server.server_port)
        self.send_header("KV-Applied-Index", 1 << 40)
        self.send_header("Content-Length", 0)
        self.end_headers()

    def do_PUT(self):
        self.server.thaw.clear()
        self.server.thaw.wait()


@pytest.fixture(params=["ready", "running"])
def numbered_nodes(request, connect_through):
    """The servers of three such nodes, and a connection to HAProxy. There is a case for each of its backends."""
    is_ready = request.param == "ready"
    with ExitStack() as stack:
        servers = [stack.enter_context(ThreadingHTTPServer((HOST, 0), NumberedNode)) for _ in range(3)]
        for server in servers:
            server.is_ready = is_ready
            server.backup_requests = 0
            server.thaw = Event()
            server.thaw.set()
            Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
            stack.callback(server.shutdown)
            stack.callback(server.thaw.set)

        connection = connect_through("haproxy", [f"{HOST}:{server.server_port}" for server in servers])
        wait_until_ready(connection, 3 if is_ready else 0)
        yield servers, connection


def response_header(connection, name):
    connection.request("GET", "/livez")
    with connection.getresponse() as response:
        response.read()
        return response.headers[name]


def wait_until_ready(connection, count):
    """Wait until HAProxy takes `count` nodes for ready."""

    def has_count():
        with closing(connection), suppress(ConnectionError):  # HAProxy ends the requests at a node that it marks down
            return response_header(connection, "Ready") == str(count)

    wait_for(has_count)


def test_haproxy_spreads_connections_and_keeps_each_at_its_node(numbered_nodes):
    servers, connection = numbered_nodes

    reached = set()
    for _ in servers:
        ports = {response_header(connection, "Port") for _ in range(6)}
        assert len(ports) == 1
        reached |= ports
        connection.close()
    assert len(reached) == len(servers)


def test_haproxy_ends_the_requests_at_a_frozen_node(numbered_nodes):
    _, connection = numbered_nodes
    connection.request("PUT", "/v1/kv/k")
    with suppress(ConnectionError), connection.getresponse() as response:
        assert response.status in (502, 503)


def test_haproxy_sends_all_requests_of_a_backup_to_one_node(numbered_nodes):
    servers, connection = numbered_nodes
    with Client(f"http://{HOST}:{connection.port}", discover=False) as client:
        client.backup(io.BytesIO())
    assert sorted(server.backup_requests for server in servers) == [0, 0, 3]


@pytest.mark.parametrize("proxy", PROXIES)
def test_main_commands(proxy, steady_cluster, connect_through, tmp_path, monkeypatch, capfdbinary):
    cluster = steady_cluster(3)
    connection = connect_through(proxy, [node.http.removeprefix("http://") for node in cluster.topology.nodes])
    if proxy == "haproxy":
        wait_until_ready(connection, count=3)
    endpoint = f"http://{HOST}:{connection.port}"
    kv = Kv([endpoint], monkeypatch, capfdbinary)

    kv("put", "app/a", "1", "--level", "all")
    receipt = kv.json("put", "app/b", "2", "--level", "one")["receipt"]
    wait_for(lambda: kv.exit_code("receipt", receipt) == 0)
    kv("import", "-", stdin="app/c=3")
    kv("delete", "app/a")
    assert kv("get", "app/b").strip() == "2"
    assert kv("export", "--format", "env", "--strip-prefix", "app/") == "b=2\nc=3\n"
    assert "app/a" in kv("watch", "app/a", "--from", "1", "--limit", "1")
    assert "app/" in kv("du")

    with kv.start("lock", "job", "--", "echo", "held") as holder:
        assert holder.communicate(timeout=PATIENCE_S)[0] == "held\n"

    backup = str(tmp_path / "backup")
    kv("snapshot", "save", backup)
    assert kv("snapshot", "get", backup, "app/c").strip() == "3"

    assert len(kv.json("status")["members"]) == 3
    assert "n3" in kv("member", "list")
    for line in kv("top", "--count", "4", "--interval", "0.5", "-o", "json").splitlines():
        assert [load for load in json.loads(line)["loads"] if load["kind"] != "other"] == []

    # An export of a large key that changes after its first part.
    jobs = [b"%d" % number for number in range(4_000)]
    kv("import", "-", stdin=json.dumps({"key": "jobs", "type": "list", "value": [job.decode() for job in jobs]}))
    with Client(endpoint, discover=False, timeout_s=PATIENCE_S) as client:
        exported = []
        for part in client.dump(key="jobs"):
            exported += part.elements
            client.restore([KeyPart(b"jobs", "list", [b"new"])])
    assert exported == jobs
