"""The size of each Redis database, and eviction at its bound below feature level 9."""

import random

from kvstore.model import commands, steps, stream_actions
from kvstore.model.features import EVICTION_BY_USE
from kvstore.model.streams import pack_fields
from kvstore.state.base.databases import database_of
from kvstore.state.effects import eviction_policies
from tests.support.store.machines import apply, load, new_machine


def write(machine, *to_apply, guarded=()):
    apply(machine, commands.atomic_batch([machine.guard_of(name) for name in guarded], to_apply), clock_ms=0)


def put_step(key, ttl_ms=0):
    return steps.Put((key,), bytes(1_000), ttl_ms)


def bounded_machine(bytes_max, evict=1):
    machine = new_machine(EVICTION_BY_USE - 1)
    apply(
        machine, commands.set_setting("db2_bytes_max", bytes_max), commands.set_setting("db2_evict", evict), clock_ms=0
    )
    return machine


def stored_keys(machine):
    return [name.removeprefix(b"__db2__:") for name in machine.contents.names(b"", None)]


def test_only_exact_prefixes_name_a_database():
    keys = (b"__db1__:", b"__db15__:a:b", b"__db16__:k", b"__db0__:k", b"__db01__:k", b"__db1__", b"__db", b"k")
    assert [database_of(key) for key in keys] == [1, 15, 0, 0, 0, 0, 0, 0]


def test_sizes_of_databases_add_up_and_survive_a_snapshot():
    rng = random.Random(1)
    machine = new_machine()
    for _ in range(600):
        name, other = (b"__db%d__:%d" % (rng.choice((1, 12)), rng.randrange(4)) for _ in range(2))
        step = rng.choice(
            [
                steps.Put((name,), bytes(rng.randrange(50)), rng.choice((0, -1, 5_000))),
                steps.Push((name,), left=1, elements=(b"a", b"bb"), only_if_present=0),
                steps.Pop((name,), steps.LIST, left=0, count=1, hold_ms=rng.choice((0, 1_000))),
                steps.change_stream(
                    name, stream_actions.Add(id=b"", event=pack_fields([b"f", b"v"]), trim=None, must_exist=0)
                ),
                steps.change_stream(name, stream_actions.Trim(stream_actions.KeepNewest(length=1, limit=0))),
                steps.Expire((name,), rng.choice((0, 5_000)), steps.ALWAYS),
                steps.Rename((name, other), only_if_absent=0),
                steps.Delete((name,)),
            ]
        )
        write(machine, step)

        sizes = [machine.contents.database_bytes(database) for database in (1, 12)]
        assert sum(sizes) == machine.contents.data_bytes() - machine.leases.size_bytes
        if rng.random() < 0.1:
            assert [load(machine.snapshot()).contents.database_bytes(database) for database in (1, 12)] == sizes


def test_keys_closest_to_expiry_are_evicted_until_the_database_fits():
    machine = load(bounded_machine(bytes_max=6_000).snapshot())
    write(machine, put_step(b"__db1__:other", 1), put_step(b"__db2__:persistent"), put_step(b"__db2__:a", 3_000))
    write(
        machine,
        steps.Push((b"__db2__:list",), left=1, elements=(bytes(600),), only_if_present=0),
        steps.Expire((b"__db2__:list",), 1_000, steps.ALWAYS),
    )
    write(machine, put_step(b"__db2__:b", ttl_ms=2_000))
    assert not machine.deadlines.evicted_total

    write(machine, put_step(b"__db2__:c", ttl_ms=4_000), put_step(b"__db2__:d", ttl_ms=5_000))
    assert stored_keys(machine) == [b"__db1__:other", b"a", b"c", b"d", b"persistent"]
    assert (machine.deadlines.evicted_total, machine.full_databases()) == (2, {})


def test_lock_is_never_evicted_even_after_it_was_extended():
    machine = bounded_machine(bytes_max=1_000)
    lock = b"__db2__:lock"
    write(machine, put_step(lock, ttl_ms=1), guarded=[lock])
    write(machine, put_step(lock, ttl_ms=2), guarded=[lock])
    write(machine, steps.Expire((lock,), 3, steps.ALWAYS))
    machine = load(machine.snapshot())

    write(machine, put_step(b"__db2__:cached", ttl_ms=9_000))
    assert (stored_keys(machine), list(machine.full_databases())) == ([b"lock"], [2])

    write(machine, put_step(lock, ttl_ms=9_000))  # unconditionally
    assert stored_keys(machine) == []


def test_lowered_size_limit_evicts_in_bounded_log_entries(monkeypatch):
    monkeypatch.setattr(eviction_policies, "_KEYS_EVICTED_AT_ONCE_MAX", 4)
    machine = bounded_machine(bytes_max=1_000, evict=0)
    write(machine, *(put_step(b"__db2__:%d" % number, ttl_ms=1_000) for number in range(10)))
    assert (list(machine.full_databases()), machine.eviction_pending) == ([2], False)

    apply(machine, commands.set_setting("db2_evict", 1), clock_ms=0)
    assert (len(machine), machine.eviction_pending) == (6, True)

    apply(machine, commands.set_setting("db2_bytes_max", 0), clock_ms=0)
    assert (len(machine), machine.eviction_pending) == (6, False)
