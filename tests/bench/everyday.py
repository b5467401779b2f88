"""Times a put, a get, a delete, a list and an import through three clients, beside etcd and another release.

    python -m tests.bench.everyday [--other OTHER/.venv/bin/kv] [--secured] [--rounds 3] [--data-sets 1000x100,...]

A data set is KEYS x BYTES. Keys and values are random text, and differ in each run without --seed.

Each system has three nodes with default settings, and one client at its leader:

    command   kv, and etcdctl. etcdctl has no import, so `kv import` is compared with etcd's import from Python.
    Python    the blocking Client, and grpcio
    HTTP      http.client, with the HTTP API and with etcd's JSON gateway

An import fills the empty store; from Python and over HTTP, in batches of 128 keys or 1 MiB. A list reads all keys and
values. Times are per call. CPU time is that of the client and all nodes, and includes what they would have used idling.
Ratios are this release's time divided by the other's, so less is better.
"""

import argparse
import json
import random
import signal
import string
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.supervisor import PROGRAM
from tests.bench.clusters.etcd import EtcdCluster
from tests.bench.clusters.kv import KvCluster
from tests.bench.clusters.secured import USER, SecuredEtcd, SecuredKv
from tests.bench.generators import one_client
from tests.bench.generators.one_client import Server
from tests.bench.support import markdown
from tests.bench.support.processes import Meter, NotAvailable, wait_for

DATA_SETS: Final = "50000x100,300x60000"
OPERATIONS: Final = ("import", "list", "put", "get", "delete")
"""In the order in which they run: each needs the keys of an earlier one."""

_ALPHABET: Final = string.ascii_letters + string.digits + '        \n\n"":,{}é'
_TEXT_CHARS: Final = 2_000_000
_IDLE_WINDOW_S: Final = 0.1
_IDLE_CPU_SHARE_MAX: Final = 0.15


class DataSet(NamedTuple):
    keys: int
    value_bytes: int

    def __str__(self) -> str:
        return f"{self.keys:,} x {self.value_bytes:,} B"

    def write(self, file: Path, seed: int) -> None:
        """Writes keys in random order, with values that have lines, quotes and letters beyond ASCII."""
        rng = random.Random(seed)
        text = "".join(rng.choices(_ALPHABET, k=_TEXT_CHARS + self.value_bytes)).encode()
        with file.open("w", encoding="utf-8") as lines:
            for _ in range(self.keys):
                key = f"{one_client.PREFIX}{rng.randrange(100)}/{rng.randbytes(rng.randint(8, 16)).hex()}"
                start = rng.randrange(_TEXT_CHARS)
                value = text[start : start + self.value_bytes].decode(errors="ignore")  # a cut may split a letter
                print(json.dumps({"key": key, "value": value}, ensure_ascii=False), file=lines)


class Sample(NamedTuple):
    """The cost of one call: its wall time, and the CPU time of the client and of all servers."""

    wall_ms: float
    client_ms: float
    servers_ms: float

    @property
    def cpu_ms(self) -> float:
        return self.client_ms + self.servers_ms


class Target:
    """A running cluster, and the process of its clients."""

    def __init__(self, version: str, pids: list[int], clients: subprocess.Popen[str], server: Server) -> None:
        self.version = version
        self._pids = pids
        self._clients = clients
        print(json.dumps(server), file=clients.stdin, flush=True)
        self._read_line()

    def measure(self, client: str, operation: str) -> Sample:
        meter = Meter(self._pids)
        print(client, operation, file=self._clients.stdin, flush=True)
        calls, *seconds = map(float, self._read_line().split())
        return Sample(*(1e3 * each / calls for each in (*seconds, meter.read().servers_s)))

    def wait_until_idle(self) -> None:
        """Waits for the end of background work, such as a snapshot, which would count for the next operation."""
        wait_for("background work", lambda: self._is_idle() or None)

    def _is_idle(self) -> bool:
        meter = Meter(self._pids)
        time.sleep(_IDLE_WINDOW_S)
        return meter.read().servers_s < _IDLE_WINDOW_S * _IDLE_CPU_SHARE_MAX

    def _read_line(self) -> str:
        if not (line := self._clients.stdout.readline()):
            raise NotAvailable(f"a client of {self.version} has failed")
        return line


@contextmanager
def _target(cluster: KvCluster | EtcdCluster, version: str, python: Path, data: Path) -> Iterator[Target]:
    """Starts the clients of `cluster` with `python`. On exit it stops both."""
    try:
        if isinstance(cluster, SecuredKv | SecuredEtcd):
            token = cluster.add_user(one_client.PREFIX.encode())
            server = Server(cluster.leader().address, cluster.ca, USER, cluster.password, token)
        else:
            server = Server(cluster.leader().address)

        command = [python, one_client.__file__, version.split()[0], data]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:
            yield Target(version, cluster.pids, clients, server)
    finally:
        cluster.stop()


def _kvstore(directory: Path, data: Path, kv: Path, program: str, *, secured: bool) -> AbstractContextManager[Target]:
    version = subprocess.check_output([kv, "--version"], text=True).split()[1]
    directory.mkdir()
    cluster = (SecuredKv if secured else KvCluster)(directory, program=program)
    return _target(cluster, f"kvstore {version}", kv.with_name("python"), data)


def _etcd(directory: Path, data: Path, *, secured: bool) -> AbstractContextManager[Target]:
    cluster = (SecuredEtcd if secured else EtcdCluster)(directory)
    return _target(cluster, cluster.version, Path(sys.executable), data)


Results = dict[tuple[DataSet, str, str], list[list[Sample]]]
"""By data set, client and operation: the samples of this release, of etcd, and of the other release if any."""


def _measure(data_set: DataSet, options: argparse.Namespace) -> tuple[list[str], Results]:
    """Runs all rounds on new clusters. Also returns the versions of the systems."""
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as name, ExitStack() as stack:
        directory = Path(name)
        data = directory / "data.ndjson"
        data_set.write(data, options.seed)

        this = Path(sys.executable).with_name("kv")
        secured = options.secured
        targets = [stack.enter_context(_kvstore(directory / "this", data, this, PROGRAM, secured=secured))]
        targets.append(stack.enter_context(_etcd(directory, data, secured=secured)))
        if options.other:
            other = options.other.absolute()
            targets.append(stack.enter_context(_kvstore(directory / "other", data, other, str(other), secured=secured)))

        results: Results = defaultdict(lambda: [[] for _ in targets])
        for number, client in product(range(options.rounds), options.clients):
            in_turn = list(enumerate(targets))[:: -1 if number % 2 else 1]
            for operation, (side, target) in product(OPERATIONS, in_turn):
                sample = target.measure(client, operation)
                results[data_set, client, operation][side].append(sample)
                figures = "{:.2f} ms; CPU of the client {:.2f}, of the nodes {:.2f}".format(*sample)
                title = f"{data_set}, round {number + 1}, {client}, {operation}, {target.version}"
                print(f"{title}: {figures}", file=sys.stderr)
                target.wait_until_idle()

            for target in targets:
                target.measure(client, "clear")
                target.wait_until_idle()
        return [target.version for target in targets], results


def _compared(ours: list[float], theirs: list[float]) -> list[str]:
    """Both medians, and their ratio."""
    medians = [markdown.median(times, digits=2 if min(times) < 10 else 0) for times in (ours, theirs)]
    return [*medians, markdown.ratio(ours, theirs)]


def _table(results: Results, side: int, version: str) -> str:
    """A table that compares this release with the system named `version`, whose samples are at index `side`."""
    header = ["keys x value", "client", "operation", "kvstore, ms", version, "ratio"]
    header += ["kvstore, CPU ms", version, "ratio"]

    rows = []
    for (data_set, client, operation), samples in results.items():
        both = (samples[0], samples[side])
        wall = _compared(*([sample.wall_ms for sample in each] for each in both))
        cpu = _compared(*([sample.cpu_ms for sample in each] for each in both))
        rows.append([str(data_set), client, operation, *wall, *cpu])
    return markdown.table(header, rows, text_columns=3)


def _data_sets(text: str) -> list[DataSet]:
    return [DataSet(*map(int, each.split("x"))) for each in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", type=Path, help="also compare with the program kv of another checkout")
    parser.add_argument("--secured", action="store_true", help="with the TLS and auth of tests.bench.production")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-sets", type=_data_sets, default=DATA_SETS)
    parser.add_argument("--clients", nargs="+", choices=one_client.CALLS, default=list(one_client.CALLS))
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="of the keys and values")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped

    results: Results = {}
    for data_set in options.data_sets:
        (_, *other_versions), measured = _measure(data_set, options)
        results |= measured

    tables = [_table(results, side, version) for side, version in enumerate(other_versions, 1)]
    caption = f"{markdown.caption(options.rounds)} The seed is {options.seed}."
    markdown.publish("\n\n".join([caption, *tables]), options.page, "everyday")


if __name__ == "__main__":
    main()
