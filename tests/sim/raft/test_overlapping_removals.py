"""A delayed removal spares the successor of its member, and a learner that has begun to vote."""

import asyncio
from contextlib import closing
from unittest.mock import patch

import pytest

from kvstore.errors import MembershipRefused, NotAVoter
from kvstore.model.primitives import Level
from tests.support.store.sim_levels import (
    heal,
    isolate,
    leader_and_followers,
    run_until,
    running,
    three_nodes,
    value,
    write,
    write_one,
)


@pytest.fixture
def cluster():
    with closing(three_nodes()) as cluster:
        yield cluster


def pause_removal(cluster, name, *, after, through=None):
    """Start to remove `name` at the node `through`, by default the leader, which pauses after the step `after`.

    Returns a function that finishes the removal.
    """
    leader = cluster.leader()
    members = running(cluster, leader).membership
    owner = members._retirement if after == "retire" else members
    step = getattr(owner, after)
    paused = asyncio.Event()
    resumed = asyncio.Event()

    async def paused_step(*arguments, **options):
        result = await step(*arguments, **options)
        paused.set()
        await resumed.wait()
        return result

    def finish():
        resumed.set()
        return cluster.run(removal)

    with patch.object(owner, after, paused_step):
        removal = cluster.request(through or leader, lambda node: node.membership.remove(name, timeout_s=60))
        run_until(cluster, paused.is_set)
    return finish


def replace_with_stopped_learner(cluster, name):
    leader = cluster.leader()
    cluster.run(cluster.request(leader, lambda node: node.membership.remove(name, timeout_s=5)))
    cluster.wipe(name)
    address = str(cluster.peer_address(name))
    cluster.run(cluster.request(leader, lambda node: node.membership.add(name, address, timeout_s=2)))


def start_and_await_promotion(cluster, name):
    cluster.start(name)
    run_until(cluster, lambda: name in voters(cluster))
    write(cluster, cluster.leader(), b"barrier", b"", Level.ALL)  # now it has applied its promotion


def voters(cluster):
    return running(cluster, cluster.leader()).engine.configuration.voters


@pytest.mark.parametrize("step", ["_confirm_leadership", "_check_remaining_voters", "retire"])
@pytest.mark.parametrize("is_forwarded", [False, True], ids=["at the leader", "forwarded"])
def test_delayed_removal_spares_the_successor(cluster, step, is_forwarded):
    _, follower, name = leader_and_followers(cluster)
    finish_removal = pause_removal(cluster, name, after=step, through=follower if is_forwarded else None)

    replace_with_stopped_learner(cluster, name)
    start_and_await_promotion(cluster, name)

    with pytest.raises(MembershipRefused, match="was replaced"):
        finish_removal()
    assert name in voters(cluster)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["same learner", "replaced learner"])
def test_delayed_removal_of_an_unreachable_learner_loses_no_write(cluster, is_replaced):
    leader, _, name = leader_and_followers(cluster)
    replace_with_stopped_learner(cluster, name)
    finish_removal = pause_removal(cluster, name, after="retire")

    if is_replaced:
        replace_with_stopped_learner(cluster, name)
    start_and_await_promotion(cluster, name)
    isolate(cluster, name)
    write_one(cluster, name, b"key", b"pending")

    with pytest.raises(MembershipRefused, match="was promoted"):
        finish_removal()
    heal(cluster)
    assert value(cluster, leader, b"key") == b"pending"


def test_learner_that_is_promoted_before_it_retires_is_removed(cluster):
    *_, name = leader_and_followers(cluster)
    replace_with_stopped_learner(cluster, name)
    finish_removal = pause_removal(cluster, name, after="_check_remaining_voters")

    start_and_await_promotion(cluster, name)

    assert finish_removal() == 0
    assert name not in voters(cluster)


def test_member_that_restarts_during_its_removal_stays_retired(cluster):
    _, name, _ = leader_and_followers(cluster)
    finish = pause_removal(cluster, name, after="retire")
    cluster.kill(name)
    cluster.start(name)
    cluster.run_for(1.0)

    with pytest.raises(NotAVoter):
        write_one(cluster, name, b"k", b"v")

    isolate(cluster, name)
    assert finish() == 0  # writes that are lost
    with pytest.raises(NotAVoter):
        write_one(cluster, name, b"k", b"v")
