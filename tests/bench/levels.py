"""Measures one client's latency at each consistency level, with and without distance between the nodes.

    python -m tests.bench.levels [--page docs/internals/consistency.md]

Three nodes run on this machine. For the distance, a second cluster has proxies that delay the data between its nodes.
The client is next to its node. tests/sim/levels/test_level_costs.py checks the columns of round trips and syncs.
"""

import argparse
import http.client
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from typing import Final

from kvcluster import faults
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import VALUE

DISTANT_ROUND_TRIP_MS: Final = 20
COSTS: Final = {
    ("put", "one"): (0, 1),
    ("put", "quorum"): (1, 1),
    ("put", "all"): (3, 2),
    ("get", "one"): (0, 0),
    ("get", "quorum"): (1, 0),
    ("get", "all"): (1, 0),
}
"""The round trips and the consecutive syncs of a request at the leader."""


def _latency_ms(node: NodeSpec, method: str, level: str, requests: int) -> float:
    """The median latency of consecutive requests."""
    latencies_s = []
    with closing(http.client.HTTPConnection(nodes.http_address(node), timeout=30)) as connection:
        for number in range(requests):
            began_s = time.perf_counter()
            connection.request(method.upper(), f"/v1/kv/key{number}?level={level}", VALUE if method == "put" else None)
            response = connection.getresponse()
            body = response.read()
            latencies_s.append(time.perf_counter() - began_s)
            if response.status >= 300:
                raise NotAvailable(f"{method} at {level} failed: {body!r}")
    return 1e3 * statistics.median(latencies_s)


def _measure(cluster: Cluster, rounds: int, requests: int, *, at_leader: bool) -> list[str]:
    """A column of the table: the latency of each request in COSTS."""
    node = nodes.leader(cluster)
    if not at_leader:
        node = cluster.topology.node(next(name for name in cluster.topology.names if name != node.name))

    samples = defaultdict(list)
    for _ in range(rounds):
        for method, level in COSTS:
            samples[method, level].append(_latency_ms(node, method, level, requests))
    return [markdown.median(samples[request], digits=1) for request in COSTS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=30, help="of each kind, in each round")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    sizes = options.rounds, options.requests
    distant = f"ms, nodes {DISTANT_ROUND_TRIP_MS} ms apart"
    columns = {}
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory:
        with nodes.running_cluster(Path(directory) / "near", size=3) as cluster:
            columns["ms, nodes 0 ms apart"] = _measure(cluster, *sizes, at_leader=True)
        with nodes.running_cluster(Path(directory) / "distant", size=3, proxy=True) as cluster:
            faults.delay(cluster.topology, None, DISTANT_ROUND_TRIP_MS / 2)
            columns[distant] = _measure(cluster, *sizes, at_leader=True)
            columns["the same, at a follower"] = _measure(cluster, *sizes, at_leader=False)

    rows = [
        [f"{method} at `{level}`", *map(str, COSTS[method, level]), *latencies]
        for (method, level), *latencies in zip(COSTS, *columns.values(), strict=True)
    ]
    table = markdown.table(["at the leader", "round trips", "syncs", *columns], rows)
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "levels")


if __name__ == "__main__":
    main()
