"""The checkers find faults from the clients' history alone, including those that a replay of the log repeats."""

import pytest

from kvjepsen.simulator.invariants.log import LogInvariants
from kvjepsen.simulator.running.run import Run, run
from kvstore.state.effects import operations
from tests.support.harness.mutant_plans import CASES
from tests.support.harness.plans import plan, problem_of, put


def test_state_machine_that_ignores_conditions_is_found_only_from_outside(monkeypatch):
    unmet = plan([put(1.2, "n1"), put(0.1, "n1", condition="absent")])
    monkeypatch.setattr(operations, "_condition_holds", lambda _condition, _old: True)
    assert str(run(unmet).problem).startswith("Violation: not linearizable: a write on condition")
    monkeypatch.setattr(Run, "_check_from_outside", lambda _: None)
    assert run(unmet).problem is None


@pytest.mark.parametrize("mutant", ["one-before-fsync", "never-superseded", "no-overlay"])
def test_mutant_of_level_one_is_found_without_the_log(monkeypatch, mutant):
    monkeypatch.setattr(LogInvariants, "check_hints", lambda _: None)
    monkeypatch.setattr(LogInvariants, "check_responses", lambda self, log: list(log.replay(self.machine)))
    problem = problem_of(CASES[mutant].plan, mutant)
    assert problem.startswith("Violation")
    assert "level one" in problem
