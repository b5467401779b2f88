"""The round trips and syncs for which a request of each level waits, as docs/concepts/levels.md lists them."""

import asyncio

import pytest

from kvstore.model.primitives import Level
from kvstore.node.hinted.handoff import GATHER_S
from kvstore.testing.cluster import silence_logs
from tests.bench.levels import COSTS as DOCUMENTED_COSTS
from tests.support.store.constant_delays import constant_delay_cluster
from tests.support.store.sim_levels import ALL, NODES, ONE, QUORUM, leader_and_followers

UNIT_S = 0.001  # shorter than the nodes' timers, so that a wait for one of them shows
INSTANT_S = 1e-6


def start_cluster(*, round_trip_s=INSTANT_S, sync_s=INSTANT_S):
    silence_logs()
    cluster = constant_delay_cluster(message_s=round_trip_s / 2, thread_s=INSTANT_S, segment_bytes=1 << 20)
    cluster.sync_s = dict.fromkeys(NODES, sync_s)
    cluster.start_all()
    cluster.run_for(4.0)
    return cluster


@pytest.fixture(scope="module")
def slow_network():
    cluster = start_cluster(round_trip_s=UNIT_S)
    yield cluster
    cluster.close()


@pytest.fixture(scope="module")
def slow_disks():
    cluster = start_cluster(sync_s=UNIT_S)
    yield cluster
    cluster.close()


def put(level):
    return lambda node: node.put(b"k", b"v", level=level, timeout_s=2.0)


def get(level):
    return lambda node: node.get(b"k", level=level, timeout_s=2.0)


def cost(cluster, name, requests):
    """The time that `requests` take in turn on an idle cluster, in units."""

    async def run(node):
        began_s = cluster.time.now
        for request in requests:
            await request(node)
        return (cluster.time.now - began_s) / UNIT_S

    cluster.run_for(0.31)
    return round(cluster.run(cluster.call(name, run)), 1)


def is_forwarded(method, level):
    return method == "put" and level != "one"


REQUESTS = {"put": put, "get": get}
# The requests; their round trips at the leader and at a follower; their consecutive syncs at either.
COSTS = {
    **{
        f"{method} at {level}": ([REQUESTS[method](Level(level))], trips, trips + is_forwarded(method, level), syncs)
        for (method, level), (trips, syncs) in DOCUMENTED_COSTS.items()
    },
    "put at one, put at quorum": ([put(ONE), put(QUORUM)], 2, 4, 3),
    "put at one, get at quorum": ([put(ONE), get(QUORUM)], 1, 2, 2),
}


@pytest.mark.parametrize("case", COSTS)
def test_round_trips_and_syncs(slow_network, slow_disks, case):
    requests, at_leader, at_follower, syncs = COSTS[case]
    measured = [
        cost(cluster, name, requests)
        for cluster in (slow_network, slow_disks)
        for name in leader_and_followers(cluster)[:2]
    ]
    assert measured == [at_leader, at_follower, syncs, syncs]


def sleep(seconds):
    return lambda _node: asyncio.sleep(seconds)


def test_handoffs_gather_while_writes_keep_arriving(slow_network):
    node = slow_network.node(slow_network.leader())
    batches_before = node.handoff.batches_total

    elapsed_units = cost(slow_network, node.name, [put(ONE), sleep(UNIT_S / 2)] * 100)
    assert node.handoff.batches_total - batches_before == pytest.approx(elapsed_units * UNIT_S / GATHER_S, abs=1)

    slow_network.run_for(GATHER_S + 2 * UNIT_S)
    assert node.hints_pending == 0


@pytest.mark.parametrize("level", [QUORUM, ALL])
@pytest.mark.parametrize("pause_s", [0, 2 * UNIT_S], ids=["before", "during"])
def test_request_that_waits_for_hints_ends_their_gathering(slow_network, level, pause_s):
    requests = [put(ONE), put(ONE), sleep(pause_s), get(level)]
    assert cost(slow_network, slow_network.leader(), requests) < GATHER_S / UNIT_S
