"""The cost of TLS and a token: the same requests at level QUORUM with and without them, in alternating runs.

    python -m tests.bench.tls [--rounds 5] [--seconds 2] [--no-token]

Two clusters of three nodes are loaded in turn. One has TLS on every port, including those between members, and
requires a token. wrk sends HTTP requests to the leader; this process sends Redis pipelines to all nodes. Measuring
starts when all connections are open, so handshakes appear only in the row "new connections".
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Final, NamedTuple

import hiredis
import uvloop

from kvcli.metrics import metrics_text
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST
from kvstore.client import Client
from tests.bench.generators import wrk
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter, NotAvailable, Usage, wait_for
from tests.bench.support.workloads import KEYS, VALUE, WORKLOADS

REDIS_CLIENTS: Final = 16
PIPELINE: Final = 16
NEW_CONNECTIONS: Final = 50
PASSWORD: Final = "benchmark password"

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Sample(NamedTuple):
    """One run: operations per second, and the CPU time of all nodes per operation."""

    rate: float
    cpu_us: float

    @classmethod
    def from_usage(cls, operations: float, usage: Usage) -> "Sample":
        return cls(operations / usage.seconds, 1e6 * usage.servers_s / operations)


class Target:
    """A cluster, and the loads that are run against it for `seconds` each. With `auth`, it requires a token."""

    def __init__(self, cluster: Cluster, seconds: float, *, auth: bool) -> None:
        self._cluster = cluster
        self._seconds = seconds
        self._pids = nodes.pids(cluster)
        self._leader = nodes.leader(cluster)  # the probe has no token
        self._context = None if cluster.tls is None else cluster.tls.context()
        nodes.preload(cluster)
        self._token = _enable_auth(cluster) if auth else None

    def http(self, method: str) -> Sample:
        """Loads the leader with wrk, and counts the requests that it serves after the last handshake."""
        workload = WORKLOADS[f"{method.lower()}-64"]
        requests = wrk.write_key_requests(self._cluster.topology.directory, method)
        headers = [] if self._token is None else [f"Authorization: Bearer {self._token}"]
        with closing(self._http_connection()) as monitor:
            _wait_for_connections(monitor, 1)
            with wrk.background_load(workload, self._leader.http, method, requests, headers):
                _wait_for_connections(monitor, 1 + workload.clients)
                first, meter = _scrape(monitor), Meter(self._pids)
                time.sleep(self._seconds)
                last, usage = _scrape(monitor), meter.read()
        before, after = metrics_text.read(first), metrics_text.read(last)
        if after.total("kv_tls_handshakes_total") != before.total("kv_tls_handshakes_total"):
            raise NotAvailable("a client connected during the measurement")
        return Sample.from_usage(after.total("kv_http_requests_total") - before.total("kv_http_requests_total"), usage)

    def redis(self, command: bytes) -> Sample:
        """Each client sends one pipeline of `command` (SET or GET) after the other."""
        return uvloop.run(self._redis(command))

    async def _redis(self, command: bytes) -> Sample:
        value = (VALUE,) if command == b"SET" else ()
        commands = [hiredis.pack_command((command, b"key%d" % number, *value)) for number in range(KEYS)]
        connections = [await self._redis_connection(number) for number in range(REDIS_CLIENTS)]
        meter, deadline = Meter(self._pids), time.monotonic() + self._seconds

        async def client(number: int) -> int:
            pipelines = 0
            while time.monotonic() < deadline:
                first = (number + pipelines) * 7919 % (KEYS - PIPELINE)
                await _send_pipeline(connections[number], commands[first : first + PIPELINE])
                pipelines += 1
            return pipelines * PIPELINE

        operations = sum(await asyncio.gather(*map(client, range(REDIS_CLIENTS))))
        usage = meter.read()
        for _, writer in connections:
            writer.transport.abort()
        return Sample.from_usage(operations, usage)

    def new_connections(self) -> Sample:
        """Opens one connection after the other, each for one request."""
        meter = Meter(self._pids)
        for _ in range(NEW_CONNECTIONS):
            with closing(self._http_connection()) as connection:
                connection.request("GET", "/livez")
                connection.getresponse().read()
        return Sample.from_usage(NEW_CONNECTIONS, meter.read())

    def _http_connection(self) -> HTTPConnection:
        if self._context is None:
            return HTTPConnection(HOST, self._leader.http_port)
        return HTTPSConnection(HOST, self._leader.http_port, context=self._context)

    async def _redis_connection(self, number: int) -> Connection:
        members = self._cluster.topology.nodes
        connection = await asyncio.open_connection(HOST, members[number % len(members)].redis_port, ssl=self._context)
        greeting = (b"PING",) if self._token is None else (b"AUTH", self._token.encode())
        await _send_pipeline(connection, [hiredis.pack_command(greeting)])
        return connection


LOADS: Final[dict[str, Callable[[Target], Sample]]] = {
    "HTTP PUT/s, 64 clients": lambda target: target.http("PUT"),
    "HTTP GET/s, 64 clients": lambda target: target.http("GET"),
    f"Redis SET/s, {REDIS_CLIENTS} pipelines of {PIPELINE}": lambda target: target.redis(b"SET"),
    f"Redis GET/s, {REDIS_CLIENTS} pipelines of {PIPELINE}": lambda target: target.redis(b"GET"),
    "new connections/s, one client": Target.new_connections,
}


def _scrape(connection: HTTPConnection) -> str:
    connection.request("GET", "/metrics")
    return connection.getresponse().read().decode()


def _wait_for_connections(monitor: HTTPConnection, count: int) -> None:
    """Waits until the node has `count` HTTP connections, including `monitor`, and no handshake in progress."""

    def connected() -> bool | None:
        samples = metrics_text.read(_scrape(monitor))
        return (
            samples.total("kv_http_connections") == count and not samples.total("kv_tls_handshakes_pending")
        ) or None

    wait_for(f"reaching {count} connections", connected)


async def _send_pipeline(connection: Connection, commands: list[bytes]) -> None:
    """Sends the commands and reads their replies. Raises NotAvailable for an error or a missing key."""
    reader, writer = connection
    writer.write(b"".join(commands))
    for _ in commands:
        line = await reader.readuntil(b"\r\n")
        if line[:1] == b"$" and line != b"$-1\r\n":
            await reader.readexactly(int(line[1:]) + 2)
        elif line[:1] != b"+":
            raise NotAvailable(f"unexpected reply: {line.decode()}")


def _enable_auth(cluster: Cluster) -> str:
    """Returns a token of the user root."""
    with Client(cluster.endpoints, tls=cluster.tls) as client:
        client.enable_auth(PASSWORD)
        return client.get_token("root", PASSWORD)[0]


def _row(title: str, plain: list[Sample], secured: list[Sample]) -> list[str]:
    (plain_rates, plain_us), (rates, cpu_us) = zip(*plain, strict=True), zip(*secured, strict=True)
    cpu = f"{markdown.median(plain_us)} to {markdown.median(cpu_us)}"
    return [title, markdown.median(plain_rates), markdown.median(rates), markdown.ratio(rates, plain_rates), cpu]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="duration of each run")
    parser.add_argument("--no-token", action="store_true", help="measure TLS without authentication")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    samples: dict[tuple[str, bool], list[Sample]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory, ExitStack() as stack:
        targets = {}
        for tls in (False, True):
            cluster = stack.enter_context(nodes.running_cluster(Path(directory) / str(tls), 3, redis=True, tls=tls))
            targets[tls] = Target(cluster, options.seconds, auth=tls and not options.no_token)
        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", file=sys.stderr)
            for title, load in LOADS.items():
                for tls in reversed(targets) if number % 2 else targets:
                    samples[title, tls].append(load(targets[tls]))
    header = ["", "plain", "TLS" if options.no_token else "TLS and token", "ratio", "CPU of all nodes for each, us"]
    table = markdown.table(header, [_row(title, samples[title, False], samples[title, True]) for title in LOADS])
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "tls")


if __name__ == "__main__":
    main()
