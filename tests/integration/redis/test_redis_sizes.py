"""Commands that work in pages or batches handle more than two of them, and leave the neighbouring keys alone.

Large replies are in test_redis_load.py and test_redis_ranges.py.
"""

import pytest

from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.redis import lua
from tests.support.servers.redis_server import TextRedisFixture

SMALL_SIZES = {
    "kvstore.limits.BATCH_ALL_READS_MAX": 3,
    "kvstore.limits.REDIS_FLUSHED_KEYS_MAX": 7,
    "kvstore.limits.REDIS_RUN_COMMANDS_MAX": 7,
    "kvstore.limits.REDIS_SCAN_COUNT_MAX": 7,
    "kvstore.limits.SLICE_ITEMS_MAX": 2,
    "kvstore.redis.commands.databases.REDIS_KEYS_PAGE_KEYS_MAX": 7,
    "kvstore.redis.commands.rows._PAGE_MEMBERS_MIN": 7,
    "kvstore.redis.commands.sets.REDIS_SET_SHARD_MEMBERS_MAX": 25,
    "kvstore.state.datatypes.collection_types.UNINDEXED_MEMBERS_MAX": 8,
    "kvstore.state.datatypes.scan_index._BUCKET_MEMBERS_MAX": 4,
}
NAMES = [f"k/{number:02}" for number in range(40)]
IDS = [f"{number}-1" for number in range(40)]
# The tests use database 1.
NEIGHBOURS = {"A", "k/00", "__db1__:a", "__db1__:z", "__db10__:k/00", "__db2__:k/00"}


@pytest.fixture
async def server(monkeypatch):
    for name, size in SMALL_SIZES.items():
        monkeypatch.setattr(name, size)
    async with TextRedisFixture() as server:
        for name in NEIGHBOURS:
            server.store.apply(commands.put(name.encode(), b"v"))
        yield server


@pytest.fixture
async def redis(redis):
    await redis("SELECT 1")
    return redis


def for_each_name(template):
    return " ".join(map(template.format, NAMES))


def stored_names(server):
    return {name.decode() for name in server.store.machine.contents.names(b"", None)}


async def add_keys_of_each_type(redis):
    writes = ["SET {} v", "RPUSH {} v", "HSET {} f v", "XADD {} 1 f v", "SADD {} v", "ZADD {} 1 v"]
    await redis.transaction(*(writes[number % len(writes)].format(name) for number, name in enumerate(NAMES)))


async def add_events(redis):
    await redis.transaction(*(f"XADD s {each} f v" for each in IDS), "XGROUP CREATE s g 0")


def ids_of(rows):
    return [row[0] for row in rows]


async def scan_to_end(redis, template, *, first="0", queued=False):
    """The items of all pages. `template` has a place for the cursor."""
    cursor = first
    pages = []
    while not pages or cursor != first:
        assert len(pages) < len(NAMES), "the scan does not end"
        command = template.format(cursor)
        reply = (await redis.transaction(command))[0] if queued else await redis(command)
        cursor = reply[0]
        pages.append(reply[1])
    assert len(pages) > 2
    return [item for page in pages for item in page]


@pytest.mark.parametrize("queued", [False, True], ids=["alone", "transaction"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [("COUNT 1000", ["a", *NAMES, "z"]), ("MATCH k/?5", NAMES[5::10]), ("TYPE stream", NAMES[3::6])],
    ids=["COUNT", "MATCH", "TYPE"],
)
async def test_scan_keeps_its_database_and_its_filter_on_every_page(redis, options, expected, queued):
    await add_keys_of_each_type(redis)
    assert await scan_to_end(redis, "SCAN {} " + options, queued=queued) == expected


@pytest.mark.parametrize(
    ("write", "element", "scan"), [("SADD", "{}", "SSCAN"), ("HSET", "{} v", "HSCAN"), ("ZADD", "1 {}", "ZSCAN")]
)
async def test_scan_of_a_collection_keeps_its_pattern_on_every_page(redis, write, element, scan):
    await redis(f"{write} c {for_each_name(element)}")
    items = await scan_to_end(redis, scan + " c {} MATCH *[02468] COUNT 1000")
    assert sorted(items if scan == "SSCAN" else items[::2]) == NAMES[::2]


async def test_keys_lists_all_types_and_the_strings_of_one_revision(server, redis, monkeypatch):
    async def read_and_then_delete(query, **options):
        page = await view(query, **options)
        server.store.apply(commands.delete(b"__db1__:z"))
        return page

    await add_keys_of_each_type(redis)
    view = server.store.view
    monkeypatch.setattr(server.store, "view", read_and_then_delete)
    assert await redis("KEYS *") == ["a", *NAMES, "z"]
    assert await redis("KEYS *") == ["a", *NAMES]


async def test_flushdb_stays_within_its_database_in_every_batch(server, redis):
    await add_keys_of_each_type(redis)
    assert await redis("FLUSHDB") == "OK"
    assert stored_names(server) == NEIGHBOURS - {"__db1__:a", "__db1__:z"}


@pytest.mark.parametrize("command", ["DEL", "UNLINK"])
async def test_delete_at_level_one_sends_every_batch(server, redis, command):
    await redis(f"MSET {for_each_name('{} v')}")
    await redis("KV.LEVEL one")
    assert await redis(command, *NAMES) == len(server.store.pending) == len(NAMES)
    server.store.commit_pending()
    assert stored_names(server) == NEIGHBOURS


async def test_read_at_level_all_compares_every_key(server, redis):
    await redis("KV.LEVEL all")
    assert await redis("MGET", *NAMES) == [None] * len(NAMES)
    compared = [call[1].decode() for call in server.store.calls if Level.ALL in call]
    assert sorted(compared) == [f"__db1__:{name}" for name in NAMES]


@pytest.mark.parametrize(
    ("command", "expected"),
    [("SUNIONSTORE", NAMES), ("SINTERSTORE", NAMES[10:30]), ("SDIFFSTORE", NAMES[:10])],
    ids=["union", "intersection", "difference"],
)
async def test_result_of_large_sets_replaces_only_its_destination(redis, command, expected):
    sets = {"left": NAMES[:30], "right": NAMES[10:], "result": ["old"]}
    for name, members in sets.items():
        await redis("SADD", name, *members)

    assert await redis(f"{command} result left right") == len(expected)
    assert {name: sorted(await redis("SMEMBERS", name)) for name in sets} == sets | {"result": expected}


@pytest.mark.parametrize(("limit", "size"), [("EVENTS_AT_ONCE_MAX", 7), ("EVENTS_BYTES_AT_ONCE_MAX", 40)])
async def test_group_reads_and_claims_each_event_of_several_pages_once(redis, monkeypatch, limit, size):
    await add_events(redis)
    monkeypatch.setattr(f"kvstore.limits.{limit}", size)

    pages = []
    while reply := await redis("XREADGROUP GROUP g first COUNT 1000 STREAMS s >"):
        pages.append(ids_of(reply[0][1]))
    assert len(pages) > 2
    assert [each for page in pages for each in page] == IDS

    assert ids_of(await scan_to_end(redis, "XAUTOCLAIM s g second 0 {} COUNT 1000", first="0-0")) == IDS
    assert ids_of(await redis(f"XPENDING s g {IDS[1]} {IDS[-2]} 1000 second")) == IDS[1:-1]


async def test_autoclaim_continues_after_pages_without_idle_events(redis):
    await add_events(redis)
    await redis("XREADGROUP GROUP g first STREAMS s >")
    idle = IDS[30]  # COUNT 1 examines ten events, so this one begins a page
    await redis(f"XCLAIM s g first 0 {idle} TIME 1")
    assert await scan_to_end(redis, "XAUTOCLAIM s g second 3600000 {} COUNT 1 JUSTID", first="0-0") == [idle]


@pytest.mark.skipif(not lua.is_installed(), reason="needs lupa")
async def test_writes_of_a_script_keep_their_order_across_messages_and_merged_steps(redis, monkeypatch):
    monkeypatch.setattr("kvstore.limits.LUA_SCRIPT_S_MAX", 120.0)
    monkeypatch.setattr("kvstore.limits.REDIS_COMMAND_S_MAX", 120.0)
    monkeypatch.setattr("kvstore.limits.REDIS_ARGUMENTS_MAX", 7)
    await redis("EVAL", "for i = 0, 299 do redis.call('rpush', KEYS[i % 2 + 1], i) end", 2, "even", "odd")
    numbers = list(map(str, range(300)))
    assert await redis.pipeline("LRANGE even 0 -1; LRANGE odd 0 -1") == [numbers[::2], numbers[1::2]]
