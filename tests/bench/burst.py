"""Whether a cluster recovers from a burst, or its clients keep it overloaded.

    python -m tests.bench.burst [put list usage] [--addresses 1 3]

Eight Python clients with the default settings first measure the capacity of three nodes. Then they offer half of it
at a fixed rate, with a burst of three times the capacity. One address stands for a Kubernetes Service, which passes
each connection to the next node. The exit code is 1 if a call fails later than 10 s after the burst.
"""

import argparse
import asyncio
import itertools
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import uvloop

from kvstore.client import AsyncClient, Put
from kvstore.errors import KvError, LocalError
from tests.bench.support import markdown, nodes

_CLIENTS: Final = 8
_KEYS: Final = 900
_RECOVERY_S_MAX: Final = 10.0
_SLOW_S: Final = 1.0
_SERVICE_PORT: Final = 1  # never dialed
_VALUE: Final = bytes(30 << 10)  # with small values, the clients would reach their limit before the nodes

WORKLOADS: Final[dict[str, Callable[[AsyncClient], Awaitable[object]]]] = {
    "put": lambda client: client.put("written", _VALUE),
    "list": lambda client: client.range("read/", limit=_KEYS),
    "usage": lambda client: client.usage("read/"),
}
_TITLES: Final = [
    "call",
    "addresses",
    "capacity, calls/s",
    "offered in the burst, calls/s",
    "calls",
    "failed",
    "last failure, s after the burst",
    "last call slower than 1 s, s after the burst",
]


class _ServiceLoop(uvloop.Loop):
    """Redirects connections as kube-proxy does. A real proxy would compete with the nodes for the processors."""

    ports: Iterator[int]

    def create_connection(self, protocol_factory: Any, host: str, port: int) -> Any:
        return super().create_connection(protocol_factory, host, next(self.ports) if port == _SERVICE_PORT else port)


@dataclass
class Load:
    """Makes calls, and records when the last failed one and the last slow one ended."""

    call: Callable[[], Awaitable[object]]
    calls: int = 0
    failed: int = 0
    last_failure_at: float = 0.0
    last_slow_at: float = 0.0

    async def offer(self, group: asyncio.TaskGroup, rate: float, seconds: float) -> float:
        """Starts calls on schedule, however many are in progress. Returns the rate that it has achieved."""
        began = time.monotonic()
        count = round(rate * seconds)
        for number in range(1, count + 1):
            due = began + number / rate
            if (early_s := due - time.monotonic()) > 0:
                await asyncio.sleep(early_s)
            group.create_task(self._record(due))
        return count / (time.monotonic() - began)

    async def _record(self, due: float) -> None:
        self.calls += 1
        try:
            await self.call()
        except KvError, LocalError:
            self.failed += 1
            self.last_failure_at = time.monotonic()
        if time.monotonic() - due > _SLOW_S:
            self.last_slow_at = time.monotonic()


async def _capacity(call: Callable[[], Awaitable[object]], seconds: float) -> float:
    """Calls per second, of callers that each wait for their response."""
    began = time.monotonic()

    async def repeat() -> int:
        count = 0
        while time.monotonic() - began < seconds:
            await call()
            count += 1
        return count

    counts = await asyncio.gather(*(repeat() for _ in range(3 * _CLIENTS)))
    return sum(counts) / (time.monotonic() - began)


async def measure(endpoints: Sequence[str], workload: str, addresses: int, burst_s: float) -> tuple[list[str], bool]:
    """A row of the table, and whether the cluster has recovered in time."""
    asyncio.get_running_loop().ports = itertools.cycle(urlsplit(each).port for each in endpoints)
    async with AsyncExitStack() as stack:
        clients = []
        for number in range(_CLIENTS):
            first = number % len(endpoints)
            given = [f"127.0.0.1:{_SERVICE_PORT}"] if addresses == 1 else [*endpoints[first:], *endpoints[:first]]
            clients.append(await stack.enter_async_context(AsyncClient(given)))
        await clients[0].batch([Put(f"read/{number}", "v") for number in range(_KEYS)])

        calls = itertools.cycle(partial(WORKLOADS[workload], client) for client in clients)
        load = Load(lambda: next(calls)())
        capacity = await _capacity(load.call, burst_s)
        async with asyncio.TaskGroup() as group:
            await load.offer(group, capacity / 2, burst_s / 2)
            offered = await load.offer(group, 3 * capacity, burst_s)
            burst_end = time.monotonic()
            await load.offer(group, capacity / 2, 3 * burst_s)

    counts = [f"{each:,.0f}" for each in (addresses, capacity, offered, load.calls, load.failed)]
    times = [f"{at - burst_end:.1f}" if at else "none" for at in (load.last_failure_at, load.last_slow_at)]
    return [workload, *counts, *times], load.last_failure_at <= burst_end + _RECOVERY_S_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", default=list(WORKLOADS))
    parser.add_argument("--addresses", type=int, nargs="+", choices=(1, 3), default=(1, 3))
    parser.add_argument("--seconds", type=float, default=5.0, help="of the burst; the other phases scale with it")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    if not set(options.workloads) <= set(WORKLOADS):
        parser.error(f"the workloads are {', '.join(WORKLOADS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    results = []
    for workload, addresses in itertools.product(options.workloads, options.addresses):
        with (
            tempfile.TemporaryDirectory(prefix="kv-burst-") as directory,
            nodes.running_cluster(Path(directory) / "cluster", size=3) as cluster,
            asyncio.Runner(loop_factory=_ServiceLoop) as runner,
        ):
            results.append(runner.run(measure(cluster.endpoints, workload, addresses, options.seconds)))
        print(*results[-1][0], file=sys.stderr, flush=True)

    markdown.publish(markdown.table(_TITLES, [row for row, _ in results]), options.page, "burst")
    return 0 if all(recovered for _, recovered in results) else 1


if __name__ == "__main__":
    sys.exit(main())
