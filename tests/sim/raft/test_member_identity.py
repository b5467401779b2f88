"""A member is its name and its data directory: who may vote (M6, M7), and which of two nodes has a name (M5)."""

from contextlib import closing
from functools import partial

import pytest

from kvstore.config import Address
from kvstore.errors import KvError, NotAVoter
from kvstore.model.primitives import Level
from tests.support.store.changing_cluster import PORT, ChangingCluster


@pytest.fixture
def cluster():
    with closing(ChangingCluster(founders=3)) as cluster:
        cluster.found()
        cluster.make_leader("n1")
        yield cluster


def write_at_one(cluster, host):
    return cluster.run(cluster.call(host, lambda node: node.put(b"k", b"v", level=Level.ONE, timeout_s=1)))


def test_joining_node_that_restarts_with_a_founders_settings_founds_nothing():
    with closing(ChangingCluster(founders=1)) as cluster:
        cluster.found()
        cluster.join("n2", "n3")
        cluster.settle()
        cluster.lose_disk("n1")
        cluster.remove("n1")

        cluster.start("n1")
        cluster.run_for(0.1)
        cluster.kill("n1")
        cluster.wiped.clear()  # so that it starts as a founder
        cluster.start("n1")
        cluster.run_for(2.0)
        assert cluster.node("n1").is_waiting_to_join

        cluster.add("n1")
        cluster.assert_serves()


def test_empty_node_does_not_elect_a_restored_member_that_starts_late(tmp_path):
    with closing(ChangingCluster(founders=3)) as cluster:
        cluster.restore_founders(tmp_path / "backup")
        cluster.start("n1")
        cluster.start("n2")
        cluster.write()

        cluster.lose_disk("n2")
        cluster.kill("n1")
        cluster.start("n2")
        cluster.start("n3")
        cluster.run_for(3.0)
        assert cluster.leader() is None

        cluster.start("n1")
        cluster.replace("n2")
        cluster.assert_serves()


def test_empty_founders_do_not_take_a_joining_node_for_the_last_founder(cluster):
    for name in cluster.members:
        cluster.lose_disk(name)
    cluster.wiped = {"n3"}  # n3 starts as a joining node, and the others as founders

    cluster.start_all()
    cluster.run_for(3.0)
    assert cluster.leader() is None


def test_late_founder_votes_once_it_is_ready():
    with closing(ChangingCluster(founders=3, bootstrap_incomplete=True)) as cluster:
        cluster.start("n1")
        cluster.start("n2")
        cluster.write()
        cluster.start("n3")
        cluster.settle()

        cluster.kill(cluster.leader())
        cluster.assert_serves()


def test_learner_votes_before_it_has_received_its_promotion():
    with closing(ChangingCluster(founders=1)) as cluster:
        cluster.found()
        cluster.join("n2")
        cluster.time.run(lambda: "n2" in cluster.node("n1").engine.configuration.voters, cluster.time.now + 5)

        cluster.kill("n2")
        cluster.wait_until(lambda: cluster.leader() is None, "n1 leads without a majority")

        cluster.start("n2")
        cluster.run_for(0.0001)
        assert cluster.node("n2").engine.configuration.voters == ("n1",)
        cluster.assert_serves()


@pytest.mark.parametrize("successor", ["another name", "same name", "same name, not started"])
def test_removed_node_that_returns_refuses_requests(cluster, successor):
    cluster.kill("n3")
    cluster.remove("n3")
    if successor == "another name":
        cluster.join("n4")
        cluster.make_leader("n4")
    elif successor == "same name":
        cluster.start_elsewhere("n3")
        cluster.add("n3")
        cluster.settle()
    else:
        cluster.hosts["n3"] = "n7"
        cluster.add("n3")

    cluster.start("n3")
    cluster.run_for(0.2)
    with pytest.raises(NotAVoter, match="n3 was removed"):
        write_at_one(cluster, "n3")

    for host in list(cluster.processes):
        cluster.kill(host)
    cluster.start("n3")
    with pytest.raises(KvError):
        write_at_one(cluster, "n3")


@pytest.mark.parametrize("pause_s", [0.0, 3.0])
def test_successor_joins_and_leads_while_the_removed_node_runs(cluster, pause_s, monkeypatch):
    cluster.remove("n3")
    cluster.run_for(pause_s)
    cluster.start_elsewhere("n3")
    cluster.add("n3")
    cluster.make_leader("n3")

    # A further member replays the configurations that list the removed node, and can reach that node.
    monkeypatch.setattr("kvstore.limits.APPEND_ENTRIES_MAX", 1)
    monkeypatch.setattr("kvstore.limits.IN_FLIGHT_MESSAGES_MAX", 1)
    cluster.join("n4")
    cluster.assert_serves()
    cluster.wait_until(lambda: cluster.node("n3").fence.removed, "the removed node is not fenced")


@pytest.mark.parametrize("pause_s", [0.0, 0.5, 3.0])
def test_removed_node_does_not_take_the_place_of_a_successor_that_starts_late(cluster, pause_s):
    cluster.remove("n3")
    cluster.run_for(pause_s)
    cluster.on_leader(lambda node: node.membership.add("n3", f"n3b:{PORT}", timeout_s=2))
    cluster.members.append("n3")
    cluster.run_for(3.0)
    assert cluster.node("n1").engine.configuration.member("n3").is_unregistered_learner

    cluster.start_elsewhere("n3")
    cluster.assert_serves()
    assert cluster.node("n3").fence.removed


def test_lagging_member_leaves_the_removed_node_for_its_successor():
    with closing(ChangingCluster(founders=5)) as cluster:
        cluster.found()
        cluster.kill("n5")
        cluster.remove("n3")
        cluster.start_elsewhere("n3")
        cluster.add("n3")
        cluster.make_leader("n3")

        cluster.partition(["n5"], ["n3b"])
        cluster.start("n5")
        cluster.run_for(1.0)
        assert cluster.node("n5").engine.peer("n3").identity == cluster.node("n3").membership.identity

        cluster.network.heal_all()
        cluster.assert_serves()
        assert cluster.leader() == "n3b"


def test_leader_records_its_new_address_so_that_a_follower_can_move_too():
    with closing(ChangingCluster(founders=1)) as cluster:
        cluster.found()

        cluster.kill("n1")
        cluster.network.ports["n1"] = 9000
        cluster.start("n1")
        cluster.join("n2")
        cluster.settle()
        cluster.run_for(1.0)

        cluster.move("n2")
        cluster.assert_serves()


@pytest.mark.parametrize(
    ("founders", "change"),
    [(4, ChangingCluster.join), (5, ChangingCluster.move), (5, partial(ChangingCluster.replace, elsewhere=True))],
    ids=["joined", "moved", "replaced"],
)
def test_moved_node_finds_a_leader_whose_address_it_lacks(founders, change):
    with closing(ChangingCluster(founders)) as cluster:
        cluster.found()
        cluster.kill("n3")
        change(cluster, "n5")
        cluster.settle()
        cluster.make_leader("n5")

        cluster.network.ports["n3"] = 9000
        cluster.start("n3")
        cluster.run_for(1.0)
        cluster.run(cluster.call("n3", lambda node: node.removal.check()))
        cluster.assert_serves()


def test_leader_does_not_record_an_address_at_which_no_peer_has_reached_it(cluster):
    cluster.kill("n1")
    cluster.flags["n1"]["advertise_peer"] = Address("behind-nat", 9000)
    cluster.start("n1")

    cluster.make_leader("n1")
    cluster.run_for(2.0)
    assert cluster.node("n1").engine.configuration.member("n1").peer == cluster.address("n1")


@pytest.mark.parametrize("restarts", [False, True], ids=["keeps running", "restarts"])
def test_learner_refuses_writes_at_one_until_its_promotion_is_committed(restarts):
    with closing(ChangingCluster(founders=1)) as cluster:
        cluster.found()
        cluster.join("n2")
        cluster.time.run(lambda: cluster.node("n2") and "n2" in cluster.node("n2").engine.configuration.voters, 30.0)

        cluster.kill("n1")
        cluster.run_for(0.5)
        if restarts:
            cluster.kill("n2")
            cluster.start("n2")
        with pytest.raises(NotAVoter):
            write_at_one(cluster, "n2")

        cluster.start("n1")
        cluster.assert_serves()

        cluster.kill("n1")
        assert write_at_one(cluster, "n2").receipt
