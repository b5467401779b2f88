"""The cost of TLS and a token: the same requests at level QUORUM with and without them, in alternating runs.

    python -m tests.bench.tls [--rounds 5] [--seconds 2] [--no-token]

Two clusters of three nodes are loaded in turn. One has TLS on every port, including those between members, and
requires a token. wrk sends HTTP requests to the leader; this process sends Redis pipelines to all nodes. Measuring
starts when all connections are open, so handshakes appear only in the row "new connections". The table has the rates;
the CPU time of all nodes per operation goes to standard error.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import hiredis
import uvloop

from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST
from kvstore.client import Client
from tests.bench.support import http_load, markdown, nodes
from tests.bench.support.http_load import Sample
from tests.bench.support.processes import Meter, NotAvailable
from tests.bench.support.workloads import KEYS, VALUE, WORKLOADS

REDIS_CLIENTS: Final = 16
PIPELINE: Final = 16
NEW_CONNECTIONS: Final = 50
PASSWORD: Final = "benchmark password"

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Target:
    """A cluster under test. Each method runs one load against it for `seconds`. With `auth`, it requires a token."""

    def __init__(self, cluster: Cluster, seconds: float, *, auth: bool) -> None:
        self._cluster = cluster
        self._seconds = seconds
        self._pids = nodes.pids(cluster)
        self._leader = nodes.leader(cluster)  # the probe has no token
        self._context = None if cluster.tls is None else cluster.tls.context()
        nodes.preload(cluster)
        self._token = _enable_auth(cluster) if auth else None

    def http(self, workload: str) -> Sample:
        """Loads the leader with wrk."""
        return http_load.measure(self._cluster, self._leader, WORKLOADS[workload], self._seconds, self._token)

    def redis(self, command: bytes) -> Sample:
        """Runs a Redis load, in which each client repeatedly sends a pipeline of `command` (SET or GET)."""
        return uvloop.run(self._redis(command))

    async def _redis(self, command: bytes) -> Sample:
        value = (VALUE,) if command == b"SET" else ()
        commands = [hiredis.pack_command((command, b"key%d" % number, *value)) for number in range(KEYS)]
        connections = [await self._redis_connection(number) for number in range(REDIS_CLIENTS)]
        meter = Meter(self._pids)
        deadline = time.monotonic() + self._seconds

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
            with closing(http_load.connect(self._leader, self._context)) as connection:
                connection.request("GET", "/livez")
                connection.getresponse().read()
        return Sample.from_usage(NEW_CONNECTIONS, meter.read())

    async def _redis_connection(self, number: int) -> Connection:
        members = self._cluster.topology.nodes
        connection = await asyncio.open_connection(HOST, members[number % len(members)].redis_port, ssl=self._context)
        greeting = (b"PING",) if self._token is None else (b"AUTH", self._token.encode())
        await _send_pipeline(connection, [hiredis.pack_command(greeting)])
        return connection


LOADS: Final[dict[str, Callable[[Target], Sample]]] = {
    "HTTP PUT, 64 clients": lambda target: target.http("put-64"),
    "HTTP GET, 64 clients": lambda target: target.http("get-64"),
    f"Redis SET, {REDIS_CLIENTS} pipelines of {PIPELINE}": lambda target: target.redis(b"SET"),
    f"Redis GET, {REDIS_CLIENTS} pipelines of {PIPELINE}": lambda target: target.redis(b"GET"),
    "new connections, one client": Target.new_connections,
}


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
    """Enables auth, and returns a token of the user root."""
    with Client(cluster.endpoints, tls=cluster.tls) as client:
        client.enable_auth(PASSWORD)
        return client.get_token("root", PASSWORD)[0]


def _row(title: str, plain: list[Sample], secured: list[Sample]) -> list[str]:
    rates = [[sample.rate for sample in samples] for samples in (secured, plain)]
    return [title, *map(markdown.median, rates), markdown.ratio(*rates)]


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
            cluster = stack.enter_context(
                nodes.running_cluster(Path(directory) / str(tls), size=3, redis=True, tls=tls)
            )
            targets[tls] = Target(cluster, options.seconds, auth=tls and not options.no_token)

        for number in range(options.rounds):
            for title, load in LOADS.items():
                for tls in reversed(targets) if number % 2 else targets:
                    sample = load(targets[tls])
                    samples[title, tls].append(sample)
                    figures = f"{sample.rate:.0f}/s, {sample.cpu_us:.0f} us"
                    print(f"round {number + 1}, {title}, {'TLS' if tls else 'plain'}: {figures}", file=sys.stderr)

    header = ["per second", "with TLS" if options.no_token else "with TLS and token", "plain", "ratio"]
    table = markdown.table(header, [_row(title, samples[title, False], samples[title, True]) for title in LOADS])
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "tls")


if __name__ == "__main__":
    main()
