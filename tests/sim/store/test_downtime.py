"""What has expired during a downtime is gone for the first request, and a minority's clocks expire nothing early."""

from contextlib import ExitStack, closing

import pytest

from kvstore import limits
from kvstore.errors import Overloaded, StorageFull
from kvstore.model import commands
from kvstore.model.features import CONFIRMED_DOWNTIME
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED
from kvstore.node.datatypes import keys
from kvstore.state.views.inventory import Position
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.store.old_levels import old_release
from tests.support.store.sim_deadlines import (
    call,
    crash_all,
    first_results,
    is_seen,
    lease_remaining_s,
    put_with_own_lease,
    remaining_s,
    set_keys,
)
from tests.support.store.sim_levels import NODES, leader_and_followers, new_lease, others, run_until, running, write_one

HOUR_MS = 3_600_000
ALONE = ("n1",)
FIVE = (*NODES, "n4", "n5")


@pytest.fixture
def new_cluster():
    silence_logs()
    with ExitStack() as stack:

        def create(names=NODES):
            cluster = stack.enter_context(closing(SimCluster(names, seed=1)))
            cluster.start_all()
            cluster.run_for(2.0)
            return cluster

        yield create


def restart_all(cluster, down_ms, names=None, **clock_errors_ms):
    crash_all(cluster, down_ms, **clock_errors_ms)
    for name in names or cluster.first_names:
        cluster.start(name)


def renew(cluster, lease):
    return first_results(cluster, lambda node: node.keep_alive([lease], timeout_s=3.0), ALONE) != [[0]]


each_kind_of_ttl = pytest.mark.parametrize("put", [set_keys, put_with_own_lease])


# -- expired keys stay expired


@each_kind_of_ttl
@pytest.mark.parametrize(("names", "level"), [(ALONE, Level.QUORUM), (NODES, Level.QUORUM), (NODES, Level.ALL)])
@pytest.mark.parametrize("down_ms", [15_000, 24 * HOUR_MS], ids=["without a clock step", "with one"])
def test_first_read_does_not_see_a_key_that_expired_in_the_downtime(new_cluster, put, names, level, down_ms):
    cluster = new_cluster(names)
    put(cluster, 10_000, b"code")
    put(cluster, 48 * HOUR_MS, b"session")

    restart_all(cluster, down_ms)

    assert (is_seen(cluster, b"code", level=level), is_seen(cluster, b"session")) == (False, True)


@pytest.fixture
def backlog(new_cluster, monkeypatch):
    """A restarted cluster that needs many entries to delete its expired keys, the last of which is `last`."""
    monkeypatch.setattr(limits, "KEYS_EXPIRED_AT_ONCE_MAX", 2)
    cluster = new_cluster()
    set_keys(cluster, 30_000, *(b"%d" % number for number in range(60)))
    set_keys(cluster, 31_000, b"last")
    restart_all(cluster, HOUR_MS)
    return cluster


def run_until_deleting(cluster):
    run_until(cluster, lambda: bool(leader := cluster.leader()) and 0 < len(running(cluster, leader).machine) < 61)


def hand_over(cluster):
    """Change the leader as a graceful stop does. `transfer_leader` would wait until the successor is ready."""
    call(cluster, lambda node: node.hand_over(2.0))


@pytest.mark.parametrize("name", NODES)
def test_first_write_does_not_see_it_either(backlog, name):
    create = commands.put(b"last", b"new", condition=commands.MUST_BE_ABSENT)
    (answer,) = first_results(backlog, lambda node: node.write(create, timeout_s=3.0), [name])
    assert answer.result.status == APPLIED


def test_write_that_times_out_behind_the_deletions_is_never_applied(backlog):
    run_until_deleting(backlog)

    with pytest.raises(Overloaded) as raised:
        call(backlog, lambda node: node.write(commands.put(b"late", b"v"), timeout_s=0.05))

    assert (raised.value.outcome, is_seen(backlog, b"late")) == ("not_applied", False)


def test_next_leader_finishes_the_deletions_before_it_serves(backlog):
    run_until_deleting(backlog)
    leader = backlog.leader()
    backlog.kill(leader)
    assert not is_seen(backlog, b"last", others(leader))


def test_write_that_waits_behind_the_deletions_goes_to_the_next_leader(backlog):
    run_until_deleting(backlog)
    leader = backlog.leader()
    write = backlog.call(leader, lambda node: node.write(commands.put(b"k", b"v"), timeout_s=3.0))
    backlog.run_for(0.02)

    hand_over(backlog)

    assert backlog.run(write).result.status == APPLIED


def test_deposed_leader_stops_waiting_for_the_deletions(backlog):
    run_until_deleting(backlog)
    barrier = running(backlog, backlog.leader())._expiry_barrier
    wait = barrier.closed

    hand_over(backlog)
    backlog.run_for(0.01)

    assert (wait.cancelled(), barrier.closed) == (True, None)


def test_write_at_level_one_replaces_a_key_that_expired_in_the_downtime(backlog):
    run_until_deleting(backlog)
    write_one(backlog, backlog.leader(), b"last", b"new")
    backlog.run_for(2.0)
    assert is_seen(backlog, b"last")


@pytest.mark.parametrize("is_applied", [True, False], ids=["applied by the survivor", "only in its log"])
def test_key_that_expired_while_only_a_minority_was_up_is_gone_for_the_first_write(
    new_cluster, monkeypatch, is_applied
):
    monkeypatch.setattr(limits, "KEYS_EXPIRED_AT_ONCE_MAX", 2)
    cluster = new_cluster()
    leader, survivor, other = leader_and_followers(cluster)
    cluster.kill(other)
    set_keys(cluster, 3_000, *(b"%d" % number for number in range(20)), b"code")
    cluster.run_for(0.5 if is_applied else 0.0)
    cluster.kill(leader)
    cluster.run_for(6.0)
    assert (running(cluster, survivor).machine.get(b"code") is not None) == is_applied

    cluster.start(other)
    create = commands.put(b"code", b"new", condition=commands.MUST_BE_ABSENT)
    (answer,) = first_results(cluster, lambda node: node.write(create, timeout_s=3.0), [survivor])

    assert answer.result.status == APPLIED


def test_slow_disks_at_the_start_are_waited_for(new_cluster):
    cluster = new_cluster()
    set_keys(cluster, 30_000, b"code")
    restart_all(cluster, HOUR_MS)
    run_until(cluster, lambda: cluster.leader() is not None)

    for name in NODES:
        cluster.slow_disk(name, 6.0, delay_s=1.4)

    assert not is_seen(cluster, b"code")


def test_upgrade_by_a_restart_counts_its_downtime():
    silence_logs()
    with closing(SimCluster(ALONE, seed=1)) as cluster:
        with old_release(cluster, CONFIRMED_DOWNTIME - 1):
            set_keys(cluster, 30_000, b"code")

        restart_all(cluster, HOUR_MS)

        assert not is_seen(cluster, b"code")


@each_kind_of_ttl
def test_key_that_outlasts_the_downtime_expires_on_time(new_cluster, put):
    cluster = new_cluster()
    put(cluster, 30_000, b"code")
    due = cluster.time.now + 30
    crash_all(cluster, 0)
    cluster.run_for(22.0)
    cluster.start_all()

    cluster.run_for(due - 0.1 - cluster.time.now)
    assert is_seen(cluster, b"code")
    cluster.run_for(3.1)
    assert not is_seen(cluster, b"code")


# -- the wait is bounded


@pytest.mark.parametrize("names", [ALONE, NODES])
def test_cluster_with_full_disks_serves_reads(new_cluster, names):
    cluster = new_cluster(names)
    set_keys(cluster, 30_000, b"code")
    set_keys(cluster, 2 * HOUR_MS, b"session")
    restart_all(cluster, HOUR_MS)
    run_until(cluster, lambda: all(map(cluster.node, names)))

    for name in names:
        cluster.disks[name].fill()

    assert is_seen(cluster, b"session")


@pytest.mark.parametrize("has_restarted", [False, True], ids=["never down", "soon after a downtime"])
def test_ordinary_failover_has_no_wait(new_cluster, has_restarted):
    cluster = new_cluster()
    set_keys(cluster, 2 * HOUR_MS, b"session")
    if has_restarted:
        restart_all(cluster, HOUR_MS)
    cluster.run_for(5.0)
    leader = cluster.leader()

    cluster.kill(leader)
    while cluster.leader() is None:
        cluster.run_for(0.0001)

    assert running(cluster, cluster.leader())._expiry_barrier.closed is None


def test_idle_cluster_logs_the_offset_once(new_cluster):
    cluster = new_cluster()
    machine = running(cluster, cluster.leader()).machine
    index = machine.applied_index
    cluster.run_for(5.0)
    assert (machine.applied_index, machine.deadlines.confirmed_offset_ms is None) == (index, False)


# -- wrong clocks


@pytest.mark.parametrize("wrong", NODES)
@pytest.mark.parametrize("error_ms", [1_000 * HOUR_MS, -1_000 * HOUR_MS], ids=["ahead", "behind"])
def test_one_wrong_clock_of_three_changes_nothing(new_cluster, wrong, error_ms):
    cluster = new_cluster()
    set_keys(cluster, 30_000, b"code")
    due = set_keys(cluster, 2 * HOUR_MS, b"session") - 3_600

    restart_all(cluster, HOUR_MS, **{wrong: error_ms})

    assert not is_seen(cluster, b"code")
    assert 0 < remaining_s(cluster, b"session") - (due - cluster.time.now) < 3


@each_kind_of_ttl
@pytest.mark.parametrize("right", NODES)
def test_two_wrong_clocks_of_five_that_start_first_expire_nothing_early(new_cluster, monkeypatch, put, right):
    monkeypatch.setattr(limits, "DOWNTIME_CREDIT_DELAY_MS", 2_000)
    cluster = new_cluster(FIVE)
    put(cluster, 30_000, b"code")
    put(cluster, 2 * HOUR_MS, b"session")

    restart_all(cluster, HOUR_MS, NODES, **dict.fromkeys(others(right), 1_000 * HOUR_MS))
    assert is_seen(cluster, b"session", NODES)
    call(cluster, lambda node: node.write(commands.put(b"k", b"v"), timeout_s=2.0))
    assert is_seen(cluster, b"session", NODES)

    cluster.start_all()
    cluster.run_for(4.0)
    assert (is_seen(cluster, b"code"), is_seen(cluster, b"session")) == (False, True)


def test_key_that_was_written_while_the_clocks_disagreed_loses_no_earlier_downtime(new_cluster):
    cluster = new_cluster()
    set_keys(cluster, 30_000, b"code")
    restart_all(cluster, 10 * HOUR_MS, ("n1", "n2"), n1=-10 * HOUR_MS)
    is_seen(cluster, b"code", ("n1", "n2"))
    set_keys(cluster, HOUR_MS, b"session")

    cluster.kill("n1")
    cluster.kill("n2")
    cluster.jump_clock("n1", 10 * HOUR_MS)
    cluster.start_all()

    assert (is_seen(cluster, b"code"), is_seen(cluster, b"session")) == (False, True)


def test_downtime_without_deadlines_is_not_charged_to_later_keys(new_cluster):
    cluster = new_cluster()
    restart_all(cluster, 10 * HOUR_MS, ("n1", "n2"), n1=-10 * HOUR_MS)
    cluster.run_for(4.0)
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start(leader)
    cluster.run_for(4.0)
    set_keys(cluster, HOUR_MS, b"session")

    cluster.kill("n1")
    cluster.kill("n2")
    cluster.jump_clock("n1", 10 * HOUR_MS)
    cluster.start_all()

    assert is_seen(cluster, b"session")


def test_clocks_that_go_on_disagreeing_delay_no_later_failover(new_cluster):
    cluster = new_cluster()
    set_keys(cluster, HOUR_MS, b"session")
    restart_all(cluster, 1_000, ("n1", "n2"), n1=5_000)
    cluster.run_for(13.0)
    (follower,) = others(cluster.leader(), "n3")

    call(cluster, lambda node: node.transfer_leader(follower, timeout_s=2.0))
    began_s = cluster.time.now

    assert is_seen(cluster, b"session", ("n1", "n2"))
    assert cluster.time.now - began_s < 1


def test_short_jump_of_all_clocks_after_a_restart_expires_nothing(new_cluster):
    cluster = new_cluster()
    set_keys(cluster, 2 * HOUR_MS, b"session")
    restart_all(cluster, HOUR_MS)
    assert is_seen(cluster, b"session")

    for name in NODES:
        cluster.jump_clock(name, 5 * HOUR_MS)
    cluster.run_for(3.0)

    assert is_seen(cluster, b"session")


def test_downtime_counts_once_clocks_that_started_behind_are_set(new_cluster, monkeypatch):
    monkeypatch.setattr(limits, "CLOCK_JUMP_ACCEPTED_S", 1.5)
    cluster = new_cluster(ALONE)
    set_keys(cluster, HOUR_MS, b"code")
    restart_all(cluster, 0)
    assert is_seen(cluster, b"code")

    cluster.jump_clock("n1", 2 * HOUR_MS)
    cluster.run_for(4.0)

    assert not is_seen(cluster, b"code")


# -- leases


def test_granted_leases_keep_their_time_for_their_holders(new_cluster):
    cluster = new_cluster(ALONE)
    leases = [call(cluster, lambda node, ms=ms: new_lease(node, ms, timeout_s=2.0)) for ms in (30_000, HOUR_MS)]

    restart_all(cluster, 24 * HOUR_MS)
    cluster.run_for(25.0)

    assert lease_remaining_s(cluster, leases[1]) > 3_500
    assert all(renew(cluster, lease) for lease in leases)


@pytest.mark.parametrize("ttl_ms", [30_000, 300_000])
def test_own_lease_that_was_renewed_keeps_its_time_too(new_cluster, ttl_ms):
    cluster = new_cluster()
    lease = put_with_own_lease(cluster, ttl_ms, b"holder")
    assert renew(cluster, lease)

    restart_all(cluster, 24 * HOUR_MS)

    assert is_seen(cluster, b"holder")
    assert renew(cluster, lease)


@pytest.mark.parametrize("ttl_ms", [30_000, 300_000])
def test_renewed_lease_is_not_listed_as_a_mere_time_to_live(new_cluster, ttl_ms):
    cluster = new_cluster(ALONE)
    unrenewed = put_with_own_lease(cluster, ttl_ms, b"code")
    assert renew(cluster, put_with_own_lease(cluster, ttl_ms, b"holder"))

    listing = call(cluster, lambda node: node.view(keys.listing(b"", None, Position(b""), 10), timeout_s=2.0))

    assert [info.lease for info in listing.page if info.own_lease] == [unrenewed]


def test_only_the_first_renewal_of_a_short_own_lease_is_logged(new_cluster):
    cluster = new_cluster(ALONE)
    lease = put_with_own_lease(cluster, 30_000, b"holder")
    machine = running(cluster, "n1").machine
    index = machine.applied_index

    assert all(renew(cluster, lease) for _ in range(3))
    assert machine.applied_index == index + 1


def test_first_renewal_names_full_disks_as_the_cause_of_its_refusal(new_cluster):
    cluster = new_cluster(ALONE)
    lease = put_with_own_lease(cluster, 60_000, b"holder")

    def use_up_the_disk():
        for number in range(3_000):
            cluster.disks["n1"].fill()
            call(
                cluster, lambda node, key=b"%900d" % number: node.write(commands.delete_range(key, b"a"), timeout_s=1.0)
            )

    with pytest.raises(StorageFull):
        use_up_the_disk()
    with pytest.raises(StorageFull):
        renew(cluster, lease)


def test_unrenewed_lease_reports_its_time_without_the_downtime(new_cluster):
    cluster = new_cluster(ALONE)
    lease = put_with_own_lease(cluster, 30_000, b"code")
    restart_all(cluster, 20_000)
    assert is_seen(cluster, b"code")
    assert 10 < lease_remaining_s(cluster, lease) < 12.2


def test_renewal_at_the_last_moment_is_refused_or_kept(new_cluster):
    outcomes = set()
    for early_ms in range(-3, 7):
        cluster = new_cluster(ALONE)
        lease = put_with_own_lease(cluster, 5_000, b"holder")
        restart_all(cluster, 5_000)
        assert is_seen(cluster, b"holder")
        cluster.run_for(lease_remaining_s(cluster, lease) - early_ms / 1000)

        is_renewed = renew(cluster, lease)
        cluster.run_for(1.0)
        outcomes.add((is_renewed, is_seen(cluster, b"holder")))

    assert outcomes == {(True, True), (False, False)}


@pytest.mark.parametrize("is_renewed", [False, True])
def test_failover_gives_an_own_lease_its_whole_time_again_only_if_it_was_renewed(new_cluster, is_renewed):
    cluster = new_cluster()
    due_s = cluster.time.now + 4
    lease = put_with_own_lease(cluster, 4_000, b"heartbeat")
    assert not is_renewed or renew(cluster, lease)
    cluster.run_for(2.0)

    leader = cluster.leader()
    cluster.kill(leader)

    cluster.run_for(due_s - 0.05 - cluster.time.now)
    assert is_seen(cluster, b"heartbeat", others(leader))
    cluster.run_for(0.15)
    assert is_seen(cluster, b"heartbeat", others(leader)) == is_renewed
    cluster.run_for(4.0)
    assert not is_seen(cluster, b"heartbeat", others(leader))


@pytest.mark.parametrize("ttl_ms", [1_000, 7_000], ids=["short", "long"])
def test_unrenewed_lease_does_not_outlast_an_outage_that_one_node_survives(new_cluster, monkeypatch, ttl_ms):
    monkeypatch.setattr(limits, "LONG_LEASE_MS", 2_000)
    cluster = new_cluster()
    leader, _, other = leader_and_followers(cluster)
    put_with_own_lease(cluster, ttl_ms, b"code")
    cluster.run_for(0.5)

    cluster.kill(leader)
    cluster.kill(other)
    cluster.run_for(8.0)
    cluster.start_all()

    assert not is_seen(cluster, b"code")
