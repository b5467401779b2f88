"""Eviction in a cluster: reads at a follower, the upgrade, and the simulator's check."""

import asyncio

import pytest

from kvjepsen.simulator.workloads.eviction import EvictionWorkload
from kvstore.model import commands, steps
from kvstore.model.primitives import Level
from kvstore.model.settings import EVICT_ANY
from kvstore.redis.cache_reads import CacheReads
from kvstore.state.effects import eviction_policies
from tests.support.long_cases import long_after
from tests.support.store.sim_deadlines import call
from tests.support.store.sim_levels import NODES, leader_and_followers, running, values

KEYS = [b"__db2__:%02d" % number for number in range(40)]


def write(cluster, op):
    call(cluster, lambda node: node.write(op, timeout_s=2.0))


def bound(cluster):
    write(cluster, commands.set_setting("db2_bytes_max", 4_000))
    write(cluster, commands.set_setting("db2_evict", EVICT_ANY))


def test_key_that_is_read_at_a_follower_stays_on_all_members_for_few_entries(cluster):
    bound(cluster)
    follower = leader_and_followers(cluster)[1]
    node = running(cluster, follower)
    reads = CacheReads(node, cluster.processes[follower].loop)
    first_index = node.machine.applied_index

    async def read(_node):
        reads.reader()(KEYS[0], Level.QUORUM)
        await asyncio.sleep(0.05)

    for key in KEYS:
        write(cluster, commands.put(key, b"v"))
        for _ in range(3):
            call(cluster, read, follower)

    assert (values(cluster, KEYS[0]), values(cluster, KEYS[1])) == ([b"v"] * 3, [None] * 3)
    assert node.machine.applied_index - first_index < 1.5 * len(KEYS)


def test_idle_leader_classifies_and_evicts_keys_without_deadlines(cluster, monkeypatch):
    monkeypatch.setattr(eviction_policies, "_KEYS_SCANNED_AT_ONCE_MAX", 5)
    write(cluster, commands.atomic_batch((), [steps.Put((key,), b"v", ttl_ms=0) for key in KEYS]))
    bound(cluster)
    cluster.run_for(1.0)
    assert [len(running(cluster, name).machine) for name in NODES] == [11] * 3


@pytest.mark.parametrize(
    ("function", "faulty", "problem"),
    long_after(
        1, [("_is_spared", lambda *_: False, "was evicted"), ("_victims", lambda *_: iter(()), "exceeds its bound")]
    ),
)
def test_simulator_detects_a_faulty_eviction(cluster, monkeypatch, function, faulty, problem):
    monkeypatch.setattr(eviction_policies, function, faulty)
    workload = EvictionWorkload(cluster, seed=1)
    cluster.run(workload.run(), timeout_s=60.0)
    with pytest.raises(AssertionError, match=problem):
        workload.check(running(cluster, cluster.leader()).machine)
