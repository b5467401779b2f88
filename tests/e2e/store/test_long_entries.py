"""A log entry or a garbage collection that takes much longer than the election timeout causes no election."""

import time

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Put, txn
from tests.support.commands import ROOT
from tests.support.programs.trigger_keys import COLLECTION_ENDED, PROGRAM
from tests.support.steady import eventually, put_everywhere

NODE_ENV = {"KV_ELECTION_MS_MIN": "2500", "KV_ELECTION_MS_MAX": "3000", "PYTHONPATH": str(ROOT)}
APPLY_DELAY_S = b"7"


@pytest.mark.long
@pytest.mark.parametrize("tls", [False, True])
async def test_the_leader_stays_while_all_nodes_apply_a_long_entry_together(kv_cluster, tls):
    cluster = kv_cluster(3, env=NODE_ENV, program=PROGRAM, tls=tls)
    leader = cluster.topology.node(cluster.wait_leader())

    async with AsyncClient([leader.http], timeout_s=60, tls=cluster.tls) as client:
        before = await client.cluster()
        # The leader hurries to announce a commit only if it estimates that the entry is long.
        await client.batch([Put(f"many/{number}", "") for number in range(limits.TURN_ITEMS_MAX)])

        await client.txn(then=[txn.Put("slow", APPLY_DELAY_S), txn.DeleteRange(prefix="many/")])
        applied_s = time.monotonic()
        await put_everywhere(client, b"after", b"v")
        assert time.monotonic() - applied_s < 0.7 * float(APPLY_DELAY_S), "the followers began only after the leader"

        after = await client.cluster()
    assert (after.leader, after.term) == (before.leader, before.term)


@pytest.mark.long
@pytest.mark.parametrize("stalled", ["leader", "followers"])
async def test_the_leader_stays_during_a_long_garbage_collection(kv_cluster, stalled):
    cluster = kv_cluster(3, env=NODE_ENV, program=PROGRAM)
    leader = cluster.topology.node(cluster.wait_leader())

    async with AsyncClient([leader.http], timeout_s=60) as client:
        before = await client.cluster()
        followers = [node.name for node in cluster.topology.nodes if node != leader]
        names = [leader.name] if stalled == "leader" else followers

        await client.put("garbage", " ".join(["7", *names]))
        await eventually(lambda: all(COLLECTION_ENDED in cluster.topology.log_path(name).read_text() for name in names))
        await put_everywhere(client, b"after", b"v")

        after = await client.cluster()
    assert (after.leader, after.term) == (before.leader, before.term)
