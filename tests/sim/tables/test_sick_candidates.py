"""Wherever a node is chosen, a sick one is passed over, although it would be the first choice if it were healthy."""

from contextlib import closing

import pytest

from kvjepsen.odds.combinations import plan
from kvstore.node.membership import handover
from tests.support.long_cases import long_except
from tests.support.store.sick_nodes import Site
from tests.support.store.sim_levels import write


def stop(site, _monkeypatch):
    site.run(site.cluster.stop(site.names[0]))


def transfer(site, _monkeypatch):
    site.run(site.client(site.names[0]).transfer_leader())


def remove(site, _monkeypatch):
    site.run(site.client(site.names[0]).remove_member(site.names[0]))


def yield_to_priority(site, monkeypatch):
    monkeypatch.setattr(handover, "SETTLE_S", 0.0)
    site.cluster.run_for(2 * handover.CHECK_EVERY_S)


def raise_priority(cluster, name, amount):
    cluster.priorities[name] = cluster.settings.priority + amount
    cluster.kill(name)
    cluster.start(name)
    cluster.run_for(0.3)


FAULTS = long_except(plan.NODE_FAULTS, [plan.BEHIND, plan.SLOW, plan.HUNG, plan.FULL])


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("idle_s", long_except([0.0, 3.0], [3.0]))
@pytest.mark.parametrize("hand_over", long_except([stop, transfer, remove, yield_to_priority], [stop]))
def test_leadership_goes_to_the_best_healthy_voter(hand_over, idle_s, fault, monkeypatch):
    monkeypatch.setattr(handover, "SETTLE_S", 1_000.0)
    with closing(Site(size=5)) as site:
        cluster = site.cluster
        leader, sick, second_choice, *_ = site.names
        raise_priority(cluster, sick, amount=2)
        raise_priority(cluster, second_choice, amount=1)

        site.inject(fault, sick)
        for _ in range(4):  # the fault of a disk shows only in writes
            write(cluster, leader, b"k", b"v")
            cluster.run_for(0.3)
        cluster.run_for(idle_s)
        term = cluster.node(leader).engine.term

        hand_over(site, monkeypatch)

        assert (cluster.leader(), cluster.invariants.last_elected_term) == (second_choice, term + 1)
        write(cluster, second_choice, b"k", b"v", timeout_s=0.3)


def test_an_idle_leader_yields_to_a_priority_only_when_its_slow_disk_has_recovered():
    with closing(Site(size=3)) as site:
        cluster = site.cluster
        leader, preferred, _ = site.names
        raise_priority(cluster, preferred, amount=1)
        cluster.slow_disk(preferred, 12.0, delay_s=plan.SYNC_S[plan.SLOW])
        write(cluster, leader, b"k", b"v")
        index = cluster.node(leader).engine.applied_index

        cluster.run_for(12.0)
        assert cluster.leader() == leader
        assert cluster.node(leader).engine.applied_index - index <= 3  # one probe in each SETTLE_S

        cluster.run_for(2 * handover.SETTLE_S + 1.0)
        assert cluster.leader() == preferred


@pytest.mark.parametrize("fault", FAULTS)
def test_writes_do_not_wait_for_the_follower_that_was_the_fastest(fault):
    with closing(Site(size=3)) as site:
        leader, sick, distant = site.names
        site.cluster.network.extra_s[leader, distant] = 0.004

        for number in range(12):
            if number == 6:
                site.inject(fault, sick)
            write(site.cluster, leader, b"k", b"v", timeout_s=0.05)
