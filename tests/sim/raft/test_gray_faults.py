"""Gray faults of the simulated cluster: a member keeps running and stays in contact, but does not do its work."""

from contextlib import closing

import pytest

from kvjepsen.simulator.faults.gray import GRAY_FAULTS, GRAY_S, with_gray_faults
from kvjepsen.simulator.faults.nemesis import SimNemesis
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule
from kvjepsen.simulator.running.run import run
from kvstore.errors import DeadlineExceeded, KvError
from kvstore.testing import SimCluster
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    leader_and_followers,
    others,
    run_until,
    running,
    start_write,
    value,
    write,
)


def faults_id(faults):
    return "+".join(f"{kind}:{','.join(roles)}" for kind, roles in faults.items())


@pytest.mark.long
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("faults", [faults for _, faults in GRAY_FAULTS], ids=faults_id)
def test_healthy_majority_serves_and_every_node_knows_its_health(faults, size):
    nodes = tuple(f"n{number + 1}" for number in range(size))
    lasting = tuple(
        PlannedFault(at_s=2.0, until_s=2.0 + 2 * GRAY_S, kind=kind, nodes=roles) for kind, roles in faults.items()
    )
    result = run(Schedule(seed=1, tight=False, nodes=nodes, spares=(), faults=lasting, clients=()))

    assert result.problem is None
    assert result.counts["faults"] == len(faults)
    assert result.counts["probes"] > 30 * size


@pytest.mark.parametrize("kind", ["outage", "blackout"])
def test_gray_faults_outlast_a_long_downtime(kind):
    downtime = PlannedFault(at_s=5.0, until_s=10.0, kind=kind, nodes=NODES)
    schedules = (
        Schedule(seed, tight=False, nodes=NODES, spares=(), faults=(downtime,), clients=()) for seed in range(100)
    )
    plans = map(with_gray_faults, schedules)
    plan = next(plan for plan in plans if plan.has_gray_faults)

    assert downtime in plan.faults
    assert all(fault.until_s >= downtime.until_s + GRAY_S for fault in plan.faults if fault.is_gray)


def test_gray_fault_is_left_out_only_until_a_late_founder_can_vote():
    fault = PlannedFault(at_s=0.0, until_s=GRAY_S, kind="hung-disk", nodes=("follower",))
    with closing(SimCluster(NODES)) as cluster:
        nemesis = SimNemesis(cluster, NODES)
        cluster.start_all()
        run_until(cluster, lambda: all(cluster.node(name) and cluster.node(name).engine.is_founder for name in NODES))
        cluster.kill("n1")
        cluster.run_for(2.0)
        cluster.start("n1")
        run_until(cluster, lambda: cluster.monitors["n1"].journal.durable_index > 1)

        nemesis.inject(fault)
        assert not nemesis.injected

        cluster.run_for(2.0)
        nemesis.inject(fault)
        assert nemesis.injected


def test_hung_disk_completes_no_sync_until_the_hang_ends(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.hang_disk(follower, seconds=4.0)
    pending = start_write(cluster, follower, b"k", b"v", ONE, timeout_s=10.0)
    cluster.run_for(3.9)
    assert not pending.done()

    write(cluster, leader, b"other", b"v")
    cluster.run_for(0.2)
    assert pending.result().receipt is not None
    write(cluster, leader, b"k", b"v", ALL, timeout_s=5.0)


def test_write_at_level_one_on_a_hung_disk_times_out_and_takes_effect_later(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.hang_disk(follower, seconds=2.0)
    pending = start_write(cluster, follower, b"k", b"v", ONE, timeout_s=1.0)
    cluster.run_for(1.1)
    error = pending.exception()
    assert (type(error), error.outcome, error.level) == (DeadlineExceeded, "unknown", ONE)

    cluster.run_for(1.5)
    assert value(cluster, leader, b"k") == b"v"


def test_retries_of_a_write_at_level_one_that_timed_out_take_effect_once(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.hang_disk(follower, seconds=2.0)
    with pytest.raises(DeadlineExceeded):
        write(cluster, follower, b"k", b"v", ONE, idempotency_token=b"once", timeout_s=1.0)

    write(cluster, follower, b"k", b"v", ONE, idempotency_token=b"once")
    cluster.run_for(1.0)
    assert running(cluster, leader).machine.get(b"k").version == 1


def test_leader_keeps_running_while_its_background_sync_hangs(cluster):
    leader, _, _ = leader_and_followers(cluster)
    durable = cluster.monitors[leader].journal.durable_index
    cluster.hang_disk(leader, seconds=4.0)

    write(cluster, leader, b"k", b"v")
    assert value(cluster, leader, b"k") == b"v"
    assert cluster.monitors[leader].journal.durable_index == durable


def test_member_that_cannot_dial_is_still_dialed(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    for other in others(follower):
        cluster.network.block_dialing(follower, other)
    cluster.run_for(8.0)

    assert running(cluster, leader).engine.peer(follower) is not None
    assert running(cluster, follower).engine.peer(leader) is None
    with pytest.raises(KvError):
        value(cluster, follower, b"k")

    cluster.network.heal_all()
    cluster.run_for(3.0)
    assert value(cluster, follower, b"k") is None


def test_follower_that_falls_behind_stays_in_contact_and_catches_up(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    cluster.network.fall_behind(follower)
    cluster.run_for(3.0)
    write(cluster, leader, b"k", b"v")
    cluster.run_for(2.0)
    assert running(cluster, follower).engine.leader == leader
    assert value(cluster, follower, b"k", ONE) is None

    cluster.network.catch_up(follower)
    cluster.run_for(0.3)
    assert value(cluster, follower, b"k", ONE) == b"v"
