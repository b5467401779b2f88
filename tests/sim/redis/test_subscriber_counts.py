"""Every process of a cluster counts the Redis subscribers of all, through faults."""

import random

import pytest

from kvstore.node.gossip.subscriber_reports import (
    SUBSCRIBERS_REFRESH_S_MAX,
    SUBSCRIBERS_REPORT_ITEMS_MAX,
    SUBSCRIBERS_REPORT_S,
    SUBSCRIBERS_SILENCE_S_MAX,
)
from kvstore.node.local.subscriber_counts import THIS_PROCESS
from tests.support.long_cases import long_after
from tests.support.store.sim_levels import NODES, heal, isolate, run_until
from tests.support.store.sim_workers import cluster_with_workers

PROCESSES = [(name, in_worker) for name in NODES for in_worker in (False, True)]
DROPPED_WITHIN_S = SUBSCRIBERS_SILENCE_S_MAX + SUBSCRIBERS_REPORT_S + 0.1


@pytest.fixture
def cluster():
    yield from cluster_with_workers()


def call(cluster, name, in_worker, request):
    return cluster.run(
        cluster.call_worker(cluster.workers[name], request) if in_worker else cluster.call(name, request)
    )


def subscribe(cluster, name, in_worker, count, channels=(b"news",)):
    async def update(store):
        store.subscriber_counts.update(THIS_PROCESS, [(channel, False, count) for channel in channels])
        await store.trace_lines(0, 1)  # a worker's change has then reached the main process

    call(cluster, name, in_worker, update)


def counted(cluster, name, in_worker=True, refresh=False):
    async def read(store):
        if refresh:
            await store.refresh_subscriber_counts()
        return sum(map(store.subscriber_counts.of_channel, store.subscriber_counts.channels()))

    return call(cluster, name, in_worker, read)


def test_refreshed_counts_include_every_earlier_change(cluster):
    rng = random.Random(1)
    counts = {}
    for _ in range(40):
        process = rng.choice(PROCESSES)
        counts[process] = rng.randrange(3)
        subscribe(cluster, *process, counts[process])
        assert counted(cluster, *rng.choice(PROCESSES), refresh=True) == sum(counts.values())


@pytest.mark.parametrize("fault", long_after(1, ["pause", "isolate"]))
def test_subscribers_of_a_silent_member_are_dropped_until_it_returns(cluster, fault):
    for name, count in zip(NODES, (1, 10, 100), strict=True):
        subscribe(cluster, name, in_worker=False, count=count)
    cluster.run_for(DROPPED_WITHIN_S)
    assert counted(cluster, "n1") == 111

    if fault == "pause":
        cluster.pause("n3")
    else:
        isolate(cluster, "n3")
    subscribe(cluster, "n2", in_worker=False, count=0)
    cluster.run_for(DROPPED_WITHIN_S)
    assert counted(cluster, "n1") == 1

    if fault == "pause":
        cluster.resume("n3")
    else:
        heal(cluster)
    cluster.run_for(2 * DROPPED_WITHIN_S)
    assert {counted(cluster, *process) for process in PROCESSES} == {101}


def test_restarted_member_has_no_subscribers_and_learns_those_of_the_others(cluster):
    subscribe(cluster, "n1", in_worker=True, count=1, channels=[b"%d" % number for number in range(1_000)])
    subscribe(cluster, "n3", in_worker=False, count=5)
    assert counted(cluster, "n2", refresh=True) == 1_005

    cluster.kill("n3")
    cluster.run_for(0.5)
    assert counted(cluster, "n2") == 1_000

    cluster.start("n3")
    cluster.run_for(3.0)
    assert counted(cluster, "n3") == 1_000


def restart(cluster, name):
    """Restart `name` while no report is in flight. One that failed would make its sender start over."""
    cluster.run_for(0.02)
    cluster.kill(name)
    cluster.start(name)
    run_until(cluster, lambda: cluster.node(name) is not None)


@pytest.mark.parametrize("dial_delay_s", [0.0, 0.1])
def test_first_refresh_of_a_restarted_member_counts_the_subscribers_of_the_others(cluster, dial_delay_s):
    subscribe(cluster, "n1", in_worker=False, count=1, channels=[b"%d" % number for number in range(1_000)])
    assert counted(cluster, "n3", refresh=True) == 1_000

    # With a delay, the call of n3 arrives before n1 has connected to it.
    restart(cluster, "n3")
    cluster.network.block_dialing("n1", "n3")
    cluster.network.hosts["n1"].call_later(dial_delay_s, cluster.network.heal_dialing, "n1", "n3")

    assert counted(cluster, "n3", in_worker=False, refresh=True) == 1_000


def test_member_that_loses_power_during_a_report_gets_all_subscribers_again(cluster):
    subscribe(cluster, "n1", in_worker=False, count=1)
    assert counted(cluster, "n3", refresh=True) == 1

    cluster.power_off("n3")
    subscribe(cluster, "n1", in_worker=False, count=1, channels=[b"%d" % number for number in range(1_000)])
    cluster.run_for(0.02)
    cluster.start("n3")
    run_until(cluster, lambda: cluster.node("n3") is not None)

    assert counted(cluster, "n3", in_worker=False, refresh=True) == 1_001
    subscribe(cluster, "n1", in_worker=False, count=0)
    cluster.run_for(DROPPED_WITHIN_S)
    assert counted(cluster, "n3") == 1_000


def test_restarted_member_does_not_wait_for_a_member_that_has_stopped(cluster):
    cluster.kill("n2")
    restart(cluster, "n3")

    started_s = cluster.time.now
    assert counted(cluster, "n3", in_worker=False, refresh=True) == 0
    assert cluster.time.now - started_s < SUBSCRIBERS_REFRESH_S_MAX


def test_restarted_member_gets_the_subscribers_of_the_others_when_they_connect(cluster):
    subscribe(cluster, "n1", in_worker=False, count=1)
    assert counted(cluster, "n3", refresh=True) == 1

    restart(cluster, "n3")
    cluster.run_for(SUBSCRIBERS_REPORT_S / 4)

    assert counted(cluster, "n3", in_worker=False) == 1


def test_subscribers_end_with_their_worker(cluster):
    subscribe(cluster, "n1", in_worker=True, count=1)
    subscribe(cluster, "n1", in_worker=False, count=10)

    cluster.workers["n1"].feed.link.close("the test ends it")
    cluster.run_for(2.0)
    assert {counted(cluster, *process) for process in PROCESSES} == {10}


def test_frozen_member_delays_only_the_first_refresh(cluster):
    cluster.pause("n3")
    counted(cluster, "n1", refresh=True)
    cluster.run_for(DROPPED_WITHIN_S)

    started_s = cluster.time.now
    counted(cluster, "n1", refresh=True)
    assert cluster.time.now - started_s < SUBSCRIBERS_REFRESH_S_MAX


def test_table_of_another_member_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.node.gossip.subscriber_reports.SUBSCRIBERS_TABLE_BYTES_MAX", 1_000)
    channels = [b"%d" % number for number in range(1_000)]
    subscribe(cluster, "n1", in_worker=False, count=1, channels=channels)
    assert counted(cluster, "n2", refresh=True) == SUBSCRIBERS_REPORT_ITEMS_MAX

    subscribe(cluster, "n1", in_worker=False, count=0, channels=channels)
    assert counted(cluster, "n2", refresh=True) == 0
