"""Eviction from feature level 9 on: its order, the keys that each policy spares, and agreement between members."""

import random

import pytest

from kvstore.model import commands, steps, stream_actions
from kvstore.model.features import EVICTION_BY_USE, FEATURE_LEVEL, OVERSIZED_KEY_EVICTION
from kvstore.model.settings import EVICT_ANY, EVICT_VOLATILE
from kvstore.model.streams import pack_fields
from kvstore.node.base.alarms import Alarms
from kvstore.node.health.database_alarms import update_database_alarms
from kvstore.state.effects import eviction_policies
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, load

DB = b"__db2__:"
KEY = DB + b"key"
TTL_MS = 60_000
UPGRADE = commands.set_setting(FEATURE_LEVEL, EVICTION_BY_USE)
EXPIRE = steps.Expire((KEY,), TTL_MS, steps.ALWAYS)


def run(machine, *ops):
    return apply(machine, *ops, clock_ms=0)


def write(machine, *to_apply, guarded=()):
    run(machine, commands.atomic_batch([machine.guard_of(name) for name in guarded], to_apply))


def bound(bytes_max, policy):
    return commands.set_setting("db2_bytes_max", bytes_max), commands.set_setting("db2_evict", policy)


def cache(bytes_max=10_000, policy=EVICT_VOLATILE):
    machine = Machine()
    run(machine, UPGRADE, *bound(bytes_max, policy))
    return machine


def page(name, ttl_ms=TTL_MS, size=1_000):
    return steps.Replace((DB + name,), bytes(size), ttl_ms)


def stored(machine):
    return [name.removeprefix(DB) for name in machine.contents.names(DB, DB + b"\xff")]


def survives_a_flood(machine):
    machine = load(machine.snapshot())
    assert machine.kind_of(KEY) is not None
    for number in range(12):
        write(machine, page(b"page%d" % number))
    return machine.kind_of(KEY) is not None


def creations(name, value):
    return {
        "string": steps.Replace((name,), value, ttl_ms=0),
        "list": steps.Push((name,), left=0, elements=(value,), only_if_present=0),
        "hash": steps.HashSet((name,), (b"owner", value), only_new=0),
        "set": steps.SetAdd((name,), (value,)),
        "zset": steps.Score((name,), (value, 1.0), flags=0),
        "stream": steps.change_stream(
            name, stream_actions.Add(id=b"", event=pack_fields([b"f", value]), trim=None, must_exist=0)
        ),
    }


def test_least_recently_used_keys_go_whatever_their_deadlines():
    machine = cache(bytes_max=6_000)
    for name in (b"read", b"rewritten", b"unused", b"young"):
        write(machine, page(name))

    write(machine, steps.Touch((DB + b"read", DB + b"absent")), page(b"rewritten"))
    write(machine, page(b"brief", ttl_ms=1))

    assert (stored(machine), machine.deadlines.evicted_total) == ([b"brief", b"read", b"rewritten", b"young"], 1)


@pytest.mark.parametrize("kind", creations(KEY, b""))
@pytest.mark.parametrize(
    ("policy", "size", "guarded", "spared"),
    [
        pytest.param(EVICT_VOLATILE, 128, [KEY], True, id="lock"),
        pytest.param(EVICT_VOLATILE, 129, [KEY], False, id="too large"),
        pytest.param(EVICT_VOLATILE, 1, [], False, id="unguarded"),
        pytest.param(EVICT_ANY, 1, [KEY], False, id="policy evicts any key"),
    ],
)
def test_small_key_that_was_created_because_it_was_absent_is_a_lock(kind, policy, size, guarded, spared):
    together = cache(policy=policy)
    apart = cache(policy=policy)
    create = creations(KEY, bytes(size))[kind]
    write(together, create, EXPIRE, guarded=guarded)
    write(apart, create, guarded=guarded)

    for machine in (together, load(apart.snapshot())):
        write(machine, EXPIRE)
        assert survives_a_flood(machine) == spared


@pytest.mark.parametrize(
    "create",
    [
        pytest.param([steps.HashSet((KEY,), (b"owner", b"1"), only_new=1)], id="HSETNX"),
        pytest.param([steps.Score((KEY,), (b"owner", 1.0), flags=steps.ONLY_NEW)], id="ZADD NX"),
        pytest.param([page(b"other", size=1), steps.Rename((DB + b"other", KEY), only_if_absent=1)], id="RENAMENX"),
        pytest.param([page(b"key", size=1), steps.Pin((KEY,))], id="pin"),
        pytest.param(
            [
                steps.HashSet((DB + b"other",), (b"owner", b"1"), only_new=1),
                steps.Rename((DB + b"other", KEY), only_if_absent=0),
            ],
            id="HSETNX and RENAME",
        ),
    ],
)
def test_steps_that_pin_without_a_guard(create):
    pipelined = cache()
    apart = cache()

    write(pipelined, *create, EXPIRE)
    for step in (*create, EXPIRE):
        write(apart, step)

    assert (survives_a_flood(pipelined), survives_a_flood(apart)) == (True, True)


@pytest.mark.parametrize(
    ("renew", "guarded"), [(EXPIRE, []), (page(b"key", size=1), [KEY])], ids=["expire", "guarded put"]
)
def test_lock_with_a_lease_stays_spared_when_a_redis_client_renews_it(renew, guarded):
    machine = cache()
    run(machine, commands.put(KEY, b"owner", ttl_ms=TTL_MS))
    write(machine, renew, guarded=guarded)
    assert survives_a_flood(machine)


@pytest.mark.parametrize(
    ("ttl_ms", "guarded"), [(0, [KEY]), (steps.KEEP_TTL, [])], ids=["guarded put", "put that keeps the TTL"]
)
def test_lock_that_is_renewed_before_it_has_a_deadline_is_spared(ttl_ms, guarded):
    machine = cache()
    write(machine, page(b"key", ttl_ms=0, size=1), guarded=[KEY])
    write(machine, page(b"key", ttl_ms=ttl_ms, size=1), guarded=guarded)
    write(machine, EXPIRE)
    assert survives_a_flood(machine)


def test_pin_survives_a_guarded_recreation_but_no_unconditional_put():
    machine = cache()
    take = creations(KEY, b"owner")["zset"]
    for _ in range(2):
        write(machine, steps.Delete((KEY,)), take, EXPIRE, guarded=[KEY])
    assert survives_a_flood(machine)

    write(machine, page(b"key", size=1))
    assert not survives_a_flood(machine)


@pytest.mark.parametrize("policy", [EVICT_VOLATILE, EVICT_ANY])
def test_granted_leases_and_protected_prefixes_are_spared(policy):
    machine = cache(policy=policy)
    (granted,) = run(machine, commands.grant(TTL_MS))
    run(machine, commands.put(KEY, bytes(1_000), lease=granted.revision))
    assert survives_a_flood(machine)

    write(machine, page(b"key"))
    run(machine, commands.put(b"__protected__/" + DB + b"k", b""))
    assert survives_a_flood(machine)

    run(machine, commands.delete(b"__protected__/" + DB + b"k"))
    assert not survives_a_flood(machine)


def test_database_is_full_only_of_spared_keys():
    machine = cache()
    write(machine, page(b"forever", ttl_ms=0, size=9_000))
    for name in (b"a", b"b"):
        write(machine, page(name))
        assert (stored(machine), machine.full_databases(), machine.eviction_pending) == ([name, b"forever"], {}, False)
    assert 9_000 < machine.database_usage()[2].unevictable < 9_500

    write(machine, page(b"more", ttl_ms=0))
    assert (stored(machine), list(machine.full_databases())) == ([b"forever", b"more"], [2])

    run(machine, commands.set_setting("db2_evict", EVICT_ANY))
    assert (stored(machine), machine.database_usage()[2].unevictable) == ([b"more"], 0)

    write(machine, page(b"larger than the bound", size=10_000))
    assert (stored(machine), machine.contents.database_bytes(2)) == ([], 0)


def test_eviction_keeps_up_with_a_large_entry(monkeypatch):
    monkeypatch.setattr(eviction_policies, "_KEYS_EVICTED_AT_ONCE_MAX", 2)
    machine = cache()
    write(machine, *(page(b"%d" % number) for number in range(50)))
    assert machine.contents.database_bytes(2) < 10_000


def test_lock_whose_time_to_live_was_a_lease_is_spared():
    machine = Machine()
    apply(machine, commands.atomic_batch((), [steps.Put((KEY,), b"owner", TTL_MS)]))
    convert = commands.checkpoint(machine.applied_term, [(machine.get(KEY).lease, TTL_MS)], convert=True)

    run(machine, UPGRADE, convert, *bound(10_000, EVICT_VOLATILE))
    assert not machine.get(KEY).lease
    assert survives_a_flood(machine)


def test_upgrade_spares_the_locks_of_scripts_but_not_a_whole_cache_of_small_values():
    machine = Machine()
    run(machine, *bound(10_000, EVICT_VOLATILE))
    write(machine, creations(KEY, b"1")["hash"], EXPIRE, guarded=[KEY])
    write(machine, *(steps.Put((DB + b"small%d" % number,), b"1", TTL_MS) for number in range(20)))
    assert not machine.contents.caches

    run(machine, UPGRADE)
    assert survives_a_flood(machine)
    assert machine.database_usage()[2].unevictable < 2_000


def random_operation(rng, machine):
    name, other = (DB + b"%d" % rng.randrange(14) for _ in range(2))
    value = bytes(rng.choice((1, 400)))
    marker = b"__protected__/" + DB + b"1"
    if rng.random() < 0.2:
        settings = bound(rng.choice((0, 3_000, 6_000, 6_000, 9_000)), rng.choice((0, 1, 1, 1, 2, 2)))
        strings = (commands.put(marker, b""), commands.delete(marker), commands.put(name, value, ttl_ms=TTL_MS))
        return rng.choice(
            (*settings, *strings, commands.stream(name, stream_actions.SetBounds(events=0, size=0, ms=0, discard=0)))
        )

    expire = steps.Expire((name,), TTL_MS, steps.ALWAYS)
    choices = [
        *creations(name, value).values(),
        *[expire] * 4,
        steps.Expire((name,), 0, steps.ALWAYS),
        steps.Pop((name,), steps.LIST, left=0, count=1, hold_ms=0),
        steps.Rename((name, other), only_if_absent=rng.randrange(2)),
        steps.Delete((name,)),
        steps.Touch((name, other)),
    ]
    return commands.atomic_batch([machine.guard_of(name)] * rng.randrange(2), rng.sample(choices, 2))


@pytest.mark.long
@pytest.mark.parametrize("entries", [300, 5_000])
def test_member_that_keeps_loading_snapshots_evicts_the_same_keys(monkeypatch, entries):
    monkeypatch.setattr(eviction_policies, "_KEYS_SCANNED_AT_ONCE_MAX", 3)
    rng = random.Random(entries)
    machine = cache()
    run(machine, commands.set_setting("history_revisions_max", 10))

    for _ in range(entries):
        frames = machine.snapshot()
        ops = [random_operation(rng, machine) for _ in range(3)]
        results = run(machine, *ops)  # while the snapshot is being taken

        loaded = load(frames)
        assert run(loaded, *ops) == results
        assert (machine.digest, machine.database_usage()) == (loaded.digest, loaded.database_usage())

        if (index := machine.contents.caches.get(2)) is not None and not machine.eviction_pending:
            usage = machine.database_usage()[2]
            assert len(index.evictable) + len(index.spared) == len(set(stored(machine)))
            assert usage.size < usage.bytes_max or len(index.evictable) <= 1
            unevictable = index.spared_bytes + eviction_policies.INDEX_BYTES * len(index.pending_pins)
            assert len(index.evictable) or unevictable == usage.size

    assert machine.deadlines.evicted_total > entries // 10


def test_alarms_count_only_what_cannot_be_evicted():
    machine = cache()
    alarms = Alarms()
    for size, codes in ((0, []), (8_000, ["database_nearly_full"]), (10_000, ["database_full"]), (0, [])):
        write(machine, page(b"index", ttl_ms=0, size=size), *(page(b"%d" % number) for number in range(12)))
        update_database_alarms(alarms, "n1", machine.database_usage())
        assert [alarm.code for alarm in alarms if "database 2" in alarm.detail] == codes


def cache_with_pages(count, level=OVERSIZED_KEY_EVICTION):
    machine = cache(30_000, EVICT_ANY)
    run(machine, commands.set_setting(FEATURE_LEVEL, level))
    write(machine, *(page(b"page%d" % number) for number in range(count)))
    return machine


@pytest.mark.parametrize("kind", creations(KEY, b""))
@pytest.mark.parametrize(("level", "pages_left"), [(OVERSIZED_KEY_EVICTION, 20), (EVICTION_BY_USE, 0)])
def test_key_that_is_larger_than_the_bound_evicts_only_itself(kind, level, pages_left):
    machine = cache_with_pages(20, level)
    write(machine, creations(KEY, bytes(30_000))[kind])
    assert (machine.kind_of(KEY), len(stored(machine))) == (None, pages_left)


@pytest.mark.parametrize(("pages", "pages_left"), [(5, 5), (20, 10)])
def test_growing_list_leaves_half_of_the_cache_to_other_keys(pages, pages_left):
    machine = cache_with_pages(pages)
    for _ in range(100):
        write(machine, creations(KEY, bytes(500))["list"])
    assert len(set(stored(machine)) - {b"key"}) == pages_left
