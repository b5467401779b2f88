"""Mutants patch the product by attribute name, so a rename can break one without failing the type check."""

import pytest

from kvjepsen.mutants import odds, rules, servers
from kvjepsen.simulator import deployments, fleet, traffic, workers

TABLES = {
    "simulator": rules.MUTANTS,
    "trigger": rules.TRIGGERS,
    "server": {name: mutant for name, (mutant, _) in servers.MUTANTS.items()},
    "odds": odds.MUTANTS,
    "workers": workers.MUTANTS,
    "fleet": fleet.MUTANTS,
    "deployments": deployments.MUTANTS,
    "traffic": traffic.MUTANTS,
}


@pytest.mark.parametrize(("table", "name"), [(table, name) for table, mutants in TABLES.items() for name in mutants])
def test_mutant_patches_attributes_that_exist(table, name):
    with TABLES[table][name]():  # raises AttributeError if a target is missing
        pass
