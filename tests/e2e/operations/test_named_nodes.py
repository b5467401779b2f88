"""Nodes with the settings of the Docker Compose and Kubernetes files, each with its own network and host name."""

from pathlib import Path

import pytest
import yaml

from tests.alerts.rules import DEPLOY
from tests.support.cluster.named_nodes import StatefulSet, check_failover, hosts, wait_until_it_succeeds
from tests.support.cluster.namespaces import Host
from tests.support.commands import environment_with_kv
from tests.support.programs.kubernetes import manual_commands

__all__ = ["hosts"]

pytestmark = [pytest.mark.long, pytest.mark.root]


def test_the_nodes_of_the_compose_file_become_healthy_and_fail_over(hosts: list[Host], tmp_path: Path) -> None:
    env = environment_with_kv(tmp_path)
    services = yaml.safe_load((DEPLOY / "docker/compose.yml").read_text())["services"]

    for host in hosts:
        host.start("node", "kv", "serve", env=env | services[host.name]["environment"] | {"KV_DATA_DIR": "data"})
    for host in hosts:
        service = services[host.name]
        wait_until_it_succeeds(host, service["healthcheck"]["test"][1:], env | service["environment"])

    check_failover(hosts, [f"http://{host.name}:8480" for host in hosts], env)


@pytest.mark.parametrize("hosts", [4], indirect=True)
def test_a_running_stateful_set_gets_auth_and_a_fourth_pod_as_its_instructions_say(hosts, tmp_path) -> None:
    pods = StatefulSet(hosts, tmp_path)
    root = pods.root | {"KV_ENDPOINTS": "https://localhost:8480"}
    pods.variables |= {"KV_AUTH_REQUIRED": "false", "KV_INSECURE_BIND": "true"}
    pods.start(0, 1, 2)

    hosts[0].run(*pods.command("kv auth enable"), env=root | {"KV_NEW_PASSWORD": "root's password"})
    del pods.variables["KV_INSECURE_BIND"]
    pods.roll_out("KV_AUTH_REQUIRED", "true")

    hosts[0].run("sh", "-ec", manual_commands("kv member add kvstore-3").partition("kubectl")[0], env=root)
    pods.roll_out(*pods.command("kubectl set env")[-1].split("="))
    pods.start(3)

    endpoints = [f"https://kvstore-{number}.kvstore-peers:8480" for number in range(4)]
    for endpoint in endpoints:
        hosts[0].run("kv", "put", "name", "anonymous", "--endpoints", endpoint, env=pods.anonymous, code=6)
    check_failover(hosts, endpoints, root)


def test_the_pods_of_the_stateful_set_serve_only_known_users_at_all_names(hosts: list[Host], tmp_path: Path) -> None:
    pods = StatefulSet(hosts, tmp_path)
    pods.start(0, 1, 2)
    anonymous = pods.anonymous
    root = pods.root

    # `kubectl port-forward` connects to the loopback address inside the pod.
    for name in ("127.0.0.1", "localhost", "kvstore", "kvstore.default.svc", "kvstore-all.default.svc.cluster.local"):
        hosts[0].run("kv", "put", "name", name, "--endpoints", f"https://{name}:8480", env=root)
    hosts[0].run("kv", "put", "name", "anonymous", "--endpoints", "https://kvstore:8480", env=anonymous, code=6)
    check_failover(hosts, [f"https://kvstore-{number}.kvstore-peers:8480" for number in range(3)], root)
