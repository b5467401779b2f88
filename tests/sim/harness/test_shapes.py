"""Simulated clusters of every size and origin pass, and the checks of a restored one find its bugs."""

from collections import Counter
from itertools import count
from unittest import mock

import pytest

from kvjepsen.simulator.faults.members import MEMBER_CHANGES
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import FOUNDED, RECOVERED, RESTORED, PlannedFault, Schedule, Shape
from kvjepsen.simulator.running.run import Run, run
from kvstore.node.lineage import LineageGuard
from kvstore.node.recovery import log_replay
from kvstore.testing.cluster import PORT, silence_logs


def plan_without_clients(origin, *faults, nodes=("n1",), seed=1):
    return Schedule(
        seed,
        tight=False,
        nodes=nodes,
        spares=(),
        faults=faults,
        clients=(),
        shape=Shape(origin, len(nodes) - 1, monitored=True),
    )


def test_ordinary_plans_have_every_shape():
    plans = [make_schedule(seed, operations=1) for seed in range(200)]
    assert {len(plan.founders) for plan in plans} == {1, 2, 3, 4, 5}
    assert {plan.shape.origin for plan in plans} == {FOUNDED, RESTORED, RECOVERED}
    kinds = [Counter(fault.kind for fault in plan.faults) for plan in plans]
    assert all(max(each[kind] for each in kinds) > 1 for kind in MEMBER_CHANGES)


@pytest.mark.parametrize("origin", [RESTORED, RECOVERED])
def test_every_change_of_members_is_carried_out(origin):
    changes = [("add", "n2"), ("add", "n3"), ("replace", "n1"), ("move", "n2"), ("remove", "n3")]
    faults = [PlannedFault(at_s, at_s + 2.0, kind, (name,)) for at_s, (kind, name) in zip(count(0.0, 1.5), changes)]
    silence_logs()
    simulation = Run(plan_without_clients(origin, *faults, nodes=("n1", "n2", "n3")))

    assert simulation.execute().problem is None
    members = simulation.cluster.node("n1").engine.configuration
    assert members.voters == ("n1", "n2")
    assert members.member("n1").identity != simulation.cluster.lost_disks[0].identity
    assert members.member("n2").peer == f"n2:{PORT + 1}"


def test_former_member_that_keeps_serving_is_found():
    with mock.patch.object(LineageGuard, "on_contact"):
        assert run(plan_without_clients(RESTORED)).problem == "Violation: a former member is not fenced"


def test_recovery_without_the_pending_writes_is_found():
    with mock.patch.object(log_replay, "find_pending_writes", return_value=[]):
        problems = (run(plan_without_clients(RECOVERED, seed=seed)).problem for seed in range(20))
        assert "Violation: a write of the earlier cluster was lost: earlier/pending" in problems
