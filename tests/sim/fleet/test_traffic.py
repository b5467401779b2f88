"""Scaling, and canary and blue-green deployments, on virtual time while agents, HAProxy and nodes fail."""

import pytest

from kvjepsen.simulator.platform.traffic import SCENARIO_MUTANTS, simulate_traffic
from tests.support.long_cases import long_except


@pytest.mark.parametrize("seed", long_except(range(3), default=[2]))
def test_autoscaling_canaries_and_access_control_survive_faults(seed: int) -> None:
    result = simulate_traffic(seed)
    assert result.problem is None
    assert result.counts["faults"] > 2


@pytest.mark.long
def test_a_fleet_writes_nothing_in_an_idle_hour() -> None:
    result = simulate_traffic(seed=30)
    assert (result.problem, result.simulated_s > 3600) == (None, True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "mutant"), [(seed, name) for seed, names in enumerate(SCENARIO_MUTANTS) for name in names]
)
def test_the_simulation_finds_each_mutant(seed: int, mutant: str) -> None:
    assert simulate_traffic(seed, mutant).problem
