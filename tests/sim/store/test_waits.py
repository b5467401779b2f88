"""For how many round trips and syncs a request waits on average, alone and among other clients.

Time is virtual, and computing takes none. Clients are timed from outside the node, so a blocked event loop counts.
"""

import asyncio
import random
import statistics
from contextlib import closing
from itertools import product
from typing import NamedTuple

import pytest

from kvstore.model.primitives import Level
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_except
from tests.support.store.constant_delays import constant_delay_cluster

UNIT_S = 0.005
INSTANT_S = 1e-6


class Load(NamedTuple):
    """How many clients are timed, their mean pause in units, and how many others put at the leader meanwhile."""

    clients: int
    pause: float
    requests: int
    writers: int = 0


LOADS = {
    "alone": Load(clients=1, pause=12, requests=6),
    "steady": Load(clients=1, pause=0.01, requests=300),
    "crowd": Load(clients=16, pause=4, requests=160),
    "with writers": Load(clients=1, pause=1, requests=50, writers=4),
}


class Case(NamedTuple):
    """`cost` says what takes one unit of time. Everything else is free.

    With "uneven trips", one follower is five units away. With "uneven syncs", a tenth of the syncs take 5.5 units, and
    the others 0.5.
    """

    voters: int
    cost: str
    method: str
    level: str
    role: str
    load: str


def expected_units(case):
    if case.cost == "uneven syncs":
        return 2.3 if case.load == "crowd" else 1.3

    if case.cost == "syncs":
        if case.method == "get":
            return 0
        if case.load != "crowd":
            return 2 if case.level == "all" else 1
        # A write finds the disk busy for half a sync. At level ALL, its commit index then just misses the next one.
        if case.level == "all":
            return 3.5 if case.voters > 1 else 2.5
        return 1.5

    if case.level == "one":
        return 0
    if case.method == "get":
        return 2 if case.role == "follower" and case.voters > 3 else 1
    at_leader = 3 if case.level == "all" else 1
    return at_leader + (case.role == "follower")


def all_cases():
    for voters, cost in [(1, "syncs"), *product((3, 5), ("trips", "syncs"))]:
        roles = ("leader", "follower")[:voters]
        for request in product(("put", "get"), ("one", "quorum", "all"), roles):
            yield Case(voters, cost, *request, "alone")
            yield Case(voters, cost, *request, "crowd")
            if (cost, request[0]) == ("syncs", "get"):
                yield Case(voters, cost, *request, "with writers")

    for cost, method in [("uneven syncs", "put"), ("uneven trips", "put"), ("uneven trips", "get")]:
        yield Case(3, cost, method, "quorum", "leader", "steady")
        yield Case(3, cost, method, "quorum", "leader", "crowd")


class UnevenSyncs(dict):
    """Stands in for `SimCluster.sync_s`."""

    def __init__(self, time):
        self._time = time

    def get(self, name, _default):
        is_slow = random.Random(f"{name} {self._time.now}").random() < 0.1
        return UNIT_S * (5.5 if is_slow else 0.5)


def followers(cluster):
    return [name for name in cluster.names if name != cluster.leader()]


def start_cluster(voters, cost):
    silence_logs()
    message_s = UNIT_S / 2 if "trips" in cost else INSTANT_S
    cluster = constant_delay_cluster(message_s=message_s, thread_s=INSTANT_S, segment_bytes=1 << 20, voters=voters)
    cluster.sync_s = dict.fromkeys(cluster.names, UNIT_S if cost == "syncs" else INSTANT_S)
    cluster.start_all()
    cluster.run_for(2.0)

    if cost == "uneven syncs":
        cluster.sync_s = UnevenSyncs(cluster.time)
    if cost == "uneven trips":
        link = cluster.leader(), followers(cluster)[0]
        cluster.network.extra_s.update(dict.fromkeys([link, link[::-1]], 2 * UNIT_S))

    async def create_keys():
        await asyncio.gather(*(send(cluster, cluster.leader(), "put", "all", number) for number in range(16)))

    cluster.run(create_keys())
    return cluster


async def send(cluster, name, method, level, number):
    arguments = [b"k%d" % number, b"v"] if method == "put" else [b"k%d" % number]
    await cluster.call(name, lambda node: getattr(node, method)(*arguments, level=Level(level), timeout_s=5.0))


async def mean_units(cluster, case):
    load = LOADS[case.load]
    name = cluster.leader() if case.role == "leader" else followers(cluster)[-1]
    units = []

    async def timed_client(number):
        rng = random.Random(number)
        while len(units) < load.requests:
            await asyncio.sleep(rng.uniform(0.25, 1.75) * load.pause * UNIT_S)
            began_s = cluster.time.now
            await send(cluster, name, case.method, case.level, number)
            units.append((cluster.time.now - began_s) / UNIT_S)

    async def writer(number):
        rng = random.Random(number)
        while len(units) < load.requests:
            await asyncio.sleep(rng.uniform(0, 2) * UNIT_S)
            await send(cluster, cluster.leader(), "put", "quorum", number)

    await asyncio.gather(*map(timed_client, range(load.clients)), *map(writer, range(1, load.writers + 1)))
    warm_up = len(units) // 6
    return statistics.mean(units[warm_up:])


CASES = list(all_cases())
DEFAULT_CASES = [
    each
    for each in CASES
    if each.voters == 3 and each.load != "alone" and "uneven" not in each.cost and each.role == "follower"
]


@pytest.mark.parametrize("case", long_except(CASES, DEFAULT_CASES), ids=lambda case: " ".join(map(str, case)))
def test_request_waits_no_longer_than_its_level_needs(case):
    with closing(start_cluster(case.voters, case.cost)) as cluster:
        assert cluster.run(mean_units(cluster, case)) <= 1.1 * expected_units(case) + 0.05
