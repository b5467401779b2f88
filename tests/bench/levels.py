"""Measures each consistency level at several distances between the nodes: one client's latency, and the rate of 64.

    python -m tests.bench.levels [--page docs/concepts/level-one.md]

Three nodes run on this machine. For the distance, a second cluster has proxies that delay the data between its nodes.
Clients are next to their node; the 64 need wrk. tests/sim/levels/test_level_costs.py checks the round trips and syncs.
"""

import argparse
import http.client
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from kvcluster import faults
from kvcluster.supervisor import Cluster
from kvcluster.topology import NodeSpec
from kvstore.client import Client
from tests.bench.support import http_load, markdown, nodes
from tests.bench.support.processes import NotAvailable
from tests.bench.support.workloads import VALUE, WORKLOADS

LEVELS: Final = ("one", "quorum", "all")
ROLES: Final = ("leader", "follower")
NEAR_ROUND_TRIP_MS: Final = 2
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


def _node_in(cluster: Cluster, role: str) -> NodeSpec:
    leader = nodes.leader(cluster)
    if role == "leader":
        return leader
    return cluster.topology.node(next(name for name in cluster.topology.names if name != leader.name))


def _latency_column(cluster: Cluster, role: str, rounds: int, requests: int) -> list[str]:
    """The latency of each request in COSTS."""
    node = _node_in(cluster, role)
    samples = defaultdict(list)
    for _ in range(rounds):
        for method, level in COSTS:
            samples[method, level].append(_latency_ms(node, method, level, requests))
    return [markdown.median(samples[request], digits=1) for request in COSTS]


def _put_rate(cluster: Cluster, role: str, level: str, seconds: float) -> float:
    """Puts per second. The time includes the replication of those that are still pending in the end."""
    rate = http_load.measure(cluster, _node_in(cluster, role), WORKLOADS["put-64"], seconds, level=level).rate

    with Client(cluster.endpoints, timeout_s=60) as client:
        loaded_s = time.perf_counter()
        client.get("key0", level="all")  # it waits for pending writes
        return rate * seconds / (seconds + time.perf_counter() - loaded_s)


def _rate_rows(cluster: Cluster, round_trip_ms: int, rounds: int, seconds: float) -> list[list[str]]:
    """For each role, the rate of each level. Roles and levels take turns."""
    rates = defaultdict(list)
    for _, role, level in product(range(rounds), ROLES, LEVELS):
        rates[role, level].append(_put_rate(cluster, role, level, seconds))

    return [
        [
            f"{round_trip_ms} ms apart, at the {role}" if role == "leader" else "the same, at a follower",
            *(markdown.median(rates[role, level]) for level in LEVELS),
            markdown.ratio(rates[role, "one"], rates[role, "quorum"]),
        ]
        for role in ROLES
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=30, help="of each kind, in each round")
    parser.add_argument("--seconds", type=float, default=2, help="of each load, in each round")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    latencies = partial(_latency_column, rounds=options.rounds, requests=options.requests)
    rates = partial(_rate_rows, rounds=options.rounds, seconds=options.seconds)
    columns = {}
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory:
        with nodes.running_cluster(Path(directory) / "near", size=3) as cluster:
            columns["ms, nodes 0 ms apart"] = latencies(cluster, "leader")
            rate_rows = rates(cluster, 0)

        with nodes.running_cluster(Path(directory) / "distant", size=3, proxy=True) as cluster:
            faults.delay(cluster.topology, None, NEAR_ROUND_TRIP_MS / 2)
            rate_rows += rates(cluster, NEAR_ROUND_TRIP_MS)

            faults.delay(cluster.topology, None, DISTANT_ROUND_TRIP_MS / 2)
            columns[f"ms, nodes {DISTANT_ROUND_TRIP_MS} ms apart"] = latencies(cluster, "leader")
            columns["the same, at a follower"] = latencies(cluster, "follower")
            rate_rows += rates(cluster, DISTANT_ROUND_TRIP_MS)

    latency_rows = [
        [f"{method} at `{level}`", *map(str, COSTS[method, level]), *cells]
        for (method, level), *cells in zip(COSTS, *columns.values(), strict=True)
    ]
    parts = [
        markdown.caption(options.rounds),
        markdown.table(["one client, at the leader", "round trips", "syncs", *columns], latency_rows),
        markdown.table(
            ["puts/s of 64 clients", *(f"`{level}`" for level in LEVELS), "ratio of `one` to `quorum`"], rate_rows
        ),
    ]
    markdown.publish("\n\n".join(parts), options.page, "levels")


if __name__ == "__main__":
    main()
