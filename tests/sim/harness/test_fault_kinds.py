"""Every kind of fault is drawn and heals, and none changes what another draws."""

import pytest

from kvjepsen.simulator.faults.kinds import KINDS
from kvjepsen.simulator.faults.processes import Kill
from kvjepsen.simulator.planning.generator import make_schedule
from tests.support.harness.plans import problem_of


class Meteor(Kill):
    name = "meteor"
    chance = 1.0
    duration_s = (0.1, 9.0)


def without_meteors(plan):
    return plan._replace(
        faults=[each for each in plan.faults if each.kind != Meteor.name],
        aimed=[each for each in plan.aimed if each.kind != Meteor.name],
        calm_from_s=None,  # the end of the last fault
    )


def test_new_kind_changes_no_other_part_of_a_plan(monkeypatch):
    before = [make_schedule(seed, operations=2) for seed in range(50)]
    monkeypatch.setattr("kvjepsen.simulator.planning.generator.KINDS", {Meteor.name: Meteor, **KINDS})
    after = [make_schedule(seed, operations=2) for seed in range(50)]

    assert any(plan.has_fault(Meteor.name) for plan in after)
    assert list(map(without_meteors, after)) == list(map(without_meteors, before))


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_kind_is_drawn_and_the_cluster_recovers_from_it(kind):
    plans = (make_schedule(seed, operations=5) for seed in range(3_000))
    plan = next(plan for plan in plans if plan.has_fault(kind) and plan.clients)
    assert problem_of(plan._replace(redis=(), probers=False, cache=False)) == ""
