"""The shipped HAProxy file and the manual's nginx example never send a write to a second node."""

import os
import re
import shutil
import socket
import subprocess
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue
from threading import Thread

import pytest

from kvcluster.topology import HOST, free_ports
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


def nginx_arguments(directory, port, nodes):
    (location,) = re.findall(r"```nginx[^\n]*(.*?)```", (ROOT / "docs/guides/ui.md").read_text(), re.DOTALL)
    paths = " ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    servers = " ".join(f"server {node};" for node in nodes)
    (directory / "nginx.conf").write_text(f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{}}
        http {{
            access_log off;
            {paths}
            upstream nodes {{ {servers} }}
            server {{ listen {HOST}:{port}; {location.replace("127.0.0.1:8480", "nodes")} }}
        }}
    """)
    return ["-p", directory, "-e", "error.log", "-c", "nginx.conf"]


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
    wait_for(lambda: request("GET", "/readyz").headers["Ready"] == "0")

    wait_for(lambda: request("PUT", "/v1/kv/k?level=one").status == 202)
