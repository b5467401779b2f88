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
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    """n1, n2 and n3, which also have the names of the StatefulSet's pods. Its Services lead to the first."""
    if why := namespaces.skip_reason():
        pytest.skip(why)
    network = namespaces.Network(tmp_path, ["n1", "n2", "n3"])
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


def test_the_pods_of_the_stateful_set_serve_only_known_users_at_all_names(hosts: list[Host], tmp_path: Path) -> None:
    env, text = environment_with_kv(tmp_path), (DEPLOY / "kubernetes/statefulset.yml").read_text()
    header = "\n".join(re.findall(r"(?m)^#   (.*)$", text))
    subprocess.run(["sh", "-ec", header.partition("kubectl")[0]], cwd=tmp_path, env=env, check=True)
    (stateful_set,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet")
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    certs = tmp_path / "certs"
    for number, host in enumerate(hosts):
        name, variables = f"kvstore-{number}", {}
        for each in container["env"]:
            value = each.get("value", name).replace("$(KV_NAME)", name)
            variables[each["name"]] = value.replace("/data/", f"{DISK}/").replace("/tls/", f"{certs}/")
        variables["KV_AUTH_REQUIRED"] = "true"  # as the file's instructions say
        host.start("node", "kv", "serve", env=env | variables)
    for host in hosts:
        for probe in ("livenessProbe", "readinessProbe"):  # the kubelet has no credentials, and verifies nothing
            url = f"https://{host.address}:8480{container[probe]['httpGet']['path']}"
            wait_until_it_succeeds(host, ["curl", "--fail", "--insecure", "--noproxy", "*", url], env)

    anonymous = env | {"KV_CACERT": str(certs / "ca.pem"), "KV_TIMEOUT": "60"}
    root = anonymous | {"KV_CERT": str(certs / "client-root.pem"), "KV_KEY": str(certs / "client-root-key.pem")}
    # `kubectl port-forward` connects to the loopback address inside the pod.
    for name in ("127.0.0.1", "localhost", "kvstore", "kvstore.default.svc", "kvstore-all.default.svc.cluster.local"):
        hosts[0].run("kv", "put", "name", name, "--endpoints", f"https://{name}:8480", env=root)
    hosts[0].run("kv", "put", "name", "anonymous", "--endpoints", "https://kvstore:8480", env=anonymous, code=6)
    check_failover(hosts, [f"https://kvstore-{number}.kvstore-peers:8480" for number in range(3)], root)
