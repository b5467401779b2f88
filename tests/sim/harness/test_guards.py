"""Each guard of the simulator gets its refusals from the store, and notices a bug that lets a request pass."""

from contextlib import ExitStack

import pytest

from kvjepsen.simulator.guards import GUARDS
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.running.run import run
from tests.support.harness.plans import FIVE, plan, problem_of
from tests.support.harness.planted_bugs import OPEN_GUARDS


@pytest.mark.parametrize("guard", GUARDS)
def test_guard_notices_its_bug(guard, monkeypatch):
    # The invariants of Raft would find some of these bugs first, once the guard has provoked them.
    monkeypatch.setattr("kvjepsen.simulator.running.run.observe_processes", lambda _cluster: None)
    monkeypatch.setattr("kvstore.testing.invariants.Invariants.check_single_change", lambda *_: None)

    with ExitStack() as stack:
        for bug in OPEN_GUARDS[guard]:
            stack.enter_context(bug)
        problems = (problem_of(plan(guards=(guard,), seed=seed)) for seed in range(5))
        problem = next(filter(None, problems), "")

    # Two clusters that mingle break an invariant at once.
    assert problem.startswith("InvariantBroken" if guard == "foreign_node" else "Violation: a guard has not refused")


@pytest.mark.parametrize("guard", GUARDS)
def test_store_refuses_for_the_expected_reasons(guard):
    result = run(plan(guards=(guard,)))

    assert result.problem is None
    assert result.counts["refusals"] > 0
    assert "other_refusals" not in result.counts


@pytest.mark.long
@pytest.mark.parametrize("nodes", [FIVE[:size] for size in (1, 2, 4, 5)], ids=len)
@pytest.mark.parametrize("guard", GUARDS)
def test_guard_fits_any_number_of_voters(guard, nodes):
    assert problem_of(plan(guards=(guard,), nodes=nodes)) == ""


def test_a_hundred_default_plans_try_every_guard_on_three_nodes_or_more():
    plans = [make_schedule(seed, operations=1) for seed in range(100)]
    assert {name for each in plans if len(each.nodes) >= 3 for name in each.guards} == set(GUARDS)
