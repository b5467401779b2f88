"""Requests forwarded to a leader that falls silent are retried at the next leader instead of timing out."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.errors import KvError
from kvstore.model.results import WriteAnswer
from kvstore.testing import SimCluster
from tests.support.store.sim_levels import (
    QUORUM,
    batch_of,
    heal,
    leader_and_followers,
    new_lease,
    put_item,
    read,
    start_write,
    value,
    write,
)

DEADLINE_S = 5.0
ELECTION_S = 1.5
INSTANT_S = 0.0001  # starts a request, but is shorter than the delay of any message
SESSION_TOKEN = (1, 1, 1)

LeaderFault = Callable[[SimCluster, str, str], None]


def pause_leader(cluster: SimCluster, leader: str, follower: str) -> None:
    cluster.pause(leader)


def block_responses(cluster: SimCluster, leader: str, follower: str) -> None:
    """Let the forwarded write commit, but block the response."""
    cluster.network.block(leader, follower)
    cluster.run_for(0.2)
    cluster.pause(leader)


@pytest.mark.parametrize("fault", [pause_leader, block_responses])
@pytest.mark.parametrize("named", ["key", "session"])
def test_idempotent_write_is_retried_at_next_leader_and_applied_once(
    cluster: SimCluster, fault: LeaderFault, named: str
) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    if named == "session":
        cluster.run(cluster.call(leader, lambda node: node.open_session(timeout_s=1.0)))
    idempotency_token: Any = SESSION_TOKEN if named == "session" else b"name"

    began = cluster.time.now
    pending = start_write(cluster, follower, b"k", b"v", idempotency_token=idempotency_token, timeout_s=DEADLINE_S)
    cluster.run_for(INSTANT_S)
    fault(cluster, leader, follower)

    result = cluster.run(pending)
    assert cluster.time.now - began < ELECTION_S
    assert (result.version, result.outcome) == (1, "committed")

    cluster.resume(leader)
    heal(cluster)
    again = write(cluster, leader, b"k", b"v", idempotency_token=idempotency_token)
    assert again.revision == result.revision
    assert read(cluster, follower, b"k").revision == result.revision


def test_write_without_idempotency_token_is_not_proposed_twice(cluster: SimCluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    pending = start_write(cluster, follower, b"k", b"v", timeout_s=DEADLINE_S)
    cluster.run_for(INSTANT_S)
    block_responses(cluster, leader, follower)
    assert cluster.run(pending).version == 1

    cluster.resume(leader)
    heal(cluster)
    assert write(cluster, follower, b"k", b"w").version == 2


@pytest.mark.parametrize("fault", [pause_leader, block_responses])
def test_outcome_stays_unknown_without_a_new_leader(cluster: SimCluster, fault: LeaderFault) -> None:
    leader, follower, other = leader_and_followers(cluster)
    pending = start_write(cluster, follower, b"k", b"v", idempotency_token=b"name", timeout_s=DEADLINE_S)
    cluster.run_for(INSTANT_S)

    fault(cluster, leader, follower)
    cluster.kill(leader)  # the connection closes, so the follower would retry if there were a leader
    cluster.kill(other)

    with pytest.raises(KvError) as raised:
        cluster.run(pending)
    assert raised.value.outcome == "unknown"


def test_batch_is_applied_once_whether_or_not_every_write_is_idempotent(cluster: SimCluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    named = [put_item(b"n%d" % each, b"v", idempotency_token=b"name %d" % each) for each in range(30)]
    mixed = [put_item(b"m%d" % each, b"v", idempotency_token=b"mixed" if each else None) for each in range(2)]

    began = cluster.time.now
    named_batch = cluster.call(follower, lambda node: batch_of(node, named, timeout_s=DEADLINE_S))
    mixed_batch = cluster.call(follower, lambda node: batch_of(node, mixed, timeout_s=DEADLINE_S))
    cluster.run_for(INSTANT_S)
    block_responses(cluster, leader, follower)

    results = cluster.run(named_batch)
    assert cluster.time.now - began < ELECTION_S
    assert [each.version for each in results if isinstance(each, WriteAnswer)] == [1] * 30
    assert [each.version for each in cluster.run(mixed_batch)] == [1, 1]


def test_reads_and_keepalives_move_to_the_next_leader(cluster: SimCluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v")
    lease = cluster.run(cluster.call(follower, lambda node: new_lease(node, ttl_ms=30_000, timeout_s=1.0)))

    began = cluster.time.now
    reading = cluster.call(follower, lambda node: node.get(b"k", level=QUORUM, timeout_s=DEADLINE_S))
    renewing = cluster.call(follower, lambda node: node.keep_alive([lease], timeout_s=DEADLINE_S))
    cluster.run_for(INSTANT_S)
    cluster.pause(leader)

    assert cluster.run(reading).record.value == b"v"
    assert cluster.run(renewing) == [30_000]
    assert cluster.time.now - began < ELECTION_S
    assert value(cluster, follower, b"k", QUORUM) == b"v"
