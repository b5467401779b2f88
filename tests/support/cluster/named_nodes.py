"""Runs the nodes of a compose file or StatefulSet under their own host names.

    unshare --net --mount python -m tests.support.cluster.named_nodes FILE DIRECTORY

The private network and /etc/hosts keep names and ports free. The program writes a key, kills the leader, writes again,
reads from each remaining node by name, and prints the results as one line of JSON.
"""

import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from kvstore.client import Client, Tls
from kvstore.errors import KvError, LocalError
from tests.support.commands import environment_with_kv

TIMEOUT_S = 60.0
POLL_S = 0.1


class NodeSpec(NamedTuple):
    """A node's host name, command line and environment."""

    host: str
    command: list[str]
    env: dict[str, str]


def compose_nodes(file: Path, directory: Path, base_env: dict[str, str]) -> dict[str, NodeSpec]:
    """The nodes of a compose file, each with the command of its image."""
    services = yaml.safe_load(file.read_text(encoding="utf-8"))["services"]
    return {
        name: NodeSpec(
            service["hostname"],
            ["kv", "serve"],
            base_env | service["environment"] | {"KV_DATA_DIR": str(directory / name)},
        )
        for name, service in services.items()
    }


def stateful_set_nodes(file: Path, directory: Path, base_env: dict[str, str]) -> dict[str, NodeSpec]:
    """The nodes of a StatefulSet. Also creates the certificates, with the commands in the file's header comment."""
    text = file.read_text(encoding="utf-8")
    for line in re.findall(r"^#   (.*kv cert .*)$", text, re.MULTILINE):
        subprocess.run(["sh", "-ec", line], cwd=directory, env=base_env, check=True, stdout=sys.stderr)
    (stateful_set,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet")
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    service = stateful_set["spec"]["serviceName"]
    specs = {}
    for number in range(stateful_set["spec"]["replicas"]):
        name = f"{stateful_set['metadata']['name']}-{number}"
        env = {each["name"]: each.get("value", name).replace("$(KV_NAME)", name) for each in container["env"]}
        for variable, value in env.items():
            env[variable] = value.replace("/tls/", f"{directory}/certs/").replace("/data/", f"{directory}/{name}/")
        specs[name] = NodeSpec(f"{name}.{service}", container["command"], base_env | env)
    return specs


def _set_up_network(hosts: list[str], directory: Path) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    names = directory / "hosts"
    names.write_text(
        "127.0.0.1 localhost\n" + "".join(f"127.0.0.{10 + place} {host}\n" for place, host in enumerate(hosts))
    )
    subprocess.run(["mount", "--bind", str(names), "/etc/hosts"], check=True)


def _wait_for_leader(endpoints: list[str], tls: Tls | None, count: int) -> str:
    """Wait until all `count` nodes are reachable and agree on a leader, and return its name."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            leaders = set()
            for endpoint in endpoints:
                with Client([endpoint], tls=tls, timeout_s=5.0) as client:
                    view = client.cluster()
                leaders.add(view.leader)
                if sum(member.reachable for member in view.members) < count:
                    leaders.add(None)
            if len(leaders) == 1 and (leader := leaders.pop()) is not None:
                return str(leader)
        except (KvError, LocalError):
            if time.monotonic() > deadline:
                raise
        assert time.monotonic() < deadline
        time.sleep(POLL_S)


def _write_and_fail_over(
    specs: dict[str, NodeSpec], running: dict[str, "subprocess.Popen[bytes]"], tls: Tls | None
) -> Any:
    scheme = "http" if tls is None else "https"
    endpoints = [f"{scheme}://{each.host}:8480" for each in specs.values()]
    leader = _wait_for_leader(endpoints, tls, len(specs))
    with Client(endpoints, tls=tls, timeout_s=TIMEOUT_S) as client:
        client.put(b"name", b"before")
        urls = [member.http for member in client.cluster().members]
        running[leader].kill()
        client.put(b"name", b"after")
        value = client.get_value(b"name")
    alive = [each.host for name, each in specs.items() if name != leader]
    read = []
    for host in alive:
        with Client([f"{scheme}://{host}:8480"], tls=tls, timeout_s=TIMEOUT_S) as client:
            read.append((client.get_value(b"name") or b"").decode())
    return {"endpoints": endpoints, "advertised": urls, "value": (value or b"").decode(), "read": read}


def main() -> int:
    """Start the nodes, run the failover scenario, and stop them."""
    file, directory = Path(sys.argv[1]), Path(sys.argv[2])
    base_env = environment_with_kv(directory)
    if file.name == "statefulset.yml":
        specs, tls = stateful_set_nodes(file, directory, base_env), Tls(str(directory / "certs" / "ca.pem"))
    else:
        specs, tls = compose_nodes(file, directory, base_env), None
    _set_up_network([each.host for each in specs.values()], directory)
    running: dict[str, subprocess.Popen[bytes]] = {}
    try:
        for name, each in specs.items():
            with (directory / f"{name}.log").open("wb") as log:
                running[name] = subprocess.Popen(each.command, env=each.env, stderr=log)
        print(json.dumps(_write_and_fail_over(specs, running, tls)))
    finally:
        for process in running.values():
            process.send_signal(signal.SIGTERM)
        for process in running.values():
            process.wait()
    return 0


if __name__ == "__main__":
    sys.exit(main())
