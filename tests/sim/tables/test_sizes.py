"""Whatever works in pages or batches handles more than one of them, and leaves the neighbouring keys alone.

The default run shrinks the sizes, first those that count items and then those that count bytes. The long run exceeds
the real counts.
"""

import asyncio
import json
import shlex
from unittest.mock import call

import pytest

from kvstore.client import Delete, Get, KeyPart, LockTimeout, Put
from kvstore.model.dumps import StreamEvent, split
from tests.support.store.sim_levels import QUORUM
from tests.support.table_store import TableStore, names_in

COUNTS = [
    "kvstore.limits.BATCH_ALL_READS_MAX",
    "kvstore.limits.BATCH_PART_OPS_MAX",
    "kvstore.limits.DELETE_PART_KEYS_MAX",
    "kvstore.limits.DUMP_ELEMENTS_MAX",
    "kvstore.limits.KEYS_EXPIRED_AT_ONCE_MAX",
    "kvstore.limits.LEASES_EXPIRED_AT_ONCE_MAX",
    "kvstore.limits.RANGE_LIMIT_DEFAULT",
    "kvstore.limits.USAGE_PAGE_KEYS_MAX",
    "kvstore.limits.WATCH_SLICE_CHANGES_MAX",
    "kvcli.limits.IMPORT_BATCH_OPS_MAX",
]
BYTES = [
    "kvstore.limits.BATCH_PART_BYTES_MAX",
    "kvstore.node.datatypes.keys.DELETE_PART_BYTES_MAX",
    "kvstore.limits.DUMP_BYTES_MAX",
    "kvstore.limits.HINTS_BATCH_BYTES_MAX",
    "kvstore.limits.RANGE_PAGE_BYTES_MAX",
    "kvcli.limits.IMPORT_BATCH_BYTES_MAX",
]
# The number of keys, and the changed limits. A client's batch is larger than a node's part, so that both are split.
SIZES = {
    "counts": (11, dict.fromkeys(COUNTS, 3) | {"kvstore.limits.CLIENT_BATCH_OPS_MAX": 7}),
    "bytes": (11, dict.fromkeys(BYTES, 250) | {"kvstore.limits.CLIENT_BATCH_BYTES_MAX": 1_500}),
    "real": (2_345, {}),
}
NEIGHBOURS = ["a", "z"]
VALUE = "v" * 100


@pytest.fixture(params=["counts", "bytes", pytest.param("real", marks=pytest.mark.long)])
def keys(request, monkeypatch):
    """Names for more than two pages or batches."""
    count, limits = SIZES[request.param]
    for name, value in limits.items():
        monkeypatch.setattr(name, value)
    return [f"k/{number:04}" for number in range(count)]


@pytest.fixture
def store():
    with TableStore() as store:
        put(store, NEIGHBOURS)
        yield store


def put(store, keys, **options):
    written = store.run(call.batch([Put(key, VALUE, **options) for key in keys]), timeout_s=60)
    assert [result.key.decode() for result in written] == keys


def assert_every_request_has(store, parameter):
    requests = [request for request in store.wiretap.requests if "/v1/sessions" not in request]
    assert [request for request in requests if parameter not in request] == []


ALL = slice(None)
REVERSED = slice(None, None, -1)
FIRST_EIGHT = slice(8)
READS = [
    (call.scan(prefix="k/", level="one"), ALL),
    (call.scan(start="b", end="z", level="one"), ALL),
    (call.scan(start="b", end="z", reverse=True, level="one"), REVERSED),
    (call.scan(prefix="k/", limit=8, level="one"), FIRST_EIGHT),
    (call.list_keys(start="b", end="z", level="one"), ALL),
    (call.dump(start="b", end="z", level="one"), ALL),
    ("kv get k/ --prefix --level one", ALL),
    ("kv get k/ --prefix --level one -o json", ALL),
    ("kv get k/ --prefix --level one -o table --limit 8", FIRST_EIGHT),
    ("kv get k/ --prefix --level one --all-types", ALL),
    ("kv get k/ --prefix --level one --all-types -o json --limit 8", FIRST_EIGHT),
    ("kv export --prefix k/ --level one", ALL),
    ("kv export --prefix k/ --level one --strings-only --format json", ALL),
]


def test_reads_keep_their_bounds_and_their_level_on_every_page(store, keys):
    put(store, keys)
    for row, selected in READS:
        assert names_in(store.run(row)) == keys[selected], row
        assert_every_request_has(store, "level=one")


def test_totals_include_every_page(store, keys):
    put(store, keys)

    (usage,) = store.run(call.usage("k/")).prefixes
    (largest,) = store.run(call.usage("k/", largest=1)).largest
    assert (usage.keys, usage.memory_bytes) == (len(keys), len(keys) * largest.memory_bytes)

    assert [f"k/{name}" for name in store.run(call.mirror("k/"))] == keys
    document = json.loads(store.run("kv get k/ --prefix -o json").output)
    assert (document["count"], len(document["records"]), document["cursor"]) == (len(keys), len(keys), None)


def test_scan_reads_all_pages_at_one_revision(store, keys):
    async def scan_while_deleting(kv):
        scanned = []
        async for page in kv.pages("k/"):
            scanned += names_in(page)
            await kv.delete_range(prefix="k/")
        return scanned

    put(store, keys)
    assert store.run_with_client(scan_while_deleting) == keys


def test_backup_and_history_are_read_in_pages(store, keys, tmp_path):
    backup = shlex.quote(str(tmp_path / "backup"))
    put(store, keys)
    store.run(f"kv snapshot save {backup}")

    for options in ("", "--all-types", "--all-types -o json"):
        assert names_in(store.run(f"kv snapshot get {backup} k/ --prefix {options}")) == keys
    assert sorted(names_in(store.run(f"kv watch --prefix k/ --from 1 --limit {len(keys)}"))) == keys


@pytest.mark.parametrize("bounds", ["--prefix k/", "--start b --end z"])
def test_delete_keeps_its_bounds_and_its_level_in_every_batch(store, keys, bounds):
    put(store, keys)
    assert store.run(f"kv delete {bounds} --all-types --level all") == (0, f"{len(keys)} keys removed\n", "")
    assert store.keys() == NEIGHBOURS
    assert len(store.wiretap.requests) > 2
    assert_every_request_has(store, "level=all")


@pytest.mark.parametrize("level", ["one", "quorum", "all"])
def test_batch_returns_each_result_at_the_position_of_its_operation(store, keys, level):
    store.run(call.batch([Put(key, key + VALUE, level) for key in keys]), timeout_s=60)
    assert sum("/v1/batch" in request for request in store.wiretap.requests) > 1

    store.run(call.batch([Delete(key, level) for key in keys[1::2]]), timeout_s=60)
    records = store.run(call.batch([Get(key, level) for key in keys]), timeout_s=60)
    assert [record.value.decode() for record in records[::2]] == [key + VALUE for key in keys[::2]]
    assert set(records[1::2]) == {None}

    store.cluster.run_for(1)
    assert store.keys() == sorted(NEIGHBOURS + keys[::2])


def test_keys_that_expire_together_are_all_deleted(store, keys):
    put(store, keys, ttl=1)
    store.cluster.run_for(3)
    assert store.keys() == NEIGHBOURS


def test_export_and_import_copy_many_keys_and_large_keys_of_each_type(store, keys):
    members = [(key + VALUE).encode() for key in keys]
    large_keys = [
        KeyPart(b"k/hash", "hash", [(member, b"v") for member in members]),
        KeyPart(b"k/list", "list", members),
        KeyPart(b"k/set", "set", members),
        KeyPart(b"k/stream", "stream", [StreamEvent(f"1-{at}", ((b"f", each),)) for at, each in enumerate(members)]),
        KeyPart(b"k/zset", "zset", [(member, float(at)) for at, member in enumerate(members)]),
    ]
    put(store, keys)
    for key in large_keys:
        for part in split(key):
            assert store.run(call.restore([part])) == [None]
    before = store.keys()

    exported = store.run("kv export --prefix k/").output
    assert store.run(f"kv import - --prefix copy/ <<< {exported}").exit_code == 0

    assert store.keys() == sorted(before + [f"copy/{key}" for key in before if key not in NEIGHBOURS])
    for key in large_keys:
        lines = store.run(f"kv get copy/{key.key.decode()}").output.replace(VALUE, "")
        assert [name for name in names_in(lines) if name.startswith("k/")] == keys, key.type


def test_lock_finds_its_holder_among_pages_of_other_keys(store, keys):
    async def contend(kv):
        async with kv.lock("k", value="holder") as held:
            # These sort between the keys of the two contenders.
            await kv.batch([Put(held.key + key.encode(), VALUE) for key in keys])
            with pytest.raises(LockTimeout, match="held by holder"):
                await kv.lock("k").acquire(wait_s=0)

    put(store, [key.replace("/", "/-") for key in keys])  # these sort before both
    store.run_with_client(contend)


def test_many_leases_of_one_client_are_all_kept_alive(store, monkeypatch):
    async def hold(kv):
        async with kv.lease(ttl=2) as lease:
            await asyncio.sleep(3)
            return lease.id in await kv.leases()

    monkeypatch.setattr("kvstore.limits.LEASES_KEPT_ALIVE_MAX", 2)
    assert store.run_with_client(lambda kv: asyncio.gather(*(hold(kv) for _ in range(5)))) == [True] * 5

    bodies = [request.partition("\r\n\r\n")[2] for request in store.wiretap.requests if "/keepalive" in request]
    assert max(len(json.loads(body)["ids"]) for body in bodies) == 2


def test_follower_of_a_stream_gets_each_event_of_several_pages_once(store):
    ids = [f"1-{number}" for number in range(250)]  # a page has 100
    store.run(call.restore([KeyPart(b"s", "stream", [StreamEvent(each, ((b"f", b"v"),)) for each in ids])]))
    assert names_in(store.run("kv events follow s --after 1-0 --limit 248")) == ids[1:-1]


def test_concurrent_writes_are_split_into_log_entries_of_bounded_size(store, monkeypatch):
    async def put_together(node):
        await asyncio.gather(*(node.put(b"%d" % key, bytes(1_000), level=QUORUM, timeout_s=5) for key in range(8)))

    machine = store.cluster.node(store.leader).machine
    for limit in ("ENTRY_BYTES_MAX", "STEP_BYTES_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(f"kvstore.limits.{limit}", 2_500)
            before = machine.applied_index
            store.cluster.run(store.cluster.call(store.leader, put_together))
            assert machine.applied_index - before == 4, limit


def test_live_watch_gets_each_change_once_although_they_exceed_the_backlog(store, monkeypatch):
    keys = [f"k/{number}" for number in range(10)]

    async def watch_a_batch(kv):
        async with kv.watch(prefix="k/") as changes:
            await kv.batch([Put(key, VALUE) for key in keys])
            return [(await anext(changes)).key.decode() for _ in keys]

    monkeypatch.setattr("kvstore.node.local.watches.WATCH_BACKLOG_CHANGES_MAX", 3)
    assert store.run_with_client(watch_a_batch) == keys
