"""A cluster mixes only two neighbouring releases. From an older one, all nodes are upgraded together."""

from contextlib import closing

import pytest

from kvstore.errors import StorageFull, UpgradeIncomplete
from kvstore.model import commands, steps
from kvstore.model.features import FEATURE_LEVEL, FLOOR, LEVEL, USER_SCOPES
from kvstore.model.idempotency import user_scoped_key
from kvstore.node.admission.feature_level import FeatureLevel
from kvstore.node.membership.connections import Connections
from kvstore.node.node import Node
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.transport.interfaces import Peer
from tests.support.store.old_levels import old_release
from tests.support.store.sim_deadlines import set_keys
from tests.support.store.sim_levels import ALL, NODES, ONE, others, run_until, running, value, write, write_one

OLD_LEVEL = FLOOR - 1
PUSH = commands.atomic_batch((), [steps.Push((b"list",), left=1, elements=(b"x",), only_if_present=0)])


@pytest.fixture
def cluster():
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        yield cluster


@pytest.fixture(params=["version", "hold"])
def not_upgraded(request, monkeypatch):
    """The nodes that announce OLD_LEVEL. Like an old release, they accept every peer and keep the level."""
    names = set()
    authorize = Connections.authorize
    raise_if_announced = FeatureLevel.raise_if_announced

    def announcement(name, *more, **options):
        field = "features" if request.param == "version" else "feature_level_max"
        return Peer(name, *more, **options | ({field: OLD_LEVEL} if name in names else {}))

    monkeypatch.setattr("kvstore.runtime.member.Peer", announcement)
    monkeypatch.setattr(
        Connections, "authorize", lambda self, peer: None if self._name in names else authorize(self, peer)
    )
    monkeypatch.setattr(
        FeatureLevel, "raise_if_announced", lambda self: self._engine.name in names or raise_if_announced(self)
    )
    return names


def start(cluster, names=NODES):
    for name in names:
        cluster.kill(name)
        cluster.start(name)
    cluster.run_for(3.0)


def levels(cluster, names=NODES):
    return {running(cluster, name).machine.feature_level for name in names}


def execute(cluster, name, op):
    return cluster.run(cluster.call(name, lambda node: node.write(op, timeout_s=5.0)))


def refusals(cluster, name):
    return {member.name: member.refusal for member in cluster.run(cluster.call(name, Node.cluster)).members}


def assert_names_both_ways(reason):
    assert f"announces feature level {OLD_LEVEL}" in reason
    assert "go through 0.21.0" in reason
    assert "back up, stop all nodes and upgrade them together" in reason
    assert reason.endswith("Never wipe or force out a refused node: it may hold pending writes")


def test_node_that_is_upgraded_alone_says_why_it_is_not_ready_and_can_go_back(cluster, not_upgraded):
    with old_release(cluster, OLD_LEVEL):
        write(cluster, "n1", b"k", b"old", ALL)
    not_upgraded.update(("n1", "n2"))
    start(cluster)

    assert_names_both_ways(running(cluster, "n3").ready())
    assert_names_both_ways(refusals(cluster, "n3")["n1"])
    assert_names_both_ways(refusals(cluster, "n1")["n3"])
    assert running(cluster, "n1").ready() is None
    write_one(cluster, "n3", b"pending", b"v")

    not_upgraded.add("n3")
    start(cluster, ["n3"])
    assert levels(cluster) == {OLD_LEVEL}
    assert (value(cluster, "n3", b"k"), value(cluster, "n1", b"pending")) == (b"old", b"v")


def test_refused_node_hands_off_its_pending_writes_once_it_is_upgraded(cluster, not_upgraded):
    with old_release(cluster, OLD_LEVEL):
        write(cluster, "n1", b"k", b"old", ALL)
    not_upgraded.add("n3")
    start(cluster)

    assert levels(cluster, others("n3")) == {FLOOR}
    assert running(cluster, "n1").ready() is None
    assert_names_both_ways(refusals(cluster, "n1")["n3"])
    write_one(cluster, "n3", b"pending", b"v")

    not_upgraded.clear()
    start(cluster, ["n3"])
    assert value(cluster, "n1", b"pending") == b"v"
    assert levels(cluster) == {LEVEL}
    assert cluster.converged()


@pytest.mark.parametrize("old_level", [1, 6, OLD_LEVEL])
def test_majority_rises_without_an_absent_member_whose_log_is_behind(cluster, old_level):
    with old_release(cluster, old_level):
        cluster.kill("n3")
        cluster.run_for(2.0)
        write(cluster, "n1", b"k", b"missed by n3")

    start(cluster, ["n1", "n2"])
    assert levels(cluster, ["n1", "n2"]) == {FLOOR}  # n3 may return as the previous release
    execute(cluster, "n2", PUSH)

    start(cluster, ["n3"])
    assert levels(cluster) == {LEVEL}
    assert value(cluster, "n3", b"k", ALL) == b"missed by n3"
    assert cluster.converged()


def test_rise_precedes_the_writes_that_wait_for_a_leader(cluster):
    with old_release(cluster, 1):
        cluster.kill("n3")
    cluster.start("n1")
    cluster.run_for(2.0)
    old_end = running(cluster, "n1").engine.status().last_index
    write_one(cluster, "n1", b"pending", b"v")

    cluster.start("n2")
    run_until(cluster, lambda: running(cluster, "n1").engine.peer("n2") is not None)
    assert cluster.leader() is None
    execute(cluster, "n1", PUSH)
    assert value(cluster, "n1", b"pending") == b"v"

    entries = running(cluster, "n1")._journal.log.entries_after(old_end)
    first, *_ = (commands.decode(command[1:]) for command, _, _ in entries if command[1:])
    assert first.ops[0] == commands.set_setting(FEATURE_LEVEL, FLOOR)


def test_hold_stops_the_rise_at_the_floor(cluster):
    with old_release(cluster, 6):
        pass
    cluster.feature_levels_max["n2"] = FLOOR
    start(cluster)

    assert levels(cluster) == {FLOOR}
    assert all(running(cluster, name).ready() is None for name in NODES)
    execute(cluster, "n1", PUSH)


@pytest.mark.parametrize("old_level", [USER_SCOPES, OLD_LEVEL])
def test_lone_node_serves_level_one_before_the_rise(cluster, old_level):
    with old_release(cluster, old_level):
        write(cluster, "n1", b"k", b"old", ALL)
        cluster.run_for(2.0)
    start(cluster, ["n1"])

    assert value(cluster, "n1", b"k", ONE) == b"old"
    write_one(cluster, "n1", b"k", None)
    write_one(cluster, "n1", b"named", b"v", user_scoped_key("ann", b"once"))
    assert levels(cluster, ["n1"]) == {old_level}

    start(cluster, ["n2"])
    assert (value(cluster, "n2", b"k"), value(cluster, "n2", b"named")) == (None, b"v")


def test_lone_node_stores_no_hint_that_its_old_release_could_not_read(cluster):
    with old_release(cluster, USER_SCOPES - 1):
        pass
    start(cluster, ["n1"])

    with pytest.raises(UpgradeIncomplete, match="start a majority"):
        write_one(cluster, "n1", b"k", b"v", user_scoped_key("ann", b"once"))

    start(cluster, ["n2"])
    write_one(cluster, "n1", b"k", b"v", user_scoped_key("ann", b"once"))


def test_full_disks_do_not_refuse_the_rise(cluster, monkeypatch):
    with old_release(cluster, OLD_LEVEL):
        write(cluster, "n1", b"k", b"old", ALL)
    proposals = Node.proposals
    monkeypatch.setattr(Node, "proposals", lambda node, *, full: proposals(node, full=True))
    start(cluster)

    with pytest.raises(StorageFull):
        write(cluster, "n1", b"k", b"new")
    assert levels(cluster) == {LEVEL}
    write(cluster, "n1", b"k", None)


@pytest.mark.parametrize(
    ("started", "hold", "level"), [(NODES, None, LEVEL), (NODES, FLOOR, FLOOR), (("n1", "n2"), None, FLOOR)]
)
def test_downtime_of_the_upgrade_counts_at_once(cluster, started, hold, level):
    with old_release(cluster, OLD_LEVEL):
        set_keys(cluster, 5_000, b"code")
        set_keys(cluster, 3_600_000, b"session")
        cluster.run_for(0.5)
    cluster.run_for(20.0)

    cluster.feature_levels_max = {"n1": hold}
    for name in started:
        cluster.start(name)
    run_until(cluster, cluster.leader)

    assert value(cluster, cluster.leader(), b"session") == b"v"
    cluster.run_for(1.0)
    assert levels(cluster, started) == {level}
    assert value(cluster, "n1", b"code") is None
