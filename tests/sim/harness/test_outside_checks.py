"""The checkers find faults from the clients' history alone, including those that a replay of the log repeats."""

import pytest

from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.run import Run, run
from kvstore.state.effects import operations
from tests.support.harness.pinned_plans import DEFAULT_FEATURES, pinned_plan


def plain_plan(seed):
    return pinned_plan(seed, **dict.fromkeys(DEFAULT_FEATURES, False))


def test_state_machine_that_ignores_conditions_is_found_only_from_outside(monkeypatch):
    plan = plain_plan(0)._replace(faults=())
    monkeypatch.setattr(operations, "_condition_holds", lambda _condition, _old: True)
    assert str(run(plan).problem).startswith("Violation: not linearizable: a write on condition")
    monkeypatch.setattr(Run, "_check_from_outside", lambda _: None)
    assert run(plan).problem is None


@pytest.mark.long
@pytest.mark.parametrize("mutant", ["one-before-fsync", "never-superseded", "no-overlay"])
def test_mutant_of_level_one_is_found_without_the_log(monkeypatch, mutant):
    monkeypatch.setattr(LogInvariants, "check_hints", lambda _: None)
    monkeypatch.setattr(LogInvariants, "check_responses", lambda self, log: list(log.replay(self.machine)))
    problems = (str(run(plain_plan(seed), mutant).problem) for seed in range(200))
    assert any(problem.startswith("Violation") and "level one" in problem for problem in problems)
