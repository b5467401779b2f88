"""Every process of a cluster learns of the renewals of tokens, through faults."""

import pytest

from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import NODES, heal, isolate
from tests.support.store.sim_workers import cluster_with_workers

LIFETIME_S = 30
FAULTS = {
    "restart": (SimClusterWithWorkers.kill, SimClusterWithWorkers.start),
    "pause": (SimClusterWithWorkers.pause, SimClusterWithWorkers.resume),
    "partition": (isolate, lambda cluster, _name: heal(cluster)),
}


@pytest.fixture
def cluster():
    yield from cluster_with_workers()


def renew_in_worker(cluster, name, user, count):
    async def renew(store):
        expires_s = store.host_clock.wall_ms() / 1000 + LIFETIME_S
        store.token_renewals.merge(((1, user, 1, number), expires_s) for number in range(count))

    cluster.run(cluster.call_worker(cluster.workers[name], renew))
    cluster.run_for(1.0)


async def table_size(store):
    return len(store.token_renewals.expiries)


def size_in_worker(cluster, name):
    return cluster.run(cluster.call_worker(cluster.workers[name], table_size))


@pytest.mark.parametrize("fault", long_except(FAULTS, ["restart", "partition"]))
def test_member_that_was_away_gets_all_renewals(cluster, fault):
    begin, end = FAULTS[fault]
    renew_in_worker(cluster, "n3", user="before", count=1_000)
    begin(cluster, "n3")
    renew_in_worker(cluster, "n1", user="meanwhile", count=1)
    assert size_in_worker(cluster, "n2") == 1_001

    cluster.run_for(6.0)
    end(cluster, "n3")
    cluster.run_for(8.0)
    assert size_in_worker(cluster, "n3") == 1_001


def test_renewals_outlast_a_rolling_restart_until_they_expire(cluster):
    renew_in_worker(cluster, "n1", user="app", count=1)
    for name in NODES:
        cluster.kill(name)
        cluster.start(name)
        cluster.run_for(2.0)
    assert [size_in_worker(cluster, name) for name in NODES] == [1, 1, 1]

    cluster.run_for(LIFETIME_S)
    assert [cluster.run(cluster.call(name, table_size)) for name in NODES] == [0, 0, 0]
