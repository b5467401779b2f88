"""Measures what the loss of one node costs the clients of the other two, beside etcd.

    python -m tests.bench.failover [--page docs/reference/benchmarks.md]

Both systems have their default timeouts, which differ. Syncs take 5 ms, and round trips between nodes 2 ms.
Each healthy node gets 50 puts and 50 gets a second at QUORUM, over HTTP. They are sent on schedule, however many wait,
and none is retried. A frozen process stands for a host that has died: its connections stay open and silent.
"""

import argparse
import asyncio
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Final, NamedTuple

from tests.bench.clusters.rented import System, running, start_etcd, start_kvstore
from tests.bench.support import markdown
from tests.bench.support.scheduled_load import new_session, send_on_schedule, wait_until_healthy

SYNC_MS: Final = 5
ROUND_TRIP_MS: Final = 2
REQUESTS_PER_S: Final = 200
REQUESTS_BEFORE_EVENT: Final = 100
CLIENT_TIMEOUT_S: Final = 10  # above those of both systems


class Event(NamedTuple):
    """A signal to the node that has `role`."""

    title: str
    role: str
    signal_number: int


EVENTS: Final = {
    "stop": Event("the leader is shut down", "leader", signal.SIGTERM),
    "kill": Event("the leader is killed", "leader", signal.SIGKILL),
    "freeze": Event("the leader freezes", "leader", signal.SIGSTOP),
    "freeze-follower": Event("a follower freezes", "follower", signal.SIGSTOP),
}


class Cost(NamedTuple):
    """What one event has cost all clients."""

    longest_wait_s: float
    failures: Counter[str]


async def _measure(system: System, event: Event, request_count: int) -> Cost:
    """Cause `event` under load, and then bring its node back."""
    async with new_session(CLIENT_TIMEOUT_S) as session:
        await wait_until_healthy(session, system)
        lost = system.number_of(event.role)
        pid = system.servers.pids[lost]
        healthy = [address for address in system.http if address != system.http[lost]]

        event_after_s = REQUESTS_BEFORE_EVENT / REQUESTS_PER_S
        asyncio.get_running_loop().call_later(event_after_s, os.kill, pid, event.signal_number)
        responses = await send_on_schedule(session, system, healthy, request_count, REQUESTS_PER_S)

    if event.signal_number == signal.SIGSTOP:
        os.kill(pid, signal.SIGCONT)
    else:
        system.servers.kill(lost)
        system.servers.start([lost])

    waits_s, failures = zip(*responses, strict=True)
    return Cost(max(waits_s), Counter(filter(None, failures)))


def _rounds(system: System, event: Event, rounds: int, request_count: int) -> list[Cost]:
    costs = []
    for _ in range(rounds):
        cost = asyncio.run(_measure(system, event, request_count))
        print(f"{system.title}, {event.title}: {cost.longest_wait_s:.2f} s {dict(cost.failures)}", file=sys.stderr)
        costs.append(cost)
    return costs


def _row(event: Event, ours: list[Cost], theirs: list[Cost]) -> list[str]:
    waits_s = [[cost.longest_wait_s for cost in costs] for costs in (ours, theirs)]
    # With their range, because a median would hide the failures of one round.
    failed = [markdown.median_and_range(cost.failures.total() for cost in costs) for costs in (ours, theirs)]
    return [event.title, *failed, *(markdown.median(each, digits=3) for each in waits_s), markdown.ratio(*waits_s)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of load in each round; the event is after 0.5")
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=list(EVENTS))
    markdown.add_page_option(parser)
    options = parser.parse_args()
    request_count = round(options.seconds * REQUESTS_PER_S)
    if request_count <= REQUESTS_BEFORE_EVENT or options.rounds < 1:
        parser.error("there must be a round, and its load must outlast the event")

    rows = []
    with (
        tempfile.TemporaryDirectory(prefix="kv-bench-") as directory,
        running(start_kvstore, Path(directory), SYNC_MS, ROUND_TRIP_MS) as ours,
        running(start_etcd, Path(directory), SYNC_MS, ROUND_TRIP_MS) as theirs,
    ):
        for event in (EVENTS[name] for name in options.events):
            costs = [_rounds(system, event, options.rounds, request_count) for system in (ours, theirs)]
            rows.append(_row(event, *costs))

    header = ["event", f"kvstore, failed of {request_count}", theirs.title, "kvstore, longest wait, s", "etcd", "ratio"]
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{markdown.table(header, rows)}", options.page, "failover")


if __name__ == "__main__":
    main()
