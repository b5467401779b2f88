"""Measures what a leader that is slow or badly connected costs the clients of the other two nodes, beside etcd.

    python -m tests.bench.limping [--page docs/reference/benchmarks.md]

Both systems have their default timeouts, and get each fault at the same time. Puts and gets at QUORUM are sent on
schedule over HTTP, and none is retried. The fault stays with its node if another one takes over.
It needs root, and runs in a network namespace of its own.
"""

import argparse
import asyncio
import os
import signal
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvcluster.link import Link
from kvcluster.privileged import PacketLoss
from kvstore import __version__
from tests.bench.clusters.rented import System, start_etcd, start_kvstore
from tests.bench.support import markdown
from tests.bench.support.faulty_links import Links, enter_private_network, linked_hardware
from tests.bench.support.hardware import delay_syncs_command
from tests.bench.support.processes import CORES, NotAvailable, find_program
from tests.bench.support.scheduled_load import Response, new_session, send_on_schedule, wait_until_healthy

REQUESTS_PER_S: Final = 40
CLIENT_TIMEOUT_S: Final = 5
PROGRAMS: Final = ("etcd", "ip", "nft", "setpriv", "strace")


class Leader(NamedTuple):
    """The process of the node that limps, all its links, and those with one of its followers."""

    pid: int
    links: list[Link]
    links_with_one_follower: list[Link]


class Fault(NamedTuple):
    """`inject` keeps the fault up until it is cancelled."""

    title: str
    inject: Callable[[Leader], Coroutine[None, None, None]]


async def _until_cancelled() -> None:
    await asyncio.Event().wait()


async def _slow_syncs(leader: Leader, sync_ms: float) -> None:
    strace = await asyncio.create_subprocess_exec(*delay_syncs_command(sync_ms), f"--attach={leader.pid}")
    try:
        raise NotAvailable(f"strace has exited with {await strace.wait()}")
    except asyncio.CancelledError:
        strace.terminate()
        await strace.wait()
        raise


async def _throttle(leader: Leader) -> None:
    while True:
        os.kill(leader.pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(0.08)
        finally:
            os.kill(leader.pid, signal.SIGCONT)
        await asyncio.sleep(0.02)


async def _delay(leader: Leader, round_trip_s: float) -> None:
    for link in leader.links:
        link.delay(round_trip_s / 2)
    try:
        await _until_cancelled()
    finally:
        for link in leader.links:
            link.heal()


async def _reset(leader: Leader) -> None:
    while True:
        for link in leader.links:
            link.reset()
            link.heal()
        await asyncio.sleep(2)


async def _drop(links: list[Link], percent: int) -> None:
    loss = PacketLoss([link.port for link in links], percent)
    loss.start()
    try:
        await _until_cancelled()
    finally:
        if not await asyncio.to_thread(loss.stop):
            raise NotAvailable("no packet was dropped")


FAULTS: Final = {
    "none": Fault("is healthy", lambda _leader: _until_cancelled()),
    "sync-300": Fault("needs 300 ms for a sync", partial(_slow_syncs, sync_ms=300)),
    "sync-2000": Fault("needs 2 s for a sync", partial(_slow_syncs, sync_ms=2_000)),
    "throttle": Fault("is stopped for 80 ms in 100", _throttle),
    "delay": Fault("has round trips of 100 ms", partial(_delay, round_trip_s=0.1)),
    "loss-10": Fault("loses 10% of its packets", lambda leader: _drop(leader.links, percent=10)),
    "loss-20": Fault("loses 20% of its packets", lambda leader: _drop(leader.links, percent=20)),
    "reset": Fault("has its connections reset every 2 s", _reset),
    "link-down": Fault(
        "is cut off from one follower", lambda leader: _drop(leader.links_with_one_follower, percent=100)
    ),
}


async def _measure(system: System, links: Links, fault: Fault, request_count: int) -> list[Response]:
    number = await asyncio.to_thread(system.number_of, "leader")
    followers = [other for other in range(3) if other != number]
    leader = Leader(
        system.servers.pids[number],
        [link for ends, link in links.items() if number in ends],
        [links[number, followers[0]], links[followers[0], number]],
    )

    addresses = [system.http[follower] for follower in followers]
    async with new_session(CLIENT_TIMEOUT_S) as session, asyncio.TaskGroup() as tasks:
        injection = tasks.create_task(fault.inject(leader))
        responses = await send_on_schedule(session, system, addresses, request_count, REQUESTS_PER_S)
        injection.cancel()

    failures = Counter(response.failure for response in responses if response.failure)
    print(f"{system.title}, the leader {fault.title}: {dict(failures)}", file=sys.stderr)
    return responses


async def _row(clusters: list[tuple[System, Links]], fault: Fault, rounds: int, request_count: int) -> list[str]:
    by_system: list[list[Response]] = [[] for _ in clusters]
    for _ in range(rounds):
        async with new_session(CLIENT_TIMEOUT_S) as session:
            await asyncio.gather(*(wait_until_healthy(session, system) for system, _ in clusters))
        results = await asyncio.gather(*(_measure(*cluster, fault, request_count) for cluster in clusters))
        for responses, result in zip(by_system, results, strict=True):
            responses.extend(result)

    failed = [sum(bool(response.failure) for response in responses) for responses in by_system]
    percentiles_ms = [
        statistics.quantiles((1_000 * response.wait_s for response in responses), n=100, method="inclusive")
        for responses in by_system
    ]
    waits_ms = [percentiles[percent - 1] for percent in (50, 99) for percentiles in percentiles_ms]
    return [fault.title, *(f"{figure:,.0f}" for figure in (*failed, *waits_ms))]


async def _table(directory: Path, faults: list[Fault], rounds: int, request_count: int) -> str:
    clusters = []
    async with AsyncExitStack() as stack:
        for start in (start_kvstore, start_etcd):
            hardware, links = await stack.enter_async_context(linked_hardware())
            # In a thread, because the links need this event loop meanwhile.
            system = await asyncio.to_thread(start, directory, hardware)
            stack.push_async_callback(asyncio.to_thread, system.servers.stop)
            clusters.append((system, links))
        rows = [await _row(clusters, fault, rounds, request_count) for fault in faults]

    etcd, _ = clusters[1]
    header = ["the leader", f"kvstore, failed of {rounds * request_count:,}", etcd.title]
    return markdown.table([*header, "kvstore, p50 ms", "etcd", "kvstore, p99 ms", "etcd"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=int, default=10, help="of load in each round")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--congestion-control", default="cubic", help="TCP's algorithm, such as cubic or bbr")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds < 1:
        parser.error("there must be a round of at least a second")
    if missing := [program for program in PROGRAMS if find_program(program) is None]:
        parser.error(f"not installed: {', '.join(missing)}")

    enter_private_network(options.congestion_control)
    faults = [FAULTS[name] for name in options.faults]
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory:
        table = asyncio.run(_table(Path(directory), faults, options.rounds, options.seconds * REQUESTS_PER_S))

    caption = (
        f"kvstore {__version__} on {CORES} cores, with TCP {options.congestion_control}; "
        f"all requests of {options.rounds} rounds of {options.seconds} s."
    )
    markdown.publish(f"{caption}\n\n{table}", options.page, "limping")


if __name__ == "__main__":
    main()
