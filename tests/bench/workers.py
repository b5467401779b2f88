"""The effect of a worker process on throughput, and on the CPU time of the leader's main process.

    python -m tests.bench.workers [--rounds 5] [--seconds 2]

wrk loads clusters with and without one worker per node in turn, over 64 connections to the leader.
"""

import argparse
import http.client
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster import probe
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec
from tests.bench.generators import wrk
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter, NotAvailable, cpu_s, wait_for
from tests.bench.support.workloads import WORKLOADS


class Setup(NamedTuple):
    """A cluster configuration to measure.

    With `pinned`, all clients connect to the worker process, as most clients do on a node with many workers.
    """

    title: str
    nodes: int
    workers: int
    pinned: bool = False


SETUPS: Final = (
    Setup("one node", nodes=1, workers=0),
    Setup("one node, one worker", nodes=1, workers=1),
    Setup("one node, all clients at its worker", nodes=1, workers=1, pinned=True),
    Setup("three nodes", nodes=3, workers=0),
    Setup("three nodes, all clients at the leader's worker", nodes=3, workers=1, pinned=True),
)
METHODS: Final = ("GET", "PUT")


class Sample(NamedTuple):
    """One run: requests per second, and the CPU time per request of the leader's main process and of its worker."""

    rate: float
    main_us: float
    worker_us: float


def _connection_counts(connection: http.client.HTTPConnection) -> tuple[float, float]:
    """The number of HTTP connections of the whole node, and of its worker."""
    connection.request("GET", "/metrics")
    values = dict(line.rsplit(" ", 1) for line in connection.getresponse().read().decode().splitlines())
    return float(values["kv_http_connections"]), float(values['kv_worker_connections{worker="1"}'])


@contextmanager
def _idle_connections_in_main_process(node: NodeSpec, count: int) -> Iterator[None]:
    """Keeps `count` idle connections in the main process, so that as many new ones go to the worker."""
    with ExitStack() as stack:

        def connect() -> http.client.HTTPConnection:
            return stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=60)))

        def only_connection() -> http.client.HTTPConnection | None:
            if _connection_counts(connection := connect()) == (1, 1):
                return connection
            connection.close()
            return None

        # From here on the processes get connections in turn, the worker first.
        connections = [wait_for("an idle node", only_connection), *(connect() for _ in range(2 * count - 1))]
        for connection in connections[1:]:
            connection.request("GET", "/livez")
            connection.getresponse().read()
        for connection in connections[::2]:
            connection.close()
        wait_for("an idle worker", lambda: _connection_counts(connections[1]) == (count, 0) or None)
        yield


def measure(cluster: Cluster, setup: Setup, method: str, requests: Path, seconds: int) -> Sample:
    """Runs the load once against the leader. Raises NotAvailable."""
    leader = nodes.leader(cluster)
    workload = WORKLOADS[f"{method.lower()}-64"]
    pid = cluster.process(leader.name).pid

    with ExitStack() as stack:
        if setup.workers:
            wait_for("the start of the worker", lambda: probe.metric(leader, "kv_workers_ready") or None)
        if setup.pinned:
            stack.enter_context(_idle_connections_in_main_process(leader, workload.clients + 2))

        meter = Meter([pid])
        main_before_s = cpu_s(pid)
        result = wrk.run(workload, nodes.http_address(leader), method, requests, seconds)
        all_s = meter.read().servers_s
        main_s = cpu_s(pid) - main_before_s

    if result.errors or not result.operations:
        raise NotAvailable(f"{setup.title}, {method}: {result.error}")
    worker_s = all_s - main_s if setup.workers else 0.0
    return Sample(result.operations / result.seconds, 1e6 * main_s / result.total, 1e6 * worker_s / result.total)


def _table(samples: dict[tuple[Setup, str], list[Sample]]) -> str:
    """The table of results. Each ratio compares a setup with the one that has as many nodes but no workers."""
    rows = []
    for (setup, method), runs in samples.items():
        baseline = next(each for each in SETUPS if (each.nodes, each.workers) == (setup.nodes, 0))
        rates, main_us, worker_us = zip(*runs, strict=True)
        ratio = markdown.ratio(rates, (run.rate for run in samples[baseline, method])) if setup.workers else ""
        worker = markdown.median(worker_us, digits=1) if setup.workers else ""
        rows.append([method, setup.title, markdown.median(rates), ratio, markdown.median(main_us, digits=1), worker])
    return markdown.table(["", "", "requests/s", "ratio", "main process, us", "worker, us"], rows, text_columns=2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="duration of each run")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    samples: dict[tuple[Setup, str], list[Sample]] = {(setup, method): [] for method in METHODS for setup in SETUPS}
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-")))
        clusters = {}
        for size, workers in dict.fromkeys((setup.nodes, setup.workers) for setup in SETUPS):
            cluster = nodes.running_cluster(home / f"{size}-{workers}", size, env={"KV_WORKERS": str(workers)})
            clusters[size, workers] = stack.enter_context(cluster)
            nodes.preload(clusters[size, workers])
        requests = {method: wrk.write_key_requests(home, method) for method in METHODS}

        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", file=sys.stderr)
            for setup, method in reversed(samples) if number % 2 else samples:
                cluster = clusters[setup.nodes, setup.workers]
                samples[setup, method].append(measure(cluster, setup, method, requests[method], options.seconds))

    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{_table(samples)}", options.page, "workers")


if __name__ == "__main__":
    main()
