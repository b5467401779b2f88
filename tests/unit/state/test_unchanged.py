"""The comparison `Unchanged`: which changes after a revision fail it, with and without the history."""

import pytest

from kvstore.model import commands, transactions, txn_steps
from kvstore.model.lineage import RESTORED_MS
from kvstore.state.effects import unchanged
from tests.support.store.machines import apply, new_machine, small_machine

LEASE = 1
LISTED = {"keys": [b"app/kept", b"app/absent", b"app/lock"]}
PREFIX = {"prefix": b"app/"}
MATCHING = {"prefix": b"app/", "patterns": [b"kept", b"*.yaml"]}


def put(key, **options):
    return commands.put(key, b"v", **options)


def with_settings_and_lock(machine):
    apply(machine, commands.grant(60_000), put(b"app/kept"), put(b"app/other"), put(b"app/lock", lease=LEASE))
    return machine


def holds(machine, since, **keys):
    (result,) = apply(machine, transactions.transaction([transactions.unchanged(since, **keys)], (), ()))
    return result.conditions_held


# The changes, and whether each of LISTED, PREFIX and MATCHING holds after them.
CHANGES = {
    "nothing": ([], (True, True, True)),
    "other keys": ([put(b"app"), put(b"app0"), put(b"x.yaml"), commands.delete(b"app")], (True, True, True)),
    "the same value": ([put(b"app/kept")], (False, False, False)),
    "a delete": ([commands.delete(b"app/kept")], (False, False, False)),
    "a delete of another": ([commands.delete(b"app/other")], (True, False, True)),
    "a listed key is created": ([put(b"app/absent")], (False, False, True)),
    "a matching key is created": ([put(b"app/a/b.yaml")], (True, False, False)),
    "a key with a time to live": ([put(b"app/b.yaml", ttl_ms=5_000)], (True, False, False)),
    "created and deleted": ([put(b"app/absent"), commands.delete(b"app/absent")], (False, True, True)),
    "a lock is taken": ([put(b"app/lock.yaml", lease=LEASE)], (True, True, True)),
    "a lock is released": ([commands.revoke(LEASE)], (False, True, True)),
    "a setting gets a lease": ([put(b"app/kept", lease=LEASE)], (False, False, False)),
    "a lock loses its lease": ([put(b"app/lock")], (False, False, True)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_only_changes_of_its_keys_fail_it(name):
    ops, expected = CHANGES[name]
    machine = with_settings_and_lock(new_machine())
    since = machine.revision

    apply(machine, *ops)

    assert tuple(holds(machine, since, **keys) for keys in (LISTED, PREFIX, MATCHING)) == expected
    assert all(holds(machine, machine.revision, **keys) for keys in (LISTED, PREFIX, MATCHING))


@pytest.mark.parametrize("name", CHANGES)
def test_without_the_history_only_locks_are_judged_more_strictly(name):
    ops, (listed, prefix, matching) = CHANGES[name]
    machine = with_settings_and_lock(new_machine())
    since = machine.revision

    apply(machine, *ops, put(b"busy"))
    apply(machine, commands.compact(machine.revision))

    assert holds(machine, since, **LISTED) == listed
    assert holds(machine, since, **PREFIX) == (name in ("nothing", "other keys"))
    assert holds(machine, since, **MATCHING) == (matching and name != "a lock is taken")
    assert prefix or not holds(machine, since, **PREFIX)


@pytest.mark.parametrize("has_history", [True, False])
def test_excepted_keys_do_not_count_under_the_prefix(has_history):
    machine = with_settings_and_lock(new_machine())
    since = machine.revision

    apply(machine, put(b"app/new"), commands.delete(b"app/other"))
    if not has_history:
        apply(machine, commands.compact(machine.revision))

    assert holds(machine, since, **PREFIX, except_keys=[b"app/new", b"app/other"])
    assert not holds(machine, since, **PREFIX, except_keys=[b"app/new"])
    assert not holds(machine, since, **PREFIX, except_keys=[b"app/new", b"app/other"], keys=[b"app/new"])


def test_delete_whose_tombstone_was_dropped_fails_it():
    machine = with_settings_and_lock(small_machine(tombstones_max=2))
    since = machine.revision
    apply(machine, commands.delete(b"app/kept"))

    for key in (b"x", b"y", b"z"):
        apply(machine, put(key), commands.delete(key))

    assert not holds(machine, since, **LISTED)
    assert not holds(machine, since, **PREFIX)
    assert not machine.is_unchanged(since, b"app/", b"app0")
    assert holds(machine, machine.revision, **PREFIX)


def test_tombstone_that_remains_of_the_revision_proves_that_no_later_one_was_dropped():
    machine = with_settings_and_lock(small_machine(tombstones_max=2))
    for key in (b"x", b"y"):
        apply(machine, put(key), commands.delete(key))
    since = machine.revision

    apply(machine, put(b"z"), commands.delete(b"z"))
    apply(machine, commands.compact(machine.revision))

    assert holds(machine, since, **PREFIX)
    assert not holds(machine, since - 1, **PREFIX)


def test_prefix_with_too_many_keys_to_visit_is_judged_by_the_history(monkeypatch):
    monkeypatch.setattr(unchanged, "_VISITED_KEYS_MAX", 2)
    machine = with_settings_and_lock(new_machine())
    since = machine.revision

    apply(machine, put(b"x"), put(b"y"))
    assert holds(machine, since, **PREFIX)

    apply(machine, put(b"z"))
    assert not holds(machine, since, **PREFIX)


def test_its_work_counts_against_the_size_of_an_entry():
    keys = [b"app/%d" % number for number in range(160)]
    machine = new_machine()
    apply(machine, *map(put, keys))

    def estimate(**compared):
        return machine.estimate_changes(transactions.transaction([transactions.unchanged(0, **compared)], (), ()))

    assert (estimate(), estimate(keys=keys), estimate(**PREFIX)) == (1, 11, 11)
    apply(machine, commands.compact(machine.revision))
    assert estimate(**PREFIX) == 11


def test_revision_of_the_future_or_of_the_former_cluster_fails_it():
    machine = with_settings_and_lock(new_machine())
    backup_revision = machine.revision
    assert not holds(machine, backup_revision + 1, **PREFIX)

    machine.reset_for_new_cluster()
    apply(machine, commands.set_setting(RESTORED_MS, 1_800_000_000_000))
    first_revision = machine.revision
    apply(machine, put(b"busy"))
    apply(machine, commands.compact(machine.revision))

    revisions = (backup_revision, backup_revision + 1, first_revision - 1, first_revision)
    assert [holds(machine, since, **PREFIX) for since in revisions] == [True, False, False, True]


@pytest.mark.parametrize(
    ("bound", "size"), [("_VISITED_KEYS_MAX", 2), ("_CHANGED_KEYS_MAX", 2), ("_MATCHED_BYTES_MAX", 100)]
)
def test_it_fails_rather_than_do_unbounded_work(monkeypatch, bound, size):
    monkeypatch.setattr(unchanged, bound, size)
    machine = new_machine()

    apply(machine, put(b"app/1"), put(b"app/2"))
    assert holds(machine, 0, **MATCHING)

    apply(machine, put(b"app/3"))
    assert not holds(machine, 0, **MATCHING)


def test_transaction_takes_one_at_its_top_level():
    comparison = transactions.unchanged(0, **PREFIX)
    nested = txn_steps.Nested((comparison,), (), ())

    assert transactions.is_valid(transactions.transaction([comparison], (), ()))
    assert not transactions.is_valid(transactions.transaction([comparison, comparison], (), ()))
    assert not transactions.is_valid(transactions.transaction((), [nested], ()))
