"""A new cluster starts at the highest feature level, an upgraded one rises by itself, and a hold caps both."""

from contextlib import ExitStack, closing

import pytest

from kvstore.errors import UpgradeIncomplete, from_problem
from kvstore.model import commands, steps, stream_actions, txn_steps
from kvstore.model.auth import USER_ADD
from kvstore.model.features import FLOOR, LEVEL
from kvstore.model.streams import pack_fields
from kvstore.model.transactions import large_transaction
from kvstore.node.node import Node
from kvstore.raft.first_election import UNREACHABLE_AFTER_S
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SIM_SETTINGS, silence_logs
from kvstore.transport.interfaces import Peer
from tests.support.store.sim_levels import NODES, others, run_until, running

PUSH = commands.atomic_batch((), [steps.Push((b"list",), left=1, elements=(b"x",), only_if_present=0)])
OF_LATEST_LEVEL = large_transaction((), [txn_steps.PutExpiring(b"k", b"v", 0, 90_000)], ())
WRITES_OF_LATER_LEVELS = (
    commands.set_setting("history_revisions_max", 500),
    commands.auth(USER_ADD, "ann", b""),
    commands.put(b"k", b"v", ttl_ms=10_000),
    commands.open_session("ann"),
    commands.stream(b"events", stream_actions.Add(id=b"", event=pack_fields([b"v", b"1"]), trim=None, must_exist=0)),
    PUSH,
    commands.expire_keys(0),
    OF_LATEST_LEVEL,
)


@pytest.fixture
def new_cluster():
    """Creates a cluster whose nodes are not started yet. `holds` maps names to their `feature_level_max`."""
    silence_logs()
    with ExitStack() as stack:

        def create(holds=(), names=NODES, **options):
            cluster = stack.enter_context(closing(SimCluster(names, **options)))
            cluster.feature_levels_max.update(holds)
            return cluster

        yield create


@pytest.fixture
def known_levels(monkeypatch):
    """Maps names to the highest level that their handshakes claim to know, as those of an older version would."""
    known = {}
    monkeypatch.setattr(
        "kvstore.runtime.member.Peer",
        lambda name, *more, **options: Peer(name, *more, features=known.get(name, LEVEL), **options),
    )
    return known


def started(cluster, names=NODES):
    for name in names:
        cluster.start(name)
    cluster.run_for(2.0)
    return cluster


def levels(cluster):
    return {running(cluster, name).machine.feature_level for name in cluster.processes}


def execute(cluster, name, op):
    return cluster.run(cluster.call(name, lambda node: node.write(op, timeout_s=3.0)))


def restart(cluster, name, hold=None):
    cluster.kill(name)
    cluster.feature_levels_max.pop(name, None)
    if hold is not None:
        cluster.feature_levels_max[name] = hold
    started(cluster, [name])


def ready_nodes(cluster):
    return [node for name in NODES if (node := cluster.node(name)) is not None and node.ready() is None]


@pytest.mark.parametrize("seed", range(3))
def test_a_node_of_a_new_cluster_has_the_highest_level_when_it_is_ready(new_cluster, seed):
    cluster = new_cluster(seed=seed)
    cluster.sync_s["n2"] = 0.03 * seed
    cluster.start_all()

    def all_are_ready():
        assert all(node.machine.feature_level == LEVEL for node in ready_nodes(cluster))
        return len(ready_nodes(cluster)) == len(NODES)

    run_until(cluster, all_are_ready)


@pytest.mark.parametrize("victim", NODES)
@pytest.mark.parametrize("moment", [SimCluster.leader, ready_nodes], ids=["elected", "ready"])
def test_a_new_cluster_serves_every_kind_of_write_without_any_one_node(new_cluster, victim, moment):
    cluster = new_cluster()
    cluster.start_all()
    run_until(cluster, lambda: bool(moment(cluster)))

    cluster.kill(victim)
    cluster.run_for(0.01)
    for op in WRITES_OF_LATER_LEVELS:
        execute(cluster, others(victim)[0], op)

    cluster.run_for(0.2)
    assert levels(cluster) == {LEVEL}


def test_a_write_that_arrives_before_the_first_election_waits_for_the_level(new_cluster):
    cluster = new_cluster()
    cluster.start_all()
    writes = [cluster.call(name, lambda node: node.write(PUSH, timeout_s=3.0)) for name in NODES]
    assert all(cluster.run(each).result.version for each in writes)


def test_a_founding_member_that_never_comes_is_not_waited_for(new_cluster):
    cluster = started(new_cluster(settings=SIM_SETTINGS._replace(bootstrap_incomplete=True)), ["n1", "n2"])
    cluster.run_for(UNREACHABLE_AFTER_S)
    assert levels(cluster) == {LEVEL}


@pytest.mark.parametrize("held", NODES)
def test_a_hold_on_one_founding_member_caps_the_cluster_also_if_that_member_fails(new_cluster, held):
    cluster = new_cluster(holds={held: FLOOR})
    cluster.start_all()
    run_until(cluster, cluster.linked)

    cluster.kill(held)
    cluster.run_for(3.0)
    assert levels(cluster) == {FLOOR}


def test_the_level_rises_when_the_last_hold_ends(new_cluster):
    cluster = started(new_cluster(holds=dict.fromkeys(NODES, FLOOR)))
    for name in NODES:
        assert levels(cluster) == {FLOOR}
        restart(cluster, name)
    assert levels(cluster) == {LEVEL}
    assert cluster.converged()


def test_a_refusal_names_the_members_that_are_old_held_or_unreachable(new_cluster, known_levels):
    names = (*NODES, "n4", "n5")
    known_levels["n2"] = FLOOR
    cluster = new_cluster(holds={"n2": FLOOR, "n3": FLOOR}, names=names)
    cluster.priorities["n1"] = 100  # so that it leads
    started(cluster, names).kill("n4")
    cluster.run_for(1.0)
    assert cluster.leader() == "n1"

    with pytest.raises(UpgradeIncomplete) as refused:
        execute(cluster, "n5", OF_LATEST_LEVEL)
    error = refused.value
    assert error.detail.endswith("n2 must be upgraded; feature_level_max holds the level on n3; n4 cannot be reached")
    assert (error.missing, error.outcome, error.status) == (("n2", "n3", "n4"), "not_applied", 503)
    assert isinstance(from_problem(error.to_problem()), UpgradeIncomplete)


def test_the_level_waits_for_a_member_that_is_down_and_may_return_with_a_lower_one(new_cluster):
    cluster = started(new_cluster(holds={"n1": FLOOR}))
    cluster.kill("n3")
    restart(cluster, "n1")
    assert levels(cluster) == {FLOOR}

    restart(cluster, "n3", hold=FLOOR)
    assert levels(cluster) == {FLOOR}

    restart(cluster, "n3")
    assert levels(cluster) == {LEVEL}


def test_an_open_connection_to_a_silent_member_is_no_announcement(new_cluster):
    cluster = new_cluster(holds={"n1": FLOOR})
    cluster.priorities["n2"] = 100  # so that it leads
    started(cluster).pause("n3")
    cluster.run_for(0.5)

    cluster.kill("n1")
    del cluster.feature_levels_max["n1"]
    cluster.start("n1")
    cluster.run_for(2.0)

    assert cluster.leader() == "n2"
    assert running(cluster, "n2").engine.peer("n3") is not None
    assert levels(cluster) == {FLOOR}


def test_a_hold_below_the_level_in_force_changes_nothing(cluster):
    for name in NODES:
        restart(cluster, name, hold=FLOOR)

    for op in WRITES_OF_LATER_LEVELS:
        execute(cluster, "n1", op)
    assert levels(cluster) == {LEVEL}


def test_a_new_leader_does_not_refuse_what_its_unapplied_entries_allow(new_cluster):
    cluster = new_cluster(holds={"n1": FLOOR})
    cluster.priorities["n2"] = 100  # so that it leads
    started(cluster).kill("n1")
    cluster.feature_levels_max.clear()
    cluster.start("n1")

    follower = running(cluster, "n3").engine
    cluster.slow_disk("n2", 2.0, delay_s=0.02)  # so that the entry is not committed in the moment of its arrival
    cluster.slow_disk("n1", 2.0, delay_s=0.02)
    run_until(cluster, lambda: follower.status().last_index > follower.applied_index)
    cluster.power_off("n2")  # its followers have the entry that raises the level, but not its commit
    run_until(cluster, lambda: cluster.leader() is not None)

    assert running(cluster, cluster.leader()).machine.feature_level == FLOOR, "it should not have applied its log yet"
    assert execute(cluster, cluster.leader(), OF_LATEST_LEVEL).result.revision


def test_a_joining_member_holds_the_level_and_one_that_never_starts_does_not(new_cluster):
    cluster = started(new_cluster(holds={"n1": FLOOR, "n4": FLOOR}, spares=["n4", "n5"]))
    cluster.start("n4")
    for name in ("n4", "n5"):
        cluster.run(cluster.call("n2", lambda node, name=name: node.add_member(name, f"{name}:8481", timeout_s=3.0)))
        cluster.run_for(2.0)

    restart(cluster, "n1")
    assert levels(cluster) == {FLOOR}

    restart(cluster, "n4")
    assert levels(cluster) == {LEVEL}


def test_a_version_that_does_not_know_the_level_cannot_join(new_cluster, known_levels):
    known_levels["n4"] = LEVEL - 1
    cluster = started(new_cluster(spares=["n4"]), [*NODES, "n4"])
    cluster.run(cluster.call("n1", lambda node: node.add_member("n4", "n4:8481", timeout_s=3.0)))
    cluster.run_for(3.0)

    *_, joining = cluster.run(cluster.call("n1", Node.cluster)).members
    assert not joining.voter
    assert f"the cluster uses feature level {LEVEL}" in joining.refusal
