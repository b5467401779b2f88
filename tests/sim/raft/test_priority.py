"""Leadership prefers members with a higher `leader_priority`, and availability does not depend on them."""

import pytest

from kvcli.commands.status import _columns, _rows
from kvstore.http.answer import cluster_body
from kvstore.node.membership.handover import SETTLE_S
from kvstore.node.node import Node
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_after, long_except
from tests.support.store.sim_levels import NODES, run_until, running, write

SETTLE_WAIT_S = SETTLE_S + 2.0


@pytest.fixture
def start():
    """Starts a cluster. `start(n3=0)` gives n3 the priority 0; the default is 50."""
    silence_logs()
    clusters = []

    def start(seed=1, **priorities):
        cluster = SimCluster(NODES, seed=seed)
        clusters.append(cluster)
        cluster.priorities.update(priorities)
        cluster.start_all()
        cluster.run_for(1.0)
        return cluster

    yield start
    for cluster in clusters:
        cluster.close()


def transfer(cluster, name):
    cluster.run(cluster.call(name, lambda node: node.transfer_leader(name, timeout_s=2.0)))
    assert cluster.leader() == name


def test_leadership_moves_to_the_highest_priority_and_stays_there(start):
    cluster = start(n1=0, n2=90)
    transfer(cluster, "n1")
    cluster.run_for(SETTLE_WAIT_S)
    assert cluster.leader() == "n2"

    elections = cluster.invariants.elections_total
    cluster.run_for(2 * SETTLE_WAIT_S)
    assert cluster.invariants.elections_total == elections


def test_leadership_is_not_offered_to_a_preferred_member_whose_disk_hangs(start):
    cluster = start(n2=90)
    transfer(cluster, "n1")

    cluster.hang_disk("n2", seconds=60.0)
    write(cluster, "n1", b"k", b"v")
    cluster.run_for(SETTLE_WAIT_S)
    assert running(cluster, "n1").trace.counts["handover"] == 0

    cluster.run(cluster.stop("n1"))
    assert cluster.leader() == "n3"


def test_equal_priorities_cause_no_transfer(start):
    cluster = start(n3=0)
    transfer(cluster, "n2")
    cluster.run_for(SETTLE_WAIT_S)
    assert cluster.leader() == "n2"


@pytest.mark.parametrize("fault", ["kill", "power_off", "stop"])
@pytest.mark.parametrize("seed", long_except(range(5), default=range(2)))
def test_low_priority_member_does_not_succeed_the_leader(start, seed, fault):
    cluster = start(seed, n3=0)
    transfer(cluster, "n1")
    write(cluster, "n1", b"k", b"v")
    cluster.run_for(0.2)

    getattr(cluster, fault)("n1")
    run_until(cluster, lambda: cluster.leader() not in (None, "n1"))
    assert cluster.leader() == "n2"


def test_low_priority_member_leads_when_no_other_can(start):
    cluster = start(n3=0)
    transfer(cluster, "n1")
    cluster.kill("n2")
    write(cluster, "n1", b"k", b"only on n1 and n3")

    cluster.kill("n1")
    cluster.start("n2")
    cluster.run_for(2.0)
    assert cluster.leader() == "n3"

    write(cluster, "n2", b"k", b"v")
    cluster.run_for(SETTLE_WAIT_S)
    assert cluster.leader() == "n2"


@pytest.mark.parametrize("fault", long_after(1, ["frozen", "wrong clock", "restarting"]))
def test_an_unhealthy_member_gets_no_leadership(start, fault):
    cluster = start(n2=90)
    transfer(cluster, "n1")

    if fault == "frozen":
        cluster.pause("n2")
    elif fault == "wrong clock":
        cluster.jump_clock("n2", ms=600_000)
    for _ in range(3):
        if fault == "restarting":
            cluster.kill("n2")
            cluster.run_for(0.6)
            cluster.start("n2")
        cluster.run_for(SETTLE_S - 1.0)

    assert running(cluster, "n1").trace.counts["handover"] <= 1  # at most the one before the test's own transfer
    assert cluster.leader() == "n1"


def test_failed_leadership_transfers_back_off(start, monkeypatch):
    cluster = start(n2=90)
    transfer(cluster, "n1")
    monkeypatch.setattr(running(cluster, "n2").engine._elections, "campaign_for_transfer", lambda: None)

    counts = running(cluster, "n1").trace.counts
    handovers = counts["handover"]
    cluster.run_for(7 * SETTLE_S)
    assert counts["handover"] - handovers == 3  # after 1, 2 and 4 times the settling time


def test_status_shows_priorities_only_if_they_differ(start):
    def table(cluster):
        document = cluster_body(cluster.run(cluster.call("n1", Node.cluster)))
        return [_columns(document), *_rows(document)]

    assert [row[-1] for row in table(start(n3=0))] == ["PRIORITY", "50", "50", "0"]
    assert "PRIORITY" not in table(start())[0]
