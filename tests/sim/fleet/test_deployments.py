"""Successive deployments on virtual time, while agents, hosts and nodes fail."""

import pytest

from kvjepsen.simulator.platform.deployments import MUTANTS, simulate_deployments
from tests.support.long_cases import long_except


@pytest.mark.parametrize("seed", long_except(range(6), default=[3]))
def test_service_keeps_enough_instances_under_faults(seed: int) -> None:
    result = simulate_deployments(seed)
    assert result.problem is None
    assert min(result.counts["faults"], result.counts["deployments"]) > 3


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS)
def test_simulation_finds_each_mutant(mutant: str) -> None:
    assert any(simulate_deployments(seed, mutant).problem for seed in range(4))
