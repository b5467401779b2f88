"""The simulator's excuses about the levels apply only if their cause has occurred."""

from contextlib import nullcontext
from unittest import mock

import pytest

from kvjepsen.checking.excuses import counting_excuses
from kvjepsen.records import Operation
from kvjepsen.simulator.checks.history import History, InjectedFaults, Violation
from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.invariants.nodes import check_level_all
from kvjepsen.simulator.invariants.order import check_last_writes
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import PlannedFault
from kvjepsen.simulator.workloads.order import OrderClient, RequestSequence
from kvstore.model import settings
from kvstore.state.contents import Contents
from kvstore.state.ordering.delete_marks import DeleteMarks
from kvstore.testing import InvariantBroken
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    QUORUM,
    heal,
    isolate,
    leader_and_followers,
    three_nodes,
    write,
    write_one,
)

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
        nodes = [self.holder, self.holder, *[self.leader] * len(functions)]
        with mock.patch.object(self.client._rng, "choice", side_effect=nodes):
            sequence = self.cluster.run(self.client._send(requests, names_pending=True))
        self.client.sequences["k"] = sequence
        return sequence

    def delete_other_keys(self, count):
        self.cluster.run_for(1.0)  # more than the clocks differ
        for number in range(count):
            for value in (b"v", None):
                write(self.cluster, self.leader, b"%d" % number, value)

    def final_log(self):
        heal(self.cluster)
        log = LogInvariants(History(), InjectedFaults(tombstones_max=TOMBSTONES))
        log.check_responses(CommittedLog(self.cluster.invariants.committed))
        return log

    def final_excuses(self):
        log = self.final_log()
        with counting_excuses(counts := {}):
            check_last_writes(self.client, log)
        return counts


@pytest.fixture
def new_scene(monkeypatch, request):
    monkeypatch.setitem(settings._DEFAULTS, settings.TOMBSTONES_MAX, TOMBSTONES)

    def start():
        cluster = three_nodes()
        request.addfinalizer(cluster.close)
        return Scene(cluster)

    return start


@pytest.mark.parametrize(
    ("kind", "target", "is_excused"),
    [("isolate", "holder", True), ("isolate", "bystander", False), ("clock-jump", "holder", False)],
)
def test_unreachable_holder_needs_a_fault_of_that_holder(new_scene, kind, target, is_excused):
    scene = new_scene()
    scene.faults.append(PlannedFault(0, 99, kind, (getattr(scene, target),)))
    assert bool(scene.put_and("read").excuses) == is_excused


@pytest.mark.parametrize(
    ("deletes", "excuses"), [(TOMBSTONES - 1, {}), (TOMBSTONES, {"no_tombstone": 1})], ids=["kept", "dropped"]
)
def test_key_may_come_back_if_its_delete_is_forgotten(new_scene, deletes, excuses):
    scene = new_scene()
    scene.put_and("delete")
    scene.delete_other_keys(deletes)
    assert scene.final_excuses() == excuses


def test_key_that_comes_back_too_early_is_a_violation(new_scene, monkeypatch):
    monkeypatch.setattr(Contents, "mark_deleted", lambda *_: None)
    scene = new_scene()
    scene.faults.append(PlannedFault(0, 99, "isolate", (scene.holder,)))
    scene.put_and("delete")
    scene.delete_other_keys(TOMBSTONES - 1)

    with pytest.raises(Violation, match="last write was None"):
        scene.final_excuses()


def test_put_that_is_lost_before_any_tombstone_is_dropped_is_a_violation(new_scene, monkeypatch):
    monkeypatch.setattr("kvstore.state.effects.hint_order.last_written", lambda *_: (1 << 63, 0, "", 0))
    scene = new_scene()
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


@pytest.mark.parametrize(("alone", "is_excused"), [("holder", True), ("leader", True), ("bystander", False)])
def test_partition_must_cut_a_link_that_the_holder_needs(new_scene, alone, is_excused):
    scene = new_scene()
    nodes = sorted(NODES, key=lambda name: name != getattr(scene, alone))
    scene.faults.append(PlannedFault(0, 99, "halves", tuple(nodes), amount=1))
    assert bool(scene.put_and("read").excuses) == is_excused


@pytest.mark.parametrize(("lossy", "is_excused"), [("leader", True), ("bystander", False)])
def test_packet_loss_must_hit_a_link_that_the_holder_needs(new_scene, lossy, is_excused):
    scene = new_scene()
    scene.faults.append(PlannedFault(0, 99, "packet-loss", (getattr(scene, lossy),), amount=20))
    assert bool(scene.put_and("read").excuses) == is_excused


@pytest.mark.parametrize("is_other_follower_paused", [False, True])
def test_packet_loss_at_a_follower_delays_a_leader_only_without_a_healthy_majority(new_scene, is_other_follower_paused):
    scene = new_scene()
    lossy = scene.bystander
    other = scene.holder
    scene.faults.append(PlannedFault(0, 99, "packet-loss", (lossy,), amount=20))
    if is_other_follower_paused:
        scene.faults.append(PlannedFault(0, 99, "pause", (other,)))
    sequence = RequestSequence(began_s=0, first_term=scene.cluster.invariants.last_elected_term)
    read = Operation(1, t_ns=None, process="client", f="read", key="k", value=None, node=other, level="quorum")

    assert scene.client._was_cut_off(scene.leader, read, sequence, since_s=0) == is_other_follower_paused


def test_unreachable_holder_does_not_excuse_the_loss_of_a_later_write(new_scene):
    scene = new_scene()
    scene.faults.append(PlannedFault(0, 99, "isolate", (scene.holder,)))
    sequence = scene.put_and("write", "read")

    pending, _, read = sequence.answered
    read.shown = pending.value
    scene.client._check_responses(sequence)

    with pytest.raises(Violation, match="after its client had left"):
        scene.final_excuses()


def test_many_deletes_are_no_excuse_while_the_mark_is_kept(new_scene, monkeypatch):
    monkeypatch.setattr(DeleteMarks, "stamp_of", lambda *_: (0, 0, "", 0))
    scene = new_scene()
    scene.put_and("delete")
    for _ in range(TOMBSTONES + 1):
        scene.delete_other_keys(1)  # the same key each time, so there is only one more mark

    with pytest.raises(Violation, match="last write was None"):
        scene.final_excuses()


@pytest.mark.parametrize("was_handed_off", [False, True])
def test_lost_disk_excuses_only_what_was_not_handed_off(new_scene, monkeypatch, was_handed_off):
    monkeypatch.setattr("kvstore.state.effects.hint_order.last_written", lambda *_: (1 << 63, 0, "", 0))
    scene = new_scene()
    # The jump of the clock is no excuse either, because the key has only one write.
    scene.faults.append(PlannedFault(0, 0, "clock-jump", (scene.holder,), amount=5_000))
    isolate(scene.cluster, scene.holder)
    scene.cluster.run_for(2.0)  # without a leader, the holder sends nothing that could arrive after the wipe
    scene.put_and()
    if was_handed_off:
        heal(scene.cluster)
    scene.cluster.wipe(scene.holder)

    with pytest.raises(Violation, match="has ended with None") if was_handed_off else nullcontext():
        assert scene.final_excuses() == {"lost_disk": 1}


@pytest.mark.parametrize(
    ("is_held_up", "expected"), [(False, [False, False]), (True, [True, False])], ids=["handed off", "held up"]
)
def test_late_copy_counts_only_until_the_acknowledged_one_is_in_the_log(new_scene, is_held_up, expected):
    scene = new_scene()
    cluster = scene.cluster
    recorded = History().invoke("put", b"k", b"v", scene.holder, "one", cluster.time.now)
    if is_held_up:
        isolate(cluster, scene.holder)

    recorded.receipt = write_one(cluster, scene.holder, b"k", b"v", idempotency_token=b"name")
    cluster.run_for(1.0)
    write_one(cluster, scene.leader, b"k", b"v", idempotency_token=b"name")
    cluster.run_for(0.1)
    before_healing = write(cluster, scene.leader, b"other", b"v").revision

    log = scene.final_log()
    assert [log.may_have_had_late_stamp(recorded, each) for each in (before_healing, before_healing + 1)] == expected
