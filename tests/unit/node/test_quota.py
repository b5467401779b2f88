"""Which writes are admitted at the limit on stored data.

Locks, protected keys and job consumers each have a reserve.
"""

import pytest

from kvstore import limits
from kvstore.model import commands, steps, txn_steps
from kvstore.model.commands import KEEP_LEASE
from kvstore.model.transactions import transaction
from kvstore.node.alarms import Alarms
from kvstore.node.quota import Quota
from kvstore.state.machine import Machine
from tests.support.store.machines import apply

QUEUE, CACHE_KEY = b"__db1__:queue", b"__db2__:cached"
POP = steps.Pop((QUEUE,), steps.LIST, 0, 1, 10_000)


def batch_op(*to_apply, guards=()):
    return commands.atomic_batch(guards, to_apply)


def record_job(job, size=100, name=b"__db1__:unacked"):
    return batch_op(steps.Score((name + b"_index",), (job, 1.0), 0), steps.HashSet((name,), (job, bytes(size)), 0))


class FullStore:
    """A store that has reached its size limit, with a queue of ten jobs and one lease (id 1)."""

    def __init__(self):
        self.machine = Machine()
        jobs = batch_op(steps.Push((QUEUE,), 1, (b"job",) * 10, 0))
        setup = (
            commands.grant(5_000),
            commands.put(b"held", b"", lease=1),
            commands.put(b"__protected__/config/", b""),
        )
        apply(self.machine, *setup, jobs, commands.put(CACHE_KEY, bytes(50_000)), clock_ms=0)
        self.quota = Quota("n1", self, Alarms())
        self.quota.bytes_max = 40_000

    def refusal(self, op):
        """Applies `op` and returns None, or returns the reason why the quota refuses it."""
        error = self.quota.refusal(op) if self.quota.is_any_limit_reached() else None
        if error is None:
            apply(self.machine, op, clock_ms=0)
        return error and error.detail


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(limits, "RESERVE_BYTES_MIN", 10_000)
    return FullStore()


@pytest.mark.parametrize(
    "op",
    [
        commands.put(b"lock", b"holder", lease=1),
        commands.put(b"held", b"holder", lease=KEEP_LEASE),
        transaction((), [txn_steps.Put(b"lock", b"", 1)], ()),
        commands.checked(commands.put(b"config/x", bytes(9_000)), 1),
        commands.put(b"fleet/x", b""),
        batch_op(steps.Put((b"mutex",), b"token", 5_000), guards=[steps.Guard(b"mutex", 0, 99, b"")]),
        batch_op(steps.Expire((CACHE_KEY,), 5_000, steps.ALWAYS)),
        batch_op(steps.Move((QUEUE, b"__db1__:working"), 0, 1)),
        batch_op(POP, steps.SetAdd((b"__db1__:acks",), (b"job",))),
        batch_op(steps.Publish((b"events",), b"message")),
    ],
)
def test_exempt_operations_are_admitted_at_the_limit(store, op):
    assert store.refusal(op) is None


@pytest.mark.parametrize(
    "op",
    [
        commands.put(b"k", b""),
        commands.put(b"k", b"", ttl_ms=5_000),
        commands.put(b"k", b"", lease=KEEP_LEASE),
        commands.put(b"k", bytes(5_000), lease=1),
        transaction((), [txn_steps.Put(b"lock", b"", 1)], [txn_steps.Put(b"k", b"", 0)]),
        batch_op(steps.Put((CACHE_KEY,), b"v", 5_000)),
        batch_op(steps.Push((QUEUE,), 1, (b"job",), 0)),
        batch_op(steps.Score((QUEUE,), (b"job", 1.0), 0)),
        record_job(b"job", name=b"__db2__:hash"),
    ],
)
def test_other_writes_are_refused_at_the_limit_even_during_a_job(store, op):
    assert store.refusal(batch_op(POP)) is None
    assert "'data_bytes_max'" in store.refusal(op)


def test_full_store_admits_job_records_after_a_pop_and_pops_within_a_reserve(store):
    assert store.refusal(record_job(b"0")) is not None
    taken = 0
    while (refused := store.refusal(batch_op(POP))) is None:
        assert store.refusal(record_job(b"%d" % taken, 3_000)) is None
        taken += 1
    assert (taken, "the reserve for consumers is used up" in refused) == (3, True)
    assert store.refusal(record_job(b"late", 3_000)) is None
    assert store.refusal(commands.put(b"lock", b"", lease=1)) is None
    assert store.refusal(batch_op(steps.Delete((b"__db1__:unacked",)))) is None
    assert store.refusal(batch_op(POP)) is None


def test_locks_that_come_and_go_never_use_up_their_reserve(store):
    for _ in range(50):
        assert store.refusal(commands.put(b"lock", bytes(1_000), lease=1)) is None
        assert store.refusal(commands.delete(b"lock")) is None
    refusals = [store.refusal(commands.put(b"lock%d" % number, bytes(1_000), lease=1)) for number in range(9)]
    assert refusals[:8] == [None] * 8
    assert "the reserve for locks is used up" in refusals[8]
    assert store.refusal(batch_op(POP)) is None


def test_full_database_refuses_only_its_own_writes(store):
    store.quota.bytes_max = limits.DATA_BYTES_MAX
    assert store.refusal(commands.set_setting("db2_bytes_max", 10_000)) is None
    assert "'db2_bytes_max'" in store.refusal(commands.put(b"__db2__:more", b""))
    assert "'db2_bytes_max'" in store.quota.level_one_put_refusal(b"__db2__:more", 0).detail
    assert store.refusal(batch_op(steps.Push((QUEUE,), 1, (b"job",), 0))) is None
    assert store.quota.level_one_put_refusal(b"k", 0) is None
    assert store.refusal(commands.delete(CACHE_KEY)) is None
    assert store.refusal(commands.put(b"__db2__:more", b"")) is None
