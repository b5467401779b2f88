"""Times a put, a get, a delete, a list and an import through three clients, beside etcd and another release.

    python -m tests.bench.everyday [--other OTHER/.venv/bin/kv] [--rounds 3] [--data-sets 1000x100,100000x100]

A data set is KEYS x BYTES. Large values come with 1,000 keys only: 100,000 of them would be 10 GB on each node, which
is beyond the default limits of both systems. Keys and values are random text, and differ in each run without --seed.

Each system has three nodes with default settings, and one client at its leader:

    command   kv, and etcdctl. etcdctl has no import, so `kv import` is compared with etcd's import from Python.
    Python    the blocking Client, and grpcio
    HTTP      http.client, with the HTTP API and with etcd's JSON gateway

An import fills the empty store; from Python and over HTTP, in batches of 128 keys or 1 MiB. A list reads all keys and
values. Times are per call; the servers' CPU time includes what they would have used idling. Ratios are this release's
time divided by the other's, so less is better.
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
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.supervisor import PROGRAM
from tests.bench.clusters.etcd import EtcdCluster
from tests.bench.generators import one_client
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter, NotAvailable, wait_for

DATA_SETS: Final = "1000x100,100000x100,1000x100000"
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


class Target:
    """A running cluster, and the process of its clients."""

    def __init__(self, version: str, pids: list[int], clients: subprocess.Popen[str]) -> None:
        self.version = version
        self._pids = pids
        self._clients = clients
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


def _clients(python: Path, system: str, address: str, data: Path) -> subprocess.Popen[str]:
    command = [python, one_client.__file__, system, address, data]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@contextmanager
def _kvstore(directory: Path, data: Path, kv: Path, program: str) -> Iterator[Target]:
    version = subprocess.check_output([kv, "--version"], text=True).split()[1]
    with (
        nodes.running_cluster(directory, size=3, program=program) as cluster,
        _clients(kv.with_name("python"), "kvstore", nodes.http_address(nodes.leader(cluster)), data) as clients,
    ):
        yield Target(version, nodes.pids(cluster), clients)


@contextmanager
def _etcd(directory: Path, data: Path) -> Iterator[Target]:
    cluster = EtcdCluster(directory)
    try:
        with _clients(Path(sys.executable), "etcd", cluster.leader().address, data) as clients:
            yield Target(cluster.version, cluster.pids, clients)
    finally:
        cluster.stop()


Results = dict[tuple[DataSet, str, str], list[list[Sample]]]
"""By data set, client and operation: the samples of this release, of etcd, and of the other release if any."""


def _measure(data_set: DataSet, options: argparse.Namespace) -> tuple[list[str], Results]:
    """Runs all rounds on new clusters. Also returns the versions of the systems."""
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as name, ExitStack() as stack:
        directory = Path(name)
        data = directory / "data.ndjson"
        data_set.write(data, options.seed)

        systems = [_kvstore(directory / "this", data, Path(sys.executable).with_name("kv"), PROGRAM)]
        systems.append(_etcd(directory, data))
        if options.other:
            other = options.other.absolute()
            systems.append(_kvstore(directory / "other", data, other, str(other)))
        targets = list(map(stack.enter_context, systems))

        results: Results = defaultdict(lambda: [[] for _ in targets])
        for number, client in product(range(options.rounds), options.clients):
            print(f"{data_set}, round {number + 1} of {options.rounds}, {client}", file=sys.stderr)
            in_turn = list(enumerate(targets))[:: -1 if number % 2 else 1]
            for operation, (side, target) in product(OPERATIONS, in_turn):
                results[data_set, client, operation][side].append(target.measure(client, operation))
                target.wait_until_idle()

            for target in targets:
                target.measure(client, "clear")
                target.wait_until_idle()
        return [target.version for target in targets], results


def _times(samples: list[Sample]) -> list[str]:
    return [markdown.median(values, digits=2 if min(values) < 10 else 0) for values in zip(*samples, strict=True)]


def _ratios(ours: list[Sample], theirs: list[Sample], significant_digits: int) -> list[str]:
    """Of the wall time, and of the CPU time of the client and the servers together."""
    wall = ([sample.wall_ms for sample in samples] for samples in (ours, theirs))
    cpu = ([sample.client_ms + sample.servers_ms for sample in samples] for samples in (ours, theirs))
    return [markdown.ratio(*wall, significant_digits), markdown.ratio(*cpu, significant_digits)]


def _table(results: Results, other_versions: list[str]) -> str:
    header = ["keys x value", "client", "operation", "kvstore, ms", "client's CPU", "servers' CPU"]
    header += ["etcd, ms", "client's CPU", "servers' CPU", "ratio", "CPU ratio"]
    for version in other_versions:
        header += [f"ratio to {version}", "CPU ratio"]

    rows = []
    for (data_set, client, operation), (ours, etcd, *others) in results.items():
        row = [str(data_set), client, operation, *_times(ours), *_times(etcd), *_ratios(ours, etcd, 2)]
        rows.append(row + [cell for other in others for cell in _ratios(ours, other, 3)])
    return markdown.table(header, rows, text_columns=3)


def _data_sets(text: str) -> list[DataSet]:
    return [DataSet(*map(int, each.split("x"))) for each in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", type=Path, help="also compare with the program kv of another checkout")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-sets", type=_data_sets, default=DATA_SETS)
    parser.add_argument("--clients", nargs="+", choices=one_client.CALLS, default=list(one_client.CALLS))
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="of the keys and values")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped

    results: Results = {}
    for data_set in options.data_sets:
        (_, etcd_version, *other_versions), measured = _measure(data_set, options)
        results |= measured

    print(f"{markdown.caption(options.rounds)} Compared with {etcd_version}; seed {options.seed}.", end="\n\n")
    print(_table(results, other_versions))


if __name__ == "__main__":
    main()
