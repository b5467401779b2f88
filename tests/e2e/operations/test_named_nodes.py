"""Nodes with the settings of the Docker Compose and Kubernetes files, each with its own network and host name."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.alerts.rules import DEPLOY
from tests.support.cluster import namespaces
from tests.support.cluster.namespaces import DISK, Host
from tests.support.commands import environment_with_kv
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, pytest.mark.root]


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Host]]:
    """Three hosts by default, which also have the names of the StatefulSet's pods. Its Services lead to the first."""
    if why := namespaces.skip_reason():
        pytest.skip(why)
    network = namespaces.Network(tmp_path, [f"n{number + 1}" for number in range(getattr(request, "param", 3))])
    hosts = list(network.hosts.values())
    with network.names.open("a") as names:
        names.writelines(f"{host.address} kvstore-{number}.kvstore-peers\n" for number, host in enumerate(hosts))
        names.write(f"{hosts[0].address} kvstore kvstore.default.svc kvstore-all.default.svc.cluster.local\n")
    with network:
        yield hosts


def check_failover(hosts: list[Host], endpoints: list[str], env: dict[str, str]) -> None:
    env = env | {"KV_ENDPOINTS": ",".join(endpoints), "KV_TIMEOUT": "60"}
    hosts[0].run("kv", "put", "name", "before", "--level", "all", env=env)
    status = json.loads(hosts[0].run("kv", "status", "--output", "json", env=env))
    # A node advertises the name in its certificate, not the address that the name resolves to.
    assert [member["http"] for member in status["members"]] == endpoints
    leader = [member["name"] for member in status["members"]].index(status["leader"])
    hosts[leader].power_off()
    for host, endpoint in zip(hosts, endpoints, strict=True):
        if host is not hosts[leader]:
            host.run("kv", "put", "name", host.name, "--endpoints", endpoint, env=env)
            assert host.run("kv", "get", "name", "--endpoints", endpoint, env=env) == host.name


def wait_until_it_succeeds(host: Host, command: list[str], env: dict[str, str]) -> None:
    wait_for(lambda: subprocess.run(host.command(command), env=env, capture_output=True).returncode == 0)


def test_the_nodes_of_the_compose_file_become_healthy_and_fail_over(hosts: list[Host], tmp_path: Path) -> None:
    env, services = (
        environment_with_kv(tmp_path),
        yaml.safe_load((DEPLOY / "docker/compose.yml").read_text())["services"],
    )
    for host in hosts:
        host.start("node", "kv", "serve", env=env | services[host.name]["environment"] | {"KV_DATA_DIR": "data"})
    for host in hosts:
        service = services[host.name]
        wait_until_it_succeeds(host, service["healthcheck"]["test"][1:], env | service["environment"])
    check_failover(hosts, [f"http://{host.name}:8480" for host in hosts], env)


class StatefulSet:
    """Runs the pods of the manifest on `hosts`. `commands` are those of its instructions."""

    def __init__(self, hosts: list[Host], folder: Path) -> None:
        self._hosts, self._env, self._certs = hosts, environment_with_kv(folder), folder / "certs"
        text = (DEPLOY / "kubernetes/statefulset.yml").read_text()
        self.commands = re.findall(r"(?m)^#   (.*)$", text)
        make_certificates = "\n".join(self.commands).partition("kubectl")[0]
        numbers = " ".join(map(str, range(len(hosts))))
        subprocess.run(
            ["sh", "-ec", make_certificates.replace("0 1 2", numbers)], cwd=folder, env=self._env, check=True
        )
        (manifest,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet")
        (self._container,) = manifest["spec"]["template"]["spec"]["containers"]
        self.variables = {each["name"]: each.get("value", "$(KV_NAME)") for each in self._container["env"]}
        self.anonymous = self._env | {"KV_CACERT": f"{self._certs}/ca.pem", "KV_TIMEOUT": "60"}
        client = self._certs / "client-root"
        self.root = self.anonymous | {"KV_CERT": f"{client}.pem", "KV_KEY": f"{client}-key.pem"}

    def command(self, beginning: str) -> list[str]:
        (line,) = (each for each in self.commands if each.startswith(beginning))
        return line.split()

    def start(self, *numbers: int) -> None:
        """Start these pods, and wait until their probes succeed."""
        for number in numbers:
            variables = {}
            for name, template in self.variables.items():
                value = template.replace("$(KV_NAME)", f"kvstore-{number}")
                variables[name] = value.replace("/data/", f"{DISK}/").replace("/tls/", f"{self._certs}/")
            self._hosts[number].start("node", "kv", "serve", env=self._env | variables)
        for number in numbers:
            host = self._hosts[number]
            for probe in ("livenessProbe", "readinessProbe"):  # the kubelet has no credentials, and verifies nothing
                url = f"https://{host.address}:8480{self._container[probe]['httpGet']['path']}"
                wait_until_it_succeeds(host, ["curl", "--fail", "--insecure", "--noproxy", "*", url], self._env)

    def roll_out(self, name: str, value: str) -> None:
        """Set a variable, and replace the first three pods in the order of Kubernetes."""
        self.variables[name] = value
        for number in (2, 1, 0):
            self._hosts[number].power_off()
            self._hosts[number].power_on()
            self.start(number)


@pytest.mark.parametrize("hosts", [4], indirect=True)
def test_a_running_stateful_set_gets_auth_and_a_fourth_pod_as_its_instructions_say(hosts, tmp_path) -> None:
    pods = StatefulSet(hosts, tmp_path)
    root = pods.root | {"KV_ENDPOINTS": "https://localhost:8480"}
    pods.start(0, 1, 2)
    hosts[0].run(*pods.command("kv auth enable"), env=root | {"KV_NEW_PASSWORD": "root's password"})
    pods.roll_out("KV_AUTH_REQUIRED", "true")
    hosts[0].run(*pods.command("kv user add"), env=root)
    hosts[0].run(*pods.command("kv member add"), env=root)
    pods.roll_out(*pods.command("kubectl set env")[-1].split("="))
    pods.start(3)
    endpoints = [f"https://kvstore-{number}.kvstore-peers:8480" for number in range(4)]
    for endpoint in endpoints:
        hosts[0].run("kv", "put", "name", "anonymous", "--endpoints", endpoint, env=pods.anonymous, code=6)
    check_failover(hosts, endpoints, root)


def test_the_pods_of_the_stateful_set_serve_only_known_users_at_all_names(hosts: list[Host], tmp_path: Path) -> None:
    pods = StatefulSet(hosts, tmp_path)
    pods.variables["KV_AUTH_REQUIRED"] = "true"
    pods.start(0, 1, 2)
    anonymous, root = pods.anonymous, pods.root
    # `kubectl port-forward` connects to the loopback address inside the pod.
    for name in ("127.0.0.1", "localhost", "kvstore", "kvstore.default.svc", "kvstore-all.default.svc.cluster.local"):
        hosts[0].run("kv", "put", "name", name, "--endpoints", f"https://{name}:8480", env=root)
    hosts[0].run("kv", "put", "name", "anonymous", "--endpoints", "https://kvstore:8480", env=anonymous, code=6)
    check_failover(hosts, [f"https://kvstore-{number}.kvstore-peers:8480" for number in range(3)], root)
