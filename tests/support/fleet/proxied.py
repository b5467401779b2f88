"""One host with an agent and HAProxy, and a small application to deploy on it."""

import http.client
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvcluster.topology import free_ports
from tests.support.fleet.hosts import RUN_AS
from tests.support.steady import wait_for

needs_haproxy = pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin") is None, reason="needs haproxy")

APPLICATION = """
import http.server, itertools, json, os, time

count = itertools.count(1)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        _, action, number, *_ = (self.path + "/").split("/")
        if action == "sleep":
            time.sleep(float(number))
        if action == "burn":
            end = time.thread_time() + float(number)
            while time.thread_time() < end:
                pass
        fails = action != "up" and next(count) % int(os.environ.get("FAIL_EVERY", 10**9)) == 0
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = json.dumps({"id": os.environ["SERVICE_ID"], "headers": headers}).encode()
        self.send_response(500 if fails else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass

http.server.ThreadingHTTPServer.request_queue_size = 128
http.server.ThreadingHTTPServer((os.environ.get("BIND", "127.0.0.1"), int(os.environ["PORT"])), Handler).serve_forever()
"""


def service_table(name: str, settings: str, strategy: str = "") -> str:
    """Return the TOML table of a service that runs APPLICATION (app.py) at NAME.example."""
    return (
        f'[service.{name}]\ncommand = ["{sys.executable}", "app.py"]\nhealth = "/up"\nroute = "{name}.example"\n'
        f"strategy = {{{', '.join(filter(None, ('min_ready_s = 1', strategy)))}}}\n{settings}\n"
    )


class ProxiedHost:
    """A host with an agent and HAProxy.

    `api` is the agent's port; `port` and `tls_port` are HAProxy's. `settings` may contain {tls_port}.
    """

    def __init__(self, directory: Path, endpoints: str, settings: str, name: str = "web") -> None:
        self.agent_pid = 0
        self.directory = directory
        self.api, self.port, self.tls_port = free_ports(3)
        self.env = {
            "KV_ENDPOINTS": endpoints,
            "KV_AGENT": f"http://127.0.0.1:{self.api}",
            "KV_AGENT_CONFIG": "agent.toml",
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
        }

        (directory / "app.py").write_text(APPLICATION)
        (directory / "agent.toml").write_text(
            f'[agent]\nname = "{name}"\nlisten = "127.0.0.1:{self.api}"\nlisten_proxy = "127.0.0.1:{self.port}"\n'
            f'address = "127.0.0.1"\nservices = ["*"]\nuser = "{RUN_AS}"\n' + settings.format(tls_port=self.tls_port)
        )

    def kv(self, *arguments: str, code: int = 0) -> str:
        command = [sys.executable, "-m", "kvcli", *arguments]
        done = subprocess.run(command, cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=240)
        assert done.returncode == code, (done.stdout, done.stderr, (self.directory / "log").read_text()[-3000:])
        return done.stdout

    def deploy(self, name: str, settings: str = "", *arguments: str, strategy: str = "", code: int = 0) -> str:
        (self.directory / f"{name}.toml").write_text(service_table(name, settings, strategy))
        return self.kv("deploy", "-f", f"{name}.toml", *arguments, code=code)

    def curl(self, name: str, path: str, *options: str, tls: bool = False) -> tuple[int, str]:
        """Send a request for NAME.example to HAProxy, and return the status and the body."""
        scheme, port = ("https", self.tls_port) if tls else ("http", self.port)
        command = ["curl", "-s", "-m", "60", "--noproxy", "*", "--resolve", f"{name}.example:{port}:127.0.0.1"]
        command += ["-w", "\n%{http_code}", *options, f"{scheme}://{name}.example:{port}{path}"]
        output = subprocess.run(command, cwd=self.directory, capture_output=True, text=True).stdout
        body, _, status = output.rpartition("\n")
        return int(status), body

    def has_agent(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.api)) == 0

    def metrics(self) -> str:
        with closing(http.client.HTTPConnection("127.0.0.1", self.api, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    def echo(self, name: str, *options: str, tls: bool = False) -> dict[str, Any]:
        """Return the instance id and the request headers as the application saw them."""
        status, body = self.curl(name, "/", *options, tls=tls)
        assert status == 200, body
        return json.loads(body)


@contextmanager
def running_agent(host: ProxiedHost) -> Iterator[None]:
    """Runs the host's agent during the block. The processes that the agent starts keep running afterwards."""
    with (host.directory / "log").open("ab") as log:
        agent = subprocess.Popen([sys.executable, "-m", "kvcli", "agent"], cwd=host.directory, env=host.env, stderr=log)
    host.agent_pid = agent.pid
    try:
        wait_for(lambda: host.curl("nothing", "/")[0] == 404 and host.has_agent(), within_s=120)
        yield
    finally:
        agent.terminate()
        agent.wait()


@contextmanager
def proxied_host(directory: Path, endpoints: str, settings: str = "", name: str = "web") -> Iterator[ProxiedHost]:
    host = ProxiedHost(directory, endpoints, settings, name)
    try:
        with running_agent(host):
            yield host
    finally:
        host.kv("agent", "--stop")


@contextmanager
def steady_requests(host: ProxiedHost, name: str, path: str, per_s: float) -> Iterator[list[tuple[float, int, str]]]:
    """Sends requests while its block runs. Collects the time, the status (0 for none) and the instance of each."""
    results: list[tuple[float, int, str]] = []
    stop = threading.Event()
    senders = 8

    def send(due: float) -> None:
        while not stop.wait(max(0.0, due - time.monotonic())):
            due = max(due + senders / per_s, time.monotonic() - 1)
            with closing(http.client.HTTPConnection("127.0.0.1", host.port, timeout=60)) as connection:
                try:
                    connection.request("GET", path, headers={"Host": f"{name}.example"})
                    response = connection.getresponse()
                    results.append((time.monotonic(), response.status, json.loads(response.read())["id"]))
                except OSError, ValueError, http.client.HTTPException:
                    results.append((time.monotonic(), 0, ""))

    threads = [threading.Thread(target=send, args=(time.monotonic() + n / per_s,)) for n in range(senders)]
    for thread in threads:
        thread.start()

    try:
        yield results
    finally:
        stop.set()
        for thread in threads:
            thread.join()
