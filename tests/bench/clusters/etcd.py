"""Three etcd nodes with default settings, and requests to their JSON gateway."""

import base64
import json
import subprocess
import urllib.request
from pathlib import Path
from ssl import SSLContext
from typing import Any

from kvcluster.topology import HOST, free_ports
from tests.bench.clusters import Node
from tests.bench.support.hardware import Hardware, plain_hardware
from tests.bench.support.processes import NotAvailable, Servers, find_program, wait_for
from tests.bench.support.workloads import VALUE
from tests.support.security.pki import Pki


class EtcdCluster(Servers):
    """The election timeout is 1 s."""

    def __init__(self, directory: Path, pki: Pki | None = None, hardware: Hardware | None = None) -> None:
        """With `pki`, all ports use TLS."""
        self.context = None if pki is None else pki.context()
        scheme = "http" if pki is None else "https"
        program = find_program("etcd")
        if program is None:
            raise NotAvailable("etcd is not installed (Debian: etcd-server)")
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
        self.version = "etcd " + output.splitlines()[0].rpartition(" ")[2]

        hardware = hardware or plain_hardware()
        ports = free_ports(3)
        self.addresses = [f"{HOST}:{port}" for port in ports]
        peers = [f"{scheme}://{HOST}:{port}" for port in hardware.dialed_ports.values()]
        members = ",".join(f"e{number}={peer}" for number, peer in enumerate(peers))
        home = directory / "etcd"
        home.mkdir()

        commands = []
        for number, (address, port) in enumerate(zip(self.addresses, hardware.dialed_ports, strict=True)):
            client = f"{scheme}://{address}"
            command = [program, "--name", f"e{number}", "--data-dir", str(home / f"e{number}"), "--log-level", "error"]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            command += ["--listen-peer-urls", f"{scheme}://{HOST}:{port}"]
            command += ["--initial-advertise-peer-urls", peers[number]]
            command += ["--initial-cluster", members, "--initial-cluster-state", "new"]
            command += ["--initial-cluster-token", f"bench-{ports[0]}"]
            if pki is not None:
                cert, key = map(str, pki.node(f"e{number}"))
                command += ["--cert-file", cert, "--key-file", key, "--peer-cert-file", cert, "--peer-key-file", key]
                command += ["--peer-client-cert-auth", "--peer-trusted-ca-file", str(pki.ca)]
                # By default, a follower forgets a token that it has not seen for five minutes, as between two rounds.
                command += ["--auth-token-ttl", "86400"]
            commands.append([*hardware.command_prefixes[number], *command])

        super().__init__(commands, home / "log")
        self.start_and_wait(self.leader)

    def leader(self) -> Node:
        return wait_for("an election of etcd", lambda: find_leader(self.addresses, self.context))


def find_leader(addresses: list[str], context: SSLContext | None = None) -> Node | None:
    """The leader among nodes that serve etcd's API, or None."""
    for number, address in enumerate(addresses):
        status = _status(address, context)
        if status is not None and status.get("leader") == status["header"]["member_id"]:
            return Node(number, address)
    return None


def _status(address: str, context: SSLContext | None) -> dict[str, Any] | None:
    try:
        return post(address, "/v3/maintenance/status", {}, context)
    except OSError:
        return None


def post(address: str, path: str, body: dict[str, Any], context: SSLContext | None = None) -> dict[str, Any]:
    """Sends one request to the gateway, with TLS if there is a `context`. Raises OSError."""
    scheme = "http" if context is None else "https"
    request = urllib.request.Request(
        f"{scheme}://{address}{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=10, context=context) as response:
        parsed: dict[str, Any] = json.load(response)
        return parsed


def put_request(key: bytes) -> dict[str, object]:
    """A PutRequest of the workloads' value, as JSON."""
    return {"key": base64.b64encode(key).decode(), "value": base64.b64encode(VALUE).decode()}


def range_request(key: bytes) -> dict[str, object]:
    """A linearizable RangeRequest for one key, as JSON."""
    return {"key": base64.b64encode(key).decode()}
