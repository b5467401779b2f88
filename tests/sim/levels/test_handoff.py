"""Directed schedules of hinted handoff.

A node's writes at level ONE reach the log once and in order, whatever happens to the node, its disk, its connections or
its membership.
"""

from contextlib import closing

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvstore import limits
from kvstore.errors import DeadlineExceeded, KvError, MembershipRefused, NoLeader, NotAVoter, StorageFull
from kvstore.model import commands, settings
from kvstore.node import peer_api
from kvstore.node.hinted import handoff
from kvstore.node.hinted.handoff import Handoff
from kvstore.node.hinted.retirement import RETIREMENT_TIMEOUT_S
from kvstore.node.store import Pending
from kvstore.raft import membership
from kvstore.testing import SimCluster
from kvstore.testing.disk import KEPT, LOST
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    QUORUM,
    heal,
    isolate,
    leader_and_followers,
    others,
    receipt,
    replace_disk,
    running,
    start_write,
    states,
    three_nodes,
    value,
    values,
    write,
    write_one,
)


def assert_committed_in_order(cluster: SimCluster, name: str, receipts: list[str], queried_node: str) -> None:
    """Assert that exactly these writes are committed, each once, in the order of their acknowledgement."""
    statuses = [receipt(cluster, queried_node, each) for each in receipts]
    assert [each.state for each in statuses] == ["committed"] * len(receipts)
    revisions = [each.revision for each in statuses]
    assert revisions == sorted(set(revisions))
    assert running(cluster, name).machine.revision == len(receipts)
    assert running(cluster, name).hints_pending == 0


# -- forwarding to the leader


def write_sixty_hints(cluster: SimCluster, monkeypatch) -> tuple[str, list[str]]:
    """Write sixty times at a follower, with two writes per batch. Return the follower and the receipts."""
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 2)
    _, away, _ = leader_and_followers(cluster)
    receipts = []
    for number in range(60):
        receipts.append(write_one(cluster, away, b"k%d" % (number % 5), b"%d" % number))
        cluster.run_for(0.01)
    cluster.run_for(25.0)
    return away, receipts


def test_batches_with_lost_responses_apply_once_in_order(cluster, monkeypatch) -> None:
    """The connections are reset each time the leader has applied a batch, so every response is lost."""
    leader = cluster.leader()
    service = running(cluster, leader).handoff
    lost_responses = []

    async def serve_and_reset(peer: str, body):
        answer = await service._serve_handoff_call(peer, body)
        lost_responses.append(answer)
        cluster.network.reset(leader, peer)
        cluster.network.reset(peer, leader)
        return answer

    running(cluster, leader)._calls.serve(peer_api.HANDOFF, serve_and_reset)
    away, receipts = write_sixty_hints(cluster, monkeypatch)

    assert len(lost_responses) >= 30
    for name in NODES:
        assert_committed_in_order(cluster, away, receipts, queried_node=name)
    last_values = [value(cluster, "n1", b"k%d" % number) for number in range(5)]
    assert last_values == [b"55", b"56", b"57", b"58", b"59"]
    assert cluster.converged()


def delay_responses(cluster: SimCluster, monkeypatch) -> tuple[str, list[str]]:
    """Make the follower retry each batch before its response can arrive."""
    leader, away, _ = leader_and_followers(cluster)
    cluster.network.extra_s[leader, away] = 0.5
    monkeypatch.setattr(handoff, "RESPONSE_S_MAX", 0.05)
    return write_sixty_hints(cluster, monkeypatch)


def test_resent_batches_apply_once_in_order(cluster, monkeypatch) -> None:
    away, receipts = delay_responses(cluster, monkeypatch)

    assert running(cluster, away).handoff.batches_total > 30
    for name in NODES:
        assert_committed_in_order(cluster, away, receipts, queried_node=name)


@pytest.mark.long
def test_mutant_without_deduplication_applies_batches_twice(cluster, monkeypatch) -> None:
    with MUTANTS["intents-applied-twice"]():
        away, receipts = delay_responses(cluster, monkeypatch)

    assert running(cluster, away).machine.revision > len(receipts)


def test_repeated_connection_resets_only_delay_handoff(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    receipts = []

    for number in range(150):
        receipts.append(write_one(cluster, away, b"k", b"%d" % number))
        link = (leader, away) if number % 2 else (away, leader)
        cluster.network.reset(*link)
        cluster.run_for(0.003 + 0.001 * (number % 7))
    cluster.run_for(5.0)

    assert_committed_in_order(cluster, leader, receipts, queried_node=leader)


def test_handoff_survives_repeated_leader_changes(cluster, monkeypatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 3)
    leader, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    receipts = [write_one(cluster, away, b"k", b"%d" % number) for number in range(60)]

    cluster.network.heal_all()
    for _ in range(4):
        cluster.run_for(0.03)
        current_leader = cluster.leader()
        if current_leader is not None and current_leader != away:
            cluster.kill(current_leader)
            cluster.run_for(0.7)
            cluster.start(current_leader)
    cluster.run_for(5.0)

    assert_committed_in_order(cluster, away, receipts, queried_node=leader)


# -- restarts of the node


@pytest.mark.parametrize("end", ["killed", "power", "stopped"])
def test_writes_pending_from_five_restarts_apply_in_epoch_order(cluster, end) -> None:
    leader, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    receipts: list[str] = []

    for start in range(5):
        receipts += [write_one(cluster, away, b"k%d" % number, b"%d.%d" % (start, number)) for number in range(3)]
        if end == "power":
            cluster.power_off(away, LOST)
        elif end == "killed":
            cluster.kill(away)
        else:
            cluster.run(cluster.stop(away))
        cluster.start(away)
        cluster.run_for(0.3)
        assert running(cluster, away).hints_pending == len(receipts)
        assert [receipt(cluster, away, each).state for each in receipts] == ["pending"] * len(receipts)

    receipts.append(write_one(cluster, away, b"k3", b"last"))
    epochs = {each.rsplit(".", 2)[1] for each in receipts}
    assert len(epochs) == 6

    heal(cluster)
    for name in NODES:
        assert_committed_in_order(cluster, leader, receipts, queried_node=name)
    assert values(cluster, b"k0", QUORUM) == [b"4.0"] * 3


@pytest.mark.parametrize("operations", long_except(range(1, 13), default=range(1, 13, 3)))
def test_power_loss_during_handoff_neither_loses_nor_repeats_writes(cluster, operations, monkeypatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_OPS_MAX", 2)
    leader, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    receipts = [write_one(cluster, away, b"k", b"%d" % number) for number in range(6)]

    cluster.kill(away)
    cluster.start(away)
    cluster.run_for(0.2)
    receipts += [write_one(cluster, away, b"k", b"%d" % number) for number in range(6, 12)]

    cluster.network.heal_all()
    cluster.crash_in(away, operations)
    cluster.run_for(1.5)
    assert cluster.node(away) is None, "the power has gone"

    cluster.start(away)
    cluster.run_for(3.0)
    assert_committed_in_order(cluster, leader, receipts, queried_node=away)


# -- a disk restored from a copy


@pytest.mark.parametrize("starts", long_except([0, 1, 4], default=[1]))
def test_restored_disk_repeats_nothing_and_applies_new_writes(cluster, starts) -> None:
    """The restored copy has writes that have since been handed off, and an outdated count of the node's starts."""
    leader, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    receipts = [write_one(cluster, away, b"old%d" % number, b"v") for number in range(5)]
    disk_copy = cluster.disks[away].after_crash(KEPT)
    cluster.network.heal_all()
    cluster.run_for(2.0)

    for start in range(starts):
        cluster.kill(away)
        cluster.start(away)
        cluster.run_for(1.0)
        receipts.append(write_one(cluster, away, b"between%d" % start, b"v"))
        cluster.run_for(1.0)
    assert_committed_in_order(cluster, leader, receipts, queried_node=leader)

    revision_before = write(cluster, leader, b"old0", b"newer").revision
    isolate(cluster, away)
    replace_disk(cluster, away, disk_copy)
    cluster.run_for(0.5)
    assert running(cluster, away).hints_pending == 5, "it does not know better yet"

    new_receipts = [write_one(cluster, away, b"new%d" % number, b"v") for number in range(4)]
    heal(cluster, seconds=5.0)
    new_receipts += [write_one(cluster, away, b"new%d" % number, b"v") for number in range(4, 8)]
    cluster.run_for(2.0)

    assert running(cluster, away).hints_pending == 0
    assert running(cluster, leader).machine.revision == revision_before + 8
    assert values(cluster, b"old0", QUORUM) == [b"newer"] * 3
    for name in NODES:
        assert [value(cluster, name, b"new%d" % number, QUORUM) for number in range(8)] == [b"v"] * 8
        assert [receipt(cluster, name, each).state for each in receipts] == ["committed"] * len(receipts)
    assert [receipt(cluster, away, each).state for each in new_receipts] == ["committed"] * 8
    assert cluster.converged()


def test_idempotency_key_held_by_two_nodes_applies_once(cluster) -> None:
    leader, near, far = leader_and_followers(cluster)
    cluster.partition([leader], [near], [far])

    original = write_one(cluster, near, b"k", b"v", idempotency_token=b"same")
    retry = write_one(cluster, far, b"k", b"v", idempotency_token=b"same")
    different = write_one(cluster, leader, b"k", b"something else", idempotency_token=b"same")

    heal(cluster)
    statuses = [receipt(cluster, leader, each) for each in (original, retry, different)]
    assert running(cluster, leader).machine.revision == 1
    # Whichever came first, identical requests share a result and a different request conflicts.
    assert sorted((each.state, each.reason) for each in statuses) in (
        [("committed", None), ("committed", None), ("superseded", "conflict")],
        [("committed", None), ("superseded", "conflict"), ("superseded", "conflict")],
    )


# -- removal of a member


def refuse_handoff(monkeypatch) -> None:
    """Refuse every batch, as during constant leader changes."""

    async def refuse(self, *_arguments):
        raise NoLeader("there is no leader")

    monkeypatch.setattr(Handoff, "_send", refuse)


def remove(cluster: SimCluster, name: str, *, force: bool = False):
    leader = cluster.leader()
    assert leader is not None
    return cluster.run(cluster.call(leader, lambda node: node.remove_member(name, force=force, timeout_s=5.0)))


def member_names(cluster: SimCluster) -> tuple[str, ...]:
    leader = cluster.leader()
    assert leader is not None
    return running(cluster, leader).engine.configuration.names


def test_member_hands_off_its_writes_before_removal(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    receipts = [write_one(cluster, away, b"k%d" % number, b"v") for number in range(20)]

    _, lost = remove(cluster, away)
    assert lost == 0
    assert away not in member_names(cluster)

    statuses = [receipt(cluster, leader, each) for each in receipts]
    assert [each.state for each in statuses] == ["committed"] * 20
    assert value(cluster, leader, b"k19") == b"v"


def test_failed_handoff_refuses_removal_and_member_resumes(cluster, monkeypatch) -> None:
    leader, away, _ = leader_and_followers(cluster)
    refuse_handoff(monkeypatch)
    receipts = [write_one(cluster, away, b"k%d" % number, b"v") for number in range(3)]

    with pytest.raises(MembershipRefused, match="holds 3 acknowledged writes") as refused:
        remove(cluster, away)
    assert (refused.value.status, refused.value.outcome) == (409, "not_applied")
    assert away in member_names(cluster)

    with pytest.raises(NotAVoter) as retired:
        write_one(cluster, away, b"k", b"v")
    assert (retired.value.status, retired.value.outcome) == (503, "not_applied")

    monkeypatch.undo()
    cluster.run_for(RETIREMENT_TIMEOUT_S + 1.0)
    assert [states(cluster, each) for each in receipts] == [["committed"] * 3] * 3
    assert receipt(cluster, leader, write_one(cluster, away, b"k", b"v")).state in ("pending", "committed")


def test_forced_removal_reports_lost_writes(cluster, monkeypatch) -> None:
    leader, away, _ = leader_and_followers(cluster)
    refuse_handoff(monkeypatch)
    receipts = [write_one(cluster, away, b"k%d" % number, b"v") for number in range(3)]

    _, lost = remove(cluster, away, force=True)
    assert lost == 3
    assert away not in member_names(cluster)

    status = receipt(cluster, leader, receipts[0])
    assert (status.state, status.reason) == ("unknown", "lost")


def test_unreachable_member_needs_force_and_its_loss_is_unknown(cluster) -> None:
    _, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    write_one(cluster, away, b"k", b"v")

    with pytest.raises(MembershipRefused, match="is unreachable and may hold"):
        remove(cluster, away)
    assert away in member_names(cluster)

    _, lost = remove(cluster, away, force=True)
    assert lost is None
    assert away not in member_names(cluster)


@pytest.mark.parametrize("restarted", long_except([False, True], default=[True]))
def test_removed_node_refuses_writes_at_level_one(cluster, restarted) -> None:
    _, away, _ = leader_and_followers(cluster)
    remove(cluster, away)
    if restarted:
        cluster.kill(away)
        cluster.start(away)
        cluster.run_for(0.5)

    for _ in range(8):
        with pytest.raises(KvError) as refused:
            write_one(cluster, away, b"k", b"v")
        assert (refused.value.status, refused.value.outcome) == (503, "not_applied")
        cluster.run_for(5.0)

    assert write(cluster, others(away)[0], b"k", b"v", ALL).acked == 2


def test_a_leader_that_is_removed_hands_over_its_writes_too(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    receipts = [write_one(cluster, leader, b"k%d" % number, b"v") for number in range(5)]
    start_write(cluster, near, b"other", b"v")

    _, lost = cluster.run(cluster.call(near, lambda node: node.remove_member(leader, force=False, timeout_s=8.0)))
    assert lost == 0
    assert [receipt(cluster, near, each).state for each in receipts] == ["committed"] * 5

    cluster.run_for(15.0)
    with pytest.raises(NotAVoter):
        write_one(cluster, leader, b"k", b"v")


@pytest.mark.parametrize("crash_at", long_except(range(1, 13), default=range(1, 13, 3)))
def test_renumbered_writes_are_applied_once_after_a_crash_at_any_disk_operation(monkeypatch, crash_at):
    """The cluster remembers only one origin of hints here. The node that it forgets has to renumber its writes."""
    monkeypatch.setitem(settings._DEFAULTS, settings.ORIGINS_MAX, 1)
    with closing(three_nodes()) as cluster:
        leader, forgotten, _ = leader_and_followers(cluster)
        for name in (forgotten, leader):
            write_one(cluster, name, name.encode(), b"v")
            cluster.run_for(0.5)
        assert running(cluster, leader).machine.origins.hint_progress(forgotten) == (0, 0)

        isolate(cluster, forgotten)
        receipts = [write_one(cluster, forgotten, key, b"v") for key in (b"a", b"b", b"c")]
        cluster.crash_in(forgotten, crash_at)
        heal(cluster, seconds=1.0)
        cluster.power_off(forgotten)
        cluster.disks[forgotten].crash_at = None
        cluster.start(forgotten)
        cluster.run_for(3.0)

        assert cluster.converged()
        assert running(cluster, leader).machine.revision == 5
        assert [receipt(cluster, forgotten, each).revision for each in receipts] == [3, 4, 5]


def test_write_that_is_synced_after_its_deadline_is_answered_once_and_takes_effect(cluster):
    _, follower, _ = leader_and_followers(cluster)
    write_one(cluster, follower, b"k", b"early")
    cluster.hang_disk(follower, seconds=1.0)
    answers = []

    class Request(Pending):
        def on_result(self, results, _first, _entry):
            answers.extend(results)

    node = running(cluster, follower)
    loop = cluster.processes[follower].loop
    loop.call_soon(node.submit, Request(), [commands.put(b"k", b"late")], ONE, loop.time() + 0.3)
    cluster.run_for(3.0)

    assert [(type(each), each.outcome) for each in answers] == [(DeadlineExceeded, "unknown")]
    assert values(cluster, b"k") == [b"late"] * 3


def test_handoff_is_retried_after_a_pause_if_it_fails_unexpectedly(cluster, monkeypatch):
    service = running(cluster, "n1").handoff
    attempted_at = []
    send = service._send

    async def fail_once(*arguments):
        attempted_at.append(cluster.time.now)
        if len(attempted_at) == 1:
            raise KeyError("a bug")
        return await send(*arguments)

    monkeypatch.setattr(service, "_send", fail_once)
    write_one(cluster, "n1", b"k", b"v")
    cluster.run_for(1.0)

    assert attempted_at[1] > attempted_at[0]
    assert values(cluster, b"k") == [b"v"] * 3


def test_learner_refuses_writes_at_level_one_until_it_is_promoted(monkeypatch):
    monkeypatch.setattr(membership, "PROMOTION_LAG_ENTRIES_MAX", -1)  # no learner counts as caught up
    with closing(SimCluster(NODES, seed=1, spares=("n4",))) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        cluster.run(cluster.call(cluster.leader(), lambda node: node.membership.add("n4", "n4:8481", timeout_s=2.0)))
        cluster.start("n4")
        cluster.run_for(2.0)

        with pytest.raises(NotAVoter, match="is not a voter"):
            write_one(cluster, "n4", b"k", b"v")

        monkeypatch.undo()
        cluster.run_for(2.0)
        assert write_one(cluster, "n4", b"k", b"v")


def test_write_that_finds_no_room_at_its_sync_is_refused_with_its_level(cluster, monkeypatch):
    def fail(*_arguments, **_options):
        raise StorageFull("the disk is full")

    monkeypatch.setattr(running(cluster, "n1")._hints._journal, "sync_in_background", fail)

    with pytest.raises(StorageFull) as refused:
        write_one(cluster, "n1", b"k", b"v")
    assert (refused.value.outcome, refused.value.level) == ("not_applied", ONE)
