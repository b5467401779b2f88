"""Access control between services: identities at a real HAProxy, and the firewall between network namespaces."""

import hashlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvcluster.topology import free_ports
from kvfleet.deploy.routes import Route
from kvfleet.proxy.certificates import Certificates
from kvfleet.proxy.haproxy import find_executable
from kvfleet.proxy.haproxy_config import Backend, Frontend, Server, render_config
from kvfleet.registry.checks import Probe
from kvstore.config import Address
from tests.support.cluster.namespaces import Host, Network, skip_reason
from tests.support.commands import environment
from tests.support.fleet.proxied import APPLICATION, ProxiedHost, needs_haproxy, service_table
from tests.support.security.pki import Pki
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]

# Each leaves one line out of HAProxy's configuration.
MUTANTS = {"token passed on": "del-header Authorization", "forged caller believed": "service[-_]caller"}


# Prints for how many seconds the port accepts connections.
TIME_UNTIL_REFUSED_SCRIPT = """
import socket, time
began = time.monotonic()
while time.monotonic() - began < 60:
    with socket.socket() as probe:
        if probe.connect_ex(("web", 8001)):
            break
    time.sleep(0.02)
print(time.monotonic() - began)
"""


@contextmanager
def haproxy_with_callers(directory: Path, pki: Pki, without: str) -> Iterator[ProxiedHost]:
    """Run HAProxy with three routes. users.example allows only the caller billing, dry.example counts disallowed
    callers without refusing them, and open.example allows all.

    Configuration lines that contain `without` are left out.
    """
    host = ProxiedHost(directory, endpoints="", settings="")
    (port,) = free_ports(1)
    tls = Certificates(directory, str(pki.node("users.example")[0]), str(pki.ca)).refresh()
    tokens = {hashlib.sha256(f"of-{name}".encode()).hexdigest(): name for name in ("billing", "web")}
    frontend = Frontend(Address("127.0.0.1", host.port), Address("127.0.0.1", host.tls_port), tls=tls, tokens=tokens)
    options = {"users": {"callers": ("billing",)}, "dry": {"callers": (), "callers_dry_run": True}, "open": {}}
    backends = [
        Backend(name, Route(((f"{name}.example", ""),), **each), Probe(path="", host="", timeout_s=60))
        for name, each in options.items()
    ]
    text = render_config(
        frontend, backends, {name: [Server("127.0.0.1", port, weight=1, state="ready")] for name in options}
    )
    (directory / "cfg").write_text("".join(line for line in text.splitlines(keepends=True) if without not in line))

    env = {"PORT": str(port), "SERVICE_ID": "users"}
    with (
        subprocess.Popen([sys.executable, "app.py"], cwd=directory, env=env) as application,
        subprocess.Popen([find_executable(), "-db", "-f", "cfg"], cwd=directory, stdout=subprocess.DEVNULL) as haproxy,
    ):
        try:
            wait_for(lambda: host.curl("open", "/")[0] == 200, within_s=120)
            wait_for(lambda: host.curl("dry", "/")[0] == 200, within_s=120)
            wait_for(lambda: host.curl("users", "/", "-H", "Authorization: Bearer of-billing")[0] == 200, within_s=120)
            yield host
        finally:
            haproxy.terminate()
            application.terminate()


def check_identities(host: ProxiedHost, pki: Pki) -> None:
    def identity(name: str, *options: str, tls: bool = False) -> dict[str, str]:
        headers = host.echo(name, *options, tls=tls)["headers"]
        return {key: value for key, value in headers.items() if "caller" in key or key == "authorization"}

    def certificate(issuer: Pki, name: str) -> list[str]:
        chain, key = issuer.client(name)
        return ["--cacert", str(pki.ca), "--cert", str(chain), "--key", str(key)]

    forged = "-H", "X-Service-Caller: billing", "-H", "X_Service_Caller: billing"
    assert host.curl("users", "/", *forged)[0] == 403
    for token in ("of-web", "wrong"):
        assert host.curl("users", "/", "-H", f"Authorization: Bearer {token}")[0] == 403

    for name in ("users", "open"):
        assert identity(name, "-H", "Authorization: Bearer of-billing") == {"x-service-caller": "billing"}
    assert identity("dry", *forged) == identity("open", *forged) == {}

    assert identity("users", *certificate(pki, "billing"), "-H", "Authorization: Bearer own", tls=True) == {
        "x-service-caller": "billing",
        "authorization": "Bearer own",
    }
    assert host.curl("users", "/", *certificate(pki, "web"), tls=True)[0] == 403
    assert host.curl("users", "/", *certificate(Pki(host.directory / "other"), "billing"), tls=True)[0] in (0, 403)


def test_only_allowed_callers_connect_and_services_see_only_their_names(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    with haproxy_with_callers(tmp_path, pki, without="nothing is left out") as host:
        check_identities(host, pki)


@pytest.mark.parametrize("mutant", MUTANTS)
def test_access_check_detects_each_mutant(tmp_path: Path, mutant: str) -> None:
    pki = Pki(tmp_path / "pki")
    with haproxy_with_callers(tmp_path, pki, without=MUTANTS[mutant]) as host, pytest.raises(AssertionError):
        check_identities(host, pki)


def http_status(host: Host, url: str, *options: str) -> int:
    """The status of a GET from `host`; 0 if the connection fails."""
    words = "curl", "-s", "-m", "60", "--noproxy", "*", "-o", os.devnull, "-w", "%{http_code}"
    return int(host.run(*words, *options, url, code=None))


@pytest.mark.root
def test_firewall_blocks_bypassing_haproxy(world_readable_dir: Path) -> None:
    if reason := skip_reason() or ("" if shutil.which("nft", path="/usr/sbin:/sbin") else "needs nftables"):
        pytest.skip(reason)
    with Network(world_readable_dir, ["web", "lb", "other"]) as hosts:
        web, lb, other = hosts.values()
        env = environment() | {"KV_ENDPOINTS": "http://127.0.0.1:8480", "KV_TIMEOUT": "60"}
        cli = sys.executable, "-m", "kvcli"
        web.start("node", *cli, "serve", "--data-dir", "data", "--listen", "127.0.0.1:8480", env=env)

        (web.directory / "app.py").write_text(APPLICATION)
        (web.directory / "agent.toml").write_text(
            f'[agent]\naddress = "{web.address}"\nservices = ["*"]\nuser = "root"\nlisten_proxy = "0.0.0.0:80"\n'
            'firewall = ["lb"]\n'
        )
        agent = web.start("agent", *cli, "agent", "--config", "agent.toml", env=env)
        wait_for(lambda: web.run(*cli, "get", "fleet/status/web", env=env, code=None), within_s=120)

        # The application leaves its token where the test can read it.
        billing = 'command = "echo $SERVICE_TOKEN > token; exec sleep 9999"\nstrategy = {min_ready_s = 1}'
        everywhere = 'env = {BIND = "0.0.0.0"}'
        web.run(*cli, "config", "token", "billing", env=env)
        for table in (
            f"[service.billing]\n{billing}",
            service_table("users", f'{everywhere}\nport = 8001\ncallers = ["billing"]'),
            service_table("open", f"{everywhere}\nport = 8002"),
        ):
            (web.directory / "one.toml").write_text(table)
            web.run(*cli, "deploy", "-f", "one.toml", env=env)
        token = (web.directory / "token").read_text().strip()

        def through_haproxy(token: str) -> int:
            return http_status(
                other, "http://web/", "-H", "Host: users.example", "-H", f"Authorization: Bearer {token}"
            )

        def direct() -> list[int]:
            return [
                http_status(other, "http://web:8001/"),
                http_status(lb, "http://web:8001/"),
                http_status(other, "http://web:8002/"),
            ]

        assert (through_haproxy(token), through_haproxy("wrong"), direct()) == (200, 403, [0, 200, 200])
        refused = 'fleet_requests_refused_total{caller="anonymous",service="users"} 1.0'
        wait_for(
            lambda: refused in web.run("curl", "-s", "--noproxy", "*", "http://127.0.0.1:8490/metrics"), within_s=120
        )

        other.run("curl", "-s", "-m", "60", "--noproxy", "*", "http://web:8001/", code=7)  # reset, not dropped
        for _ in range(3):  # the later flushes follow a check at once, which is the worst case
            web.run("nft", "flush", "ruleset")
            open_s = float(other.run(sys.executable, "-S", "-c", TIME_UNTIL_REFUSED_SCRIPT))
            print(f"closed again after {open_s:.2f} s")
            assert open_s <= 5
        assert direct() == [0, 200, 200]

        web.run(*cli, "config", "token", "billing", env=env)
        wait_for(lambda: through_haproxy(token) == 403, within_s=120)

        token = (web.directory / "token").read_text().strip()
        agent.end(signal.SIGKILL)
        assert (through_haproxy(token), direct()) == (200, [0, 200, 200])


@pytest.mark.root
def test_agent_without_net_admin_refuses_a_restricted_service(world_readable_dir: Path) -> None:
    if reason := skip_reason() or ("" if shutil.which("nft", path="/usr/sbin:/sbin") else "needs nftables"):
        pytest.skip(reason)
    with Network(world_readable_dir, ["web"]) as hosts:
        web = hosts["web"]
        cli = (sys.executable, "-m", "kvcli")
        env = environment() | {"KV_ENDPOINTS": "http://127.0.0.1:8480", "KV_TIMEOUT": "60"}
        web.start("node", *cli, "serve", "--data-dir", "data", "--listen", "127.0.0.1:8480", env=env)

        (web.directory / "agent.toml").write_text('[agent]\nservices = ["*"]\nuser = "root"\nfirewall = ["10.0.0.9"]\n')
        unprivileged = "setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin"
        web.start("agent", *unprivileged, *cli, "agent", "--config", "agent.toml", env=env)
        wait_for(lambda: web.run(*cli, "get", "fleet/status/web", env=env, code=None), within_s=120)

        (web.directory / "one.toml").write_text(service_table("users", 'callers = ["billing"]'))
        printed = web.run(*cli, "deploy", "-f", "one.toml", env=env, code=4)
        assert "web cannot close its ports to clients other than its callers: nft fails (it needs root" in printed
