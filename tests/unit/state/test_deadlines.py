"""Deadlines in the state machine: what sets, keeps and removes them, expiry, downtime, checkpoints and snapshots."""

import random
import tracemalloc

import msgpack
import pytest

from kvstore.limits import DOWNTIME_CREDIT_DELAY_MS
from kvstore.model import commands, steps, stream_actions
from kvstore.model.commands import KEEP_LEASE, KIND_OPS, ClockReading, Command, Origin, UnknownCommand
from kvstore.model.features import CONFIRMED_DOWNTIME, DEADLINES, PUNCTUAL_OWN_LEASES
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED
from kvstore.model.streams import pack_fields
from kvstore.state.lifetimes import deadline_index
from kvstore.state.lifetimes.deadline_index import DeadlineIndex
from kvstore.state.lifetimes.expiry_deadlines import DEADLINE_BYTES
from kvstore.state.lifetimes.leases import LEASE_BYTES
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from tests.support.store import wire
from tests.support.store.machines import apply, apply_hints, header_of, hint_put, load, new_machine, small_machine

HOUR_MS = 3_600_000
DEADLINES_FRAME = 12  # the kind of their frames in a snapshot
EVENT = (b"", pack_fields([b"n", b"1"]), None, 0)
CREATE_STEPS = {
    "string": steps.Put((b"k",), b"v", ttl_ms=0),
    "list": steps.Push((b"k",), left=1, elements=(b"x",), only_if_present=0),
    "stream": steps.change_stream(b"k", stream_actions.Add(*EVENT)),
}


def batch_op(*to_apply):
    return commands.atomic_batch((), to_apply)


def put_step(key, ttl_ms):
    return steps.Put((key,), b"v", ttl_ms)


def expire_step(key, ttl_ms, condition=steps.ALWAYS):
    return steps.Expire((key,), ttl_ms, condition)


def expire_due(machine, clock_ms, count=1_000):
    return apply(machine, commands.expire_keys(count), clock_ms=clock_ms)[0].version


def restore_copy(machine):
    copy = load(machine.snapshot())
    assert (copy.digest, copy.contents.data_bytes()) == (machine.digest, machine.contents.data_bytes())
    assert list(copy.snapshot()) == list(machine.snapshot())
    return copy


@pytest.mark.parametrize("kind", CREATE_STEPS)
def test_key_of_any_type_expires_even_after_rename(kind):
    machine = new_machine()
    rename = steps.Rename((b"k", b"new"), only_if_absent=0)
    apply(machine, batch_op(CREATE_STEPS[kind], expire_step(b"k", ttl_ms=300), rename), clock_ms=1_000)
    apply(machine, batch_op(expire_step(b"new", ttl_ms=9_000, condition=steps.IF_PERSISTENT)), clock_ms=1_100)

    machine = restore_copy(machine)
    assert (machine.remaining_ms(b"new"), machine.remaining_ms(b"new", 1_250)) == (200, 50)
    assert (machine.remaining_ms(b"k"), len(machine.leases)) == (None, 0)

    assert expire_due(machine, clock_ms=1_300) == 0
    assert expire_due(machine, clock_ms=1_301) == 1
    assert (machine.kind_of(b"new"), len(machine.deadlines), machine.contents.data_bytes()) == (None, 0, 0)


CLEARING_OPS = {
    "put": ("string", commands.put(b"k", b"w")),
    "put with a lease": ("string", commands.put(b"k", b"w", ttl_ms=5_000)),
    "delete": ("string", commands.delete(b"k")),
    "delete range": ("string", commands.delete_range(b"", None)),
    "recreate string": ("string", batch_op(steps.Delete((b"k",)), put_step(b"k", steps.KEEP_TTL))),
    "recreate list": (
        "list",
        batch_op(steps.Pop((b"k",), steps.LIST, left=0, count=1, hold_ms=0), CREATE_STEPS["list"]),
    ),
    "replace list": ("list", batch_op(put_step(b"k", steps.KEEP_TTL))),
    "remove stream": ("stream", commands.stream(b"k", stream_actions.Remove())),
    **{f"persist {kind}": (kind, batch_op(expire_step(b"k", ttl_ms=0))) for kind in CREATE_STEPS},
    **{
        f"rename onto {kind}": (kind, batch_op(put_step(b"other", 0), steps.Rename((b"other", b"k"), only_if_absent=0)))
        for kind in CREATE_STEPS
    },
}


@pytest.mark.parametrize(("kind", "op"), CLEARING_OPS.values(), ids=CLEARING_OPS)
def test_operation_that_clears_a_ttl_removes_its_deadline(kind, op):
    machine = new_machine()
    apply(machine, batch_op(CREATE_STEPS[kind], expire_step(b"k", ttl_ms=300)), clock_ms=0)
    apply(machine, op, clock_ms=1)

    copy = restore_copy(machine)
    assert len(copy.deadlines) == len(copy.leases)  # a put's own lease has a checkpoint


def test_put_keeps_the_deadline_only_if_it_keeps_the_lease():
    machine = new_machine()
    apply(machine, batch_op(put_step(b"k", 300)), clock_ms=0)
    apply(machine, commands.put(b"k", b"w", lease=KEEP_LEASE), batch_op(put_step(b"k", steps.KEEP_TTL)), clock_ms=100)
    assert machine.remaining_ms(b"k") == 200

    apply_hints(machine, Origin("n2", epoch=7, previous_epoch=0, first_sequence=1), hint_put(b"k", b"x", ms=500))
    assert machine.remaining_ms(b"k") is None


def test_string_and_stream_of_one_name_have_their_own_deadlines():
    machine = new_machine()
    apply(
        machine, batch_op(CREATE_STEPS["stream"], expire_step(b"k", ttl_ms=500)), commands.put(b"k", b"v"), clock_ms=0
    )
    apply(machine, batch_op(expire_step(b"k", ttl_ms=900)), clock_ms=0)
    assert (machine.remaining_ms(b"k"), machine.remaining_ms(b"k", stream=True)) == (900, 500)

    assert expire_due(machine, clock_ms=501) == 1
    assert (machine.kind_of(b"k"), machine.streams.get(b"k")) == (steps.STRING, None)


def test_expiry_removes_a_bounded_number_of_earliest_keys_at_one_revision():
    machine = new_machine()
    apply(machine, batch_op(*(put_step(b"%d" % number, 100 - number) for number in range(10))), clock_ms=0)
    assert expire_due(machine, clock_ms=200, count=4) == 4
    assert [(revision, key) for revision, key, *_ in machine.changes(1, 100)] == [(2, b"%d" % n) for n in (6, 7, 8, 9)]


def test_deadlines_count_in_the_digest_and_not_against_leases_max():
    first = new_machine()
    second = new_machine()
    for machine, ttl_ms in ((first, 500), (second, 501)):
        apply(machine, commands.set_setting("leases_max", 1_000), clock_ms=0)
        apply(machine, batch_op(*(put_step(b"%d" % number, ttl_ms) for number in range(1_001))), clock_ms=0)
        assert len(machine) == 1_001
    assert first.digest != second.digest


@pytest.mark.long
def test_deadline_takes_at_most_100_bytes_and_is_counted():
    def filled(ttl_ms):
        machine = new_machine()
        tracemalloc.start()
        for number in range(5_000):
            apply(machine, batch_op(put_step(b"session:%09d" % number, ttl_ms)), clock_ms=number)
        size = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        return size, machine.contents.data_bytes()

    plain, plain_counted = filled(ttl_ms=0)
    volatile, volatile_counted = filled(ttl_ms=HOUR_MS)
    assert volatile - plain <= 100 * 5_000
    assert volatile_counted - plain_counted == DEADLINE_BYTES * 5_000


def test_snapshot_has_the_deadlines_as_of_its_start():
    machine = new_machine()
    apply(machine, batch_op(put_step(b"a", 100), put_step(b"b", 200)), clock_ms=0)
    digest = machine.digest

    frames = machine.snapshot()
    apply(machine, batch_op(put_step(b"b", 0), put_step(b"c", 300)), commands.expire_keys(10), clock_ms=150)

    copy = load(frames)
    assert (copy.digest, copy.remaining_ms(b"a"), copy.remaining_ms(b"b")) == (digest, 100, 200)


def test_snapshot_uses_format_4_only_once_the_expiry_clock_runs():
    machine = new_machine(DEADLINES - 1)
    apply(machine, batch_op(put_step(b"k", 5_000)))
    assert (header_of(list(machine.snapshot()))["format"], len(machine.leases)) == (3, 1)

    apply(machine, clock_ms=0)
    assert (header_of(list(machine.snapshot()))["format"], machine.feature_level) == (4, 8)


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([], id="no rows"),
        pytest.param([(0, 101, b"k")], id="another deadline"),
        pytest.param([(0, 100, b"absent")], id="absent key"),
        pytest.param([(1, 100, b"k")], id="not a string"),
        pytest.param([(2, 100, 1)], id="absent lease"),
        pytest.param([(0, 1 << 50, b"k")], id="2**50"),
        pytest.param([(0, 1 << 56, b"k")], id="2**56"),
    ],
)
def test_snapshot_with_wrong_deadlines_is_corrupt(rows):
    machine = new_machine()
    apply(machine, batch_op(put_step(b"k", 100)), clock_ms=0)
    with pytest.raises(CorruptSnapshot):
        load([*list(machine.snapshot())[:-1], msgpack.packb((DEADLINES_FRAME, rows))])


@pytest.mark.parametrize(
    "reading", [ClockReading("1"), ClockReading(1, 1)], ids=["text for the time", "number for the flag"]
)
def test_malformed_clock_reading_is_an_unknown_command(reading):
    with pytest.raises(UnknownCommand):
        new_machine().apply(2, 1, commands.decode(wire.entry(KIND_OPS, [], Stamp(1, 0, "n1", 0), None, None, reading)))


# -- downtime


def apply_with_resumed_clock(machine, *ops, at, clock_ms):
    command = Command(KIND_OPS, ops, Stamp(at, 0, "n1", 0), clock=ClockReading(clock_ms, resumed=True))
    machine.apply(machine.applied_index + 1, machine.applied_term + 1, command)


def confirm(wall_ms, clock_ms=0):
    return commands.ConfirmOffset(wall_ms - clock_ms)


def test_confirmed_downtime_counts_at_once_for_older_keys_and_ten_minutes_later_for_leases():
    machine = new_machine()
    apply(machine, confirm(0), batch_op(put_step(b"old", 10 * HOUR_MS)), commands.grant(10 * HOUR_MS), clock_ms=0)
    apply_with_resumed_clock(machine, batch_op(put_step(b"new", HOUR_MS)), at=9 * HOUR_MS, clock_ms=0)
    assert restore_copy(machine).remaining_ms(b"old") == 10 * HOUR_MS

    apply(machine, confirm(2 * HOUR_MS), clock_ms=0)
    machine = restore_copy(machine)
    old_ms = 8 * HOUR_MS + 2_100
    assert (machine.remaining_ms(b"old"), machine.remaining_ms(b"new")) == (old_ms, HOUR_MS)

    apply(machine, clock_ms=DOWNTIME_CREDIT_DELAY_MS - 1)
    assert machine.leases.remaining_ms(1) == 10 * HOUR_MS - DOWNTIME_CREDIT_DELAY_MS + 1
    apply(machine, clock_ms=DOWNTIME_CREDIT_DELAY_MS)
    assert machine.leases.remaining_ms(1) == machine.remaining_ms(b"old") == old_ms - DOWNTIME_CREDIT_DELAY_MS


def test_downtime_stays_pending_until_it_is_confirmed():
    machine = new_machine()
    apply(machine, confirm(0), batch_op(put_step(b"k", 10 * HOUR_MS)), clock_ms=0)
    apply_with_resumed_clock(machine, at=99 * HOUR_MS, clock_ms=0)
    assert expire_due(machine, HOUR_MS) == 0

    apply(machine, confirm(3 * HOUR_MS, HOUR_MS), clock_ms=HOUR_MS)
    assert machine.remaining_ms(b"k") // HOUR_MS == 7


def test_confirmed_downtimes_add_up_except_after_an_epoch_without_confirmation():
    machine = new_machine()
    apply(machine, confirm(0), batch_op(put_step(b"first", 10 * HOUR_MS)), clock_ms=0)
    apply_with_resumed_clock(machine, confirm(HOUR_MS), batch_op(put_step(b"second", 10 * HOUR_MS)), at=0, clock_ms=0)
    apply_with_resumed_clock(machine, batch_op(put_step(b"third", 10 * HOUR_MS)), at=0, clock_ms=0)
    apply_with_resumed_clock(machine, confirm(3 * HOUR_MS), at=0, clock_ms=0)

    machine = restore_copy(machine)
    assert [machine.remaining_ms(key) // HOUR_MS for key in (b"first", b"second", b"third")] == [7, 8, 10]


@pytest.mark.parametrize(("has_older_key", "hours"), [(True, 8), (False, 10)])
def test_log_time_from_before_the_upgrade_is_trusted_only_for_the_sake_of_older_keys(has_older_key, hours):
    machine = new_machine(CONFIRMED_DOWNTIME - 1)
    apply(machine, *[batch_op(put_step(b"older", HOUR_MS))] * has_older_key, clock_ms=0)
    apply(machine, commands.set_setting("feature_level", CONFIRMED_DOWNTIME), clock_ms=0)
    apply(machine, batch_op(put_step(b"k", 10 * HOUR_MS)), clock_ms=0)

    apply_with_resumed_clock(machine, confirm(2 * HOUR_MS), at=0, clock_ms=0)
    assert machine.remaining_ms(b"k") // HOUR_MS == hours


def test_keys_and_unrenewed_leases_share_the_bound_of_an_expiry():
    machine = new_machine()
    own = [commands.put(b"own/%d" % number, b"v", ttl_ms=5_000) for number in range(3)]
    apply(machine, confirm(0), batch_op(put_step(b"k", 5_000)), *own, clock_ms=0)
    apply_with_resumed_clock(machine, confirm(3_100), at=0, clock_ms=0)

    assert expire_due(machine, 4_000) == 0
    assert [expire_due(restore_copy(machine), 4_001), len(machine)] == [4, 4]
    assert [expire_due(machine, 4_001, count=2) for _ in range(3)] == [2, 2, 0]
    assert (len(machine.leases), len(machine.deadlines), machine.contents.data_bytes()) == (0, 0, 0)


@pytest.mark.parametrize(("level", "due_ms"), [(PUNCTUAL_OWN_LEASES - 1, 65_000), (PUNCTUAL_OWN_LEASES, 5_000)])
def test_unrenewed_lease_ends_on_time_or_at_level_15_a_minute_late(level, due_ms):
    machine = new_machine(level)
    apply(machine, commands.put(b"renewed", b"v", ttl_ms=5_000), commands.put(b"k", b"v", ttl_ms=5_000), clock_ms=0)
    apply(machine, commands.checkpoint(1, [(machine.get(b"renewed").lease, 5_000)]), clock_ms=0)

    for replica in (restore_copy(machine), machine):
        assert [expire_due(replica, clock_ms) for clock_ms in (due_ms, due_ms + 1, HOUR_MS)] == [0, 1, 0]
        assert replica.get(b"k") is None


def test_grace_of_an_unrenewed_lease_ends_when_the_level_rises():
    machine = new_machine(PUNCTUAL_OWN_LEASES - 1)
    apply(machine, commands.put(b"k", b"v", ttl_ms=5_000), clock_ms=0)
    assert machine.deadlines.find_earliest() == 65_000

    apply(machine, commands.set_setting("feature_level", PUNCTUAL_OWN_LEASES), clock_ms=0)

    assert machine.deadlines.earliest_ms <= 5_000
    assert expire_due(machine, 5_001) == 1


@pytest.mark.parametrize("ttl_ms", [5_000, HOUR_MS])
@pytest.mark.parametrize(
    ("level", "late_ms", "survives"),
    [(PUNCTUAL_OWN_LEASES, 0, True), (PUNCTUAL_OWN_LEASES, 1, False), (PUNCTUAL_OWN_LEASES - 1, 100_000, True)],
)
def test_first_keepalive_after_the_deadline_ends_the_lease(ttl_ms, level, late_ms, survives):
    machine = new_machine(level)
    apply(machine, commands.put(b"k", b"v", ttl_ms=ttl_ms), clock_ms=0)
    lease = machine.get(b"k").lease

    apply(machine, commands.checkpoint(1, [(lease, ttl_ms)]), clock_ms=ttl_ms + late_ms)

    assert (lease in machine.leases, machine.get(b"k") is not None) == (survives, survives)


def test_due_keys_and_unrenewed_leases_are_counted_across_databases_and_downtimes(monkeypatch):
    monkeypatch.setattr(deadline_index, "_CHUNK_ENTRIES_MAX", 4)
    machine = new_machine()
    rng = random.Random(1)

    def write_keys(prefix):
        for number in range(40):
            key = rng.choice([b"", b"__db3__:"]) + b"%b%d" % (prefix, number)
            ttl_ms = rng.randrange(1, 20) * 1_000
            as_list = batch_op(steps.Push((key,), 1, (b"x",), 0), expire_step(key, ttl_ms))
            op = rng.choice([batch_op(put_step(key, ttl_ms)), commands.put(key, b"v", ttl_ms=ttl_ms), as_list])
            apply(machine, op, clock_ms=0)

    apply(machine, confirm(0), commands.grant(HOUR_MS), clock_ms=0)
    write_keys(b"old")
    apply_with_resumed_clock(machine, confirm(7_100), at=0, clock_ms=0)
    write_keys(b"new")

    for clock_ms in (0, 1, 3_000, 3_001, 12_500, 2 * HOUR_MS):
        assert machine.deadlines.count_due(clock_ms) == expire_due(restore_copy(machine), clock_ms)
    assert machine.deadlines.count_due(2 * HOUR_MS) == 80


def test_below_level_15_downtime_is_deducted_after_ten_minutes_and_only_from_older_ttls():
    machine = new_machine(CONFIRMED_DOWNTIME - 1)
    delay = DOWNTIME_CREDIT_DELAY_MS
    apply(machine, batch_op(put_step(b"old", 10 * HOUR_MS)), commands.grant(10 * HOUR_MS), at=1_000, clock_ms=1_000)
    apply_with_resumed_clock(machine, batch_op(put_step(b"new", HOUR_MS)), at=2 * HOUR_MS, clock_ms=1_000)
    machine = restore_copy(machine)

    apply(machine, at=2 * HOUR_MS + delay - 1, clock_ms=999 + delay)
    assert machine.remaining_ms(b"old") == 10 * HOUR_MS - delay + 1

    apply(machine, at=2 * HOUR_MS + delay, clock_ms=1_000 + delay)
    machine = restore_copy(machine)
    exact = 8 * HOUR_MS + 1_000 - delay
    assert machine.remaining_ms(b"old") == machine.leases.remaining_ms(1) == exact + 2 * machine.clock_drift_ms_max
    assert machine.remaining_ms(b"new") == HOUR_MS - delay


def test_below_level_15_downtimes_in_quick_succession_add_up():
    machine = new_machine(CONFIRMED_DOWNTIME - 1)
    apply(machine, batch_op(put_step(b"first", 10 * HOUR_MS)), at=0, clock_ms=0)
    apply_with_resumed_clock(machine, batch_op(put_step(b"second", 10 * HOUR_MS)), at=HOUR_MS, clock_ms=0)
    apply_with_resumed_clock(machine, at=3 * HOUR_MS, clock_ms=0)
    apply(machine, at=4 * HOUR_MS, clock_ms=HOUR_MS)
    assert [machine.remaining_ms(key) // HOUR_MS for key in (b"first", b"second")] == [6, 7]

    apply_with_resumed_clock(machine, at=6 * HOUR_MS, clock_ms=HOUR_MS)
    apply(machine, at=7 * HOUR_MS, clock_ms=2 * HOUR_MS)
    assert [machine.remaining_ms(key) // HOUR_MS for key in (b"first", b"second")] == [3, 4]
    assert [expire_due(machine, hours * HOUR_MS + 5_000) for hours in (4, 5, 6)] == [0, 1, 1]


# -- leases


def test_only_long_leases_have_checkpoints_which_end_with_the_lease():
    machine = new_machine()
    apply(machine, commands.grant(60_000), commands.grant(HOUR_MS), clock_ms=0)
    apply(machine, commands.checkpoint(2, [(2, 5)]), clock_ms=1_000)  # of another term
    assert [restore_copy(machine).leases.remaining_ms(lease) for lease in (1, 2, 3)] == [60_000, HOUR_MS - 1_000, None]

    apply(machine, commands.checkpoint(1, [(1, 5), (2, HOUR_MS), (3, 5)]), clock_ms=2_000)
    assert [machine.leases.remaining_ms(lease) for lease in (1, 2)] == [60_000, HOUR_MS]

    apply(machine, commands.revoke(2), clock_ms=2_000)
    assert not len(machine.deadlines)


def test_leases_count_as_stored_data_from_the_upgrade_on():
    machine = new_machine()
    apply(machine, commands.grant(5_000))
    apply(machine, commands.grant(5_000), commands.grant(5_000), commands.revoke(2), clock_ms=0)
    assert restore_copy(machine).contents.data_bytes() == LEASE_BYTES

    apply(machine, commands.revoke(1), commands.revoke(3), clock_ms=0)
    assert machine.contents.data_bytes() == 0


def test_upgrade_converts_only_leases_that_certainly_belong_to_redis_keys():
    machine = new_machine()
    cached = b"__db1__:cached"
    shared = b"__db1__:shared"
    renewed = b"__db1__:renewed"
    names = (cached, shared, renewed, b"database 0")
    apply(
        machine,
        *(batch_op(put_step(name, HOUR_MS)) for name in names),
        batch_op(CREATE_STEPS["list"], expire_step(b"k", HOUR_MS)),
    )
    apply(machine, commands.put(b"sharer", b"v", lease=2))
    before = machine.get(cached)
    revision = machine.revision

    apply(machine, commands.checkpoint(1, [(3, HOUR_MS)]), clock_ms=0)
    apply(machine, commands.checkpoint(1, [(lease, 90_000) for lease in range(1, 6)], convert=True), clock_ms=0)
    machine = restore_copy(machine)

    assert list(machine.leases) == [2, 3, 4]
    assert [machine.remaining_ms(name) for name in (*names, b"k")] == [90_000, None, None, None, 90_000]
    assert (machine.get(cached), machine.revision) == (before._replace(lease=0), revision)
    assert machine.leases.remaining_ms(4) == 90_000


def test_index_agrees_with_a_sorted_list(monkeypatch):
    monkeypatch.setattr(deadline_index, "_CHUNK_ENTRIES_MAX", 4)
    rng = random.Random(1)
    index = DeadlineIndex(b"test")
    model = {}

    for _ in range(3_000):
        name = b"%d" % rng.randrange(60)
        deadline = rng.randrange(20)
        if rng.random() < 0.55:
            index.put(name, deadline)
            model[name] = deadline
        else:
            assert index.pop(name) == model.pop(name, None)

        ordered = sorted((at, key) for key, at in model.items())
        assert list(index.copy_entries()) == ordered
        assert list(index.between(deadline, 15)) == [entry for entry in ordered if deadline <= entry[0] < 15]

    for name in model:
        index.pop(name)
    assert index.digest == 0


@pytest.mark.parametrize("first_ttl_ms", [0, 500])
def test_new_deadline_replaces_the_old_one_and_shares_the_key_of_the_record(first_ttl_ms):
    machine = new_machine()
    for ttl_ms in (first_ttl_ms, HOUR_MS, 900):
        key = bytes(bytearray(b"key"))  # a new object each time
        apply(machine, batch_op(put_step(key, ttl_ms)), clock_ms=1_000)

    ((_, indexed),) = machine.deadlines.strings.copy_entries()
    assert indexed is next(machine.string_names(b"", None))
    assert restore_copy(machine).remaining_ms(indexed) == 900


def test_key_with_a_lease_of_its_own_can_be_rewritten_at_the_limit_of_leases() -> None:
    machine = small_machine(DEADLINES - 1, leases_max=1)
    results = apply(machine, *(commands.put(key, b"v", ttl_ms=5_000) for key in (b"a", b"a", b"b")))
    assert [result.status == APPLIED for result in results] == [True, True, False]
