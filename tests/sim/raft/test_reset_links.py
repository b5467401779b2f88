"""A reset of connections between members fails no request. A majority that is really gone is still reported at once."""

from contextlib import closing
from itertools import product

import pytest

from kvstore.errors import MembersUnreachable, NoQuorum, PreconditionFailed
from tests.support.long_cases import long_after, long_except
from tests.support.store.linked_cluster import LinkedCluster
from tests.support.store.sim_levels import ALL, ONE, QUORUM, run_until, start_write


def reset_links(cluster, *names):
    for name, peer in product(names, cluster.voters):
        cluster.network.reset(name, peer)


@pytest.mark.parametrize(
    ("size", "down", "round_trip_s", "whose"),
    long_except(
        product([3, 5], [0, 1], [0.002, 0.02, 0.05, 0.1], ["follower", "leader", "all"]),
        default=[(3, 0, 0.1, "follower"), (3, 1, 0.1, "follower"), (5, 0, 0.02, "leader")],
    ),
)
def test_reset_fails_no_request_and_causes_no_election(size, down, round_trip_s, whose):
    with closing(LinkedCluster(size, round_trip_s=round_trip_s)) as cluster:
        leader, follower, *_ = cluster.voters
        cluster.run_for(3.0)
        if down:
            cluster.kill(cluster.voters[-1])
            cluster.run_for(0.5)

        affected = {"follower": [follower], "leader": [leader], "all": cluster.voters}[whose]
        levels = [ONE, QUORUM] if down else [ONE, QUORUM, ALL]
        kinds = list(product([leader, follower], ["put", "get"], levels))
        requests = []
        for step in range(12):
            if step == 4:
                reset_links(cluster, *affected)
            requests += [(kind, cluster.tasks.start(cluster.try_request(*kind, timeout_s=5.0))) for kind in kinds]
            cluster.run_for(max(0.7 * round_trip_s, 0.01))
            assert cluster.node(follower).ready() is None

        failures = {(*kind, error.outcome) for kind, request in requests if (error := cluster.run(request))}
        assert not failures
        assert cluster.elections == 0


@pytest.fixture
def cluster():
    with closing(LinkedCluster(size=3)) as cluster:
        yield cluster


def timed_error(cluster, name, verb, level):
    began_s = cluster.time.now
    error = cluster.run(cluster.try_request(name, verb, level, timeout_s=5.0))
    return type(error), cluster.time.now - began_s


def test_killed_majority_is_reported_at_once(cluster):
    leader, follower, survivor = cluster.voters
    cluster.kill(leader)
    cluster.kill(follower)

    error_type, took_s = timed_error(cluster, survivor, "get", QUORUM)
    assert error_type is NoQuorum
    assert took_s < 0.15


def test_killed_voter_is_reported_at_once_at_level_all(cluster):
    cluster.kill(cluster.voters[1])
    error_type, took_s = timed_error(cluster, cluster.voters[0], "put", ALL)
    assert error_type is MembersUnreachable
    assert took_s < 0.1


def test_comparison_of_replicas_does_not_wait_for_a_killed_voter(cluster):
    cluster.kill(cluster.voters[1])
    comparison = cluster.call(
        cluster.voters[0], lambda node: node.reads._all_reads.compare_key(b"k", node._context.deadline_in(5.0))
    )
    cluster.run_for(0.1)
    assert comparison.exception().missing == (cluster.voters[1],)


def test_majority_is_lost_after_an_election_timeout_if_the_redials_hang(cluster):
    *others, follower = cluster.voters
    reset_links(cluster, follower)  # the time starts again with the second reset
    cluster.run_for(0.2)

    reset_links(cluster, follower)
    cluster.cut(follower, *others)
    error_type, took_s = timed_error(cluster, follower, "get", QUORUM)
    assert error_type is NoQuorum
    assert took_s == pytest.approx(cluster.settings.election_s_max, abs=0.02)


def test_silent_majority_is_reported_before_its_connections_end(cluster):
    *others, follower = cluster.voters
    cluster.cut(follower, *others)
    cluster.run_for(2.0)
    assert cluster.node(follower).unreachable() == sorted(others)


def test_follower_that_cannot_dial_a_live_leader_does_not_campaign(cluster):
    leader, follower, _ = cluster.voters
    reset_links(cluster, follower)
    cluster.run_for(1.0)

    counts = cluster.node(follower).trace.counts
    pre_votes = counts["pre_vote"]
    cluster.network.block_dialing(follower, leader)
    cluster.run_for(4.0)
    assert counts["pre_vote"] == pre_votes


def test_silent_voter_stays_unreachable_when_its_connection_ends(cluster):
    leader, follower, _ = cluster.voters
    cluster.cut(leader, follower)
    cluster.run_for(1.0)

    reset_links(cluster, follower)
    cluster.run_for(0.01)
    assert cluster.node(leader).unreachable() == [follower]


def test_voter_is_unreachable_once_a_redial_fails_in_the_handshake(cluster):
    leader, follower, _ = cluster.voters
    cluster.pause(follower)  # its kernel still accepts connections, as a proxy would
    reset_links(cluster, follower)
    cluster.run_for(0.05)
    assert cluster.node(leader).unreachable() == []

    reset_links(cluster, follower)
    cluster.run_for(0.01)
    assert cluster.node(leader).unreachable() == [follower]


def test_transfer_waits_for_the_redial_of_its_target(cluster):
    leader, follower, _ = cluster.voters
    reset_links(cluster, follower)
    cluster.run(cluster.call(leader, lambda node: node.transfer_leader(follower, timeout_s=2.0)))
    assert cluster.leader() == follower


@pytest.mark.parametrize("seed", long_after(2, range(10)))
@pytest.mark.parametrize("restarts", [False, True], ids=["stays down", "restarts"])
def test_followers_give_up_a_killed_leader_before_the_election_timeout(seed, restarts):
    with closing(LinkedCluster(size=3, seed=seed, round_trip_s=0.02)) as cluster:
        leader, *followers = cluster.voters
        killed_s = cluster.time.now
        cluster.kill(leader)
        if restarts:
            cluster.start(leader)

        run_until(cluster, lambda: all(cluster.node(name).engine.leader != leader for name in followers))
        assert cluster.time.now - killed_s < 2 * cluster.settings.heartbeat_s + 0.07  # with a redial and a handshake


@pytest.mark.parametrize("seed", long_after(1, range(10)))
def test_killed_leader_is_replaced_like_a_silent_one_if_the_redials_hang(seed):
    with closing(LinkedCluster(size=3, seed=seed)) as cluster:
        leader, *followers = cluster.voters
        cluster.kill(leader)
        cluster.network.powered_off.add(leader)  # as when its address ends with its container
        puts = [cluster.tasks.start(cluster.try_request(name, "put", QUORUM, timeout_s=5.0)) for name in followers]

        cluster.run_for(cluster.settings.election_s_max + 0.02)
        assert all(cluster.node(name).engine.leader != leader for name in followers)
        assert [cluster.run(put) for put in puts] == [None, None]


def test_writes_outlast_a_hanging_redial_with_long_election_timeouts():
    with closing(LinkedCluster(size=3, heartbeat_s=0.2, election_s_min=2.0, election_s_max=3.0)) as cluster:
        leader, follower, _ = cluster.voters
        in_flight = start_write(cluster, follower, b"a", b"v", timeout_s=5.0)
        cluster.run_for(0.003)

        cluster.kill(leader)
        cluster.network.powered_off.add(leader)
        cluster.run_for(0.005)
        later = start_write(cluster, follower, b"b", b"v", timeout_s=5.0)

        cluster.run_for(3.0)
        assert (in_flight.exception(), later.exception()) == (None, None)


def test_slow_handshakes_after_a_reset_cause_no_election(cluster):
    leader, follower, _ = cluster.voters
    cluster.run_for(4.0)
    put = cluster.tasks.start(cluster.try_request(follower, "put", ALL, timeout_s=5.0))

    reset_links(cluster, leader)
    cluster.pause(leader)  # it computes the TLS handshakes of all its links
    cluster.run_for(0.2)
    cluster.resume(leader)

    assert cluster.run(put) is None
    assert cluster.elections == 0


def test_reset_fails_no_write_at_all_with_a_short_timeout(cluster):
    leader, follower, _ = cluster.voters
    reset_links(cluster, follower)
    assert cluster.run(cluster.try_request(leader, "put", ALL, timeout_s=0.5)) is None


@pytest.mark.parametrize("is_voter_stalled", [False, True], ids=["healthy voter", "stalled voter"])
def test_level_all_is_checked_again_after_a_lost_response(cluster, is_voter_stalled):
    leader, follower, other = cluster.voters
    machine = cluster.node(leader).machine
    put = start_write(cluster, follower, b"k", b"v", ALL, timeout_s=2.0)
    run_until(cluster, lambda: machine.get(b"k") is not None)
    revision = machine.revision

    if is_voter_stalled:
        cluster.hang_disk(other, seconds=60)
    cluster.network.reset(follower, leader)
    cluster.run_for(2.2)

    if is_voter_stalled:
        assert (put.exception().outcome, put.exception().missing) == ("committed", (other,))
    else:
        assert put.result().acked == 3
    assert machine.revision == revision


def test_lost_write_at_all_is_sent_again_without_waiting_for_a_stalled_voter(cluster):
    leader, follower, other = cluster.voters
    cluster.hang_disk(other, seconds=1.0)
    cluster.network.block(follower, leader)
    put = start_write(cluster, follower, b"k", b"v", ALL, timeout_s=5.0)
    cluster.run_for(0.02)

    cluster.network.reset(follower, leader)
    cluster.network.heal(follower, leader)
    cluster.run_for(0.3)
    assert cluster.node(leader).machine.get(b"k") is not None

    cluster.run_for(1.5)
    assert (put.result().acked, put.result().version) == (3, 1)


def test_refused_write_at_all_waits_for_no_voter_after_a_lost_response(cluster):
    leader, follower, other = cluster.voters
    engine = cluster.node(leader).engine
    commit_index = engine.status().commit_index
    put = start_write(cluster, follower, b"k", b"v", ALL, condition=99, timeout_s=5.0)
    run_until(cluster, lambda: engine.status().commit_index > commit_index)

    cluster.hang_disk(other, seconds=60)
    cluster.network.reset(follower, leader)
    cluster.run_for(0.2)
    assert isinstance(put.exception(), PreconditionFailed)


@pytest.mark.parametrize("outcome", ["not_applied", "committed"])
def test_write_at_all_ends_before_its_deadline_if_the_leader_cannot_be_dialed(cluster, outcome):
    leader, follower, _ = cluster.voters
    put = start_write(cluster, follower, b"k", b"v", ALL, timeout_s=30.0)
    if outcome == "committed":
        run_until(cluster, lambda: cluster.node(leader).machine.get(b"k") is not None)

    cluster.network.block_dialing(follower, leader)
    cluster.network.reset(follower, leader)
    cluster.run_for(2.0)
    assert put.exception().outcome == outcome


def test_handshakes_alone_keep_no_leader_in_office(cluster):
    leader, *followers = cluster.voters
    engine = cluster.node(leader).engine
    cluster.cut(leader, *followers)

    for _ in range(7):
        cluster.run_for(0.1)
        engine.peer_connected(engine.peer(followers[0]))
    assert not engine.leads
