"""Every mutant of the simulator is caught by a stored plan or a story, which passes without the mutant."""

import re
from contextlib import closing
from unittest import mock

import pytest

from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator.environment.knobs import knobs_set
from kvjepsen.simulator.redis.environment import deterministic
from kvstore.errors import StorageFull, WrongType
from kvstore.model import commands, steps
from kvstore.testing import SimCluster
from kvstore.testing.busy_reporter import LongTurn
from kvstore.testing.cluster import silence_logs
from tests.support.harness.mutant_plans import CASES
from tests.support.harness.plans import first_problem, problem_of
from tests.support.long_cases import long_except
from tests.support.servers.simulated_protocols import Protocols
from tests.support.store.changing_cluster import ChangingCluster
from tests.support.store.sim_levels import (
    NODES,
    isolate,
    leader_and_followers,
    receipt,
    run_until,
    three_nodes,
    write,
    write_one,
)
from tests.support.store.vaults import ring, vault
from tests.tools.mutant_search import BEYOND_RANDOM_SEARCH

CHEAP_CASES = [name for name, case in CASES.items() if not (case.plan.redis or case.plan.expiry)]


@pytest.mark.parametrize("mutant", long_except(CASES, [*CHEAP_CASES, "early-deadlines"]))
def test_stored_plan_catches_its_mutant(mutant):
    problem, plan = CASES[mutant]
    assert re.search(problem, first_problem(plan, mutant))


@pytest.mark.long
@pytest.mark.parametrize("mutant", CASES)
def test_stored_plan_passes_without_its_mutant(mutant):
    assert problem_of(CASES[mutant].plan) == ""


# -- Stories, for bugs that need steps which a plan cannot express.


def leader_has_a_long_turn():
    with closing(three_nodes()) as cluster:
        leader = cluster.leader()
        LongTurn(cluster, leader, seconds=2.0)
        cluster.run_for(1.5)
        assert cluster.leader() == leader, "a busy leader was deposed"


def leader_freezes_in_a_long_turn():
    with closing(three_nodes()) as cluster:
        leader = cluster.leader()
        LongTurn(cluster, leader, seconds=10.0)
        cluster.pause(leader)
        cluster.run_for(3.0)
        assert cluster.leader() != leader, "a frozen leader stays"


def lose_the_only_founder(cluster):
    cluster.found()
    cluster.join("n2", "n3")
    cluster.settle()
    cluster.lose_disk("n1")
    cluster.remove("n1")


def successor_is_cut_off_while_its_log_names_only_its_predecessor():
    with (
        closing(ChangingCluster(founders=1)) as cluster,
        knobs_set({"APPEND_ENTRIES_MAX": 1, "IN_FLIGHT_MESSAGES_MAX": 1}),
    ):
        lose_the_only_founder(cluster)
        cluster.add("n1")
        cluster.start("n1")
        run_until(cluster, lambda: (node := cluster.node("n1")) and node.engine.configuration.voters == ("n1",))

        isolate(cluster, "n1")
        cluster.run_for(2.0)
        assert not cluster.node("n1").engine.leads


def waiting_node_restarts_with_the_settings_of_the_only_founder():
    with closing(ChangingCluster(founders=1)) as cluster:
        lose_the_only_founder(cluster)
        cluster.start("n1")
        cluster.run_for(0.1)

        cluster.kill("n1")
        cluster.wiped.clear()
        cluster.start("n1")
        cluster.run_for(3.0)
        assert not cluster.node("n1").engine.leads


def key_is_rotated_while_a_hint_is_pending():
    with closing(SimCluster(NODES)) as cluster:
        keys = vault(1)
        cluster.vaults["n3"] = keys
        cluster.start_all()
        cluster.run_for(2.0)
        isolate(cluster, "n3")
        cluster.run_for(1.0)
        write_one(cluster, "n3", b"k", b"v")

        rotation = cluster.node("n3").renewal
        keys.replace(ring(2, 1))
        rotation.on_key_rotated()
        cluster.run_for(8.0)

        keys.replace(ring(2, *set(rotation.in_use()) - {2}))
        cluster.kill("n3")
        cluster.start("n3")
        cluster.run_for(0.1)


def follower_needs_a_damaged_snapshot_that_cannot_be_replaced():
    with closing(SimCluster(NODES)) as cluster:
        stores = {}
        cluster.on_boot.append(lambda process, opened: stores.update({process.name: opened.snapshots}))
        cluster.start_all()
        cluster.run_for(2.0)

        leader, follower, _ = leader_and_followers(cluster)
        cluster.kill(follower)
        cluster.run_for(1.0)
        for _ in range(20):
            write(cluster, leader, b"k", bytes(2_000))
        cluster.run_for(1.5)

        store = stores[leader]
        cluster.disks[leader].flip_cached(store.latest().path, store.latest().size // 2)
        with mock.patch.object(store, "writer", side_effect=StorageFull("there is no room for a snapshot")):
            cluster.start(follower)
            run_until(cluster, lambda: store.is_damaged)
            events = cluster.node(leader).trace.counts
            sent = events["snapshot_sending"]
            cluster.run_for(3.0)
        assert events["snapshot_sending"] == sent, "it was sent again"


def refused_put_is_repeated_at_level_one():
    with closing(three_nodes()) as cluster:
        leader = cluster.leader()
        push = commands.atomic_batch((), [steps.Push((b"k",), left=0, elements=(b"x",), only_if_present=0)])
        cluster.run(cluster.call(leader, lambda node: node.write(push, timeout_s=2.0)))
        with pytest.raises(WrongType):
            write(cluster, leader, b"k", b"v", idempotency_token=b"name")

        delete = commands.atomic_batch((), [steps.Delete((b"k",))])
        cluster.run(cluster.call(leader, lambda node: node.write(delete, timeout_s=2.0)))

        pending = write_one(cluster, leader, b"k", b"v", idempotency_token=b"name")
        cluster.run_for(0.5)
        assert receipt(cluster, leader, pending).state == "superseded", "a refused put counts as committed"


def name_of_a_role_ends_with_a_line_end():
    with closing(SimCluster(("n1",))) as cluster, deterministic(cluster):
        protocols = Protocols(cluster)
        cluster.redis = protocols
        cluster.start_all()
        cluster.run_for(1.0)

        headers = {"Content-Type": "application/json"}
        reply = cluster.run(protocols.http("n1", "POST", "/v1/auth/roles", headers, rb'{"name": "app\n"}'))
        assert reply.status == 400


STORIES = {
    "busy-reports-ignored": (leader_has_a_long_turn, "a busy leader was deposed"),
    "frozen-reported-busy": (leader_freezes_in_a_long_turn, "a frozen leader stays"),
    "member-by-name": (
        successor_is_cut_off_while_its_log_names_only_its_predecessor,
        "leader completeness|election safety",
    ),
    "joiner-founds": (waiting_node_restarts_with_the_settings_of_the_only_founder, "election safety"),
    "rotation-ignores-hints": (key_is_rotated_while_a_hint_is_pending, "WrongKey"),
    "damaged-snapshot-resent": (follower_needs_a_damaged_snapshot_that_cannot_be_replaced, "it was sent again"),
    "refusal-as-result": (refused_put_is_repeated_at_level_one, "counts as committed"),
    "unchecked-proposals": (name_of_a_role_ends_with_a_line_end, "InvalidOperation"),
}


@pytest.mark.parametrize("mutant", STORIES)
def test_story_fails_only_with_its_mutant(mutant):
    story, problem = STORIES[mutant]
    silence_logs()
    story()
    with MUTANTS[mutant](), pytest.raises(AssertionError, match=problem):
        story()


def test_every_mutant_has_a_test():
    assert {*CASES, *STORIES, *BEYOND_RANDOM_SEARCH} == set(MUTANTS)
