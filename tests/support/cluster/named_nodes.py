"""Hosts with the names that the Docker Compose and Kubernetes files use, and nodes on them."""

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


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Host]]:
    """Three hosts by default, which also have the names of the StatefulSet's pods. Its Services lead to the first."""
    if why := namespaces.skip_reason():
        pytest.skip(why)

    count = getattr(request, "param", 3)
    network = namespaces.Network(tmp_path, [f"n{number + 1}" for number in range(count)])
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


class StatefulSet:
    """Runs the pods of the manifest on `hosts`. `commands` are those of its instructions."""

    def __init__(self, hosts: list[Host], folder: Path) -> None:
        self._hosts = hosts
        self._env = environment_with_kv(folder)
        self._certs = folder / "certs"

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

    def pod_environment(self, number: int, templates: dict[str, str]) -> dict[str, str]:
        """The environment of a pod whose container has these variables."""
        variables = {}
        for name, template in templates.items():
            value = template.replace("$(KV_NAME)", f"kvstore-{number}")
            variables[name] = value.replace("/data/", f"{DISK}/").replace("/tls/", f"{self._certs}/")
        return self._env | variables

    def start(self, *numbers: int) -> None:
        """Start these pods, and wait until their probes succeed."""
        for number in numbers:
            self._hosts[number].start("node", "kv", "serve", env=self.pod_environment(number, self.variables))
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
