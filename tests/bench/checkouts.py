"""Compares this checkout with another one: the cost of one client's writes, and of requests from 64 clients.

    python -m tests.bench.checkouts OTHER/.venv/bin/kv [--rounds 5] [--only SET]

Each checkout runs three nodes, and the load goes to the leader unless its title says otherwise. The clusters take turns
twice in each round, so that changes in the machine's speed affect both alike. Ratios are this checkout's figure divided
by the other's.
"""

import argparse
import socket
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import hiredis

from kvcluster.supervisor import PROGRAM, Cluster
from kvcluster.topology import HOST
from tests.bench.generators import wrk
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter, NotAvailable
from tests.bench.support.workloads import VALUE, WORKLOADS

TURNS_PER_ROUND: Final = 2
WRITES_PER_TURN: Final = 400
SECONDS_PER_TURN: Final = 1


class Sample(NamedTuple):
    """One measurement: the CPU time of all nodes per request, and the median latency if there is only one client."""

    cpu_us: float
    p50_us: float | None = None


class Checkout:
    """The cluster of one checkout."""

    def __init__(self, cluster: Cluster) -> None:
        nodes.preload(cluster)
        self._directory = cluster.topology.directory
        self._pids = nodes.pids(cluster)
        self._leader = nodes.leader(cluster)
        self._follower = next(node for node in cluster.topology.nodes if node.name != self._leader.name)

    def command(self, template: bytes) -> Sample:
        """Measure one client that repeats a Redis command.

        In `template`, `%d` stands for a counter and `%b` for the value.
        """
        commands = (tuple((template % (number, VALUE)).split()) for number in range(WRITES_PER_TURN))
        return self._one_client(self._leader.redis_port, list(map(hiredis.pack_command, commands)), (b"+OK", b":"))

    def put(self, query: bytes = b"", *, at_follower: bool = False) -> Sample:
        """Measure one client that sends HTTP PUT requests, one after the other."""
        request = b"PUT /v1/kv/key%d%b HTTP/1.1\r\nHost: bench\r\nContent-Length: %d\r\n\r\n%b"
        requests = [request % (number, query, len(VALUE), VALUE) for number in range(WRITES_PER_TURN)]
        node = self._follower if at_follower else self._leader
        return self._one_client(node.http_port, requests, (b"HTTP/1.1 20",))

    def many_clients(self, method: str, *, at_follower: bool = False) -> Sample:
        """Measure 64 concurrent clients that send HTTP requests with `method`."""
        workload = WORKLOADS[f"{method.lower()}-64"]
        requests = wrk.write_key_requests(self._directory, method)
        node = self._follower if at_follower else self._leader

        meter = Meter(self._pids)
        result = wrk.run(workload, nodes.http_address(node), method, requests, SECONDS_PER_TURN)
        if result.errors:
            raise NotAvailable(f"{result.errors} requests failed: {result.error}")
        return Sample(1e6 * meter.read().servers_s / result.operations)

    def _one_client(self, port: int, requests: list[bytes], success: tuple[bytes, ...]) -> Sample:
        latencies_s = []
        with socket.create_connection((HOST, port)) as connection:
            meter = Meter(self._pids)
            for request in requests:
                sent_s = time.perf_counter()
                connection.sendall(request)
                response = connection.recv(4096)  # a node sends a small response in one piece
                latencies_s.append(time.perf_counter() - sent_s)
                if not response.startswith(success):
                    raise NotAvailable(f"unexpected response: {response!r}")
            return Sample(1e6 * meter.read().servers_s / len(requests), 1e6 * statistics.median(latencies_s))


LOADS: Final[dict[str, Callable[[Checkout], Sample]]] = {
    "SET, one client": lambda checkout: checkout.command(b"SET string%d %b"),
    "HSET, one client": lambda checkout: checkout.command(b"HSET hash%d field %b"),
    "SET EX, one client": lambda checkout: checkout.command(b"SET expiring%d %b EX 3600"),
    "PUT, one client": Checkout.put,
    "PUT at ALL, one client": lambda checkout: checkout.put(b"?level=all"),
    "PUT, 64 clients": lambda checkout: checkout.many_clients("PUT"),
    "GET, 64 clients": lambda checkout: checkout.many_clients("GET"),
    "PUT at a follower, one client": lambda checkout: checkout.put(at_follower=True),
    "PUT at a follower, 64 clients": lambda checkout: checkout.many_clients("PUT", at_follower=True),
}


def _cells(ours: list[float | None], theirs: list[float | None]) -> list[str]:
    """Table cells with the median of each checkout and their ratio.

    The measurements within a round are averaged first.
    """
    if None in ours:
        return [""] * 3
    rounds = [
        [statistics.mean(turns[at : at + TURNS_PER_ROUND]) for at in range(0, len(turns), TURNS_PER_ROUND)]
        for turns in (ours, theirs)
    ]
    return [*map(markdown.median, rounds), markdown.ratio(*rounds, significant_digits=3)]


def _row(title: str, ours: list[Sample], theirs: list[Sample]) -> list[str]:
    our_cpu, our_p50 = zip(*ours, strict=True)
    their_cpu, their_p50 = zip(*theirs, strict=True)
    return [title, *_cells(our_cpu, their_cpu), *_cells(our_p50, their_p50)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the program kv of the other checkout")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help="run the loads whose title contains this text")
    options = parser.parse_args()

    loads = {title: load for title, load in LOADS.items() if options.only in title}
    samples: dict[tuple[str, int], list[Sample]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory, ExitStack() as stack:
        checkouts = []
        for side, program in enumerate((PROGRAM, str(options.other.absolute()))):
            cluster = nodes.running_cluster(Path(directory) / str(side), size=3, redis=True, program=program)
            checkouts.append(Checkout(stack.enter_context(cluster)))
            for load in loads.values():
                load(checkouts[side])  # warm-up

        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", file=sys.stderr)
            for title, load in loads.items():
                for turn in range(TURNS_PER_ROUND):
                    for side in (1, 0) if turn % 2 else (0, 1):
                        samples[title, side].append(load(checkouts[side]))

    header = ["", "CPU of all nodes, us", "other", "ratio", "p50, us", "other", "ratio"]
    print(markdown.caption(options.rounds), end="\n\n")
    print(markdown.table(header, [_row(title, samples[title, 0], samples[title, 1]) for title in loads]))


if __name__ == "__main__":
    main()
