"""Which writes are admitted at the limit on stored data.

Locks, protected keys and job consumers each have a reserve.
"""

import pytest

from kvstore import limits
from kvstore.model import commands, steps, stream_actions, txn_steps
from kvstore.model.commands import KEEP_LEASE
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.streams import FIRST_ID, event_id
from kvstore.model.transactions import transaction
from kvstore.node.admission.quota import Quota
from kvstore.node.base.alarms import Alarms
from tests.support.store.machines import apply, new_machine

QUEUE = b"__db1__:queue"
CACHE_KEY = b"__db2__:cached"
POP = steps.Pop((QUEUE,), steps.LIST, left=0, count=1, hold_ms=10_000)
RESERVE_BYTES = 10_000


def batch_op(*to_apply, guards=()):
    return commands.atomic_batch(guards, to_apply)


def record_job(job, size=100, name=b"__db1__:unacked"):
    return batch_op(
        steps.Score((name + b"_index",), (job, 1.0), flags=0), steps.HashSet((name,), (job, bytes(size)), only_new=0)
    )


class FullStore:
    """A store that has reached its size limit, with a queue of ten jobs and one lease (id 1)."""

    def __init__(self):
        self.machine = new_machine()
        jobs = batch_op(steps.Push((QUEUE,), left=1, elements=(b"job",) * 10, only_if_present=0))
        setup = (
            commands.set_setting(FEATURE_LEVEL, LEVEL),
            commands.grant(ttl_ms=5_000),
            commands.put(b"held", b"", lease=1),
            commands.put(b"__protected__/config/", b""),
        )
        apply(self.machine, *setup, jobs, commands.put(CACHE_KEY, bytes(50_000)), clock_ms=0)

        self.quota = Quota("n1", self, Alarms())
        self.quota.bytes_max = 40_000

    def try_apply(self, op):
        """Applies `op` and returns None, or returns the reason why the quota refuses it."""
        error = self.quota.refusal(op) if self.quota.is_any_limit_reached() else None
        if error is None:
            apply(self.machine, op, clock_ms=0)
        return error and error.detail


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr("kvstore.node.admission.quota.RESERVE_BYTES_MIN", RESERVE_BYTES)
    return FullStore()


@pytest.mark.parametrize(
    "op",
    [
        pytest.param(commands.put(b"lock", b"holder", lease=1), id="put with a lease"),
        pytest.param(commands.put(b"held", b"holder", lease=KEEP_LEASE), id="put that keeps its lease"),
        pytest.param(transaction((), [txn_steps.Put(b"lock", b"", lease=1)], ()), id="lock in a transaction"),
        pytest.param(commands.checked(commands.put(b"config/x", bytes(9_000)), auth_revision=1), id="protected key"),
        pytest.param(commands.put(b"fleet/x", b""), id="key of the fleet"),
        pytest.param(
            batch_op(
                steps.Put((b"mutex",), b"token", ttl_ms=5_000),
                guards=[steps.Guard(b"mutex", revision=0, version=99, mark=b"")],
            ),
            id="redis lock",
        ),
        pytest.param(batch_op(steps.Expire((CACHE_KEY,), ttl_ms=5_000, condition=steps.ALWAYS)), id="expire"),
        pytest.param(batch_op(steps.Move((QUEUE, b"__db1__:working"), from_left=0, to_left=1)), id="move of a job"),
        pytest.param(batch_op(POP, steps.SetAdd((b"__db1__:acks",), (b"job",))), id="pop with its record"),
        pytest.param(batch_op(steps.Publish((b"events",), b"message")), id="publish"),
    ],
)
def test_exempt_operations_are_admitted_at_the_limit(store, op):
    assert store.try_apply(op) is None


@pytest.mark.parametrize(
    "op",
    [
        pytest.param(commands.put(b"k", b""), id="put"),
        pytest.param(commands.put(b"k", b"", ttl_ms=5_000), id="put with a ttl"),
        pytest.param(commands.put(b"k", b"", lease=KEEP_LEASE), id="no lease to keep"),
        pytest.param(commands.put(b"k", bytes(5_000), lease=1), id="large value with a lease"),
        pytest.param(
            transaction((), [txn_steps.Put(b"lock", b"", lease=1)], [txn_steps.Put(b"k", b"", lease=0)]),
            id="plain put in the other branch",
        ),
        pytest.param(batch_op(steps.Put((CACHE_KEY,), b"v", ttl_ms=5_000)), id="cache entry"),
        pytest.param(batch_op(steps.Push((QUEUE,), left=1, elements=(b"job",), only_if_present=0)), id="push"),
        pytest.param(batch_op(steps.Score((QUEUE,), (b"job", 1.0), flags=0)), id="score"),
        pytest.param(record_job(b"job", name=b"__db2__:hash"), id="job record in another database"),
    ],
)
def test_other_writes_are_refused_at_the_limit_even_during_a_job(store, op):
    assert store.try_apply(batch_op(POP)) is None
    assert "'data_bytes_max'" in store.try_apply(op)


def test_full_store_admits_job_records_after_a_pop_and_pops_within_a_reserve(store):
    assert store.try_apply(record_job(b"0")) is not None

    taken = 0
    while (refused := store.try_apply(batch_op(POP))) is None:
        assert store.try_apply(record_job(b"%d" % taken, size=2_000)) is None
        taken += 1
    assert (taken, "the reserve for consumers is used up" in refused) == (3, True)

    assert store.try_apply(record_job(b"late")) is None
    assert store.try_apply(commands.put(b"lock", b"", lease=1)) is None

    assert store.try_apply(batch_op(steps.Delete((b"__db1__:unacked",)))) is None
    assert store.try_apply(batch_op(POP)) is None


def test_locks_that_come_and_go_never_use_up_their_reserve(store):
    for _ in range(50):
        assert store.try_apply(commands.put(b"lock", bytes(1_000), lease=1)) is None
        assert store.try_apply(commands.delete(b"lock")) is None

    refusals = [store.try_apply(commands.put(b"lock%d" % number, bytes(1_000), lease=1)) for number in range(9)]
    assert refusals[:8] == [None] * 8
    assert "the reserve for locks is used up" in refusals[8]
    assert store.try_apply(batch_op(POP)) is None


def test_full_database_refuses_only_its_own_writes(store):
    store.quota.bytes_max = limits.DATA_BYTES_MAX
    assert store.try_apply(commands.set_setting("db2_bytes_max", 10_000)) is None

    assert "'db2_bytes_max'" in store.try_apply(commands.put(b"__db2__:more", b""))
    assert "'db2_bytes_max'" in store.quota.level_one_put_refusal(b"__db2__:more", pending_bytes=0).detail

    assert store.try_apply(batch_op(steps.Push((QUEUE,), left=1, elements=(b"job",), only_if_present=0))) is None
    assert store.quota.level_one_put_refusal(b"k", pending_bytes=0) is None

    assert store.try_apply(commands.delete(CACHE_KEY)) is None
    assert store.try_apply(commands.put(b"__db2__:more", b"")) is None


def admitted(store, make_op):
    """How many of the operations `make_op(0)`, `make_op(1)`, ... are admitted before a reserve is used up."""
    for number in range(200):
        if (refused := store.try_apply(make_op(number))) is not None:
            assert "is used up" in refused
            return number
    raise AssertionError("the exemption has no bound")


def read_new(consumer=b"c", no_ack=0):
    return stream_actions.ReadNew(b"g", consumer, count=2, bytes_max=1_000, no_ack=no_ack)


def claim(number, consumer=b"c", force=0):
    options = stream_actions.DEFAULT_CLAIM._replace(force=force)
    return commands.consume(
        b"s",
        stream_actions.Claim(b"g", consumer, idle_ms=0, ids=(event_id(1, number),), options=options, bytes_max=1_000),
    )


def reread(consumer):
    return commands.consume(b"s", stream_actions.ReadOwn(b"g", consumer, count=1, bytes_max=1_000, after=FIRST_ID))


@pytest.fixture
def busy_store(store):
    """A full store with the stream `s`, its group `g`, and one unconfirmed pop."""
    events = [
        commands.stream(b"s", stream_actions.Add(event_id(1, n), event=b"", trim=None, must_exist=0))
        for n in range(400)
    ]
    group = commands.stream(b"s", stream_actions.CreateGroup(b"g", FIRST_ID, read=0, create_stream=0))
    apply(
        store.machine,
        *events,
        group,
        batch_op(steps.Push((QUEUE,), left=1, elements=(b"job",) * 200, only_if_present=0), POP),
        clock_ms=0,
    )
    return store


@pytest.mark.parametrize(
    "make_op",
    [
        pytest.param(lambda n: record_job(b"%d" % n, size=5_000), id="large job records"),
        pytest.param(
            lambda n: batch_op(steps.SetAdd((b"__db1__:set",), tuple(b"%d.%d" % (n, m) for m in range(20)))),
            id="small members",
        ),
        pytest.param(
            lambda n: batch_op(steps.Move((QUEUE, b"__db1__:%d" % n), from_left=0, to_left=1)), id="moves to new lists"
        ),
        pytest.param(lambda n: batch_op(POP), id="unconfirmed pops"),
        pytest.param(lambda n: commands.grant(ttl_ms=5_000), id="leases"),
        pytest.param(lambda n: commands.put(b"config/%d" % n, b""), id="protected keys"),
        pytest.param(lambda n: commands.consume(b"s", read_new()), id="deliveries"),
        pytest.param(lambda n: batch_op(steps.consume(b"s", read_new())), id="deliveries in batches"),
        pytest.param(lambda n: claim(n, force=1), id="forced claims"),
        pytest.param(lambda n: reread(b"%d" % n), id="new consumers"),
    ],
)
def test_every_exemption_has_a_bound(busy_store, make_op):
    before = busy_store.machine.contents.data_bytes()
    assert admitted(busy_store, make_op) > 0
    assert busy_store.machine.contents.data_bytes() - before < 1.6 * RESERVE_BYTES


def test_setting_bounds_creates_no_stream_in_a_full_store(busy_store):
    bounds = stream_actions.SetBounds(events=10, size=0, ms=0, discard=1)
    assert busy_store.try_apply(commands.stream(b"s", bounds)) is None
    assert busy_store.try_apply(commands.stream(b"new", bounds)) is not None


def test_pending_events_can_be_finished_when_deliveries_are_refused(busy_store):
    delivered = 2 * admitted(busy_store, lambda _: commands.consume(b"s", read_new()))
    for op in (
        reread(b"c"),
        claim(0, b"successor"),
        commands.consume(b"s", read_new(no_ack=1)),
        commands.stream(b"s", stream_actions.DeleteConsumer(b"g", b"successor")),
        commands.stream(b"s", stream_actions.Ack(b"g", tuple(event_id(1, n) for n in range(delivered)))),
        commands.consume(b"s", read_new()),
    ):
        assert busy_store.try_apply(op) is None


def test_consumers_cannot_use_up_the_reserve_for_locks(busy_store):
    admitted(busy_store, lambda n: record_job(b"%d" % n))
    for _ in range(50):
        assert busy_store.try_apply(commands.put(b"lock", bytes(1_000), lease=1)) is None
        assert busy_store.try_apply(commands.delete(b"lock")) is None


def test_popped_job_larger_than_the_reserve_can_be_recorded(store):
    apply(
        store.machine, batch_op(steps.Push((QUEUE,), left=0, elements=(bytes(40_000),), only_if_present=0)), clock_ms=0
    )
    assert store.try_apply(batch_op(POP)) is None
    assert store.try_apply(record_job(b"job", size=40_000)) is None
    assert store.try_apply(record_job(b"other", size=40_000)) is not None


def test_refusal_names_the_compaction_that_frees_deleted_values(store, monkeypatch):
    put = commands.put(b"new", b"v")
    assert "compact" not in store.try_apply(put)

    monkeypatch.setattr("kvstore.state.contents._DEFAULT_HISTORY_BYTES", 0)
    assert store.try_apply(commands.delete(CACHE_KEY)) is None
    assert f"'kv compact {store.machine.revision}' frees" in store.try_apply(put)

    assert store.try_apply(commands.compact(store.machine.revision)) is None
    assert store.try_apply(put) is None


def test_reserve_is_charged_for_a_collection_only_if_it_is_new(store):
    record = batch_op(*(steps.SetAdd((b"__db1__:acks%d" % number,), (b"job",)) for number in range(10)))
    assert store.try_apply(batch_op(POP)) is None
    assert "is used up" in store.try_apply(record)

    apply(store.machine, record, clock_ms=0)
    assert store.try_apply(record) is None
