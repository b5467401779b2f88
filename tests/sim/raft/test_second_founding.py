"""Emptied founders compute the same cluster id again. They must not outvote, overwrite or remove other members."""

from contextlib import closing

import pytest

from kvstore.errors import NoQuorum
from kvstore.model.lineage import began_ms
from kvstore.model.primitives import Level
from kvstore.node.membership.connections import ANOTHER_FOUNDING
from kvstore.testing.invariants import Invariants
from kvstore.transport.framing import Lineage
from tests.support.store.changing_cluster import ChangingCluster

EMPTIED = ("n1", "n2")


@pytest.fixture
def cluster():
    with closing(ChangingCluster(founders=3, bootstrap_incomplete=True)) as cluster:
        yield cluster


def restart_empty(cluster):
    for name in EMPTIED:
        cluster.lose_disk(name)
    cluster.wiped.clear()  # they start as founders
    for name in EMPTIED:
        cluster.start(name)


def found_twice(cluster, *, first_writes, second_writes):
    """n3 keeps the first founding, and is cut off during the second."""
    cluster.found()
    for _ in range(first_writes):
        cluster.write()
    cluster.run_for(0.5)

    cluster.partition(["n3"], EMPTIED)
    restart_empty(cluster)
    cluster.invariants = Invariants()  # the second log is unrelated to the first
    cluster.run_for(3.0)
    for _ in range(second_writes):
        cluster.write()


def refusal(cluster, host, peer):
    view = cluster.run(cluster.call(host, lambda node: node.cluster()))
    return next(member.refusal for member in view.members if member.name == peer)


def assert_no_election(cluster, survivor):
    cluster.run_for(4.0)
    for engine in (cluster.node(name).engine for name in EMPTIED):
        assert (engine.term, engine.waits_for) == (0, (survivor,))


@pytest.mark.parametrize("delay_s", [0.0, 1.0])
@pytest.mark.parametrize("is_restored", [False, True], ids=["founded", "restored"])
def test_reachable_member_prevents_a_second_founding(cluster, tmp_path, is_restored, delay_s):
    if is_restored:  # its cluster id is then not the one that the founders compute
        cluster.restore_founders(tmp_path / "backup")
    cluster.found()
    cluster.run_for(0.5)

    cluster.pause("n3")
    restart_empty(cluster)
    cluster.run_for(delay_s)
    cluster.resume("n3")
    assert_no_election(cluster, survivor="n3")

    cluster.kill("n3")
    assert_no_election(cluster, survivor="n3")


def test_emptied_founder_that_meets_a_member_late_waits_and_is_not_removed(cluster):
    cluster.found()
    cluster.kill("n3")
    restart_empty(cluster)
    cluster.kill("n2")
    cluster.run_for(3.0)

    cluster.start("n3")
    cluster.run_for(1.0)
    assert cluster.node("n1").engine.waits_for == ("n3",)
    assert "n1 has lost its data" in cluster.node("n1").ready()


def test_member_that_was_added_later_prevents_a_second_founding(cluster):
    cluster.found()
    cluster.join("n4")
    cluster.settle()

    cluster.kill("n3")
    restart_empty(cluster)
    assert_no_election(cluster, survivor="n4")


@pytest.mark.parametrize(("first_writes", "second_writes"), [(1, 20), (20, 1)])
def test_members_of_two_foundings_leave_each_other_alone(cluster, first_writes, second_writes):
    found_twice(cluster, first_writes=first_writes, second_writes=second_writes)
    survivor = cluster.node("n3")
    before = survivor.engine.term, survivor.machine.digest

    cluster.network.heal_all()
    cluster.run_for(6.0)
    assert (survivor.engine.term, survivor.machine.digest) == before
    assert ANOTHER_FOUNDING in refusal(cluster, "n3", "n1")
    assert "n3 has that of the earlier" in refusal(cluster, "n1", "n3")

    cluster.kill(cluster.leader())  # only a node without a leader considers itself removed
    cluster.run_for(2.0)
    assert [cluster.node(name).fence.reason for name in cluster.processes] == [None, None]


@pytest.mark.parametrize(
    "lineage",
    [None, Lineage("c", began_ms=0), Lineage("c", began_ms=1)],
    ids=["no lineage", "unrecorded founding", "other founding"],
)
def test_removal_that_is_reported_for_another_founding_is_ignored(cluster, lineage):
    cluster.found()
    cluster.partition(["n3"], EMPTIED)
    cluster.run_for(1.0)

    cluster.node("n3").peer_reports_unlisted(index=1_000, lineage=lineage)
    assert not cluster.node("n3").fence.removed


def test_leader_refutes_a_report_of_a_removal(cluster):
    cluster.found()

    async def report(node):
        node.peer_reports_unlisted(index=1_000, lineage=Lineage("c", began_ms(node.machine.settings)))

    cluster.partition(["n3"], EMPTIED)
    cluster.run_for(1.0)
    cluster.run(cluster.call("n3", report))
    assert cluster.node("n3").fence.removed

    cluster.network.heal_all()
    cluster.settle()
    cluster.partition(["n3"], EMPTIED)
    cluster.run_for(1.0)
    assert not cluster.node("n3").fence.removed


def test_late_founder_is_not_called_unreachable(cluster):
    cluster.start("n1")
    cluster.start("n2")
    cluster.settle()
    cluster.kill("n1")
    cluster.run_for(1.0)
    cluster.start("n3")
    cluster.run_for(5.0)

    reason = "n1 cannot be reached; n3 started late"
    assert reason in cluster.node("n2").ready()
    with pytest.raises(NoQuorum, match=reason):
        cluster.run(cluster.call("n2", lambda node: node.put(b"k", b"v", level=Level.QUORUM, timeout_s=1)))

    cluster.start("n1")
    cluster.assert_serves()
