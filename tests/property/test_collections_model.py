"""Atomic batches give the same state on every replica, including one that was restored from a snapshot."""

import math
import random

import pytest

from kvstore import limits
from kvstore.model import commands, steps, stream_actions, streams, transactions, txn_steps
from kvstore.model.commands import KIND_OPS, Command
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, EXPIRED, FULL, SUPERSEDED, WRONG_TYPE
from kvstore.model.steps import HASH, LIST, SET, SORTED_SET, unpack_results
from kvstore.state.datatypes import collection_store, collection_types
from kvstore.state.machine import Machine
from kvstore.state.snapshots import snapshot
from tests.support.long_cases import long_except
from tests.support.store import wire
from tests.support.store.machines import new_machine

NAMES = (b"a", b"b", b"c", b"d")
ELEMENTS = (b"", b"1", b"-7", b"x", b"y", b"9223372036854775807")
SCORES = (0.0, -0.0, 1.5, -2.0, math.inf, -math.inf, 1.7e308)
INTEGERS = (0, 1, -1, 2, -2, 5, (1 << 63) - 1, -(1 << 63))
EVENT = streams.pack_fields([b"f", b"v"])


def apply(machine, *ops):
    index = machine.applied_index + 1
    return machine.apply(index, 1, commands.decode(commands.encode(list(ops), Stamp(index, 0, "n1", 0))))


def apply_batch(machine, *to_apply, guards=()):
    (result,) = apply(machine, commands.atomic_batch(guards, to_apply))
    assert result.status == APPLIED
    return [error or value for error, value in unpack_results(result.detail)] if result.version else None


def load_snapshot(frames):
    loader = Machine.loader()
    for frame in frames:
        loader.add(frame)
    return loader.finish()


def random_step(rng, machine):
    def pick(choices):
        return rng.choice(choices)

    def some(choices):
        return tuple(rng.choices(choices, k=rng.randrange(5)))

    def flat(values):
        return tuple(part for member in some(ELEMENTS) for part in (member, pick(values)))

    one = (pick(NAMES),)
    two = (pick(NAMES), pick(NAMES))
    flag = rng.randrange(2)
    element = pick(ELEMENTS)
    leases = some([*machine.leases, 0])

    return pick(
        [
            steps.Put(one, element, pick((0, -1, 5_000))),
            steps.Delete(one),
            steps.Delete(one),
            steps.Expire(one, pick((0, 5_000, 5_000)), rng.randrange(3)),
            steps.Rename(two, flag),
            *[steps.Push(one, flag, some(ELEMENTS), pick((0, 0, 1)))] * 3,
            *[steps.Pop(pick((one, two)), pick((LIST, SORTED_SET)), flag, abs(pick(INTEGERS[:7])), flag * 999)] * 2,
            steps.Move(two, flag, rng.randrange(2)),
            steps.ListRemove(one, pick(INTEGERS), element),
            steps.ListSet(one, pick(INTEGERS), element),
            steps.ListInsert(one, flag, pick(ELEMENTS), element),
            steps.ListTrim(one, pick(INTEGERS), pick(INTEGERS)),
            steps.HashSet(one, flat(ELEMENTS), flag),
            steps.HashIncrement(one, element, pick(INTEGERS)),
            steps.StringIncrement(one, pick(INTEGERS), flag),
            steps.SetAdd(one, some(ELEMENTS)),
            *[steps.Score(one, flat(SCORES), pick((0, 16, rng.randrange(32))))] * 2,
            steps.Remove(one, pick((HASH, SET, SORTED_SET)), some(ELEMENTS)),
            steps.RemoveRanks(one, pick(INTEGERS), pick(INTEGERS)),
            steps.RemoveScores(one, pick(SCORES), flag, pick(SCORES), rng.randrange(2)),
            steps.change_stream(*one, stream_actions.Add(b"", EVENT, trim=None, must_exist=0)),
            steps.change_stream(*one, stream_actions.CreateGroup(b"g", streams.FIRST_ID, read=-1, create_stream=flag)),
            steps.change_stream(*one, stream_actions.Remove()),
            steps.consume(*one, stream_actions.ReadNew(b"g", b"c", count=2, bytes_max=1_000, no_ack=0)),
            steps.Publish(one, element),
            pick((steps.Release, steps.Return))((), leases),
        ]
    )


def random_op(rng, machine, guards):
    name = rng.choice(NAMES)
    lease = rng.choice([*machine.leases, 1])
    if rng.random() < 0.8:
        chosen = [random_step(rng, machine) for _ in range(rng.randint(1, 4))]
        return commands.atomic_batch(rng.sample(guards, rng.random() < 0.2), chosen)

    add = commands.stream(name, stream_actions.Add(b"", EVENT, trim=None, must_exist=0))
    return rng.choice(
        [
            commands.put(name, b"v"),
            commands.put(name, b"v", lease=lease),
            commands.put(name, b"v", ttl_ms=5_000),
            commands.delete(name),
            commands.revoke(lease),
            commands.expire(1, list(machine.leases)[:3]),
            commands.stream(name, stream_actions.Remove()),
            add,
            transactions.transaction((), [txn_steps.Put(name, b"v", lease)], ()),
            transactions.transaction((), [txn_steps.change_stream(name, add.action)], ()),
        ]
    )


@pytest.mark.parametrize("seed", long_except(range(12), [0, 4, 11]))
def test_a_replica_loaded_from_a_snapshot_stays_equal(seed, monkeypatch):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 1)
    monkeypatch.setattr(collection_store, "_DELETED_NAMES_MAX", 2)
    monkeypatch.setattr(collection_store, "_ROW_PARTS_MAX", 2)
    monkeypatch.setattr(collection_store, "_SNAPSHOT_CHUNK_NAMES", 1 + seed % 2)
    monkeypatch.setattr(collection_types, "_HASHED_PREFIX_BYTES", 1)
    monkeypatch.setattr(limits, "ATOMIC_BATCH_WORK_UNITS_MAX", 100 + 100 * seed)
    monkeypatch.setattr(collection_types, "_SINGLE_DELETES_MAX", seed % 3)

    rng = random.Random(seed)
    machine = new_machine()
    for _ in range(12):
        guards = [machine.guard_of(name) for name in NAMES]
        # The state keeps changing while the snapshot is read.
        frames = []
        log = []
        for frame in machine.snapshot():
            frames.append(frame)
            op = random_op(rng, machine, guards)
            log.append((op, apply(machine, op), machine.digest))

        replica = load_snapshot(frames)
        for op, results, digest in log:
            assert (apply(replica, op), replica.digest) == (results, digest), op
        assert list(replica.snapshot()) == list(machine.snapshot())
        assert load_snapshot(machine.snapshot()).contents.data_bytes() == machine.contents.data_bytes()

        for name in NAMES:
            others = machine.get(name) is not None or machine.streams.get(name) is not None
            assert machine.collections.get(name) is None or not others

    apply(machine, commands.expire(1, list(machine.leases)))
    apply_batch(machine, *[steps.Delete((name,)) for name in NAMES * 2])
    assert (machine.collections.digest, machine.collections.bytes, len(machine.leases)) == (0, 0, 0)


def test_every_valid_batch_applies_without_an_exception():
    rng = random.Random(0)
    machine = new_machine()
    strange = (None, True, -1, 1 << 63, 0.5, math.nan, "text", b"", (), (b"a",), (b"a", math.nan), ((),), (1,), {})

    refused = 0
    for _ in range(4_000):
        step = list(wire.as_tuples(random_step(rng, machine)))
        step[rng.randrange(len(step))] = rng.choice(strange)
        op = (commands.OP_ATOMIC_BATCH, (), [step])
        if wire.is_accepted(op):
            apply(machine, wire.typed(op))
        else:
            refused += 1

    assert 2_000 < refused < 4_000
    assert load_snapshot(machine.snapshot()).digest == machine.digest


def test_the_order_of_a_list_counts_in_the_digest():
    digests = set()
    for elements in ((b"a", b"b", b"c"), (b"a", b"c", b"b"), (b"b", b"a", b"c")):
        machine = new_machine()
        apply_batch(machine, steps.Push((b"q",), left=0, elements=elements, only_if_present=0))
        digests.add(machine.digest)
    assert len(digests) == 3


@pytest.fixture
def machine_with_queue():
    machine = new_machine()
    apply_batch(machine, steps.Push((b"q",), left=0, elements=(b"a", b"b", b"c"), only_if_present=0))
    return machine


def pop_with_lease(machine):
    ((_, _, lease),) = apply_batch(machine, steps.Pop((b"q",), LIST, left=1, count=1, hold_ms=10_000))
    return lease


def test_leased_element_is_released_or_returns_to_its_end_of_the_list(machine_with_queue):
    first = pop_with_lease(machine_with_queue)
    second = pop_with_lease(machine_with_queue)
    third = pop_with_lease(machine_with_queue)
    assert (machine_with_queue.kind_of(b"q"), machine_with_queue.lease_keys(third)) == (None, [b"q"])

    assert apply_batch(machine_with_queue, steps.Release((), (second, second))) == [1]
    apply(machine_with_queue, commands.expire(1, [second, third]))
    assert apply_batch(machine_with_queue, steps.Return((), (first, third))) == [1]
    assert (list(machine_with_queue.collections.get(b"q").flat()), len(machine_with_queue.leases)) == ([b"a", b"c"], 0)


def test_deleting_a_queue_discards_its_leased_elements(machine_with_queue):
    lease = pop_with_lease(machine_with_queue)
    assert apply_batch(machine_with_queue, steps.Delete((b"q",)), steps.Return((), (lease,))) == [1, 0]


def test_batch_guard_detects_a_collection_that_was_created_and_deleted(machine_with_queue):
    absent = machine_with_queue.guard_of(b"other")
    present = machine_with_queue.guard_of(b"q")
    apply_batch(machine_with_queue, steps.SetAdd((b"other",), (b"m",)), steps.Delete((b"other",)))

    assert apply_batch(machine_with_queue, steps.Delete((b"q",)), guards=[absent]) is None
    assert apply_batch(machine_with_queue, steps.Delete((b"q",)), guards=[present]) == [1]


def test_only_an_atomic_batch_replaces_a_collection_by_a_string(machine_with_queue):
    puts = [
        commands.put(b"q", b"v"),
        commands.put(b"q", b"v", commands.MUST_BE_ABSENT),
        commands.put(b"q", b"v", ttl_ms=5_000),
    ]
    assert {result.status for result in apply(machine_with_queue, *puts)} == {WRONG_TYPE}

    hint = commands.HintedPut(b"q", b"v", ms=99, counter=0, idempotency_key=None)
    origin = commands.Origin("n2", epoch=7, previous_epoch=0, first_sequence=1, wall_ms=99)
    entry = Command(commands.KIND_HINTS, (), Stamp(99, 0, "n1", 0), hints=[hint], origin=origin)
    assert machine_with_queue.apply(machine_with_queue.applied_index + 1, 1, entry)[0].status == SUPERSEDED

    apply_batch(machine_with_queue, steps.Put((b"q",), b"v", ttl_ms=0))
    assert (machine_with_queue.get(b"q").value, len(machine_with_queue.collections)) == (b"v", 0)


def test_retried_batch_applies_once_even_if_its_results_were_not_kept(machine_with_queue):
    apply_batch(machine_with_queue, steps.Push((b"q",), left=1, elements=(bytes(100_000),), only_if_present=0))
    pop = commands.atomic_batch((), [steps.Pop((b"q",), LIST, left=1, count=1, hold_ms=0)], idempotency_token=b"once")
    assert [result.status for result in apply(machine_with_queue, pop, pop)] == [APPLIED, EXPIRED]
    assert len(machine_with_queue.collections.get(b"q")) == 3


def test_at_the_lease_limit_batches_are_refused_but_queues_still_drain(machine_with_queue):
    apply(machine_with_queue, commands.set_setting("leases_max", 1), commands.grant(5_000))
    op = commands.atomic_batch((), [steps.Delete((b"q",)), steps.Put((b"k",), b"v", 5_000)])
    entry = Command(KIND_OPS, [op], Stamp(9, 0, "n1", 0))

    (result,) = machine_with_queue.apply(machine_with_queue.applied_index + 1, 1, entry)

    assert result.status == FULL
    assert pop_with_lease(machine_with_queue)


@pytest.mark.parametrize(("before", "after"), [(100_000, 1_000_000), (5_000, 5_000)])
def test_the_feature_level_raises_the_default_bound_on_leases(before, after):
    machine = new_machine(level=6)
    apply(machine, commands.set_setting("leases_max", before), commands.set_setting("feature_level", 7))
    assert machine.settings["leases_max"] == after
