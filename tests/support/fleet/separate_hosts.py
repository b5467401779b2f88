"""A store with TLS and auth, agents and HAProxy on separate hosts, set up with the commands of the manual."""

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster.namespaces import DISK, Host, Network, Process, skip_reason
from tests.support.commands import environment
from tests.support.fleet import wheels
from tests.support.pages import blocks
from tests.support.steady import wait_for

PATIENCE_S = 120.0
STORE = {"kv1": "n1", "kv2": "n2", "kv3": "n3"}
HOSTS = [*STORE, "web-1"]
PASSWORD = "a long password"
CA = "kv-production/ca/ca.pem"
CLIENT = {"KV_ENDPOINTS": ",".join(f"https://{host}:8480" for host in STORE), "KV_CACERT": CA}
PACKAGES = {
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": f"{DISK}/wheels",
    "UV_OFFLINE": "1",
    "UV_FIND_LINKS": f"{DISK}/wheels",
}


def code_block(page: str, word: str, language: str = "sh") -> str:
    """Return the one code block of a page that contains `word`."""
    (found,) = (block.text for block in blocks(page) if block.language == language and word in block.text)
    return found


class MultiHostFleet:
    """Three hosts with a node and an agent each, one with an agent and HAProxy, and the operator's machine ("desk")."""

    def __init__(self, hosts: dict[str, Host]) -> None:
        self.hosts = hosts
        self.operator = hosts["desk"]
        self.running: dict[str, Process] = {}

    def kv(self, *arguments: str, host: Host | None = None, stdin: str = "", code: int | None = 0, **env: str) -> str:
        """Run a `kv` command on the operator's machine, or on `host`."""
        words = [sys.executable, "-m", "kvcli", *arguments]
        # On a busy machine passwords take long to check.
        variables = environment() | CLIENT | PACKAGES | {"KV_TIMEOUT": f"{PATIENCE_S:g}"} | env
        return (host or self.operator).run(*words, env=variables, stdin=stdin, code=code)

    def run_in_shell(self, script: str, **env: str) -> None:
        """Run the `kv` lines of `script` in one `kv shell`, which is faster than a process for each."""
        lines = [line.removeprefix("kv ") for line in script.splitlines() if line.startswith("kv ")]
        self.kv("shell", stdin="\n".join(lines), KV_NEW_PASSWORD=PASSWORD, **env)

    def create_store(self) -> None:
        """Install the nodes from bundles, each under its host's own disk, since the hosts share /etc with this
        machine.
        """
        self.kv("cluster", "init", *(f"{node}={host}" for host, node in STORE.items()))
        for host, node in STORE.items():
            shutil.copy(self.operator.directory / "kv-production" / f"{node}.pyz", self.hosts[host].directory)
            self.kv("cluster", "install", f"{node}.pyz", "--root", DISK, host=self.hosts[host])
            self.start_node(host)

        admin = {"KV_CONFIG": "kv-production/admin.toml"}
        wait_for(lambda: "leader n" in self.kv("status", code=None, **admin), within_s=120)
        self.run_in_shell("kv user passwd root", **admin)

    def start_node(self, host: str) -> None:
        words = [sys.executable, "-m", "kvcli", "serve", "--config", f"{DISK}/etc/kvstore/{STORE[host]}/kvstore.toml"]
        self.running[f"{host} node"] = self.hosts[host].start("node", *words, env=environment())

    def admit_agents(self) -> None:
        root = {"KV_USER": "root", "KV_PASSWORD": PASSWORD}
        admit, grant = code_block("docs/services/permissions.md", "kv agent admit").splitlines()
        self.run_in_shell("\n".join([*(admit.replace("web-1", host) for host in HOSTS), grant]), **root)

    def start_agent(self, host: str) -> None:
        machine = self.hosts[host]
        proxy = 'listen_proxy = "0.0.0.0:80"\n' if host == "web-1" else ""
        (machine.directory / "agent.toml").write_text(
            f'[agent]\nservices = ["*"]\nuser = "{self.user}"\n{proxy}'
            f'listen_dns = "{host}:8600"\nlisten_consul = "{host}:8500"\n'
        )

        shutil.copy(self.operator.directory / CA, machine.directory)
        credentials = {"KV_CACERT": "ca.pem", "KV_USER": f"agent-{host}", "KV_PASSWORD": PASSWORD}
        words = [sys.executable, "-m", "kvcli", "agent", "--config", "agent.toml"]
        self.running[f"{host} agent"] = machine.start(
            "agent", *words, env=environment() | CLIENT | PACKAGES | credentials
        )

    @property
    def user(self) -> str:
        """The user that services run as. It is an unprivileged user, unless only root can read these sources."""
        as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", sys.executable, "-c"]
        return self.operator.run("sh", "-c", '"$@" && echo nobody || echo root', "", *as_nobody, "", code=None).strip()

    def deploy(self, *arguments: str, stdin: str = "", code: int | None = 0) -> str:
        return self.kv(*arguments, stdin=stdin, code=code, KV_USER="ann", KV_PASSWORD=PASSWORD)

    def instances(self, *, also_silent: bool = False) -> dict[str, str]:
        """Map the id of each healthy instance to its host. With `also_silent`, include every listed instance."""
        listed = json.loads(self.kv("service", "show", "shop", "-o", "json", host=self.hosts["web-1"]) or "[]")
        return {
            each["id"]: each["host_name"] for each in listed if also_silent or (each["healthy"] and each["connected"])
        }

    @contextmanager
    def steady_load(self, *arguments: str) -> Iterator[dict[str, int]]:
        """Runs `tests.support.fleet.steady_load` during the block; afterwards the dictionary has its outcomes."""
        words = [sys.executable, "-m", "tests.support.fleet.steady_load", *arguments]
        outcomes = {}
        process = self.operator.start("load", *words, env=environment())
        try:
            yield outcomes
        finally:
            process.end()
        outcomes |= json.loads((self.operator.directory / "load.log").read_text().splitlines()[-1])

    @contextmanager
    def checked_requests(self, cuts: int = 0, lost: int = 0) -> Iterator[None]:
        """Check that every request during the block is answered.

        Up to `cuts` responses may be truncated, and up to `lost` POSTs may go to an instance that no longer responds.
        """
        name = f"calls-{len(list(self.operator.directory.glob('calls-*.log')))}"
        words = [sys.executable, "-m", "tests.support.fleet.callers", "http://web-1"]
        process = self.operator.start(name, *words, env=environment())
        try:
            yield
        finally:
            process.end()

        log = (self.operator.directory / f"{name}.log").read_text()
        outcomes = {(method, outcome): count for method, outcome, count in json.loads(log.splitlines()[-1])}
        assert outcomes.pop(("GET", "200")) > 100
        assert outcomes.pop(("POST", "200")) > 100
        assert outcomes.pop(("GET", "cut"), 0) <= cuts, log
        assert sum(outcomes.values()) <= lost, log
        assert {method for method, _ in outcomes} <= {"POST"}, log


@pytest.fixture
def fleet(world_readable_dir: Path) -> Iterator[MultiHostFleet]:
    if why := skip_reason():
        pytest.skip(why)
    if shutil.which("haproxy", path="/usr/sbin:/usr/bin") is None:
        pytest.skip("needs haproxy")

    with Network(world_readable_dir, [*HOSTS, "desk"]) as hosts:
        index = world_readable_dir / "wheels"
        index.mkdir()
        for minor in range(2):
            wheels.shop(index, f"1.{minor}")
        for host in hosts.values():
            shutil.copytree(index, host.directory / "wheels")

        fleet = MultiHostFleet(hosts)
        try:
            fleet.create_store()
            fleet.admit_agents()
            for host in HOSTS:
                fleet.start_agent(host)
            yield fleet
        finally:
            for log in sorted(world_readable_dir.glob("*/*.log")):
                print(f"== {log.relative_to(world_readable_dir)}\n{log.read_text(errors='replace')[-2000:]}")
