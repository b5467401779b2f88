"""kvstore and etcd as the store of a Kubernetes control plane, in turn, each with three nodes and mutual TLS.

    python -m tests.bench.kubernetes [--etcd PROGRAM]

Eight clients create ConfigMaps of 1 kB; then a Deployment is created and rolled out again, with a fake kubelet. Prints
the medians of the time that each load takes, and of the CPU time of all three nodes. Only kvstore checks permissions.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kvcluster.topology import HOST, free_ports
from tests.bench.support import nodes
from tests.bench.support.processes import Meter, Servers, Usage
from tests.support.programs.etcd import MISSING_MESSAGE, PROGRAM
from tests.support.programs.kubernetes import CONFIG_MAPS, ControlPlane, FakeKubelet, install, roll_out, set_up_store
from tests.support.security.pki import Pki

CLIENTS = 8


class Store(NamedTuple):
    """The processes of a running store, and the API server's flags for it."""

    pids: list[int]
    flags: list[str]


@contextmanager
def kvstore(directory: Path) -> Iterator[Store]:
    with nodes.running_cluster(directory / "kvstore", size=3, etcd=True, tls=True) as cluster:
        yield Store(nodes.pids(cluster), set_up_store(cluster, directory))


@contextmanager
def etcd(program: str, directory: Path) -> Iterator[Store]:
    pki = Pki(directory / "pki")
    urls = [f"https://{HOST}:{port}" for port in free_ports(6)]
    clients = urls[:3]
    peers = {f"e{number}": url for number, url in enumerate(urls[3:])}

    commands = []
    for client, (name, peer) in zip(clients, peers.items(), strict=True):
        cert, key = pki.node(name)
        command = [program, f"--name={name}", f"--data-dir={directory / name}", "--log-level=error"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        command += ["--initial-cluster=" + ",".join(map("=".join, peers.items()))]
        for side in ("--", "--peer-"):
            command += [f"{side}cert-file={cert}", f"{side}key-file={key}"]
            command += [f"{side}trusted-ca-file={pki.ca}", f"{side}client-cert-auth"]
        commands.append(command)

    cert, key = pki.client("kube-apiserver")
    flags = [f"--etcd-servers={','.join(clients)}", f"--etcd-cafile={pki.ca}"]
    servers = Servers(commands, directory / "etcd.log")
    try:
        servers.start()
        yield Store(servers.pids, [*flags, f"--etcd-certfile={cert}", f"--etcd-keyfile={key}"])
    finally:
        servers.stop()


def create_config_maps(plane: ControlPlane, count: int) -> None:
    def client(first: int) -> None:
        with closing(plane.api()) as api:
            for number in range(first, count, CLIENTS):
                api.request_ok("POST", CONFIG_MAPS, {"metadata": {"name": f"map-{number}"}, "data": {"a": "x" * 1_000}})

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(client, range(CLIENTS)))


def roll_out_twice(plane: ControlPlane, pods: int) -> None:
    with FakeKubelet(plane), closing(plane.api()) as api:
        for image in ("web:1", "web:2"):
            roll_out(api, image, pods)


def measure(
    start: Callable[[Path], AbstractContextManager[Store]],
    programs: Path,
    loads: dict[str, Callable[[ControlPlane], None]],
) -> Iterator[tuple[str, Usage]]:
    """Runs each of `loads` on one new store and control plane."""
    with (
        tempfile.TemporaryDirectory() as directory,
        start(Path(directory)) as store,
        ControlPlane(programs, Path(directory) / "plane", store.flags) as plane,
    ):
        for name, load in loads.items():
            meter = Meter(store.pids)
            load(plane)
            yield name, meter.read()


def main() -> int:
    """Run the rounds and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--config-maps", type=int, default=6_000)
    parser.add_argument("--pods", type=int, default=200, choices=range(1, 201), metavar="1..200")
    parser.add_argument("--etcd", default=PROGRAM, help="the program (default: etcd on PATH)")
    parser.add_argument(
        "--kubernetes",
        default=os.environ.get("KV_TEST_KUBERNETES"),
        help="the directory in which Kubernetes is, or is to be, installed (default: a temporary one)",
    )
    options = parser.parse_args()
    if options.etcd is None:
        parser.error(MISSING_MESSAGE)

    loads: dict[str, Callable[[ControlPlane], None]] = {
        f"{options.config_maps} ConfigMaps": partial(create_config_maps, count=options.config_maps),
        f"{options.pods} pods, twice": partial(roll_out_twice, pods=options.pods),
    }
    stores = {"kvstore": kvstore, "etcd": partial(etcd, options.etcd)}
    usages: dict[tuple[str, str], list[Usage]] = defaultdict(list)

    with tempfile.TemporaryDirectory() as scratch:
        programs = install(Path(options.kubernetes or f"{scratch}/kubernetes").resolve())
        for number in range(options.rounds):
            for store, start in stores.items():
                print(f"round {number + 1} of {options.rounds}: {store}", file=sys.stderr)
                for load, usage in measure(start, programs, loads):
                    usages[load, store].append(usage)

    print(f"{'load':20} {'store':8} {'time, s':>8} {'CPU, s':>8}")
    for load in loads:
        for store in stores:
            seconds = statistics.median(usage.seconds for usage in usages[load, store])
            cpu_s = statistics.median(usage.servers_s for usage in usages[load, store])
            print(f"{load:20} {store:8} {seconds:8.2f} {cpu_s:8.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
