"""The simulator's excuses about the levels apply only if their cause has occurred."""

from contextlib import nullcontext
from unittest import mock

import pytest

from kvjepsen.checking.excuses import counting_excuses
from kvjepsen.simulator.checks import History, InjectedFaults, Violation
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.invariants.nodes import check_level_all
from kvjepsen.simulator.invariants.order import check_last_writes
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.order import OrderClient
from kvjepsen.simulator.plan import Fault, make_schedule
from kvstore.model import settings
from kvstore.state.contents import Contents
from kvstore.testing import InvariantBroken
from tests.support.store.sim_levels import ALL, NODES, QUORUM, heal, isolate, leader_and_followers, three_nodes, write

TOMBSTONES = 2


class Scene:
    """A cut-off holder acknowledges a put of an order client, whose next request goes to the leader."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.leader, self.holder, self.bystander = leader_and_followers(cluster)
        self.faults = []
        schedule = make_schedule(0)._replace(nodes=NODES, knobs={settings.TOMBSTONES_MAX: TOMBSTONES})
        self.client = OrderClient(cluster, schedule, self.faults, moving=True)

    def put_and(self, *functions):
        isolate(self.cluster, self.holder)
        requests = [("k", "write", "one"), *(("k", function, "quorum") for function in functions)]
        with mock.patch.object(self.client._rng, "choice", side_effect=[self.holder, self.holder, self.leader]):
            sequence = self.cluster.run(self.client._send(requests, names_pending=True))
        self.client.sequences["k"] = sequence
        return sequence

    def delete_other_keys(self, count):
        self.cluster.run_for(1.0)  # more than the clocks differ
        for number in range(count):
            for value in (b"v", None):
                write(self.cluster, self.leader, b"%d" % number, value)

    def final_excuses(self):
        heal(self.cluster)
        log = LogInvariants(History(), InjectedFaults(tombstones_max=TOMBSTONES))
        log.check_responses(CommittedLog(self.cluster.invariants.committed))
        with counting_excuses(counts := {}):
            check_last_writes(self.client, log)
        return counts


@pytest.fixture
def new_scene(monkeypatch, request):
    def start(level=None):
        cluster = three_nodes(feature_level_max=level)
        request.addfinalizer(cluster.close)
        return Scene(cluster)

    monkeypatch.setitem(settings._DEFAULTS, settings.TOMBSTONES_MAX, TOMBSTONES)
    return start


@pytest.mark.parametrize(
    ("kind", "target", "is_excused"),
    [("isolate", "holder", True), ("isolate", "bystander", False), ("clock-jump", "holder", False)],
)
def test_unreachable_holder_needs_a_fault_of_that_holder(new_scene, kind, target, is_excused):
    scene = new_scene()
    scene.faults.append(Fault(0, 99, kind, (getattr(scene, target),)))
    assert bool(scene.put_and("read").excuses) == is_excused


@pytest.mark.parametrize(
    ("level", "deletes", "excuses"),
    [(None, TOMBSTONES - 1, {}), (None, TOMBSTONES, {"no_tombstone": 1}), (11, 0, {"held_level": 1})],
)
def test_key_may_come_back_if_its_delete_is_forgotten(new_scene, level, deletes, excuses):
    scene = new_scene(level)
    scene.put_and("delete")
    scene.delete_other_keys(deletes)
    assert scene.final_excuses() == excuses


def test_key_that_comes_back_too_early_is_a_violation(new_scene, monkeypatch):
    monkeypatch.setattr(Contents, "mark_deleted", lambda *_: None)
    scene = new_scene()
    scene.faults.append(Fault(0, 99, "isolate", (scene.holder,)))
    scene.put_and("delete")
    scene.delete_other_keys(TOMBSTONES - 1)
    with pytest.raises(Violation, match="last write was None"):
        scene.final_excuses()


def test_put_may_lose_to_a_dropped_tombstone_at_level_10(new_scene):
    scene = new_scene(10)
    scene.put_and()
    scene.delete_other_keys(TOMBSTONES + 1)
    assert scene.final_excuses() == {"held_level": 1}


def test_put_that_is_lost_before_any_tombstone_is_dropped_is_a_violation(new_scene, monkeypatch):
    monkeypatch.setattr("kvstore.state.effects.hint_order.is_superseded", lambda *_: True)
    scene = new_scene(10)
    scene.put_and()
    scene.delete_other_keys(TOMBSTONES)
    with pytest.raises(Violation, match="has ended with None"):
        scene.final_excuses()


@pytest.mark.parametrize("has_confirmed", [True, False])
def test_wiped_voter_must_have_had_a_write_at_all(new_scene, has_confirmed):
    scene = new_scene()
    cluster = scene.cluster
    recorded = History().invoke("put", b"k", b"v", scene.leader, "all", cluster.time.now)
    if not has_confirmed:
        isolate(cluster, scene.holder)
    recorded.revision = write(cluster, scene.leader, b"k", b"v", ALL if has_confirmed else QUORUM).revision
    cluster.wipe(scene.holder)

    with nullcontext() if has_confirmed else pytest.raises(InvariantBroken, match="was wiped before"):
        check_level_all(cluster, (scene.holder,), recorded)
