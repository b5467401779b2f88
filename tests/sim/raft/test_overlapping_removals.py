"""A removal is for the member that had the name when it began."""

import asyncio
from contextlib import closing
from unittest.mock import patch

import pytest

from kvstore.errors import MembershipRefused
from tests.support.store.sim_levels import leader_and_followers, running, three_nodes


@pytest.mark.parametrize("slow_step", ["_check_remaining_voters", "_unreplicated_writes"])
def test_delayed_removal_spares_the_successor(slow_step):
    with closing(three_nodes()) as cluster:
        leader, _, name = leader_and_followers(cluster)
        members = running(cluster, leader).membership
        step = getattr(members, slow_step)

        async def delayed_step(*arguments, **options):
            result = await step(*arguments, **options)
            await asyncio.sleep(6)
            return result

        with patch.object(members, slow_step, delayed_step):
            delayed = cluster.request(leader, lambda _: members.remove(name, 20))
            cluster.run_for(0.5)

        cluster.run(cluster.request(leader, lambda _: members.remove(name, 2)))
        cluster.wipe(name)
        cluster.run(cluster.request(leader, lambda _: members.add(name, str(cluster.peer_address(name)), 2)))
        cluster.start(name)

        with pytest.raises(MembershipRefused, match="was replaced"):
            cluster.run(delayed)
        assert name in running(cluster, leader).engine.configuration.voters
