"""Streams in the replicated state: ids, groups, bounds, transactions, snapshots."""

import random
from typing import Any

import pytest

from kvstore.errors import StreamFull
from kvstore.model import stream_actions
from kvstore.model.commands import OP_CONSUME, OP_PUT, OP_STREAM, OP_TXN, Op, consume, delete, put, stream, with_token
from kvstore.model.features import CONSUMER_EVICTION, LEVEL
from kvstore.model.idempotency import user_scoped_key
from kvstore.model.operations import is_well_formed, within_limits
from kvstore.model.results import (
    APPLIED,
    EVENT_ID_LOW,
    EVENT_NOT_PENDING,
    GROUP_EXISTS,
    STREAM_FULL,
    STREAM_NOT_FOUND,
    TOO_LARGE,
    OpResult,
)
from kvstore.model.streams import FIRST_ID, BadEventId, Event, pack_fields, parse_id, show_id, unpack_delivered
from kvstore.model.transactions import EQUAL, TARGET_EXISTS, unpack_results
from kvstore.node.datatypes.streams import check_claim_bound
from kvstore.state.datatypes import stream_store
from kvstore.state.machine import Machine
from tests.support.long_cases import long_except
from tests.support.store import wire
from tests.support.store.machines import apply, contents_of, load, new_machine, with_settings

STREAM = b"orders"


def add_op(value: bytes = b"v", event_id: str = "", name: bytes = STREAM) -> Op:
    wanted_id = parse_id(event_id) if event_id else b""
    return stream(name, stream_actions.Add(wanted_id, pack_fields([b"f", value]), trim=None, must_exist=0))


def apply_op(machine: Machine, op: Op, at: int = 0) -> OpResult:
    assert is_well_formed(op)
    assert within_limits(op)
    (result,) = apply(machine, op, at=at)
    return result


def consume_new(machine: Machine, consumer: bytes = b"c", count: int = 10, at: int = 0) -> list[str]:
    read = stream_actions.ReadNew(b"g", consumer, count, bytes_max=10_000, no_ack=0)
    result = apply_op(machine, consume(STREAM, read), at)
    assert result.status == APPLIED
    return event_ids(result)


def event_ids(result: OpResult) -> list[str]:
    return [show_id(each.id if isinstance(each, Event) else each) for each in unpack_delivered(result.detail).events]


def claim_op(consumer: bytes, *events: str, **options: Any) -> Op:
    ids = tuple(map(parse_id, events))
    claim_options = stream_actions.DEFAULT_CLAIM._replace(**options)
    claim = stream_actions.Claim(b"g", consumer, idle_ms=0, ids=ids, options=claim_options, bytes_max=1_000)
    return consume(STREAM, claim)


def machine_with_group(*values: bytes, level: int = LEVEL, **bounds: int) -> Machine:
    machine = new_machine(level)
    if bounds:
        settings = {"events": 0, "size": 0, "ms": 0, "discard": 0} | bounds
        apply_op(machine, stream(STREAM, stream_actions.SetBounds(**settings)))

    create = stream_actions.CreateGroup(b"g", after=FIRST_ID, read=-1, create_stream=1)
    assert apply_op(machine, stream(STREAM, create)).status == APPLIED
    for number, value in enumerate(values):
        assert apply_op(machine, add_op(value, f"{number + 1}")).status == APPLIED
    return machine


def test_event_ids_follow_log_time_and_strictly_increase() -> None:
    machine = new_machine()
    results = [show_id(apply_op(machine, add_op(), at=at).detail) for at in (50, 50, 70, 60)]
    assert results == ["50-0", "50-1", "70-0", "70-1"]

    assert apply_op(machine, add_op(event_id="70-1")).status == EVENT_ID_LOW
    assert show_id(apply_op(machine, add_op(event_id="90-7")).detail) == "90-7"
    assert show_id(apply_op(machine, add_op(), at=80).detail) == "90-8"
    assert machine.revision == 0


@pytest.mark.parametrize(
    "text", ["", "-", "1-", "-1", "1-2-3", "+1", "1_0", " 1", "x", "٣", str(1 << 64), "1-" + "9" * 20]
)
def test_invalid_event_id_is_refused(text: str) -> None:
    with pytest.raises(BadEventId):
        parse_id(text)


def test_event_records_the_preceding_store_revision() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"v"))
    apply_op(machine, add_op())

    found = machine.streams.get(STREAM)
    assert found is not None
    (event,) = found.range(limit=10, bytes_max=100)
    assert (event.revision, event.fields) == (1, (b"f", b"v"))


def test_consumers_share_the_events_and_each_is_acknowledged_once() -> None:
    machine = machine_with_group(b"a", b"b", b"c")
    assert consume_new(machine, b"x", count=2) == ["1-0", "2-0"]
    assert consume_new(machine, b"y") == ["3-0"]
    assert consume_new(machine, b"y") == []

    ack = stream(STREAM, stream_actions.Ack(b"g", (parse_id("1"), parse_id("3"))))
    assert [apply_op(machine, ack).amount, apply_op(machine, ack).amount] == [2, 0]

    read_own = stream_actions.ReadOwn(b"g", b"x", count=10, bytes_max=1000, after=FIRST_ID)
    assert event_ids(apply_op(machine, consume(STREAM, read_own))) == ["2-0"]


def test_idle_pending_events_can_be_claimed() -> None:
    machine = machine_with_group(b"a", b"b")
    consume_new(machine, b"x", at=1_000)

    idle = consume(
        STREAM, stream_actions.ClaimIdle(b"g", b"y", idle_ms=500, start=FIRST_ID, count=10, ids_only=0, bytes_max=1000)
    )
    assert event_ids(apply_op(machine, idle, at=1_200)) == []
    assert event_ids(apply_op(machine, idle, at=1_500)) == ["1-0", "2-0"]

    assert event_ids(apply_op(machine, claim_op(b"z", "2"), at=1_500)) == ["2-0"]
    group = machine.streams.get(STREAM).groups[b"g"]  # type: ignore[union-attr]
    assert [(consumer, times) for consumer, _, times in group.pending.values()] == [(b"y", 2), (b"z", 3)]

    assert apply_op(machine, stream(STREAM, stream_actions.DeleteConsumer(b"g", b"z"))).amount == 1
    assert list(group.pending) == [parse_id("1")]


@pytest.mark.parametrize(
    "arrival",
    [
        pytest.param(stream(STREAM, stream_actions.CreateConsumer(b"g", b"new")), id="create"),
        pytest.param(
            consume(STREAM, stream_actions.ReadNew(b"g", b"new", count=1, bytes_max=1_000, no_ack=0)), id="read new"
        ),
        pytest.param(
            consume(STREAM, stream_actions.ReadOwn(b"g", b"new", count=1, bytes_max=1_000, after=FIRST_ID)),
            id="read own",
        ),
        pytest.param(
            consume(
                STREAM,
                stream_actions.ClaimIdle(b"g", b"new", idle_ms=0, start=FIRST_ID, count=1, ids_only=0, bytes_max=1_000),
            ),
            id="claim idle",
        ),
    ],
)
@pytest.mark.parametrize(
    ("level", "pending", "status", "remaining"),
    [
        pytest.param(CONSUMER_EVICTION, 1, APPLIED, {b"oldest", b"latest", b"new"}, id="two are idle"),
        pytest.param(CONSUMER_EVICTION, 3, STREAM_FULL, {b"oldest", b"older", b"latest"}, id="all have pending events"),
        pytest.param(CONSUMER_EVICTION - 1, 1, STREAM_FULL, {b"oldest", b"older", b"latest"}, id="older level"),
    ],
)
def test_idle_consumers_without_pending_events_make_room(monkeypatch, arrival, level, pending, status, remaining):
    monkeypatch.setattr(stream_store, "_CONSUMERS_EVICTED_AT_ONCE_MAX", 1)
    machine = with_settings(machine_with_group(*[b"v"] * pending, level=level), stream_consumers_max=3)
    apply(machine, clock_ms=0)
    for at, name in enumerate((b"oldest", b"older", b"latest"), 1):
        consume_new(machine, name, count=1, at=at)

    assert apply_op(machine, arrival, at=9).status == status
    group = machine.streams.get(STREAM).groups[b"g"]
    assert (set(group.consumers), len(group.pending)) == (remaining, pending)
    assert machine.contents.data_bytes() == load(machine.snapshot()).contents.data_bytes()


def test_forced_claim_is_bounded_at_admission() -> None:
    machine = with_settings(machine_with_group(b"a", b"b", b"c"), stream_pending_max=2)

    def claim(*events: str, force: int = 1) -> list[str]:
        op = claim_op(b"c", *events, force=force)
        if (refused := check_claim_bound(machine, op)) is not None:
            raise refused
        return event_ids(apply_op(machine, op))

    with pytest.raises(StreamFull):
        claim("1", "2", "3")
    assert claim("1", "2", "2") == ["1-0", "2-0", "2-0"]
    with pytest.raises(StreamFull):
        claim("3")
    assert claim("1", "2") == ["1-0", "2-0"]
    assert claim("3", force=0) == []


def test_metrics_cover_all_streams_and_groups() -> None:
    machine = machine_with_group(b"a", b"b", b"c")
    apply_op(machine, stream(STREAM, stream_actions.CreateGroup(b"done", after=b"", read=-1, create_stream=0)))
    apply_op(machine, add_op(name=b"other"))
    consume_new(machine, count=1)

    streams = machine.streams
    assert (len(streams), streams.events, streams.pending, streams.lag) == (2, 4, 1, 2)
    assert streams.bytes == sum(size for _, _, size in streams.summaries(b""))


def test_replies_are_bounded_in_bytes_but_never_empty() -> None:
    machine = machine_with_group(*[b"x" * 100] * 5)
    for expected in (["1-0", "2-0"], ["3-0", "4-0"], ["5-0"]):
        read_new = stream_actions.ReadNew(b"g", b"c", count=10, bytes_max=300, no_ack=0)
        result = apply_op(machine, consume(STREAM, read_new))
        assert event_ids(result) == expected

    read_own = stream_actions.ReadOwn(b"g", b"c", count=10, bytes_max=0, after=FIRST_ID)
    (result,) = apply(machine, consume(STREAM, read_own))
    assert event_ids(result) == ["1-0"]


def test_full_stream_refuses_events_while_a_group_needs_its_oldest_event() -> None:
    machine = machine_with_group(b"a", b"b", events=2)
    assert apply_op(machine, add_op(event_id="3")).status == STREAM_FULL

    consume_new(machine, count=1)
    assert apply_op(machine, add_op(event_id="3")).status == STREAM_FULL  # it is pending

    apply_op(machine, stream(STREAM, stream_actions.Ack(b"g", (parse_id("1"),))))
    assert apply_op(machine, add_op(event_id="3")).status == APPLIED
    assert apply_op(machine, add_op(event_id="4")).status == STREAM_FULL

    apply_op(machine, stream(STREAM, stream_actions.DestroyGroup(b"g")))
    assert apply_op(machine, add_op(event_id="4")).status == APPLIED
    assert len(machine.streams.get(STREAM)) == 2  # type: ignore[arg-type]


def test_discarding_is_opt_in_and_counts_missed_events() -> None:
    machine = machine_with_group(b"a", b"b", b"c", b"d", events=2, discard=1)
    found = machine.streams.get(STREAM)
    assert found is not None
    assert (len(found), found.groups[b"g"].missed) == (2, 2)
    assert consume_new(machine) == ["3-0", "4-0"]


def test_bytes_are_limited_per_stream_and_across_all_streams() -> None:
    machine = machine_with_group(b"x" * 1_000, size=3_000)
    assert apply_op(machine, add_op(b"x" * 5_000)).status == TOO_LARGE
    assert [apply_op(machine, add_op(b"x" * 900)).status for _ in range(3)] == [APPLIED, STREAM_FULL, STREAM_FULL]

    machine = with_settings(new_machine(), streams_bytes_max=2_000)
    assert [apply_op(machine, add_op(b"x" * 900)).status for _ in range(3)] == [APPLIED, APPLIED, STREAM_FULL]

    trim = stream_actions.Trim(stream_actions.KeepNewest(length=1, limit=0))
    assert apply_op(machine, stream(STREAM, trim)).amount == 1
    assert apply_op(machine, add_op(b"x" * 900)).status == APPLIED

    assert apply_op(machine, stream(STREAM, stream_actions.Remove())).amount == 2
    assert (len(machine.streams), machine.streams.bytes, machine.streams.digest) == (0, 0, 0)


def test_any_write_expires_old_events_by_log_time() -> None:
    machine = new_machine()
    apply_op(machine, stream(STREAM, stream_actions.SetBounds(events=0, size=0, ms=5_000, discard=0)))
    for at in (10_000, 12_000, 14_000):
        apply_op(machine, add_op(), at=at)

    apply(machine, put(b"k", b"v"), at=15_500)
    assert len(machine.streams.get(STREAM)) == 2  # type: ignore[arg-type]

    apply_op(
        machine, stream(STREAM, stream_actions.CreateGroup(b"g", after=FIRST_ID, read=-1, create_stream=0)), at=15_600
    )
    apply(machine, put(b"k", b"v"), at=30_000)
    assert consume_new(machine, at=30_000) == ["12000-0", "14000-0"]  # the group needed them

    apply(machine, stream(STREAM, stream_actions.Ack(b"g", (parse_id("12000"),))), put(b"k", b"v"), at=30_001)
    apply(machine, put(b"k", b"v"), at=32_000)
    assert len(machine.streams.get(STREAM)) == 1  # type: ignore[arg-type]


def test_event_is_atomic_with_its_transaction() -> None:
    machine = new_machine()
    absent = (TARGET_EXISTS, b"k", EQUAL, 0)
    body = stream(STREAM, stream_actions.Add(id=b"", event=pack_fields([b"f", b"v"]), trim=None, must_exist=0))
    op = wire.typed((OP_TXN, [absent], [(OP_PUT, b"k", b"v", 0), body], ()))

    first = apply_op(machine, op, at=5)
    second = apply_op(machine, op, at=6)

    assert unpack_results(first.detail) == (True, (1, parse_id("5")))
    assert unpack_results(second.detail) == (False, ())
    (event,) = machine.streams.get(STREAM).range(limit=5, bytes_max=100)  # type: ignore[union-attr]
    assert event.revision == first.revision == 1


def test_late_acknowledgement_aborts_its_transaction() -> None:
    machine = machine_with_group(b"a")
    consume_new(machine)
    ack = stream(STREAM, stream_actions.Ack(b"g", (parse_id("1"),)))
    done = wire.typed((OP_TXN, (), [(OP_PUT, b"k", b"done", 0), ack, add_op()], ()))

    result = apply_op(machine, done)
    _, (put_version, acknowledged, _event_id) = unpack_results(result.detail)
    assert (result.status, put_version, acknowledged) == (APPLIED, 1, 1)

    assert apply_op(machine, done).status == EVENT_NOT_PENDING
    assert (machine.revision, machine.streams.events) == (1, 2)


def test_a_full_stream_refuses_the_whole_transaction() -> None:
    machine = machine_with_group(b"a", events=2)
    both = wire.typed((OP_TXN, (), [(OP_PUT, b"k", b"v", 0), add_op(), add_op()], ()))
    assert apply_op(machine, both).status == STREAM_FULL
    assert (machine.revision, machine.get(b"k")) == (0, None)


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(stream(STREAM, stream_actions.Remove()), id="remove"),
        pytest.param(
            stream(STREAM, stream_actions.Add(id=parse_id("5"), event=b"", trim=None, must_exist=0)), id="explicit id"
        ),
        pytest.param(stream(STREAM, stream_actions.Add(id=b"", event=b"", trim=None, must_exist=1)), id="must exist"),
        pytest.param(stream(b"", stream_actions.Add(id=b"", event=b"", trim=None, must_exist=0)), id="no name"),
        pytest.param((OP_STREAM, 99, STREAM, ()), id="unknown action"),
        pytest.param((OP_STREAM, 0, STREAM), id="no arguments"),
    ],
)
def test_transaction_steps_may_only_append_or_acknowledge(step: Any) -> None:
    assert wire.is_accepted((OP_TXN, (), (add_op(),), ()))
    assert not wire.is_accepted((OP_TXN, (), (step,), ()))


def test_refused_append_can_be_retried_and_applies_once() -> None:
    machine = machine_with_group(b"a", events=1)
    idempotent = with_token(add_op(b"b"), user_scoped_key("ann", b"once"))
    assert apply_op(machine, idempotent, at=50).status == STREAM_FULL

    consume_new(machine)
    apply_op(machine, stream(STREAM, stream_actions.Ack(b"g", (parse_id("1"),))))
    results = [apply_op(machine, idempotent, at=at) for at in (60, 70)]
    assert results[0] == results[1]
    assert machine.streams.events == 1


def test_missing_stream_or_group_and_duplicate_group_are_reported() -> None:
    machine = machine_with_group(b"a")
    create = stream_actions.CreateGroup(b"g", after=b"", read=-1, create_stream=0)
    assert apply_op(machine, stream(STREAM, create)).status == GROUP_EXISTS

    gone = apply_op(machine, consume(STREAM, stream_actions.ReadNew(b"other", b"c", count=1, bytes_max=1, no_ack=0)))
    assert (gone.status, gone.is_group_missing) == (STREAM_NOT_FOUND, True)

    absent = apply_op(machine, stream(b"other", create))
    assert (absent.status, absent.is_group_missing) == (STREAM_NOT_FOUND, False)


@pytest.mark.parametrize(
    "op",
    [
        pytest.param((OP_STREAM, 0, STREAM, (b"12", b"", None, 0)), id="add with a short id"),
        pytest.param((OP_STREAM, 0, STREAM, (b"", "text", None, 0)), id="add with text for its event"),
        pytest.param((OP_STREAM, 0, STREAM, (b"", b"", (9, 1, 0), 0)), id="add with an unknown trim rule"),
        pytest.param((OP_STREAM, 0, STREAM, (b"", b"", None)), id="add with a missing argument"),
        pytest.param((OP_STREAM, 2, STREAM, ([b"x" * 15],)), id="delete with a short id"),
        pytest.param((OP_STREAM, -1, STREAM, ()), id="negative action"),
        pytest.param((OP_STREAM, 3, "text", ()), id="text for the name"),
        pytest.param((OP_CONSUME, 0, STREAM, (b"g", b"c", -1, 0, 0)), id="read with a negative count"),
        pytest.param((OP_CONSUME, 0, STREAM, (b"g", b"c", 1, 0, 0), "text"), id="text for the idempotency key"),
        pytest.param((OP_CONSUME, 0, STREAM, (b"g", b"c", 1, 0, 0), b"once", 0), id="one field too many"),
        pytest.param((OP_CONSUME, 2, STREAM, (b"g", b"c", 0, (), (0, 0), 0)), id="claim with too few options"),
    ],
)
def test_malformed_stream_operations_are_rejected(op: Any) -> None:
    assert not wire.is_accepted(op)


def random_op(rng: random.Random) -> Op:
    name = rng.choice([STREAM, b"t"])
    consumer = rng.choice([b"x", b"y"])
    event = parse_id(f"{rng.randint(0, 40)}-{rng.randint(0, 2)}")
    flag = rng.randint(0, 1)

    return rng.choice(
        [
            lambda: add_op(bytes(rng.randint(0, 30)), name=name),
            lambda: add_op(b"v", name=name),
            lambda: stream(
                name,
                stream_actions.CreateGroup(
                    rng.choice([b"g", b"h"]), after=rng.choice([b"", event]), read=-1, create_stream=flag
                ),
            ),
            lambda: consume(
                name,
                stream_actions.ReadNew(b"g", consumer, count=rng.randint(0, 3), bytes_max=50, no_ack=rng.randint(0, 1)),
            ),
            lambda: consume(name, stream_actions.ReadOwn(b"g", consumer, count=2, bytes_max=50, after=event)),
            lambda: consume(
                name,
                stream_actions.Claim(
                    b"g",
                    consumer,
                    idle_ms=3,
                    ids=(event,),
                    options=stream_actions.ClaimOptions(
                        idle_ms=1, delivered_ms=-1, times=-1, force=rng.randint(0, 1), ids_only=0, last_id=event
                    ),
                    bytes_max=50,
                ),
            ),
            lambda: consume(
                name,
                stream_actions.ClaimIdle(
                    b"g", consumer, idle_ms=3, start=event, count=2, ids_only=rng.randint(0, 1), bytes_max=50
                ),
            ),
            lambda: stream(name, stream_actions.Ack(b"g", (event, parse_id(str(rng.randint(0, 40)))))),
            lambda: stream(name, stream_actions.Delete((event,))),
            lambda: stream(
                name, stream_actions.Trim(stream_actions.KeepNewest(length=rng.randint(3, 9), limit=rng.randint(0, 2)))
            ),
            lambda: stream(
                name,
                stream_actions.SetBounds(
                    events=rng.choice([0, 5]), size=rng.choice([0, 500]), ms=rng.choice([0, 5_000]), discard=flag
                ),
            ),
            lambda: stream(name, stream_actions.DeleteConsumer(b"g", consumer)),
            lambda: stream(name, stream_actions.Remove()) if rng.random() < 0.2 else delete(b"k"),
        ]
    )()


@pytest.mark.parametrize("seed", long_except(range(8), range(3)))
def test_restored_streams_behave_like_the_original(seed: int) -> None:
    rng = random.Random(seed)
    machine = new_machine()
    restored = machine  # until the first snapshot
    at = 0

    for _ in range(300):
        at += rng.choice([0, 1, 2, 700])
        ops = [random_op(rng) for _ in range(rng.randint(1, 3))]
        results = apply(machine, *ops, at=at)
        if restored is not machine:
            assert results == apply(restored, *ops, at=at)
        assert machine.digest == restored.digest
        if rng.random() < 0.1:
            frames = list(machine.snapshot())
            restored = load(frames)
            assert list(restored.snapshot()) == frames

    sizes = [len(machine.streams.get(name) or ()) for name in machine.streams]
    assert machine.streams.events == sum(sizes)

    for name in list(machine.streams):
        apply_op(machine, stream(name, stream_actions.Remove()))
    assert (machine.streams.bytes, machine.streams.digest) == (0, 0)


def test_snapshot_omits_streams_when_there_are_none() -> None:
    machine = machine_with_group(b"a")
    assert "streams" in contents_of(machine.snapshot())["header"]
    apply_op(machine, stream(STREAM, stream_actions.Remove()))
    assert "streams" not in contents_of(machine.snapshot())["header"]
