"""Batches on a simulated cluster: each operation's result when nodes are isolated, deposed or killed."""

from typing import Any

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, KvError, MembersUnreachable, NoLeader, NoQuorum, NotFound
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.model.results import Record, WriteAnswer
from kvstore.service.batch import BatchItem, BatchResult
from kvstore.testing import SimCluster
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import (
    ALL,
    ONE,
    QUORUM,
    batch_of,
    heal,
    isolate,
    leader_and_followers,
    new_lease,
    put_item,
    values,
    write_one,
)


def get(key: bytes, level: Level = QUORUM) -> BatchItem:
    return BatchItem(key, level)


def start_batch(cluster: SimCluster, name: str, ops: list[BatchItem], timeout_s: float = 2.0) -> Any:
    return cluster.call(name, lambda node: batch_of(node, ops, timeout_s=timeout_s))


def batch(cluster: SimCluster, name: str, ops: list[BatchItem], timeout_s: float = 2.0) -> list[BatchResult]:
    results: list[BatchResult] = cluster.run(start_batch(cluster, name, ops, timeout_s))
    return results


def outcomes(results: list[BatchResult]) -> list[str | None]:
    return [each.outcome for each in results if isinstance(each, (WriteAnswer, KvError))]


@pytest.mark.parametrize("name", long_except(["leader", "follower"], ["follower"]))
@pytest.mark.parametrize("level", [QUORUM, ALL])
def test_batch_writes_share_entries_but_have_separate_results(cluster, name, level) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    target = leader if name == "leader" else follower
    before = cluster.node(leader).machine.applied_index
    ops = [put_item(b"k%d" % number, b"v", level) for number in range(2_500)]
    ops[7] = put_item(b"k6", b"again", level, condition=commands.MUST_BE_ABSENT)
    ops[8] = BatchItem(b"absent", level, commands.delete(b"absent"))

    results = batch(cluster, target, ops)

    assert [type(each).__name__ for each in results[6:10]] == [
        "WriteAnswer",
        "PreconditionFailed",
        "NotFound",
        "WriteAnswer",
    ]

    written = [each for each in results if isinstance(each, WriteAnswer)]
    assert sorted(each.revision for each in written) == list(range(1, 2_499))
    assert {(each.level, each.required) for each in written} == {(level, 3 if level is ALL else 2)}

    entries = cluster.node(leader).machine.applied_index - before
    assert entries <= 3
    if level is ALL:
        assert values(cluster, b"k2499") == [b"v"] * 3


def test_one_batch_can_hold_every_kind_of_operation(cluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    write_one(cluster, leader, b"pending", b"v")
    batch(cluster, follower, [put_item(b"k", b"v", idempotency_token=b"name")])
    cluster.run_for(0.5)

    results = batch(
        cluster,
        follower,
        [get(b"k", level) for level in (ONE, QUORUM, ALL)]
        + [get(b"absent", level) for level in (ONE, QUORUM, ALL)]
        + [
            put_item(b"one", b"v", ONE),
            put_item(b"all", b"v", ALL),
            put_item(b"k", b"v", idempotency_token=b"name"),
            get(b"pending", ALL),
        ],
    )

    present = results[:3]
    absent = results[3:6]
    *puts, once_pending = results[6:]
    assert [each.value for each in present if isinstance(each, Record)] == [b"v"] * 3
    assert [type(each) for each in absent] == [NotFound] * 3
    assert outcomes(absent) == [None] * 3
    assert outcomes(puts) == ["pending", "committed", "committed"]
    assert isinstance(once_pending, Record)

    cluster.run_for(1.0)
    assert values(cluster, b"one") == [b"v"] * 3


def test_isolated_leader_gives_unknown_outcomes_and_retry_applies_once(cluster) -> None:
    leader, _, _ = leader_and_followers(cluster)
    named_puts = [put_item(b"k%d" % number, b"v", idempotency_token=b"%d" % number) for number in range(20)]
    isolate(cluster, leader)

    pending = start_batch(cluster, leader, named_puts)
    results = cluster.run(pending)

    assert {type(each) for each in results} == {DeadlineExceeded}
    assert set(outcomes(results)) == {"unknown"}
    assert len({id(each) for each in results}) == 20

    heal(cluster)
    again = batch(cluster, leader, named_puts)
    assert sorted(each.revision for each in again if isinstance(each, WriteAnswer)) == list(range(1, 21))
    assert {each.version for each in again if isinstance(each, WriteAnswer)} == {1}


def test_minority_node_serves_only_level_one_operations(cluster) -> None:
    _, _, isolated = leader_and_followers(cluster)
    isolate(cluster, isolated)
    cluster.run_for(2.0)

    results = batch(
        cluster,
        isolated,
        [put_item(b"k", b"v"), put_item(b"l", b"v", ALL), put_item(b"one", b"v", ONE), get(b"k"), get(b"k", ONE)],
    )

    put_at_quorum, put_at_all, *_, get_at_one = results
    assert isinstance(put_at_quorum, (NoQuorum, NoLeader))
    assert isinstance(put_at_all, (NoQuorum, NoLeader, MembersUnreachable))
    assert outcomes(results) == ["not_applied", "not_applied", "pending", None, None]
    assert isinstance(get_at_one, NotFound)

    heal(cluster)
    assert values(cluster, b"one", QUORUM) == [b"v"] * 3


def test_leader_crash_during_forwarded_batch_keeps_replicas_consistent(cluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    pending = start_batch(cluster, follower, [put_item(b"k", b"v"), put_item(b"l", b"v")], timeout_s=5.0)

    cluster.run_for(0.0005)
    cluster.kill(leader)
    results = cluster.run(pending)

    assert {type(each) for each in results} <= {DeadlineExceeded, WriteAnswer}

    cluster.start(leader)
    cluster.run_for(3.0)
    shown = values(cluster, b"k", QUORUM)
    assert shown in ([b"v"] * 3, [None] * 3)
    if isinstance(results[0], WriteAnswer):
        assert shown == [b"v"] * 3


def test_level_all_is_refused_before_proposing_without_every_voter(cluster) -> None:
    leader, _, isolated = leader_and_followers(cluster)
    isolate(cluster, isolated)
    cluster.run_for(2.0)
    before = cluster.node(leader).machine.applied_index

    results = batch(cluster, leader, [put_item(b"k", b"v", ALL), put_item(b"l", b"v", ALL), put_item(b"m", b"v")])

    assert outcomes(results) == ["not_applied", "not_applied", "committed"]
    assert cluster.node(leader).machine.applied_index == before + 1


def test_a_put_under_a_lease_is_attached_to_it(cluster) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    lease = cluster.run(cluster.call(leader, lambda node: new_lease(node, 60_000, timeout_s=2.0)))
    leased = put_item(b"k", b"v", lease=lease)

    results = batch(
        cluster, follower, [leased, put_item(b"k", b"v", lease=lease + 77), leased._replace(level=ONE), get(b"k")]
    )
    assert [type(each).__name__ for each in results[:3]] == ["WriteAnswer", "LeaseNotFound", "BadRequest"]

    (record,) = batch(cluster, follower, [get(b"k")])
    assert isinstance(record, Record)
    assert record.lease == lease


def test_values_beyond_response_limit_are_refused_individually(cluster, monkeypatch) -> None:
    monkeypatch.setattr(limits, "BATCH_VALUES_BYTES_MAX", 250)
    leader, _, _ = leader_and_followers(cluster)
    batch(cluster, leader, [put_item(b"k%d" % number, bytes(100)) for number in range(4)])

    results = batch(cluster, leader, [get(b"k%d" % number) for number in range(4)] + [get(b"absent")])
    assert [type(each).__name__ for each in results] == ["Record", "Record", "TooLarge", "TooLarge", "NotFound"]
