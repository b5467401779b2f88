"""A write that fails releases its value at once, without the help of the garbage collector."""

import sys

import pytest

from kvstore.errors import KvError
from kvstore.model import commands
from tests.support.store.sim_levels import ALL, QUORUM, isolate, leader_and_followers


@pytest.mark.parametrize("level", [QUORUM, ALL])
def test_writes_that_time_out_or_are_refused_leave_no_cycles(cluster, no_cycle_collector, level):
    value = bytes(bytearray(5_000))
    references = sys.getrefcount(value)
    leader, follower, _ = leader_and_followers(cluster)

    async def put(node, timeout_s):
        try:
            await node.write(commands.put(b"key", value, condition=None), level=level, timeout_s=timeout_s)
        except KvError as error:
            return error.code

    def put_everywhere(timeout_s):
        calls = [cluster.call(name, lambda node: put(node, timeout_s)) for name in (leader, follower)]
        return {cluster.run(call) for call in calls}

    for name in (leader, follower):
        cluster.node(name).quota.bytes_max = 0
    codes = put_everywhere(2.0)

    cluster.node(leader).quota.bytes_max = 1 << 30
    isolate(cluster, leader)
    isolate(cluster, follower)
    codes |= put_everywhere(0.05)

    cluster.run_for(3.0)
    codes |= put_everywhere(0.05)
    assert {"storage_full", "timeout", "no_quorum"} <= codes

    cluster.run_for(1.0)
    assert sys.getrefcount(value) == references
