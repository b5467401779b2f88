"""A read at a past time is exact or refused, also after a deleted key was written again."""

import random
from types import SimpleNamespace

import pytest

from kvstore.errors import Compacted
from kvstore.model import commands
from kvstore.model.commands import compact, delete, delete_range, put
from kvstore.model.features import DELETION_TIMES, FEATURE_LEVEL, LEVEL
from kvstore.node import queries
from kvstore.state.machine import Undated
from tests.support.store.machines import apply, load, new_machine


def with_random_changes(machine, seed, start_ms):
    """Apply puts and deletes of a few keys, a second apart. Returns the revision after each, by its time."""
    rng = random.Random(seed)
    revisions = {}
    for ms in range(start_ms, start_ms + 40_000, 1_000):
        key = rng.choice((b"a", b"b", b"c"))
        apply(machine, rng.choice((put(key, b"v"), put(key, b"v"), delete(key), delete_range(b"a", b"c"))), at=ms)
        revisions[ms] = machine.revision
    return revisions


@pytest.mark.parametrize("seed", range(5))
def test_every_past_time_has_its_exact_revision(seed):
    machine = new_machine()
    revisions = with_random_changes(machine, seed, start_ms=1_000)

    for each in (machine, load(machine.snapshot())):
        assert {ms: each.revision_at(ms + 500) for ms in revisions} == revisions


@pytest.mark.parametrize("seed", range(5))
def test_time_from_before_the_upgrade_is_exact_or_refused(seed):
    machine = new_machine(DELETION_TIMES - 1)
    revisions = with_random_changes(machine, seed, start_ms=1_000)
    apply(machine, commands.set_setting(FEATURE_LEVEL, LEVEL))

    refused = set()
    for ms, revision in revisions.items():
        try:
            assert machine.revision_at(ms + 500) == revision
        except Undated:
            refused.add(ms)
    assert set() < refused < revisions.keys()


def test_time_of_an_expiry_survives_the_next_put():
    machine = new_machine()
    apply(machine, put(b"k", b"v", ttl_ms=1_000), at=1_000)
    apply(machine, commands.expire(1, [machine.get(b"k").lease]), at=2_000)
    apply(machine, put(b"k", b"w"), at=3_000)
    assert [machine.revision_at(ms) for ms in (1_999, 2_000)] == [1, 2]


def test_refusal_names_the_revision_that_has_the_deleted_value():
    machine = new_machine(DELETION_TIMES - 1)
    for at, op in enumerate((put(b"k", b"old"), delete(b"k"), put(b"k", b"new")), 1):
        apply(machine, op, at=1_000 * at)

    with pytest.raises(Compacted, match=r"use --revision 1$"):
        queries.revision_at(2_500).run(SimpleNamespace(machine=machine))
    assert machine.get_at(b"k", 1).value == b"old"


def test_compaction_releases_the_times():
    machine = new_machine()
    with_random_changes(machine, seed=1, start_ms=1_000)
    assert machine.contents.history.deleted_at

    apply(machine, compact(machine.revision))
    assert not machine.contents.history.deleted_at
