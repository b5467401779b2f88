"""Three nodes of kvstore or of etcd with default settings, on disks and networks as they are rented."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from kvcluster.supervisor import PROGRAM
from kvcluster.topology import HOST, free_ports
from tests.bench.clusters import etcd
from tests.bench.support.hardware import Hardware, slow_hardware
from tests.bench.support.processes import Servers, wait_for
from tests.bench.support.workloads import VALUE

Request = tuple[str, str, bytes | None]


class System(NamedTuple):
    """A running cluster: its nodes' addresses, and how to make an HTTP request from a method, a level and a key."""

    title: str
    servers: Servers
    http: list[str]
    grpc: list[str]
    request: Callable[[str, str, str], Request]

    def number_of(self, role: str) -> int:
        """The position of the "leader", or of a "follower"."""
        leader = wait_for("an election", lambda: etcd.find_leader(self.grpc)).number
        return leader if role == "leader" else (leader - 1) % len(self.http)

    def address_of(self, role: str) -> str:
        return self.http[self.number_of(role)]


def _kv_request(method: str, level: str, key: str) -> Request:
    return method.upper(), f"/v1/kv/{key}?level={level}", VALUE if method == "put" else None


def _etcd_request(method: str, level: str, key: str) -> Request:
    if method == "put":
        return "POST", "/v3/kv/put", json.dumps(etcd.put_request(key.encode())).encode()
    body = etcd.range_request(key.encode()) | {"serializable": level == "one"}
    return "POST", "/v3/kv/range", json.dumps(body).encode()


def start_kvstore(directory: Path, hardware: Hardware) -> System:
    addresses = [f"{HOST}:{port}" for port in free_ports(6)]
    http = addresses[:3]
    grpc = addresses[3:]
    peers = [f"--peer=n{number}={HOST}:{port}" for number, port in enumerate(hardware.dialed_ports.values())]

    commands = []
    for number, port in enumerate(hardware.dialed_ports):
        command = [*hardware.command_prefixes[number], sys.executable, "-m", PROGRAM, "serve", *peers]
        command += [f"--name=n{number}", f"--data-dir={directory}/n{number}", f"--listen-peer={HOST}:{port}"]
        command += [f"--listen={http[number]}", f"--listen-etcd={grpc[number]}"]
        commands.append(command)

    system = System("kvstore", Servers(commands, directory / "kvstore.log"), http, grpc, _kv_request)
    system.servers.start_and_wait(lambda: system.number_of("leader"))
    return system


def start_etcd(directory: Path, hardware: Hardware) -> System:
    cluster = etcd.EtcdCluster(directory, hardware=hardware)
    return System(cluster.version, cluster, cluster.addresses, cluster.addresses, _etcd_request)


@contextmanager
def running(
    start: Callable[[Path, Hardware], System], directory: Path, sync_ms: float, round_trip_ms: float
) -> Iterator[System]:
    """Runs a system with these delays."""
    with slow_hardware(sync_ms, round_trip_ms) as hardware:
        system = start(directory, hardware)
        try:
            yield system
        finally:
            system.servers.stop()
