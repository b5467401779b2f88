"""A log entry that takes much longer than the election timeout causes no election."""

from pathlib import Path

import pytest

from kvstore.client import AsyncClient
from tests.support.programs.slow_entries import PROGRAM
from tests.support.steady import put_everywhere

ENV = {"KV_ELECTION_MS_MIN": "2500", "KV_ELECTION_MS_MAX": "3000", "PYTHONPATH": str(Path(__file__).parents[3])}
ENTRY_S = b"7"


@pytest.mark.long
@pytest.mark.parametrize("tls", [False, True])
async def test_the_leader_stays_while_it_and_then_its_followers_apply_a_long_entry(kv_cluster, tls):
    cluster = kv_cluster(3, env=ENV, program=PROGRAM, tls=tls)
    leader = cluster.topology.node(cluster.wait_leader())
    async with AsyncClient([leader.http], timeout_s=60, tls=cluster.tls) as client:
        before = await client.cluster()
        await client.put("slow", ENTRY_S)
        await put_everywhere(client, b"after", b"v")
        after = await client.cluster()
    assert (after.leader, after.term) == (before.leader, before.term)
