"""A node serves, or says that it cannot. A leader that cannot commit makes way for a majority that could."""

import random
from contextlib import closing
from unittest import mock

import pytest

from kvstore import limits
from kvstore.errors import NoLeader, StorageFull, Unavailable
from kvstore.model.streams import FIRST_ID
from kvstore.node.node import Node
from kvstore.testing.cluster import SimCluster
from tests.support.long_cases import long_after
from tests.support.store.sim_levels import (
    NODES,
    ONE,
    isolate,
    leader_and_followers,
    others,
    run_until,
    running,
    start_write,
    value,
    write,
)


def fill_disk(cluster, name):
    cluster.disks[name].fill()
    while not running(cluster, name).engine.full:
        write(cluster, cluster.leader(), b"filler", bytes(1_000))
    cluster.disks[name].fill()  # a snapshot may have made room
    for _ in range(15):
        write(cluster, cluster.leader(), b"filler", bytes(1_000))


def stop_dialing(cluster, name):
    for other in others(name):
        cluster.network.block_dialing(name, other)


def repair(cluster, name):
    cluster.disks[name].capacity_bytes = 1 << 40
    cluster.network.heal_all()
    cluster.network.catch_up(name)


def readiness(cluster, names, seconds, *, writing_at=None):
    """The reasons that each node gives during `seconds`, without repetitions. None stands for ready."""
    seen = {name: [] for name in names}
    for step in range(round(seconds / 0.05)):
        if writing_at is not None and step % 5 == 0:
            start_write(cluster, writing_at, b"load", b"%d" % step, timeout_s=60.0).add_done_callback(ignore)
        cluster.run_for(0.05)
        for name, reasons in seen.items():
            if (reason := running(cluster, name).ready()) not in reasons[-1:]:
                reasons.append(reason)
    return seen


def run_with_writes(cluster, *, seconds, writing_at):
    readiness(cluster, names=(), seconds=seconds, writing_at=writing_at)


def ignore(future):
    future.exception()


def always_ready(names):
    return {name: [None] for name in names}


# -- a stuck follower

# How each fault begins, and a part of the reason that the node then gives.
FAULTS = {
    "full disk": (fill_disk, "is full"),
    "hung disk": (lambda cluster, name: cluster.hang_disk(name, seconds=12.0), "does not respond"),
    "cannot dial": (stop_dialing, "the leader"),
    "cut off": (isolate, "no quorum"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_stuck_follower_admits_it_within_five_seconds_and_recovers(cluster, fault):
    leader, follower, other = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"old")
    cluster.run_for(0.5)
    notices = []
    running(cluster, follower).on_unavailable(notices.append)

    begin_fault, reason = FAULTS[fault]
    begin_fault(cluster, follower)
    write(cluster, leader, b"k", b"new")

    assert readiness(cluster, (leader, other), seconds=4.5) == always_ready((leader, other))
    assert reason in running(cluster, follower).ready()
    assert notices
    assert value(cluster, follower, b"k", ONE) in (b"old", b"new")
    assert None not in readiness(cluster, [follower], seconds=3.0)[follower]

    repair(cluster, follower)
    cluster.run_for(6.0)
    notices.clear()
    assert readiness(cluster, NODES, seconds=1.5) == always_ready(NODES)
    assert (value(cluster, follower, b"k"), notices) == (b"new", [])


def test_busy_follower_tells_its_waiting_clients_that_its_disk_hangs(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    notices = []
    running(cluster, follower).on_unavailable(notices.append)

    for number in range(40):
        if number == 20:
            cluster.hang_disk(follower, seconds=10.0)
        write(cluster, leader, b"k", b"v")
    cluster.run_for(4.0)
    assert "does not respond" in notices[0]


def test_follower_that_falls_ever_further_behind_turns_unavailable_once(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.network.fall_behind(follower)

    first, *later = readiness(cluster, [follower], seconds=14.0, writing_at=leader)[follower]
    assert first is None
    assert later
    assert all("does not keep up" in reason for reason in later)


def test_follower_that_cannot_dial_accepts_writes_at_level_one(cluster):
    _, follower, _ = leader_and_followers(cluster)
    stop_dialing(cluster, follower)
    cluster.run_for(5.0)

    write(cluster, follower, b"k", b"local", ONE)
    assert value(cluster, follower, b"k", ONE) == b"local"


def test_view_of_the_cluster_has_the_reason(cluster):
    leader, follower, other = leader_and_followers(cluster)
    fill_disk(cluster, follower)
    cluster.run_for(5.0)

    members = {member.name: member for member in cluster.run(cluster.call(other, Node.cluster)).members}
    assert [members[name].ready for name in (leader, follower, other)] == [True, False, True]
    assert members[follower].not_ready == running(cluster, follower).ready()


def test_waiting_readers_of_streams_are_sent_away_except_at_level_one(cluster):
    _, follower, _ = leader_and_followers(cluster)
    at_quorum = cluster.call(follower, lambda node: node.wait_for_events({b"s": FIRST_ID}, timeout_s=60.0))
    at_one = cluster.call(follower, lambda node: node.wait_for_events({b"s": FIRST_ID}, level=ONE, timeout_s=60.0))

    stop_dialing(cluster, follower)
    cluster.run_for(5.0)
    assert isinstance(at_quorum.exception(), Unavailable)
    assert not at_one.done()


# -- no false alarm


@pytest.mark.parametrize("fault", [SimCluster.kill, SimCluster.pause, SimCluster.stop], ids=lambda each: each.__name__)
def test_nodes_stay_ready_during_an_election(cluster, fault):
    leader, *followers = leader_and_followers(cluster)
    fault(cluster, leader)
    assert readiness(cluster, followers, seconds=4.0) == always_ready(followers)


@pytest.mark.parametrize("sync_s", [0.3, 2.5])
def test_nodes_stay_ready_on_slow_disks(cluster, sync_s):
    leader = cluster.leader()
    term = running(cluster, "n1").engine.term
    cluster.sync_s.update(dict.fromkeys(NODES, sync_s))

    assert readiness(cluster, NODES, seconds=10.0, writing_at=leader) == always_ready(NODES)
    assert running(cluster, "n1").engine.term == term


def test_one_failed_link_causes_no_election(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    elections = cluster.invariants.elections_total

    cluster.partition([leader], [follower])
    cluster.run_for(3.0)
    assert cluster.invariants.elections_total == elections


def test_long_turn_of_a_follower_does_not_count_against_it(cluster):
    _, follower, _ = leader_and_followers(cluster)
    cluster.pause(follower)
    cluster.run_for(4.0)
    cluster.resume(follower)
    assert readiness(cluster, [follower], seconds=2.0) == always_ready([follower])


def test_nodes_stay_ready_while_all_disks_are_full(cluster):
    for name in NODES:
        cluster.disks[name].fill()
    with pytest.raises(StorageFull):  # noqa: PT012 - the loop ends with the error
        for number in range(1_000):
            write(cluster, cluster.leader(), b"%d" % number, bytes(500))

    assert readiness(cluster, NODES, seconds=6.0) == always_ready(NODES)


def test_healthy_cluster_needs_no_reads_to_know_it(cluster):
    def reads():
        return running(cluster, cluster.leader()).engine.reads_served()

    before = reads()
    cluster.run_for(5.0)
    assert reads() == before


# -- a leader that cannot commit


def cut_link(cluster, leader, follower):
    cluster.partition([leader], [follower])


def lose_replies(cluster, leader, follower):
    cluster.network.block(follower, leader)


def test_follower_whose_disk_is_freed_while_it_has_no_leader_counts_again(cluster):
    leader, near, far = leader_and_followers(cluster)
    capacity_bytes = cluster.disks[far].capacity_bytes
    fill_disk(cluster, far)
    cut_link(cluster, leader, far)
    cluster.run_for(1.5)
    assert running(cluster, far).engine.full

    cluster.disks[far].capacity_bytes = capacity_bytes
    cluster.hang_disk(leader, seconds=20.0)
    start_write(cluster, leader, b"k", b"stuck").add_done_callback(ignore)
    cluster.run_for(5.0)
    assert cluster.leader() == near
    write(cluster, far, b"k", b"new")


@pytest.mark.parametrize("fail_link", [cut_link, lose_replies])
def test_leader_with_a_hung_disk_and_a_failed_link_steps_down(cluster, fail_link):
    leader, near, far = leader_and_followers(cluster)
    cluster.hang_disk(leader, seconds=10.0)
    fail_link(cluster, leader, far)
    start_write(cluster, leader, b"k", b"stuck").add_done_callback(ignore)
    cluster.run_for(4.5)

    node = running(cluster, leader)
    assert node.trace.reasons == {"cannot_commit": 1}
    assert "does not respond" in node.ready()
    write(cluster, far, b"k", b"new")

    elections = cluster.invariants.elections_total
    cluster.run_for(8.0)
    assert (cluster.leader(), cluster.invariants.elections_total) == (near, elections)


def test_leader_with_a_hung_disk_stays_if_no_other_majority_exists(cluster):
    leader, near, far = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"old")
    cluster.run_for(0.1)

    cluster.kill(far)
    cluster.hang_disk(leader, seconds=9.0)
    stuck = start_write(cluster, leader, b"k", b"new", timeout_s=20.0)
    assert readiness(cluster, (leader, near), seconds=8.0) == always_ready((leader, near))
    node = running(cluster, leader)
    assert value(cluster, near, b"k") == b"old"
    assert node.commit_watchdog.stalled_s > 7

    cluster.run(stuck)
    cluster.run_for(0.5)
    assert node.commit_watchdog.stalled_s == 0
    assert (node.trace.counts["commit_stalled"], node.trace.counts["commit_resumed"], node.trace.reasons) == (1, 1, {})


def test_leader_with_a_full_disk_hands_over_and_no_write_fails(cluster):
    leader = cluster.leader()
    cluster.disks[leader].capacity_bytes = 0
    for _ in range(60):
        write(cluster, leader, b"k", bytes(1_000), timeout_s=1.0)

    assert cluster.leader() in others(leader)
    assert running(cluster, cluster.leader()).machine.get(b"k").version == 60


def test_leader_with_a_slow_disk_and_a_failed_link_commits_until_it_hands_over(cluster):
    leader, _, far = leader_and_followers(cluster)
    cluster.sync_s[leader] = 2.0
    cut_link(cluster, leader, far)

    run_with_writes(cluster, seconds=10.0, writing_at=leader)
    trace = running(cluster, leader).trace
    assert (trace.reasons, trace.counts["commit_stalled"]) == ({"handed_over": 1}, 0)


@pytest.fixture
def five_nodes():
    cluster = SimCluster([f"n{number}" for number in range(1, 6)], seed=1)
    cluster.start_all()
    cluster.run_for(1.0)
    yield cluster, cluster.leader(), [name for name in cluster.names if name != cluster.leader()]
    cluster.close()


def test_healthy_leader_makes_way_if_its_majority_includes_a_full_disk(five_nodes):
    cluster, leader, (full, near, *far) = five_nodes
    fill_disk(cluster, full)
    cluster.partition([leader], far)

    start_write(cluster, leader, b"k", b"stuck").add_done_callback(ignore)
    cluster.run_for(5.0)
    assert cluster.leader() == near
    write(cluster, far[0], b"k", b"new")


def test_leader_makes_way_if_its_commits_wait_for_a_follower_that_falls_behind(five_nodes):
    cluster, leader, (far, lagging, hung, _) = five_nodes
    cluster.hang_disk(hung, seconds=30.0)
    cut_link(cluster, leader, far)
    cluster.network.fall_behind(lagging)

    run_with_writes(cluster, seconds=12.0, writing_at=leader)
    write(cluster, far, b"k", b"new", timeout_s=0.5)


@pytest.mark.parametrize("sync_s", long_after(1, [5.5, 1_000.0]), ids=["crawls", "hangs"])
def test_leader_with_overdue_syncs_makes_way_and_is_not_ready(cluster, sync_s):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.sync_s[leader] = sync_s

    seen = readiness(cluster, NODES, seconds=13.0, writing_at=follower)
    assert seen == {**always_ready(NODES), leader: [None, f"the disk of {leader} does not respond within 3 s"]}
    assert cluster.leader() in others(leader)
    assert poll_peers(cluster) == [0, 0, 0]


def test_node_with_only_writes_at_level_one_notices_that_its_disk_hangs(cluster):
    _, follower, _ = leader_and_followers(cluster)
    cluster.run_for(1.0)

    cluster.hang_disk(follower, seconds=10.0)
    start_write(cluster, follower, b"k", b"v", ONE).add_done_callback(ignore)
    cluster.run_for(3.6)
    assert "does not respond" in running(cluster, follower).ready()


@pytest.mark.parametrize("names", [NODES[:1], NODES], ids=len)
def test_cluster_without_a_healthier_majority_keeps_serving_on_overdue_disks(names):
    with closing(SimCluster(names, seed=1)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        leader = cluster.leader()
        elections = cluster.invariants.elections_total

        cluster.sync_s.update(dict.fromkeys(names, 5.5))
        slow_write = start_write(cluster, leader, b"k", b"v", timeout_s=12.0)
        assert readiness(cluster, names, seconds=13.0, writing_at=leader) == always_ready(names)
        assert slow_write.exception() is None
        assert value(cluster, names[-1], b"k", timeout_s=0.2) == b"v"
        assert cluster.invariants.elections_total == elections


def test_nodes_stay_ready_if_all_disks_stall_under_writes_at_level_one(cluster):
    cluster.run_for(1.0)
    for name in NODES:
        cluster.hang_disk(name, seconds=20.0)
        start_write(cluster, name, b"k", b"v", ONE).add_done_callback(ignore)
        cluster.run_for(0.1)

    assert readiness(cluster, NODES, seconds=6.0) == always_ready(NODES)
    assert poll_peers(cluster) == [-2, -2, -2]


def test_followers_with_hung_disks_serve_reads_but_do_not_count_in_the_margin(cluster):
    leader, *followers = leader_and_followers(cluster)
    for name in followers:
        cluster.hang_disk(name, seconds=10.0)

    assert readiness(cluster, NODES, seconds=5.0, writing_at=leader) == always_ready(NODES)
    assert poll_peers(cluster) == [-1, -1, -1]

    cluster.run_for(4.0)
    assert poll_peers(cluster) == [1, 1, 1]


@pytest.mark.parametrize("writing", [True, False], ids=["writing", "idle"])
def test_leader_that_receives_everything_late_makes_way(cluster, writing):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.network.fall_behind(leader)
    run_with_writes(cluster, seconds=5.0, writing_at=follower if writing else None)
    assert running(cluster, leader).trace.reasons == {"cannot_commit": 1}
    write(cluster, follower, b"k", b"new", timeout_s=0.5)


def test_leader_stays_if_all_links_are_equally_slow(cluster):
    leader, _, _ = leader_and_followers(cluster)
    for step in range(1, 21):  # gradually, so that there is never a silence
        cluster.network.extra_s.update({(one, other): 0.02 * step for one in NODES for other in others(one)})
        cluster.run_for(0.1)

    run_with_writes(cluster, seconds=8.0, writing_at=leader)
    assert running(cluster, leader).engine.staleness_s() > 0.5
    assert (cluster.leader(), running(cluster, leader).trace.reasons) == (leader, {})


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("lost_role", ["leader", "follower"])
def test_leader_stays_while_its_majority_receives_a_snapshot(lost_role, seed):
    """Another leader would need the same followers, and would begin their snapshots anew."""
    names = [f"n{number}" for number in range(1, 6)]
    with closing(SimCluster(names, seed=seed)) as cluster:
        cluster.start_all()
        cluster.run_for(3.0)
        leader = cluster.leader()
        writer, follower, *behind = (name for name in names if name != leader)
        for name in behind:
            cluster.kill(name)
        for number in range(40):
            write(cluster, leader, b"%d" % number, random.Random(number).randbytes(30_000))
        cluster.run_for(1.0)

        lost = leader if lost_role == "leader" else follower
        cluster.kill(lost)
        cluster.network.bytes_per_s.update(dict.fromkeys(names, 250_000))  # the manual's minimum for two followers
        for name in behind:
            cluster.start(name)
        cluster.run_for(1.0)
        write(cluster, writer, b"waits", b"v", timeout_s=30.0)
        cluster.run_for(10.0)

        traces = [running(cluster, name).trace for name in names if name != lost]
        assert not any(trace.reasons for trace in traces)
        assert any(trace.counts["commit_stalled"] for trace in traces)
        write(cluster, behind[0], b"k", b"v")


# -- what the members know of each other


def poll_peers(cluster):
    """The quorum margin of each node after one more poll."""
    for name in NODES:
        cluster.processes[name].loop.create_task(running(cluster, name).peer_poll.run_once())
    cluster.run_for(3.1)
    nodes = [running(cluster, name) for name in NODES]
    return [node.peer_poll.quorum_margin(self_is_healthy=node.why_unhealthy() is None) for node in nodes]


@pytest.mark.parametrize("fault", long_after(1, FAULTS))
def test_no_node_counts_a_stuck_follower_in_its_quorum_margin(cluster, fault):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.run_for(0.5)
    assert poll_peers(cluster) == [1, 1, 1]

    running(cluster, follower).on_unavailable(lambda _reason: None)
    begin_fault, _ = FAULTS[fault]
    begin_fault(cluster, follower)
    write(cluster, leader, b"k", b"v")
    cluster.run_for(4.5)
    assert max(poll_peers(cluster)) == 0


def test_distant_members_are_shown_with_their_round_trip_and_not_as_unreachable(cluster):
    _, follower, _ = leader_and_followers(cluster)
    cluster.network.delay_s = (0.175, 0.175)
    for _ in range(3):
        poll_peers(cluster)

    view = cluster.processes[follower].loop.create_task(running(cluster, follower).cluster())
    cluster.run_for(1.0)
    peers = [member for member in view.result().members if member.name != follower]
    assert [(peer.reachable, peer.round_trip_ms) for peer in peers] == [(True, 350)] * 2


def test_member_that_has_received_nothing_saves_no_backup_at_level_one():
    with closing(SimCluster(NODES)) as cluster:
        cluster.start(NODES[0])
        cluster.run_for(1.0)

        node = running(cluster, NODES[0])
        backup = cluster.processes[NODES[0]].loop.create_task(node.backup(level=ONE, timeout_s=1.0))
        cluster.run_for(2.0)
        assert isinstance(backup.exception(), NoLeader)


def test_node_that_is_cut_off_reports_it_early_and_logs_its_recovery(cluster):
    _, follower, _ = leader_and_followers(cluster)
    notices_at_s = []
    began_s = cluster.time.now
    running(cluster, follower).on_unavailable(lambda _reason: notices_at_s.append(cluster.time.now - began_s))

    with mock.patch("kvstore.node.health.health.log") as log:
        isolate(cluster, follower)
        cluster.run_for(4.5)
        repair(cluster, follower)
        run_until(cluster, lambda: running(cluster, follower).ready() is None)

    assert notices_at_s[0] < limits.UNAVAILABLE_AFTER_S
    assert notices_at_s[1] - notices_at_s[0] == pytest.approx(limits.UNAVAILABLE_NOTICE_S, abs=0.3)
    assert [each.args[0] for each in log.method_calls] == ["unavailable", "available"]
