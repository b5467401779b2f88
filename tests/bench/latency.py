"""Compares latency and throughput with etcd's, on disks and networks as they are rented.

    python -m tests.bench.latency [--page docs/reference/benchmarks.md]

Both systems run three nodes on this machine. strace delays their syncs, and a relay the data between their nodes.
One HTTP client is timed at random moments, alone or while four others write at the leader. That load is light, so the
times show waits and not computing. For the throughput, 64 gRPC clients are spread over all nodes.
"""

import argparse
import http.client
import random
import statistics
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from tests.bench.clusters.rented import Request, System, running, start_etcd, start_kvstore
from tests.bench.generators import native
from tests.bench.support import markdown
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import WORKLOADS

SETTINGS_MS: Final = [(5, 2), (2, 20)]
"""The durations of a sync and of a round trip."""
WRITERS: Final = 4
KEYS: Final = 256


class Row(NamedTuple):
    """What the timed client sends, and to which node."""

    method: str
    level: str
    role: str
    writers: int = WRITERS

    @property
    def title(self) -> str:
        return f"{self.method} at {self.level.upper()}, {self.role}{'' if self.writers else ', alone'}"


ROWS: Final = [
    Row("put", "quorum", "follower"),
    Row("get", "quorum", "follower"),
    Row("get", "one", "follower"),
    Row("put", "quorum", "leader"),
    Row("get", "quorum", "leader"),
    Row("put", "quorum", "follower", writers=0),
    Row("get", "quorum", "follower", writers=0),
    Row("put", "quorum", "leader", writers=0),
    Row("get", "quorum", "leader", writers=0),
]


def _repeat(address: str, request: Request, until_s: float, pause_s_max: float) -> list[float]:
    """Send `request` again and again, with random pauses. Returns the latencies in milliseconds."""
    latencies_ms: list[float] = []
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.connect()
        while time.monotonic() < until_s or len(latencies_ms) < 2:
            time.sleep(random.uniform(0, pause_s_max))
            began_s = time.perf_counter()
            connection.request(*request)
            response = connection.getresponse()
            body = response.read()
            latencies_ms.append(1e3 * (time.perf_counter() - began_s))
            if response.status >= 300:
                raise NotAvailable(f"{request[1]} failed: {body!r}")
    return latencies_ms


def _latencies_ms(system: System, row: Row, seconds: float) -> list[float]:
    leader = system.address_of("leader")
    address = system.address_of(row.role)
    until_s = time.monotonic() + seconds

    with ThreadPoolExecutor(WRITERS) as threads:
        puts = [system.request("put", "quorum", f"writer{number}") for number in range(row.writers)]
        writers = [threads.submit(_repeat, leader, put, until_s, pause_s_max=0.01) for put in puts]
        latencies_ms = _repeat(address, system.request(row.method, row.level, "key0"), until_s, pause_s_max=0.03)
        for writer in writers:
            writer.result()
    return latencies_ms


def _rate(generator: list[str], system: System, method: str, seconds: float) -> float:
    result = native.run(generator, WORKLOADS[f"{method}-64"], system.grpc, seconds, KEYS)
    if result.errors:
        raise NotAvailable(f"{result.errors} requests failed: {result.error}")
    return result.operations / result.seconds


def _latency_cells(ours: list[list[float]], theirs: list[list[float]]) -> list[str]:
    """The cells of a row, from each system's latencies in each round."""
    medians = [[*map(statistics.median, rounds)] for rounds in (ours, theirs)]
    return [*(markdown.median(each, digits=2) for each in medians), markdown.ratio(*medians)]


def _compare(systems: list[System], generator: list[str], rounds: int, seconds: float) -> list[list[str]]:
    """The rows of one table. The systems take turns."""
    for system in systems:
        native.preload(generator, system.grpc, KEYS)

    latencies = defaultdict(lambda: ([], []))
    rates = defaultdict(lambda: ([], []))
    for _ in range(rounds):
        for row in ROWS:
            for system, results in zip(systems, latencies[row], strict=True):
                results.append(_latencies_ms(system, row, seconds))

    for _ in range(rounds):
        for method in ("put", "get"):
            for system, results in zip(systems, rates[method], strict=True):
                results.append(_rate(generator, system, method, seconds))

    table = [[row.title, *_latency_cells(*both)] for row, both in latencies.items()]
    for method, both in rates.items():
        table.append([f"{method}s per second, 64 clients", *map(markdown.median, both), markdown.ratio(*both)])
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each row and system, in each round")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    tables = []
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as top:
        generator = native.build_grpc_generator(Path(top))
        for sync_ms, round_trip_ms in SETTINGS_MS:
            directory = Path(tempfile.mkdtemp(dir=top))
            with (
                running(start_kvstore, directory, sync_ms, round_trip_ms) as ours,
                running(start_etcd, directory, sync_ms, round_trip_ms) as theirs,
            ):
                rows = _compare([ours, theirs], generator, options.rounds, options.seconds)
            setting = f"syncs {sync_ms} ms, round trips {round_trip_ms} ms"
            header = [setting, "kvstore, p50 ms", theirs.title, "ratio"]
            tables.append(markdown.table(header, rows))
    markdown.publish("\n\n".join([markdown.caption(options.rounds), *tables]), options.page, "latency")


if __name__ == "__main__":
    main()
