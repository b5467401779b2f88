"""Directed schedules for the guarantees of ONE, QUORUM and ALL, and of clocks (docs/concepts/levels.md)."""

import asyncio
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvstore.errors import DeadlineExceeded, Divergence, KvError, MembersUnreachable, NoQuorum, PreconditionFailed
from kvstore.model.commands import MUST_BE_ABSENT
from kvstore.model.results import Receipt
from kvstore.node.base.alarms import CLOCK_DRIFT, DIVERGENCE
from kvstore.node.hinted.drains import Drains
from kvstore.node.reads.all_reads import ReplicaComparison
from kvstore.state.base.records import metadata, record_of
from kvstore.testing import SimCluster
from kvstore.testing.disk import LOST
from kvstore.transport.messages import SnapshotChunk
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    QUORUM,
    alarms,
    heal,
    isolate,
    leader_and_followers,
    others,
    read,
    receipt,
    run_until,
    running,
    start_write,
    states,
    value,
    values,
    write,
    write_one,
)

# -- QUORUM


def test_level_quorum_is_served_by_two_of_three_nodes_but_not_by_one(cluster) -> None:
    leader, near, far = leader_and_followers(cluster)

    cluster.kill(far)
    written = write(cluster, leader, b"k", b"two alive", QUORUM)
    assert (written.outcome, written.acked) == ("committed", 2)
    assert value(cluster, near, b"k", QUORUM) == b"two alive"

    cluster.kill(near)
    cluster.run_for(2.0)  # the leader steps down
    with pytest.raises(NoQuorum) as refused:
        write(cluster, leader, b"k", b"one alive", QUORUM)
    assert refused.value.outcome == "not_applied"
    with pytest.raises(NoQuorum):
        read(cluster, leader, b"k", QUORUM)

    # The node that missed the first write restores the majority, and reads that write.
    cluster.start(far)
    cluster.run_for(2.0)
    assert value(cluster, far, b"k", QUORUM) == b"two alive"


def test_write_that_the_next_leader_commits_reports_a_majority(cluster) -> None:
    leader, near, far = leader_and_followers(cluster)
    for follower in (near, far):
        cluster.network.block(follower, leader)
    writing = start_write(cluster, leader, b"k", b"v", timeout_s=10.0)
    cluster.run_for(0.05)  # the followers store it, but the leader does not learn that

    isolate(cluster, leader)
    run_until(cluster, lambda: cluster.leader() in (near, far))
    heal(cluster)

    written = cluster.run(writing)
    assert (written.outcome, written.required, written.acked) == ("committed", 2, 2)


# -- ONE against the rest


@pytest.mark.parametrize("away_leads", [False, True], ids=["at a follower", "at the leader"])
def test_late_level_one_write_is_superseded_as_its_receipt_shows(cluster, away_leads) -> None:
    leader, near, _ = leader_and_followers(cluster)
    away = leader if away_leads else near
    write(cluster, leader, b"color", b"green", ALL)

    isolate(cluster, away)
    late = write_one(cluster, away, b"color", b"red")
    assert value(cluster, away, b"color", ONE) == b"red", "its own node shows it meanwhile"
    assert receipt(cluster, away, late).state == "pending"
    for name in others(away):
        with pytest.raises(MembersUnreachable):
            receipt(cluster, name, late)  # an unreachable node's write is not reported as lost

    cluster.run_for(3.0)
    blue = write(cluster, others(away)[0], b"color", b"blue")

    heal(cluster)
    assert values(cluster, b"color") == [b"blue"] * 3
    assert read(cluster, away, b"color").record.mod_revision == blue.revision
    superseded = Receipt(late, ONE, "superseded", revision=None, reason=None)
    assert [receipt(cluster, name, late) for name in NODES] == [superseded] * 3
    assert cluster.converged()


def test_later_level_one_write_wins_over_an_unseen_write(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    isolate(cluster, away)
    write(cluster, leader, b"color", b"blue")
    cluster.run_for(3.0)

    red = write_one(cluster, away, b"color", b"red")
    heal(cluster)

    assert values(cluster, b"color") == [b"red"] * 3
    assert states(cluster, red) == ["committed"] * 3


def test_key_deleted_across_a_partition_is_not_resurrected(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    write(cluster, leader, b"color", b"green", ALL)

    isolate(cluster, away)
    late = write_one(cluster, away, b"color", b"red")
    cluster.run_for(3.0)
    deleted = write(cluster, leader, b"color", None)

    heal(cluster)
    assert values(cluster, b"color", QUORUM) == [None] * 3
    assert values(cluster, b"color", ONE) == [None] * 3
    assert states(cluster, late) == ["superseded"] * 3
    assert running(cluster, leader).machine.revision == deleted.revision


def test_late_level_one_delete_does_not_remove_a_newer_write(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    write(cluster, leader, b"color", b"green", ALL)

    isolate(cluster, away)
    late = write_one(cluster, away, b"color", None)
    absent = write_one(cluster, away, b"never there", None)
    assert value(cluster, away, b"color", ONE) is None

    cluster.run_for(3.0)
    write(cluster, leader, b"color", b"blue")

    heal(cluster)
    assert values(cluster, b"color") == [b"blue"] * 3
    assert states(cluster, late) == ["superseded"] * 3
    assert states(cluster, absent) == ["committed"] * 3, "it left a tombstone"


@pytest.mark.parametrize("power_goes", [False, True], ids=["stays up", "loses power"])
def test_level_one_write_on_sole_survivor_commits_when_others_return(cluster, power_goes) -> None:
    leader, alone, far = leader_and_followers(cluster)
    cluster.power_off(leader)
    cluster.kill(far)
    cluster.run_for(3.0)

    receipts = [write_one(cluster, alone, b"k%d" % number, b"v%d" % number) for number in range(5)]
    with pytest.raises(KvError) as refused:
        write(cluster, alone, b"k", b"v")
    assert (refused.value.status, refused.value.outcome) == (503, "not_applied")

    if power_goes:
        cluster.power_off(alone, LOST)
        cluster.start(alone)
        cluster.run_for(0.5)
    assert [receipt(cluster, alone, each).state for each in receipts] == ["pending"] * 5

    cluster.start_all()
    cluster.run_for(3.0)
    assert [states(cluster, each) for each in receipts] == [["committed"] * 3] * 5
    revisions = [receipt(cluster, far, each).revision for each in receipts]
    assert revisions == [1, 2, 3, 4, 5], "in their order, each once"
    for number in range(5):
        assert values(cluster, b"k%d" % number, QUORUM) == [b"v%d" % number] * 3


# -- ALL


def stale_reads_after_all_write(cluster: SimCluster, rounds: int = 20) -> list[tuple[bytes | None, bytes]]:
    """Return the (shown, expected) pairs of the reads at level ONE that missed the preceding write at level ALL.

    Before that write, each follower acknowledges a write at level ONE, stamped by a clock that is ahead.
    """
    mismatches = []
    leader, near, far = leader_and_followers(cluster)
    cluster.processes[near].clock.jump_ms += 400
    cluster.processes[far].clock.jump_ms += 700  # its write is the later one, and so the likelier to be overtaken

    for number in range(rounds):
        key = b"k%d" % number
        expected = b"all %d" % number
        for name in (near, far):
            write_one(cluster, name, key, b"one %d" % number)
        write(cluster, (leader, near, far)[number % 3], key, expected, ALL)
        mismatches += [(shown, expected) for shown in values(cluster, key) if shown != expected]
    return mismatches


def test_level_all_write_hides_older_pending_writes_on_every_node(cluster) -> None:
    assert stale_reads_after_all_write(cluster) == []


def test_mutant_that_skips_hint_drain_shows_an_older_pending_write(cluster) -> None:
    with MUTANTS["no-drain"]():
        assert stale_reads_after_all_write(cluster) != []


def all_reads_missing_one_write(cluster: SimCluster) -> list[int]:
    """The rounds in which a read at level ALL missed a write at level ONE that another node had acknowledged."""
    missed = []
    for number in range(24):
        writer = NODES[number % 3]
        distance = 1 + number // 3 % 2  # so that each writer meets both readers
        reader = NODES[(number + distance) % 3]
        write_one(cluster, writer, b"k", b"%d" % number)
        if value(cluster, reader, b"k", ALL) != b"%d" % number:
            missed.append(number)
    return missed


def test_level_all_read_sees_level_one_write_of_another_node(cluster) -> None:
    assert all_reads_missing_one_write(cluster) == []


def test_mutant_that_skips_hint_drain_misses_level_one_writes(cluster) -> None:
    with MUTANTS["no-drain"]():
        assert all_reads_missing_one_write(cluster) != []


def test_level_all_is_refused_while_a_voter_is_unreachable(cluster) -> None:
    leader, near, away = leader_and_followers(cluster)
    isolate(cluster, away)
    cluster.run_for(2.0)

    for name in (leader, near):
        with pytest.raises(MembersUnreachable) as refused:
            write(cluster, name, b"k", b"v", ALL)
        assert (refused.value.outcome, refused.value.missing) == ("not_applied", (away,))

        with pytest.raises(MembersUnreachable) as unread:
            read(cluster, name, b"k", ALL)
        assert (unread.value.outcome, unread.value.missing) == (None, (away,))

    heal(cluster)
    assert running(cluster, leader).machine.revision == 0


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_refusal_without_a_majority_says_how_many_voters_its_level_needs(cluster, fault) -> None:
    survivor, *lost = leader_and_followers(cluster)
    for name in lost:
        getattr(cluster, fault)(name)
    cluster.run_for(5.0)
    started_s = cluster.time.now

    for request in (partial(write, cluster, survivor, b"k", b"v"), partial(read, cluster, survivor, b"k")):
        with pytest.raises(NoQuorum, match="2 are needed") as at_quorum:
            request(QUORUM)
        with pytest.raises(KvError, match=f"^level all needs every voter; unreachable from {survivor}: ") as at_all:
            request(ALL)
        assert (at_quorum.value.required, at_all.value.required) == (2, 3)
        assert at_all.value.missing == tuple(sorted(lost))
    assert cluster.time.now - started_s < 0.1


def test_read_at_level_all_that_loses_its_majority_requires_every_voter(cluster) -> None:
    leader, survivor, other = leader_and_followers(cluster)

    async def lose_majority_after_the_drain(*_, **__):
        cluster.kill(leader)
        cluster.kill(other)
        await asyncio.sleep(2.0)
        return NODES

    with (
        mock.patch.object(ReplicaComparison, "survey", mock.AsyncMock(return_value=None)),
        mock.patch.object(Drains, "drain_all_voters", lose_majority_after_the_drain),
        pytest.raises(NoQuorum, match="level all needs every voter") as refused,
    ):
        read(cluster, survivor, b"k", ALL)
    assert (refused.value.required, refused.value.outcome) == (3, None)


def test_voter_lost_during_level_all_write_is_named_in_a_504_committed_error(cluster) -> None:
    leader, _, away = leader_and_followers(cluster)
    pending = start_write(cluster, leader, b"k", b"v", ALL, timeout_s=1.0)

    # Run until the leader has appended the write, and `away` has not.
    deadline_s = cluster.time.now + 1.0
    while running(cluster, leader).engine.status().last_index == running(cluster, away).engine.status().last_index:
        cluster.run_for(0.0002)
        assert cluster.time.now < deadline_s

    cluster.pause(away)
    with pytest.raises(DeadlineExceeded) as raised:
        cluster.run(pending)
    assert (raised.value.outcome, raised.value.missing) == ("committed", (away,))

    cluster.resume(away)
    cluster.run_for(3.0)
    assert values(cluster, b"k") == [b"v"] * 3


def corrupt_record(cluster: SimCluster, name: str, key: bytes, altered: bytes) -> None:
    """Corrupt one record in the memory of `name`, as a bit flip would."""
    records = running(cluster, name).machine.contents.records
    raw = records.get(key)
    assert raw is not None
    records.put(key, (altered, *record_of(raw)[1:], metadata(raw)[-1]))


@pytest.mark.parametrize("place", range(3), ids=["leader", "first follower", "second follower"])
def test_level_all_read_finds_corrupt_replica_and_raises_alarm_everywhere(cluster, place) -> None:
    write(cluster, "n1", b"k", b"right", ALL)
    write(cluster, "n1", b"other", b"right", ALL)
    corrupted = leader_and_followers(cluster)[place]
    corrupt_record(cluster, corrupted, b"k", b"wrong")

    assert [value(cluster, name, b"other", ALL) for name in NODES] == [b"right"] * 3
    assert [alarms(cluster, name) for name in NODES] == [set()] * 3

    for name in NODES:
        with pytest.raises(Divergence) as raised:
            read(cluster, name, b"k", ALL)
        assert (raised.value.status, raised.value.exit_code, raised.value.outcome) == (500, 8, None)
        assert corrupted in raised.value.detail
    for name in NODES:
        assert {code for code, _ in alarms(cluster, name)} == {DIVERGENCE}

    # A write repairs the record.
    write(cluster, "n2", b"k", b"right again", ALL)
    assert [value(cluster, name, b"k", ALL) for name in NODES] == [b"right again"] * 3


# -- clocks


@pytest.mark.parametrize("jump_ms", [5_000, -5_000])
def test_leader_with_wrong_clock_hands_over_and_raises_alarm(cluster, jump_ms) -> None:
    skewed = cluster.leader()
    elections = cluster.invariants.elections_total

    cluster.processes[skewed].clock.jump_ms = jump_ms
    cluster.run_for(4.0)
    assert cluster.leader() != skewed
    assert cluster.invariants.elections_total == elections + 1
    assert [alarms(cluster, name) for name in NODES] == [{(CLOCK_DRIFT, skewed)}] * 3
    write(cluster, skewed, b"k", b"v", ALL)

    cluster.processes[skewed].clock.jump_ms = 0
    cluster.run_for(4.0)
    assert [alarms(cluster, name) for name in NODES] == [set()] * 3


def test_follower_with_wrong_clock_raises_alarm_without_election(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    elections = cluster.invariants.elections_total

    cluster.processes[near].clock.jump_ms = 5_000
    cluster.run_for(4.0)
    assert [alarms(cluster, name) for name in NODES] == [{(CLOCK_DRIFT, near)}] * 3
    assert (cluster.leader(), cluster.invariants.elections_total) == (leader, elections)

    # The next leader measures the drift itself, and the old leader's alarm does not persist.
    cluster.run(cluster.call(leader, lambda node: node.transfer_leader(others(leader, near)[0], timeout_s=2.0)))
    cluster.run_for(2.0)
    assert [alarms(cluster, name) for name in NODES] == [{(CLOCK_DRIFT, near)}] * 3

    cluster.processes[near].clock.jump_ms = 0
    cluster.run_for(4.0)
    assert [alarms(cluster, name) for name in NODES] == [set()] * 3


def test_write_stamped_by_a_leader_with_a_fast_clock_can_be_overwritten(cluster) -> None:
    ahead = cluster.leader()
    write(cluster, ahead, b"k", b"before")
    cluster.processes[ahead].clock.jump_ms = 5_000
    write(cluster, ahead, b"k", b"from the future")
    cluster.run_for(4.0)

    write(cluster, ahead, b"k", b"quorum")
    assert value(cluster, ahead, b"k") == b"quorum"

    for name in NODES:
        receipt_id = write_one(cluster, name, b"k", b"one at %s" % name.encode())
        cluster.run_for(1.0)
        assert states(cluster, receipt_id) == ["committed"] * 3, "its node had applied what it overwrites"
        assert values(cluster, b"k") == [b"one at %s" % name.encode()] * 3


# -- staleness


class CountingWriter:
    """Writes increasing numbers to one key, and records when each was acknowledged."""

    def __init__(self, cluster: SimCluster, name: str) -> None:
        self._cluster = cluster
        self._name = name
        self._acknowledged: list[tuple[float, int]] = []
        self._task = cluster.loop.create_task(self._run())

    async def _run(self) -> None:
        number = 0
        while True:
            number += 1
            try:
                await start_write(self._cluster, self._name, b"n", b"%d" % number)
            except KvError:
                continue
            self._acknowledged.append((self._cluster.time.now, number))
            await asyncio.sleep(0.02)

    def last_acknowledged_by(self, at_s: float) -> int:
        """The last number that was acknowledged by then."""
        return max((number for when, number in self._acknowledged if when <= at_s), default=0)

    def stop(self) -> None:
        self._task.cancel()


def bounded_reads(
    cluster: SimCluster, counting_writer: CountingWriter, name: str, staleness_s: float, times: int = 30
) -> tuple[int, int]:
    """Return how many bounded reads at `name` were answered, and how many of those exceeded the bound."""
    answered = 0
    stale = 0
    for _ in range(times):
        began_s = cluster.time.now
        try:
            shown = value(cluster, name, b"n", ONE, max_staleness_s=staleness_s, timeout_s=0.2)
        except DeadlineExceeded:
            cluster.run_for(0.05)
            continue

        answered += 1
        stale += int(shown or b"0") < counting_writer.last_acknowledged_by(began_s - staleness_s)
        cluster.run_for(0.05)
    return answered, stale


@pytest.fixture
def counting_writer(cluster):
    writer = CountingWriter(cluster, cluster.leader())
    yield writer
    writer.stop()


def test_bounded_staleness_read_is_immediate_on_a_healthy_link(cluster, counting_writer) -> None:
    cluster.run_for(1.0)
    for name in NODES:
        assert bounded_reads(cluster, counting_writer, name, staleness_s=0.3) == (30, 0)


@pytest.mark.parametrize("staleness_s", [0.0, 0.01])
def test_bound_below_the_heartbeat_interval_counts_from_the_arrival(cluster, counting_writer, staleness_s) -> None:
    cluster.run_for(0.2)
    for name in NODES:
        assert bounded_reads(cluster, counting_writer, name, staleness_s, times=5) == (5, 0)


def test_bounded_staleness_read_waits_for_a_majority_to_return(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    isolate(cluster, near)
    write(cluster, leader, b"k", b"new")
    cluster.run_for(2.0)

    waiting = cluster.call(near, lambda node: node.get(b"k", level=ONE, max_staleness_s=0.0, timeout_s=8.0))
    cluster.run_for(2.0)
    cluster.network.heal_all()
    assert cluster.run(waiting).record.value == b"new"


def test_stalled_messages_do_not_count_as_fresh(cluster, counting_writer) -> None:
    leader, near, _ = leader_and_followers(cluster)
    cluster.run_for(1.0)

    for stall_s in (0.1, 0.3, 0.6, 1.0, 2.0):
        cluster.network.block(leader, near)
        cluster.run_for(stall_s)

        began_s = cluster.time.now
        waiting = cluster.call(near, lambda node: node.get(b"n", level=ONE, max_staleness_s=0.15, timeout_s=3.0))
        cluster.run_for(0.05)
        cluster.network.heal(leader, near)

        shown = cluster.run(waiting).record
        assert int(shown.value) >= counting_writer.last_acknowledged_by(began_s - 0.15)
        _, stale = bounded_reads(cluster, counting_writer, near, staleness_s=0.15, times=10)
        assert stale == 0

    cluster.run_for(1.0)
    assert bounded_reads(cluster, counting_writer, near, staleness_s=0.15) == (30, 0)


@pytest.mark.long
@pytest.mark.parametrize("mutant", [None, "delay-is-free"])
def test_staleness_is_at_least_the_message_delay(cluster, counting_writer, mutant) -> None:
    leader, near, _ = leader_and_followers(cluster)
    with nullcontext() if mutant is None else MUTANTS[mutant]():
        cluster.network.extra_s[leader, near] = 1.0
        cluster.run_for(4.0)
        answered, stale = bounded_reads(cluster, counting_writer, near, staleness_s=0.5)
        if mutant is not None:
            assert stale > 0
            return
        assert answered == 0, "it cannot know"

        answered, stale = bounded_reads(cluster, counting_writer, near, staleness_s=1.5)
        assert (answered, stale) == (30, 0)

        cluster.network.extra_s.clear()
        cluster.run_for(2.0)
        assert bounded_reads(cluster, counting_writer, near, staleness_s=0.5) == (30, 0)


@pytest.mark.parametrize("away_leads", [False, True], ids=["at a follower", "at the leader"])
def test_isolated_node_refuses_only_bounded_staleness_reads_with_504(cluster, away_leads) -> None:
    leader, near, _ = leader_and_followers(cluster)
    away = leader if away_leads else near
    write(cluster, leader, b"k", b"old", ALL)
    isolate(cluster, away)
    cluster.run_for(2.0)
    write(cluster, others(away)[0], b"k", b"new")

    with pytest.raises(DeadlineExceeded) as refused:
        read(cluster, away, b"k", ONE, max_staleness_s=1.0, timeout_s=0.5)
    assert (refused.value.status, refused.value.outcome) == (504, None)

    assert value(cluster, away, b"k", ONE) == b"old"
    assert value(cluster, others(away)[0], b"k", ONE, max_staleness_s=1.0) == b"new"

    heal(cluster)
    assert value(cluster, away, b"k", ONE, max_staleness_s=0.5) == b"new"


def test_read_with_min_revision_waits_for_it(cluster) -> None:
    leader, near, _ = leader_and_followers(cluster)
    isolate(cluster, near)
    revision = write(cluster, leader, b"k", b"v").revision

    with pytest.raises(DeadlineExceeded):
        read(cluster, near, b"k", ONE, min_revision=revision, timeout_s=0.3)

    waiting = cluster.call(near, lambda node: node.get(b"k", level=ONE, min_revision=revision, timeout_s=5.0))
    cluster.run_for(0.5)
    assert not waiting.done()

    cluster.network.heal_all()
    assert cluster.run(waiting).record.value == b"v"


# -- retries


def test_retry_is_deduplicated_by_leader_restored_from_snapshot(cluster) -> None:
    leader, away, _ = leader_and_followers(cluster)
    session = cluster.run(cluster.call(leader, lambda node: node.open_session(timeout_s=2.0)))

    def send_writes(name):
        """The same requests each time. A tuple is the token of a request in a session."""
        return [
            write(cluster, name, b"counter", b"1", condition=MUST_BE_ABSENT, idempotency_token=(session, 1, 1)),
            write(cluster, name, b"gone", b"1", idempotency_token=(session, 2, 1)),
            write(cluster, name, b"gone", None, idempotency_token=(session, 3, 1)),
            write(cluster, name, b"keyed", b"1", idempotency_token=b"a key"),
        ]

    first = send_writes(leader)
    first_receipt = write_one(cluster, leader, b"one", b"1", idempotency_token=b"a key of level one")
    cluster.run_for(1.0)

    # `away` misses so many writes that it has to catch up from a snapshot.
    cluster.kill(away)
    for number in range(400):
        write(cluster, leader, b"k%d" % (number % 50), b"v")
    cluster.run_for(1.0)

    sent = chunks_sent(cluster, leader)
    cluster.start(away)
    cluster.run_for(3.0)
    assert sent, "a snapshot was sent"
    assert cluster.converged()

    cluster.run(cluster.call(leader, lambda node: node.transfer_leader(away, timeout_s=2.0)))
    assert cluster.leader() == away

    revision = running(cluster, away).machine.revision
    for name in (away, leader):
        again = send_writes(name)
        assert [answer.revision for answer in again] == [answer.revision for answer in first]
        assert [answer.version for answer in again] == [answer.version for answer in first]

        retry_receipt = write_one(cluster, name, b"one", b"1", idempotency_token=b"a key of level one")
        cluster.run_for(1.0)
        assert receipt(cluster, name, retry_receipt).revision == receipt(cluster, away, first_receipt).revision

    assert running(cluster, away).machine.revision == revision, "nothing was applied again"
    with pytest.raises(PreconditionFailed):
        write(cluster, away, b"counter", b"1", condition=MUST_BE_ABSENT, idempotency_token=(session, 4, 1))


def chunks_sent(cluster: SimCluster, sender: str) -> list[SnapshotChunk]:
    """Collect the snapshot chunks that `sender` sends from now on."""
    transport = cluster.processes[sender].transport
    sent: list[SnapshotChunk] = []
    send = transport.send

    def record_and_send(peer, message):
        if isinstance(message, SnapshotChunk):
            sent.append(message)
        return send(peer, message)

    transport.send = record_and_send
    return sent
