"""Mutants patch the product by attribute name, so a rename can break one without failing the type check."""

import pytest

from kvjepsen.mutants import odds, rules, servers
from kvjepsen.simulator.platform import deployments, fleet, traffic
from kvjepsen.simulator.running import workers
from kvstore.model import transactions, txn_steps
from kvstore.model.commands import NO_LEASE
from tests.support.store.machines import apply, small_machine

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


def test_guard_ignored_lets_a_former_lock_holder_write():
    holds_lock = txn_steps.Comparison(transactions.TARGET_CREATE_REVISION, b"lock", transactions.EQUAL, 7)
    op = transactions.transaction([holds_lock], [txn_steps.Put(b"k", b"v", NO_LEASE)], [])
    machine = small_machine()

    apply(machine, op)
    assert machine.get(b"k") is None

    with servers.guard_ignored():
        apply(machine, op)
    assert machine.get(b"k").value == b"v"
