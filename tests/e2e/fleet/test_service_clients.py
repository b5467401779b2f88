"""Programs unaware of kvstore discover a service through their usual interfaces, and follow it when it moves."""

import json
import os
import shutil
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from tests.support.commands import ROOT
from tests.support.fleet.hosts import PATIENCE_S, AgentProcess
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

AGENT_CONFIG = """
[agent]
listen = "127.0.0.1:0"
listen_dns = "127.0.0.1:0"
listen_consul = "127.0.0.1:0"
address = "127.0.0.1"
"""
INSTALL_EXTRAS = ROOT / "cluster/install-extras.sh"


class MovingService:
    """A registered HTTP service that responds with its own address, and can move to another."""

    def __init__(self, host: AgentProcess) -> None:
        self._host = host
        self._stack = ExitStack()
        self.port = 0

    def move(self, address: str = "127.0.0.1", port: int = 0) -> str:
        """Move the service; return its response at the new address."""
        old_port = self.port
        old_server = self._stack.pop_all()
        server = ThreadingHTTPServer((address, port), AddressHandler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._stack.callback(server.server_close)
        self._stack.callback(server.shutdown)
        self.port = server.server_port

        instance_id = f"shop-{address}-{self.port}"
        arguments = ["register", "shop", str(self.port), "--tcp", "--interval", "0.2", "--host", address]
        assert self._host.kv(*arguments, "--id", instance_id, "--tag", "traefik.enable=true").returncode == 0
        if old_port:
            assert self._host.kv("deregister", self._id).returncode == 0
        self._id = instance_id
        old_server.close()
        return f"{address}:{self.port}"

    def close(self) -> None:
        self._stack.close()


class AddressHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = "{}:{}".format(*self.server.server_address).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def extras(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder in which the third-party programs are installed."""
    directory = tmp_path_factory.mktemp("extras")
    subprocess.run([INSTALL_EXTRAS, "--discovery", directory], check=True, timeout=600, stdout=subprocess.DEVNULL)
    return directory


@pytest.fixture
def agent(kv_cluster: ClusterFactory, tmp_path: Path) -> Iterator[AgentProcess]:
    host = AgentProcess("web", tmp_path, ",".join(kv_cluster(1).endpoints), AGENT_CONFIG)
    host.start()
    yield host
    host.stop()


@pytest.fixture
def shop(agent: AgentProcess) -> Iterator[MovingService]:
    service = MovingService(agent)
    yield service
    service.close()


@contextmanager
def run_program(extras: Path, name: str, *arguments: object, directory: Path) -> Iterator[None]:
    """Run a third-party program while the block executes; skip the test if it is not installed."""
    path = os.pathsep.join([str(extras / "bin"), os.environ["PATH"], "/usr/sbin"])
    program = shutil.which(name, path=path)
    if program is None:
        pytest.skip(f"{name} is not here, and cluster/install-extras.sh --discovery could not install it")
    with (directory / f"{name}.log").open("wb") as log:
        process = subprocess.Popen([program, *map(str, arguments)], cwd=directory, stdout=log, stderr=log)
        try:
            yield
            assert process.poll() is None, (directory / f"{name}.log").read_text()[-2000:]
        finally:
            process.terminate()
            process.wait(PATIENCE_S)


def http_get(url: str, host: str = "") -> str:
    """The body of the response; "" after an error."""
    request = urllib.request.Request(url, headers={"Host": host} if host else {})
    with suppress(OSError), urllib.request.urlopen(request, timeout=2) as response:
        return response.read().decode()
    return ""


def assert_follows_moves(shop: MovingService, discover: Callable[[], str]) -> None:
    for _ in range(3):
        location = shop.move()
        wait_for(lambda location=location: discover() == location)


@pytest.mark.parametrize("name", ["prometheus", "vmagent"])
def test_monitoring_scrapes_the_registered_instances(
    extras: Path, agent: AgentProcess, shop: MovingService, tmp_path: Path, name: str
) -> None:
    (port,) = free_ports(1)
    discovery = (
        f"http_sd_configs: [{{url: '{agent.http}/v1/targets?service=shop', refresh_interval: 1s}}]"
        if name == "prometheus"
        else f"consul_sd_configs: [{{server: '{agent.consul}', services: [shop]}}]"
    )
    (tmp_path / "scrape.yml").write_text(f"scrape_configs: [{{job_name: shop, scrape_interval: 1s, {discovery}}}]\n")
    arguments = {
        "prometheus": [
            "--config.file=scrape.yml",
            f"--web.listen-address=127.0.0.1:{port}",
            "--storage.tsdb.path=data",
        ],
        "vmagent": [
            "-promscrape.config=scrape.yml",
            f"-httpListenAddr=127.0.0.1:{port}",
            "-promscrape.consulSDCheckInterval=1s",
            f"-remoteWrite.url=http://127.0.0.1:{port}/nowhere",
        ],
    }[name]

    def scraped() -> str:
        targets = json.loads(http_get(f"http://127.0.0.1:{port}/api/v1/targets") or "{}")
        active = targets.get("data", {}).get("activeTargets") or []
        return ",".join(each["scrapeUrl"].removeprefix("http://").removesuffix("/metrics") for each in active)

    with run_program(extras, name, *arguments, directory=tmp_path):
        assert_follows_moves(shop, scraped)


def test_haproxy_routes_requests_to_the_service_instances(
    extras: Path, agent: AgentProcess, shop: MovingService, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    (tmp_path / "haproxy.cfg").write_text(f"""
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
resolvers agent
    nameserver agent {agent.dns}
    hold valid 1s
    timeout resolve 1s
    accepted_payload_size 8192
frontend in
    bind 127.0.0.1:{port}
    default_backend shop
backend shop
    server-template shop 5 _shop._tcp.service.consul resolvers agent init-addr none
""")
    with run_program(extras, "haproxy", "-db", "-f", "haproxy.cfg", directory=tmp_path):
        assert_follows_moves(shop, lambda: http_get(f"http://127.0.0.1:{port}/"))


def test_nginx_follows_a_service_that_keeps_its_port(
    extras: Path, agent: AgentProcess, shop: MovingService, tmp_path: Path
) -> None:
    """nginx resolves only addresses, not ports. It resolves a name again only if the name is in a variable."""
    port, service_port = free_ports(2)
    (tmp_path / "nginx.conf").write_text(f"""
daemon off;
pid "{tmp_path}/nginx.pid";
error_log stderr;
events {{}}
http {{
    access_log off;
    resolver {agent.dns} valid=1s ipv6=off;
    server {{
        listen 127.0.0.1:{port};
        set $shop shop.service.consul;
        location / {{ proxy_pass http://$shop:{service_port}; }}
    }}
}}
""")
    with run_program(extras, "nginx", "-p", tmp_path, "-c", tmp_path / "nginx.conf", directory=tmp_path):
        for address in ("127.0.0.1", "127.0.0.2", "127.0.0.3"):
            location = shop.move(address, service_port)
            wait_for(lambda location=location: http_get(f"http://127.0.0.1:{port}/") == location)


def test_traefik_routes_by_the_catalog(extras: Path, agent: AgentProcess, shop: MovingService, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    arguments = [
        f"--entrypoints.web.address=127.0.0.1:{port}",
        f"--providers.consulcatalog.endpoint.address={agent.consul}",
        "--providers.consulcatalog.refreshinterval=1s",
        "--providers.consulcatalog.exposedbydefault=false",
        "--providers.consulcatalog.defaultrule=Host(`{{ .Name }}.example`)",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
    ]

    with run_program(extras, "traefik", *arguments, directory=tmp_path):
        assert_follows_moves(shop, lambda: http_get(f"http://127.0.0.1:{port}/", host="shop.example"))


def test_py_consul_waits_for_changes(extras: Path, agent: AgentProcess, shop: MovingService, tmp_path: Path) -> None:
    """py-consul loops over blocking queries, each with the index of the previous response."""
    if not (extras / "bin/python").exists():
        pytest.skip("py-consul is not here, and cluster/install-extras.sh --discovery could not install it")
    host, port = agent.consul.split(":")
    program = f"""
import consul
client, index = consul.Consul(host={host!r}, port={port}), None
while True:
    index, found = client.health.service("shop", passing=True, index=index, wait="10s")
    print(",".join(f"{{each['Service']['Address']}}:{{each['Service']['Port']}}" for each in found), flush=True)
"""
    with subprocess.Popen([extras / "bin/python", "-c", program], stdout=subprocess.PIPE, text=True) as process:
        try:
            for _ in range(3):
                location = shop.move()
                started_at = time.monotonic()
                lines = 0
                while process.stdout.readline().strip() != location:
                    lines += 1
                assert time.monotonic() - started_at < PATIENCE_S
                assert lines < 10  # its queries block; it does not poll
        finally:
            process.kill()
