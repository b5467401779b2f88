"""Directed schedules: cases that random search misses, and cases that every test run should cover."""

import asyncio
import errno
import inspect

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvstore import limits
from kvstore.errors import CorruptData, KvError, MembershipRefused, MembersUnreachable, NoLeader, NoQuorum, NotAVoter
from kvstore.model.primitives import Level
from kvstore.node import peer_api
from kvstore.node.base.request_timeouts import Expired
from kvstore.raft import membership, rules
from kvstore.state.machine import MachineLoader
from kvstore.state.snapshots import snapshot
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.cluster import SIM_SETTINGS, silence_logs
from kvstore.transport.messages import NO_MESSAGE, Append, Call, SnapshotChunk, TimeoutNow
from tests.support.long_cases import long_after
from tests.support.store.sim_levels import alarms, leader_and_followers, run_until, write_one

NODES = ("n1", "n2", "n3")


def put(cluster: SimCluster, name: str, key: bytes, level: Level = Level.QUORUM, timeout_s: float = 2.0):
    return cluster.call(name, lambda node: node.put(key, b"value", level=level, condition=None, timeout_s=timeout_s))


def follower(cluster: SimCluster) -> str:
    return next(name for name in NODES if name != cluster.leader())


def isolate(cluster: SimCluster, name: str) -> None:
    cluster.partition([name], [other for other in NODES if other != name])


def isolate_and_rejoin(cluster: SimCluster, times: int) -> tuple[int, int]:
    """Isolate a follower for a minute and heal, `times` times. Return the increase in elections and in the term."""
    elections = cluster.invariants.elections_total
    away = follower(cluster)
    term = cluster.node(away).engine.term
    for _ in range(times):
        isolate(cluster, away)
        cluster.run_for(60.0)
        cluster.network.heal_all()
        cluster.run_for(3.0)
        assert cluster.converged()
    return cluster.invariants.elections_total - elections, cluster.node(away).engine.term - term


@pytest.mark.parametrize("times", [2, pytest.param(100, marks=pytest.mark.long)])
def test_an_isolated_node_returns_without_an_election(cluster, times):
    assert isolate_and_rejoin(cluster, times) == (0, 0)


@pytest.mark.long
def test_without_pre_vote_an_isolated_node_raises_the_term(cluster):
    with MUTANTS["no-pre-vote"]():
        elections, terms = isolate_and_rejoin(cluster, times=1)
    assert elections >= 1
    assert terms >= 10  # an attempt every half a second, until its connections have timed out


def test_minority_refuses_writes_and_majority_accepts_them(cluster):
    old = cluster.leader()
    isolate(cluster, old)
    cluster.run_for(2.0)

    with pytest.raises(KvError) as refused:
        cluster.run(put(cluster, old, b"k"))
    assert refused.value.outcome == "not_applied"

    others = [name for name in NODES if name != old]
    assert cluster.leader() in others
    assert cluster.run(put(cluster, others[0], b"k")).revision == 1


def test_cluster_wide_power_loss_keeps_acknowledged_writes(cluster):
    for number in range(20):
        cluster.run(put(cluster, NODES[number % 3], b"k%d" % number))

    for name in NODES:
        cluster.power_off(name, lambda _states: 0)
    cluster.start_all()
    cluster.run_for(3.0)

    answer = cluster.run(
        cluster.call("n1", lambda node: node.get(b"k19", level=Level.QUORUM, min_revision=None, timeout_s=2.0))
    )
    assert answer.record.mod_revision == 20


def test_restarted_node_does_not_reuse_call_ids(cluster):
    """A node restarts while the leader still serves its request. That response must not match a new call."""
    requester = follower(cluster)
    request = put(cluster, requester, b"from the former process")
    cluster.run_for(0.004)

    cluster.kill(requester)
    cluster.start(requester)
    cluster.run_for(2.0)

    assert request.done()
    next_id = cluster.node(requester)._calls._next_id
    assert next_id > 1 << 32


def test_snapshot_transfer_survives_lost_chunk_replies(cluster, monkeypatch):
    """The chunks arrive, but the follower's replies are lost because its own connection to the leader is down."""
    monkeypatch.setattr(limits, "SNAPSHOT_CHUNK_BYTES", 300)
    monkeypatch.setattr(limits, "SNAPSHOT_CHUNKS_AHEAD_MAX", 2)
    away = follower(cluster)
    leader = cluster.leader()

    cluster.kill(away)
    for number in range(400):
        cluster.run(put(cluster, leader, b"k%d" % (number % 50)))
    cluster.run_for(1.0)
    assert cluster.node(leader).compaction.taken_total > 0

    cluster.start(away)
    for _ in range(200):
        # Only messages from the follower are lost, never those to it.
        cluster.network.reset(away, leader)
        cluster.run_for(0.003)
    cluster.run_for(5.0)

    assert cluster.converged()


@pytest.mark.parametrize(
    "interruption",
    [None, *(pytest.param(each, marks=pytest.mark.long) for each in ("restart", "new leader", "damage"))],
)
def test_a_follower_loads_a_snapshot_in_slices(cluster, monkeypatch, interruption):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 10)
    monkeypatch.setattr("kvstore.node.snapshots.snapshot_receiver.SNAPSHOT_LOAD_SLICE_BYTES", 1)
    away = follower(cluster)
    leader = cluster.leader()

    cluster.kill(away)
    for number in range(400):
        cluster.run(put(cluster, leader, b"k%d" % (number % 50)))
    cluster.run_for(1.0)
    cluster.start(away)

    add = MachineLoader.add
    frames_in_turn = []
    counts = []

    def counted_add(loader, frame):
        if not frames_in_turn:
            asyncio.get_running_loop().call_soon(frames_in_turn.clear)
        frames_in_turn.append(frame)
        counts.append(len(frames_in_turn))
        if len(counts) == 3 and interruption == "damage":
            raise CorruptData("snapshot", 0, "a frame has a wrong checksum", "")
        add(loader, frame)

    monkeypatch.setattr(MachineLoader, "add", counted_add)
    while not counts:
        cluster.run_for(0.001)
    assert len(cluster.node(away).machine) == 0

    if interruption in ("restart", "new leader"):
        restarted = away if interruption == "restart" else leader
        cluster.kill(restarted)
        monkeypatch.setattr(MachineLoader, "add", add)
        cluster.start(restarted)
    cluster.run_for(5.0)

    assert cluster.converged()
    assert len(cluster.node(away).machine) == 50
    assert max(counts) == 1


@pytest.mark.long
def test_snapshot_to_full_follower_is_retried_until_it_has_room(cluster):
    away = follower(cluster)
    leader = cluster.leader()
    cluster.kill(away)
    for number in range(400):
        cluster.run(put(cluster, leader, b"k%d" % (number % 50)))
    cluster.run_for(1.0)
    assert cluster.node(leader).compaction.taken_total > 0

    isolate(cluster, away)
    cluster.start(away)
    cluster.run_for(0.1)
    disk = cluster.disks[away]
    disk.capacity_bytes -= disk.free_bytes("")
    cluster.network.heal_all()
    cluster.run_for(1.0)

    chunks = chunks_sent(cluster, leader)
    cluster.run_for(10.0)
    assert 8 <= len(chunks) <= 12, "about one a second"
    assert cluster.node(away).engine.leader == leader, "the cluster is otherwise unaffected"

    disk.capacity_bytes = 1 << 40
    cluster.run_for(3.0)
    assert cluster.converged()


def chunks_sent(cluster: SimCluster, name: str) -> list[SnapshotChunk]:
    """Collect the snapshot chunks that `name` sends from now on."""
    transport = cluster.processes[name].transport
    sent: list[SnapshotChunk] = []
    send = transport.send

    def note(peer, message):
        if isinstance(message, SnapshotChunk):
            sent.append(message)
        return send(peer, message)

    transport.send = note
    return sent


def test_a_rolling_restart_keeps_every_write(cluster):
    done: list[int] = []

    async def write() -> None:
        for number in range(60):
            name = NODES[number % 3]
            while True:
                try:
                    done.append((await put(cluster, name, b"k%d" % number)).revision)
                    break
                except Exception:
                    name = NODES[(NODES.index(name) + 1) % 3]
                    await asyncio.sleep(0.02)
            await asyncio.sleep(0.05)

    async def restart() -> None:
        for name in NODES:
            await asyncio.sleep(0.5)
            await cluster.stop(name)
            await asyncio.sleep(0.1)
            cluster.start(name)

    cluster.run(asyncio.wait_for(_run_concurrently(cluster, write, restart), 60.0))
    assert len(done) == 60


async def _run_concurrently(cluster, *parts) -> None:
    for task in [cluster.loop.create_task(part()) for part in parts]:
        await task


def members(cluster: SimCluster, name: str):
    return cluster.node(name).engine.configuration


def test_two_requests_to_add_one_member_add_it_once(cluster):
    leader = cluster.leader()
    requests = [
        cluster.call(leader, lambda node: node.membership.add("n4", "n4:8481", timeout_s=2.0)),
        cluster.call(leader, lambda node: node.membership.add("n4", "n4:8481", timeout_s=2.0)),
    ]
    outcomes = cluster.run(asyncio.wait_for(_outcomes(requests), 5.0))

    assert sorted(str(outcome) for outcome in outcomes) == ["None", "n4 is a member already"]
    assert members(cluster, leader).names == ("n1", "n2", "n3", "n4")


def test_transfer_to_concurrently_removed_member_is_aborted(cluster):
    leader = cluster.leader()
    target = follower(cluster)
    isolate(cluster, target)

    transfer = cluster.call(leader, lambda node: node.membership.transfer(target, timeout_s=2.0))
    removal = cluster.call(leader, lambda node: node.membership.remove(target, timeout_s=2.0))
    outcomes = cluster.run(asyncio.wait_for(_outcomes([transfer, removal]), 5.0))

    assert all(outcome is None or isinstance(outcome, KvError) for outcome in outcomes)
    assert cluster.run(put(cluster, cluster.leader(), b"k")).revision == 1


def test_transfer_target_campaigns_despite_a_following_append(cluster):
    """A busy target reads the leader's TimeoutNow together with the Append that was sent after it."""
    leader, target, _ = leader_and_followers(cluster)
    engine = cluster.node(target).engine
    term = engine.term
    last = engine.status().last_index

    def read() -> None:
        engine.peer_message(leader, TimeoutNow(term), more=True)
        engine.peer_message(
            leader, Append(term, NO_MESSAGE, last, term, last, sync_commit=False, reserve=False, entries=[])
        )

    cluster.processes[target].loop.call_soon(read)
    cluster.run_for(0.1)
    assert cluster.leader() == target


def test_last_voter_commits_a_change_only_once_durable(cluster):
    """Two removals; the second makes the leader the only voter. The invariants are checked at every step."""
    leader = cluster.leader()
    for name in [name for name in NODES if name != leader]:
        cluster.run(cluster.call(leader, lambda node, name=name: node.membership.remove(name, timeout_s=2.0)))
    assert members(cluster, leader).voters == (leader,)
    assert cluster.run(put(cluster, leader, b"k")).revision == 1


def transfer_and_remove(cluster: SimCluster, successor: str, name: str, *, force: bool = False):
    """Transfer leadership to `successor`, and request the removal of `name` as soon as it leads.

    Return the pending request.
    """
    cluster.call(cluster.leader(), lambda node: node.membership.transfer(successor, timeout_s=2.0))
    run_until(cluster, lambda: cluster.node(successor).engine.leads)
    return cluster.call(successor, lambda node: node.membership.remove(name, timeout_s=2.0, force=force))


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("removed", ["the old leader", "itself"])
def test_removal_does_not_count_on_a_powered_off_voter(cluster, removed, force):
    """The new leader's connection to the powered-off voter still looks open, and no response is overdue yet."""
    old, successor, dead = leader_and_followers(cluster)
    cluster.power_off(dead)

    removal = transfer_and_remove(cluster, successor, successor if removed == "itself" else old, force=force)
    with pytest.raises(MembershipRefused, match=f"{dead} is unhealthy .it cannot be reached"):
        cluster.run(removal)

    assert members(cluster, successor).voters == NODES
    assert cluster.run(put(cluster, successor, b"k")).revision == 1


def test_new_leader_awaits_first_responses_before_a_removal(cluster):
    old, successor, _ = leader_and_followers(cluster)
    cluster.run(transfer_and_remove(cluster, successor, old))
    assert old not in members(cluster, successor).names


def test_removal_does_not_count_on_a_voter_without_log(monkeypatch):
    """The voter responds, but has no space for log entries.

    It would not vote for the leader after a restart (rule M6).
    """
    silence_logs()
    cluster = SimCluster(NODES, seed=1)
    cluster.start_all()
    run_until(cluster, lambda: any(cluster.node(name) and cluster.node(name).engine.leads for name in NODES))

    leader, other, empty = leader_and_followers(cluster)
    for check in ("fits_current_segment", "has_room", "fits_with_reserve"):
        monkeypatch.setattr(cluster.node(empty).engine._journal, check, lambda *_, **__: False)
    cluster.run_for(1.0)
    assert cluster.node(leader).engine.is_responsive(empty)
    assert not cluster.node(empty).engine.has_log

    with pytest.raises(MembershipRefused, match=f"{empty} is unhealthy"):
        cluster.run(cluster.call(leader, lambda node: node.membership.remove(other, timeout_s=2.0)))
    assert members(cluster, leader).voters == NODES
    cluster.close()


def test_unresponsive_learner_is_not_promoted(monkeypatch):
    silence_logs()
    cluster = SimCluster(NODES, seed=1, spares=("n4",))
    cluster.start_all()
    cluster.run_for(2.0)

    monkeypatch.setattr(membership, "PROMOTION_LAG_ENTRIES_MAX", -1)  # no learner counts as caught up
    leader = cluster.leader()
    cluster.run(cluster.call(leader, lambda node: node.membership.add("n4", "n4:8481", timeout_s=2.0)))
    cluster.start("n4")
    cluster.run_for(2.0)
    assert members(cluster, leader).member("n4").identity, "it has been met"

    cluster.partition(["n4"], NODES)
    cluster.run_for(1.0)
    monkeypatch.undo()
    cluster.run_for(2.0)
    assert "n4" not in members(cluster, leader).voters, "it would be an unreachable voter"

    cluster.network.heal_all()
    cluster.run_for(3.0)
    assert "n4" in members(cluster, leader).voters
    cluster.close()


def test_re_added_member_is_bound_to_its_new_directory(cluster):
    """The host vanishes without closing its connections, so the leader still seems connected to the old process."""
    leader = cluster.leader()
    lost = follower(cluster)
    cluster.wipe(lost)

    removal = cluster.call(leader, lambda node: node.membership.remove(lost, timeout_s=2.0, force=True))
    cluster.run(removal)
    cluster.run(cluster.call(leader, lambda node: node.membership.add(lost, f"{lost}:8481", timeout_s=2.0)))
    assert cluster.node(leader).engine.peer(lost) is not None, "as far as the leader's host knows"
    cluster.run_for(0.3)
    assert members(cluster, leader).member(lost).identity == "", "the new member has not responded"

    cluster.start(lost)
    cluster.run_for(8.0)
    assert members(cluster, leader).member(lost).identity == cluster.processes[lost].transport._registry.hello.identity
    assert lost in members(cluster, leader).voters
    assert cluster.converged()


def test_failed_process_does_not_start_buffered_calls(cluster, monkeypatch):
    """Two messages arrive together. The node's disk fails while it handles the first, and the second is a call."""
    monkeypatch.setattr(limits, "INBOX_MESSAGES_MAX", 1)  # each message is a step at once
    failing = follower(cluster)
    leader = cluster.leader()
    process = cluster.processes[failing]
    engine = cluster.node(failing).engine
    term = engine.term
    index = engine.status().last_index
    cluster.expected_failures.add(failing)
    cluster.disks[failing].failing["sync"] = errno.EIO

    def read() -> None:
        append = Append(
            term,
            seq=10**6,
            prev_index=index,
            prev_term=term,
            commit_index=index,
            sync_commit=False,
            reserve=False,
            entries=[(term, b"\x01")],
            echo=0,
            majority_age_us=0,
        )
        process.node.peer_message(leader, append)
        assert failing not in cluster.processes
        process.node.peer_message(leader, Call(1, "drain", []))

    process.loop.call_soon(read)
    cluster.run_for(0.1)

    begun = [task.get_coro() for task in process.node._calls._tasks]
    assert [inspect.getcoroutinestate(coroutine) for coroutine in begun] == [inspect.CORO_CLOSED]


def restart_empty(cluster: SimCluster, *names: str) -> None:
    """Wipe the disks of all these members, then restart them with their old flags."""
    for name in names:
        cluster.wipe(name)
    cluster.wiped.clear()
    for name in names:
        cluster.start(name)


def test_wiped_majority_does_not_bootstrap_an_empty_cluster(cluster):
    for number in range(10):
        cluster.run(put(cluster, NODES[number % 3], b"k%d" % number, Level.ALL))
    survivor = cluster.leader()
    lost = [name for name in NODES if name != survivor]

    restart_empty(cluster, *lost)
    cluster.run_for(30.0)

    assert cluster.leader() is None
    for name in lost:
        assert survivor in cluster.node(name).engine.waits_for
        with pytest.raises(KvError, match="waits for") as refused:
            cluster.run(put(cluster, name, b"k"))
        assert refused.value.outcome == "not_applied"
    assert len(cluster.node(survivor).machine) == 10


def test_wiped_majority_waits_while_the_survivor_is_down(cluster):
    cluster.run(put(cluster, "n1", b"k", Level.ALL))
    survivor = NODES[0]
    lost = NODES[1:]

    cluster.kill(survivor)
    restart_empty(cluster, *lost)
    cluster.run_for(30.0)

    assert cluster.leader() is None
    assert [cluster.node(name).engine.waits_for for name in lost] == [(survivor,), (survivor,)]


@pytest.mark.parametrize("incomplete", [False, True])
def test_first_election_waits_for_all_members_unless_bootstrap_incomplete(incomplete):
    silence_logs()
    cluster = SimCluster(NODES, seed=1, settings=SIM_SETTINGS._replace(bootstrap_incomplete=incomplete))
    cluster.start("n1")
    cluster.start("n2")
    cluster.run_for(20.0)

    if incomplete:
        assert cluster.run(put(cluster, "n1", b"k")).revision == 1
    else:
        assert cluster.leader() is None
        assert cluster.node("n1").engine.waits_for == ("n3",)
        with pytest.raises(KvError, match="waits for n3"):
            cluster.run(put(cluster, "n1", b"k"))

    cluster.start("n3")
    cluster.run_for(1.0)
    assert cluster.run(put(cluster, "n3", b"l", Level.ALL)).acked == 3

    cluster.kill("n3")
    cluster.kill("n1")
    cluster.start("n3")
    cluster.run_for(2.0)
    assert cluster.run(put(cluster, "n2", b"m")).outcome == "committed", "n3 has a log now, and votes"
    cluster.close()


async def _outcomes(requests):
    return await asyncio.gather(*requests, return_exceptions=True)


class DivergedLogsScenario:
    """Five nodes with diverging logs.

    The old leader has replicated entries to one follower only, whose replies stall. The others elect a new leader and
    commit different entries at those indices.
    """

    def __init__(self) -> None:
        silence_logs()
        cluster = SimCluster(("n1", "n2", "n3", "n4", "n5"), seed=1)
        self.cluster = cluster
        cluster.start_all()
        cluster.run_for(2.0)
        self.old = cluster.leader()
        self.follower, *self.others = [name for name in cluster.names if name != self.old]
        cluster.run(put(cluster, self.old, b"common"))
        cluster.run_for(0.3)
        self.common = cluster.node(self.follower).engine.status().last_index

        cluster.partition([self.old, self.follower], self.others)
        cluster.network.block(self.follower, self.old)
        for number in range(12):
            put(cluster, self.old, b"k%d" % number, timeout_s=0.5)
            cluster.run_for(0.01)
        cluster.run_for(1.5)
        self.stalled = cluster.node(self.follower).engine.status().last_index
        assert self.stalled > self.common

        self.new = cluster.leader()
        assert self.new in self.others
        cluster.run(put(cluster, self.new, b"elsewhere"))

    def follow_the_new_leader(self) -> None:
        for name in self.others:
            for member in (self.old, self.follower):
                self.cluster.network.heal(name, member)
                self.cluster.network.heal(member, name)
        self.cluster.run_for(1.0)
        assert self.cluster.node(self.follower).engine.leader == self.new


@pytest.fixture
def divergence():
    scenario = DivergedLogsScenario()
    yield scenario
    scenario.cluster.close()


def deliver_stale_reply(divergence) -> None:
    """Deliver a reply from an old term, for entries that its sender has since lost, to a leader that was re-elected."""
    cluster = divergence.cluster
    old = divergence.old
    near = next(name for name in divergence.others if name != divergence.new)
    divergence.follow_the_new_leader()
    cluster.run(cluster.call(divergence.new, lambda node: node.membership.transfer(old, timeout_s=1.0)))
    cluster.run_for(0.3)
    assert cluster.leader() == old

    far = [name for name in cluster.names if name not in (old, near)]
    for name in far:
        for source, target in ((old, name), (near, name), (name, near), (name, old)):
            cluster.network.block(source, target)
    for number in range(12):
        put(cluster, old, b"%d" % number, timeout_s=0.5)
        cluster.run_for(0.01)
    assert cluster.node(near).engine.status().last_index >= divergence.stalled

    cluster.network.release_s_max = 0.0
    cluster.network.heal(divergence.follower, old)
    cluster.run_for(0.2)


def test_reply_from_an_old_term_is_ignored(divergence):
    deliver_stale_reply(divergence)


def test_mutant_counting_old_replies_commits_without_a_majority(divergence):
    with MUTANTS["termless-replies"](), pytest.raises(InvariantBroken, match="commit safety"):
        deliver_stale_reply(divergence)


def deliver_early_commit(divergence) -> None:
    """Deliver a heartbeat that matches the logs' common prefix but carries a commit index beyond it."""
    member = divergence.cluster.node(divergence.follower).engine
    leader = divergence.cluster.node(divergence.new).engine
    term = rules.term_at(member._journal.log, divergence.common)
    commit = leader.status().commit_index
    assert commit > divergence.common

    heartbeat = Append(leader.term, 1, divergence.common, term, commit, sync_commit=False, reserve=False, entries=[])
    divergence.cluster.processes[divergence.follower].loop.call_soon(member.peer_message, divergence.new, heartbeat)
    divergence.cluster.run_for(0.01)


def test_follower_does_not_commit_beyond_matched_entries(divergence):
    deliver_early_commit(divergence)


def test_mutant_committing_unmatched_entries_breaks_state_machine_safety(divergence):
    with MUTANTS["commit-beyond-match"](), pytest.raises(InvariantBroken, match="state machine safety"):
        deliver_early_commit(divergence)


def restart(cluster: SimCluster, *names: str) -> None:
    for name in names:
        cluster.kill(name)
    for name in names:
        cluster.start(name)


class LostCommitsScenario:
    """A cluster that has lost committed writes.

    `restored` is restored from a copy that lacks the last writes, and `lagging` was down when they were made. Both
    continue without `up_to_date`, the only node that still has them.
    """

    def __init__(self, cluster: SimCluster, *, writes: int = 5, after: int = 1) -> None:
        self.cluster = cluster
        self.up_to_date = cluster.leader()
        self.restored, self.lagging = [name for name in NODES if name != self.up_to_date]
        cluster.run(put(cluster, self.up_to_date, b"kept", Level.ALL))
        copy = cluster.copy_disk(self.restored)

        cluster.kill(self.lagging)
        for number in range(writes):
            cluster.run(put(cluster, self.up_to_date, b"lost %d" % number))
        cluster.kill(self.restored)
        cluster.kill(self.up_to_date)

        cluster.restore_disk(self.restored, copy)
        cluster.start(self.restored)
        cluster.start(self.lagging)
        cluster.run_for(2.0)
        for number in range(after):
            cluster.run(put(cluster, self.restored, b"new %d" % number))


def get(cluster: SimCluster, name: str, key: bytes, level: Level = Level.QUORUM):
    return cluster.call(name, lambda node: node.get(key, level=level, min_revision=None, timeout_s=2.0))


@pytest.mark.parametrize(("writes", "after"), [(5, 1), (5, 20), (60, 1)])
def test_node_with_lost_commits_reports_divergence_and_refuses_requests(cluster, writes, after):
    divergence = LostCommitsScenario(cluster, writes=writes, after=after)
    cluster.start(divergence.up_to_date)
    cluster.run_for(0.5)

    node = cluster.node(divergence.up_to_date)
    assert "differs at index" in node.ready()
    assert [(alarm.code, alarm.node) for alarm in node.alarms] == [("divergence", divergence.up_to_date)]

    for level in (Level.ONE, Level.QUORUM, Level.ALL):
        with pytest.raises(NotAVoter, match="ask another node"):
            cluster.run(get(cluster, divergence.up_to_date, b"lost 0", level))
        with pytest.raises(NotAVoter, match="ask another node") as refused:
            cluster.run(put(cluster, divergence.up_to_date, b"k", level))
        assert refused.value.outcome == "not_applied"
    with pytest.raises(NotAVoter, match="ask another node"):
        cluster.run(
            cluster.call(
                divergence.up_to_date, lambda node: node.receipt(f"{divergence.up_to_date}.1.1", timeout_s=1.0)
            )
        )

    assert cluster.run(put(cluster, divergence.restored, b"k")).outcome == "committed"
    view = cluster.run(cluster.call(divergence.restored, lambda node: node.cluster()))
    assert {"divergence"} == {alarm["code"] for alarm in view.alarms}
    assert cluster.invariants.lost


def test_node_with_lost_commits_is_excluded_from_replica_comparison(cluster):
    """If that node were compared, an alarm could name a correct member, which an operator would then replace."""
    divergence = LostCommitsScenario(cluster)
    node = cluster.node(divergence.restored)
    cluster.network.block(divergence.restored, divergence.up_to_date)
    cluster.start(divergence.up_to_date)
    cluster.run_for(0.3)

    def blamed_nodes() -> set[str]:
        for name in NODES:
            cluster.run(cluster.call(name, lambda each: each.cluster()))
        return {alarm.node for name in NODES for alarm in cluster.node(name).alarms}

    ahead = cluster.node(divergence.up_to_date)
    assert ahead.engine.leader is None, "it has not heard from the leader"
    while node.machine.applied_index < ahead.machine.applied_index:
        cluster.run(put(cluster, divergence.restored, b"lost 0"))
    assert node.machine.digest != ahead.machine.digest

    for reader in (divergence.lagging, divergence.restored):
        with pytest.raises(MembersUnreachable, match=divergence.up_to_date):
            cluster.run(get(cluster, reader, b"lost 0", Level.ALL))
    assert blamed_nodes() <= {divergence.up_to_date}

    cluster.network.heal(divergence.restored, divergence.up_to_date)
    cluster.run_for(1.5)
    assert "differs at index" in ahead.ready()
    for reader in (divergence.lagging, divergence.restored):
        with pytest.raises(MembersUnreachable, match=divergence.up_to_date):
            cluster.run(get(cluster, reader, b"lost 0", Level.ALL))
    assert blamed_nodes() == {divergence.up_to_date}


def call_peer(cluster: SimCluster, caller: str, peer: str, method, request):
    return cluster.run(
        cluster.call(caller, lambda node: node._calls.call(peer, method, request, node._loop.time() + 1))
    )


def test_diverged_node_tells_its_peers_nothing_about_its_data(cluster):
    receipt = write_one(cluster, cluster.leader(), b"k", b"v")
    divergence = LostCommitsScenario(cluster)
    cluster.start(divergence.up_to_date)
    cluster.run_for(0.5)

    for method, request in (
        (peer_api.DRAIN, peer_api.EMPTY),
        (peer_api.SURVEY, peer_api.SurveyRequest([b"lost 0"])),
        (peer_api.INSPECT, peer_api.InspectRequest(b"lost 0", index=1)),
        (peer_api.RECEIPT, peer_api.ReceiptRequest(receipt, timeout_ms=500)),
    ):
        with pytest.raises(NotAVoter, match="differs at index"):
            call_peer(cluster, divergence.restored, divergence.up_to_date, method, request)


def start_out_of_the_leaders_reach(cluster: SimCluster) -> tuple[str, str]:
    """Start a node that has lost commits and reaches only a follower, which has other data at the same index.

    Return that node and the follower.
    """
    diverged = LostCommitsScenario(cluster).up_to_date
    leader = cluster.leader()
    (healthy,) = set(NODES) - {leader, diverged}
    cluster.partition([leader], [diverged])
    cluster.start(diverged)
    cluster.run_for(0.3)

    theirs = cluster.node(diverged).machine
    while cluster.node(healthy).machine.applied_index < theirs.applied_index:
        cluster.run(put(cluster, leader, b"new"))
        cluster.run_for(0.2)
    assert cluster.node(healthy).machine.applied_index == theirs.applied_index
    assert cluster.node(healthy).machine.digest != theirs.digest
    return diverged, healthy


def test_node_reports_no_key_until_a_leader_has_confirmed_its_log(cluster):
    diverged, healthy = start_out_of_the_leaders_reach(cluster)
    for method, request in (
        (peer_api.SURVEY, peer_api.SurveyRequest([b"lost 0"])),
        (peer_api.INSPECT, peer_api.InspectRequest(b"lost 0", index=1)),
    ):
        with pytest.raises((Expired, NoLeader, NoQuorum)):  # it waits for a leader, or gives up
            call_peer(cluster, healthy, diverged, method, request)


def test_node_blames_no_peer_until_a_leader_has_confirmed_its_log(cluster):
    diverged, healthy = start_out_of_the_leaders_reach(cluster)
    assert ("divergence", healthy) not in alarms(cluster, diverged)


def test_digest_of_a_node_that_reports_its_own_divergence_is_not_compared(cluster):
    diverged, healthy = start_out_of_the_leaders_reach(cluster)
    cluster.network.heal_all()
    run_until(cluster, lambda: cluster.node(diverged).fence.reason is not None)

    assert alarms(cluster, healthy) == {("divergence", diverged)}
    assert not list(cluster.node(healthy).alarms), "it only passes on the alarm of the diverged node"


@pytest.mark.parametrize(("writes", "after"), long_after(1, [(1, 1), (60, 300)]))
def test_node_unable_to_detect_lost_commits_converges(cluster, writes, after):
    divergence = LostCommitsScenario(cluster, writes=writes, after=after)
    cluster.start(divergence.up_to_date)
    cluster.run_for(2.0)
    assert cluster.converged()
    assert cluster.run(get(cluster, divergence.up_to_date, b"lost 0")).record is None
    assert cluster.run(get(cluster, divergence.up_to_date, b"kept")).record is not None


def test_diverged_node_keeps_data_and_refuses_after_restart(cluster):
    divergence = LostCommitsScenario(cluster)
    cluster.start(divergence.up_to_date)
    cluster.run_for(0.5)

    cluster.kill(divergence.restored)
    cluster.kill(divergence.lagging)
    restart(cluster, divergence.up_to_date)
    cluster.run_for(1.0)

    with pytest.raises(KvError) as refused:
        cluster.run(get(cluster, divergence.up_to_date, b"lost 0", Level.ONE))
    assert refused.value.code == "not_a_voter"
    assert cluster.node(divergence.up_to_date).machine.get(b"lost 0") is not None

    cluster.start(divergence.restored)
    cluster.run_for(2.0)
    assert "differs at index" in cluster.node(divergence.up_to_date).ready()


def test_diverged_node_is_replaced_like_a_dead_member(cluster):
    divergence = LostCommitsScenario(cluster)
    cluster.start(divergence.up_to_date)
    cluster.run_for(0.5)

    cluster.run(
        cluster.call(divergence.restored, lambda node: node.membership.remove(divergence.up_to_date, timeout_s=2.0))
    )
    cluster.wipe(divergence.up_to_date)
    cluster.run(
        cluster.call(
            divergence.restored,
            lambda node: node.membership.add(divergence.up_to_date, f"{divergence.up_to_date}:8481", timeout_s=2.0),
        )
    )
    cluster.start(divergence.up_to_date)
    cluster.run_for(8.0)  # until the others know that the connection to its former host is dead

    assert divergence.up_to_date in members(cluster, divergence.restored).voters
    assert cluster.converged()


def test_copy_of_a_node_started_while_the_original_runs_takes_over(cluster):
    leader = cluster.leader()
    original = follower(cluster)
    cluster.run(put(cluster, original, b"before", Level.ONE))

    copy = cluster.start_copy(original)
    cluster.run_for(0.5)

    old = cluster.node(original)
    new = cluster.node(copy)
    assert "runs twice" in old.ready()
    assert new.ready() is None
    with pytest.raises(NotAVoter, match="runs twice"):
        cluster.run(put(cluster, original, b"k", Level.ONE))
    for name in (original, leader):
        assert ("runs_twice", original) in [(alarm.code, alarm.node) for alarm in cluster.node(name).alarms]
    assert members(cluster, leader).member(original).peer == f"{copy}:8481"

    cluster.run(put(cluster, copy, b"k", Level.ONE))
    cluster.run_for(0.5)
    assert cluster.run(get(cluster, leader, b"k")).record is not None, "what it acknowledges is seen by all"

    cluster.kill(copy)
    cluster.run_for(2.0)
    assert old.ready() is None, "the other one is gone"
    assert cluster.run(put(cluster, original, b"l", Level.ALL)).acked == 3
    cluster.run_for(6.0)
    assert not [*old.alarms, *cluster.node(leader).alarms]


def test_one_of_two_node_copies_with_equal_start_counts_wins(cluster):
    original = follower(cluster)
    first = cluster.copy_disk(original)
    copy = cluster.start_copy(original)

    cluster.kill(original)
    cluster.restore_disk(original, first)
    cluster.start(original)
    cluster.run_for(2.0)

    reasons = [cluster.node(name).ready() for name in (original, copy)]
    assert sorted(reason is None for reason in reasons) == [False, True]
    assert "runs twice" in next(reason for reason in reasons if reason)


def test_member_moved_to_a_new_address_is_found(cluster):
    """Each member's directory in turn moves to another host."""
    moved = []
    for name in NODES:
        cluster.run(put(cluster, name, b"from " + name.encode(), Level.ALL))
        disk = cluster.copy_disk(name)
        cluster.kill(name)
        moved.append(cluster.start_on(f"{name}-new", name, disk))
        cluster.run_for(1.0)

        present = [*moved, *NODES[len(moved) :]]
        assert cluster.converged(present)
        assert cluster.run(put(cluster, moved[-1], b"k", Level.ALL)).acked == 3

    cluster.run_for(0.5)
    found = [member.peer for member in cluster.node(moved[0]).engine.configuration.members]
    assert found == [f"{name}-new:8481" for name in NODES]


def test_joining_before_being_added_gives_an_error_with_the_add_command():
    silence_logs()
    cluster = SimCluster(NODES, seed=1, spares=("n4",))
    cluster.start_all()
    cluster.run_for(1.0)

    cluster.start("n4")
    cluster.run_for(2.0)
    assert "kv member add n4 n4:8481" in cluster.node("n4").ready()

    leader = cluster.leader()
    cluster.run(cluster.call(leader, lambda node: node.membership.add("n4", "n4:8481", timeout_s=2.0)))
    cluster.run_for(1.0)
    assert cluster.node("n4").ready() is None
    cluster.close()


def read_over_slow_link(cluster: SimCluster) -> int:
    """The revision read at a follower with a staleness bound of 0.1 s, while messages to it take 0.25 s."""
    leader = cluster.leader()
    away = follower(cluster)
    cluster.run(put(cluster, leader, b"k", Level.ALL))

    cluster.network.extra_s[leader, away] = 0.25
    cluster.run_for(1.0)
    cluster.run(put(cluster, leader, b"k"))
    cluster.run_for(0.15)

    read = cluster.call(away, lambda node: node.get(b"k", level=Level.ONE, max_staleness_s=0.1, timeout_s=0.05))
    return cluster.run(read).revision


def test_message_delay_counts_as_staleness(cluster):
    with pytest.raises(KvError, match="did not become fresh enough"):
        read_over_slow_link(cluster)


def test_mutant_ignoring_message_delay_misses_a_write(cluster):
    with MUTANTS["delay-is-free"]():
        assert read_over_slow_link(cluster) == 1
