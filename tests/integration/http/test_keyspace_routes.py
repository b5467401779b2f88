"""The HTTP routes for keys of all types, through the Python client: bounded pages, large keys, and bad input."""

import itertools
import json
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, KeyPart, txn
from kvstore.client._calls.base import JSON, query
from kvstore.client.transport import Request
from kvstore.errors import BadRequest, Compacted, KeyTooLong, TooLarge
from kvstore.model import commands, steps
from kvstore.model.dumps import StreamConsumer, StreamEvent
from kvstore.model.features import LEVEL, PINNED_KEY_PAGES
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import contents, fill, new_store, run, serving
from tests.support.store.machines import load

ELEMENTS = [b"%d" % number for number in range(25)]
EVENT = StreamEvent("1-1", ((b"f", b"v"),))


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    for name in ("DUMP_ELEMENTS_MAX", "RANGE_LIMIT_DEFAULT", "USAGE_PAGE_KEYS_MAX", "DELETE_PART_KEYS_MAX"):
        monkeypatch.setattr(limits, name, 10)
    return new_store()


@pytest.fixture
async def client(store: MemoryStore) -> AsyncIterator[AsyncClient]:
    async with serving(store) as client:
        yield client


async def fetch_page(client: AsyncClient, path: str, **parameters) -> dict:
    request = Request("GET", path, query(parameters.items()), JSON, None, write=False)
    return json.loads((await client._send(request, None)).body)


async def test_all_parts_of_a_large_key_are_dumped_at_the_same_revision(
    store: MemoryStore, client: AsyncClient
) -> None:
    fill(store, KeyPart(b"q", "list", ELEMENTS), KeyPart(b"r", "set", [b"x"]))

    parts = []
    async for part in client.dump():
        parts.append(part)
        run(store, steps.Pop((b"q",), steps.LIST, left=1, count=15, hold_ms=0))

    assert [(part.key, part.part, part.more) for part in parts] == [
        *((b"q", number, number < 2) for number in range(3)),
        (b"r", 0, False),
    ]
    assert [element for part in parts[:3] for element in part.elements] == ELEMENTS


@pytest.mark.parametrize("kind", ["list", "stream"])
async def test_another_node_continues_dumping_a_large_key_only_if_it_is_unchanged(
    store: MemoryStore, client: AsyncClient, kind: str
) -> None:
    elements = ELEMENTS if kind == "list" else [EVENT._replace(id=f"1-{number}") for number in range(25)]
    fill(store, KeyPart(b"q", kind, elements))
    cursor = (await fetch_page(client, "/v1/dump"))["cursor"]
    expected = await fetch_page(client, "/v1/dump", cursor=cursor)

    async with serving(store) as other:
        assert await fetch_page(other, "/v1/dump", cursor=cursor) == expected

    fill(store, KeyPart(b"q", kind, elements[1:]))
    async with serving(store) as other:
        with pytest.raises(Compacted, match="'q' has changed"):
            await fetch_page(other, "/v1/dump", cursor=cursor)


async def test_dump_behind_a_load_balancer_finds_its_node_or_names_the_cause(
    store: MemoryStore, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def dump_while_the_key_changes() -> list[bytes]:
        fill(store, KeyPart(b"q", "list", jobs))
        dumped: list[bytes] = []
        async for part in client.dump():
            dumped += part.elements
            fill(store, KeyPart(b"q", "list", [b"new"]))
        return dumped

    jobs = ELEMENTS * 50
    async with serving(store) as other:
        send_to_first = client._send
        monkeypatch.setattr(client, "_send", lambda *arguments, **options: next(turns)(*arguments, **options))

        turns = itertools.cycle([send_to_first, other._send, other._send])
        assert await dump_while_the_key_changes() == jobs

        turns = itertools.chain([send_to_first], itertools.repeat(other._send))
        with pytest.raises(Compacted, match="load balancer"):
            await dump_while_the_key_changes()


async def test_a_page_of_a_dump_is_bounded_in_bytes(store: MemoryStore, client: AsyncClient) -> None:
    largest = bytes(limits.VALUE_BYTES_MAX)
    keys = [KeyPart(b"h", "hash", [(largest, largest), (b"f", largest)]), KeyPart(b"s", "string", [largest])]
    fill(store, *keys)

    parts = [part async for part in client.dump()]
    assert [len(part.elements) for part in parts] == [1, 1, 1]
    assert len((await fetch_page(client, "/v1/dump"))["parts"]) == 1

    before = contents(store.machine)
    for part in parts:
        assert await client.restore([part]) == [None]
    assert contents(store.machine) == before


async def test_a_dump_at_level_one_has_pending_writes(store: MemoryStore, client: AsyncClient) -> None:
    fill(store, KeyPart(b"deleted", "string", [b"1"]), KeyPart(b"list", "list", [b"1"]))
    await client.put("new", "2", level="one")
    await client.delete("deleted", level="one")

    assert [(part.key, part.elements) async for part in client.dump(level="one")] == [
        (b"list", [b"1"]),
        (b"new", [b"2"]),
    ]
    assert await client.count_keys("new", level="one") == (1, 0, 0)


@pytest.mark.parametrize("path", ["/v1/keys", "/v1/dump", "/v1/usage"])
async def test_a_cursor_is_valid_only_in_its_range(store: MemoryStore, client: AsyncClient, path: str) -> None:
    fill(store, *(KeyPart(b"a/" + name, "set", [b"x"]) for name in ELEMENTS))
    cursor = (await fetch_page(client, path, prefix="a/"))["cursor"]
    for other in ({"prefix": "b/", "cursor": cursor}, {"cursor": "x"}, {"cursor": "ü"}):
        with pytest.raises(BadRequest, match="cursor"):
            await fetch_page(client, path, **other)


async def test_usage_adds_up_to_the_stored_data(store: MemoryStore, client: AsyncClient) -> None:
    fill(store, *(KeyPart(b"__db1__::1:session" + name, "string", [name], ttl_ms=60_000) for name in ELEMENTS))
    fill(store, KeyPart(b"a/b/c", "list", ELEMENTS), KeyPart(b"a/d", "stream", [EVENT]), KeyPart(b"e", "set", [b"x"]))

    usage = await client.usage(largest=1)
    assert [row[:3] for row in usage.prefixes] == [(b"__db1__::1:", 1, 25), (b"a/", 0, 2), (b"", 0, 1)]
    assert (
        sum(row.memory_bytes for row in usage.prefixes)
        == store.machine.contents.data_bytes() + store.machine.contents.uncounted_bytes()
    )
    assert [(info.key, info.type, info.length) for info in usage.largest] == [(b"a/b/c", "list", 25)]

    assert {row.prefix for row in (await client.usage(database=0, depth=2)).prefixes} == {b"a/b/", b"a/", b""}
    assert [row.prefix for row in (await client.usage("a")).prefixes] == [b"a/"]
    assert [row.keys for row in (await client.usage(":1:session1", database=1)).prefixes] == [11]


async def test_keys_of_all_types_are_listed_and_deleted_in_parts(store: MemoryStore, client: AsyncClient) -> None:
    fill(store, *(KeyPart(b"a/" + name, "set", [b"x"]) for name in ELEMENTS), KeyPart(b"b", "list", [b"x"]))
    fill(store, KeyPart(b"a/both", "stream", [EVENT]), KeyPart(b"a/both", "string", [b"x"]))

    assert await client.count_keys("a/") == (1, 25, 1)
    assert [info.type async for info in client.list_keys("a/")] == ["set"] * 25 + ["stream", "string"]
    assert [info.key async for info in client.list_keys(key="a/1")] == [b"a/1"]
    assert (await client.range("a/")).count == 1

    assert [await client.delete_keys("a/") for _ in range(4)] == [(10, 17), (10, 7), (7, 0), (0, 0)]
    assert list(contents(store.machine)) == [(b"b", "List")]

    with pytest.raises(BadRequest, match="no keys are named"):
        await client.delete_keys()


@pytest.mark.parametrize(
    ("part", "error"),
    [
        pytest.param(KeyPart(b"", "list", [b"x"]), BadRequest, id="empty key"),
        pytest.param(KeyPart(b"k", "list", []), BadRequest, id="no elements"),
        pytest.param(KeyPart(b"k", "hash", [b"x"]), BadRequest, id="field without a value"),
        pytest.param(KeyPart(b"k", "zset", [(b"x", b"nan")]), BadRequest, id="score is NaN"),
        pytest.param(KeyPart(b"k", "stream", [EVENT._replace(id="1")]), BadRequest, id="invalid event id"),
        pytest.param(KeyPart(b"k" * 5_000, "list", [b"x"]), KeyTooLong, id="key too long"),
        pytest.param(KeyPart(b"k", "list", ELEMENTS), TooLarge, id="too many elements"),
        pytest.param(KeyPart(b"k", "set", [b"x" * (limits.VALUE_BYTES_MAX + 1)]), TooLarge, id="element too large"),
    ],
)
async def test_invalid_key_chunk_writes_nothing(store: MemoryStore, client: AsyncClient, part: KeyPart, error) -> None:
    with pytest.raises(error):
        await client.restore([KeyPart(b"valid", "list", [b"x"]), part])
    assert contents(store.machine) == {}


async def test_failed_key_chunk_is_reported_and_the_others_are_written(store: MemoryStore, client: AsyncClient) -> None:
    errors = await client.restore(
        [
            KeyPart(b"a", "stream", [EVENT, EVENT]),
            KeyPart(b"b", "stream", [StreamConsumer(b"g", b"c")]),
            KeyPart(b"c", "list", [b"x"]),
            KeyPart(b"c", "set", [b"x"], part=1),
        ]
    )

    assert errors == [
        "the ids of its events are not ascending",
        "a consumer belongs to no group",
        None,
        "the key holds another type than its earlier parts",
    ]


async def test_listing_tells_a_time_to_live_from_a_lease_that_others_may_use(client: AsyncClient) -> None:
    await client.put("granted", "", lease=await client.grant(600))
    await client.put("lasting", "")
    for key in ("own", "shared/1"):
        await client.put(key, "", ttl=600)
    await client.put("shared/2", "", lease=(await client.get("shared/1")).lease)

    listed = (await fetch_page(client, "/v1/keys", level="one"))["keys"]

    assert len(listed) == 5
    assert [each["key"] for each in listed if each["own_lease"]] == ["own"]


# Reads of several pages

FIRST_PAGE = [KeyPart(b"a/%d" % number, "string", [b"x"]) for number in range(10)]


async def after_the_first_page(items: AsyncIterator, change: Callable[[], Awaitable]) -> list:
    """The items that follow FIRST_PAGE, if the store changes while the reader has only that page."""
    await anext(items)
    await change()
    return [item async for item in items][len(FIRST_PAGE) - 1 :]


@pytest.fixture(params=["dump", "list_keys"])
def read(request: pytest.FixtureRequest, store: MemoryStore, client: AsyncClient) -> Callable[..., AsyncIterator]:
    fill(store, *FIRST_PAGE)
    return getattr(client, request.param)


async def test_later_pages_have_the_strings_of_the_first_and_the_present_collections(
    store: MemoryStore, client: AsyncClient, read
) -> None:
    for key in ("moved", "retyped"):
        await client.put(key, "1")

    async def change() -> None:
        await client.delete("moved")
        await client.put("new", "1")
        fill(store, KeyPart(b"retyped", "set", [b"x"]), KeyPart(b"set", "set", [b"x"]))

    rest = await after_the_first_page(read(), change)

    assert [(item.key, item.type) for item in rest] == [(b"moved", "string"), (b"retyped", "string"), (b"set", "set")]


@pytest.mark.parametrize(("path", "member"), [("/v1/keys", "keys"), ("/v1/dump", "parts")])
async def test_every_cursor_keeps_the_revision_of_the_first_page(store, client, path: str, member: str) -> None:
    fill(store, *(KeyPart(name, "string", [b"x"]) for name in ELEMENTS))

    page = await fetch_page(client, path, limit=10)
    await client.put("new", "")
    for _ in range(2):
        page = await fetch_page(client, path, limit=10, cursor=page["cursor"])

    assert [item["key"] for item in page[member]] == ["5", "6", "7", "8", "9"]


async def test_later_pages_keep_times_to_live(store: MemoryStore, client: AsyncClient, read) -> None:
    ending = await client.grant(600)
    await client.put("ended", "old", lease=ending)
    await client.put("granted", "old", lease=await client.grant(600))
    await client.put("lasting", "old")
    for key in ("own", "recreated", "refreshed"):
        await client.put(key, "old", ttl=600)
    fill(store, KeyPart(b"deadline", "string", [b"old"], 600_000), KeyPart(b"unchanged", "string", [b"old"], 600_000))

    async def change() -> None:
        await client.revoke(ending)
        await client.delete("recreated")
        for key in ("deadline", "granted", "recreated"):
            await client.put(key, "newer")
        fill(store, KeyPart(b"lasting", "string", [b"newer"], 600_000))
        await client.put("refreshed", "newer", ttl=1_200)

    rest = await after_the_first_page(read(), change)

    assert {item.key: item.ttl_ms and round(item.ttl_ms / 60_000) for item in rest} == {
        b"deadline": 10,
        b"granted": 10,
        b"lasting": None,
        b"own": 10,
        b"recreated": 10,
        b"refreshed": 20,
        b"unchanged": 10,
    }
    if read == client.dump:
        assert {part.elements[0] for part in rest} == {b"old"}
    else:
        assert {info.length for info in rest} == {len("old")}
        assert [info.key for info in rest if info.own_lease] == [b"own", b"refreshed"]


# What a client may do to the key `k`, so that the key loses its lease.
LEASE_LOSSES = {
    "moved": [[txn.Delete("k"), txn.Put("new", "old", ttl=600)]],
    "deleted": [txn.Delete("k")],
    "deleted with its range": [txn.DeleteRange(prefix="k")],
    "overwritten": [txn.Put("k", "newer")],
    "overwritten with a deadline": [txn.Put("k", "newer", ttl=6_000)],
    "updated, and then deleted": [txn.Put("k", "newer", keep_lease=True), txn.Delete("k")],
}


@pytest.mark.parametrize("name", LEASE_LOSSES)
async def test_a_string_keeps_its_time_to_live_if_a_change_ends_its_own_lease(store, client, read, name: str) -> None:
    await client.put("k", "old", ttl=600)

    async def change() -> None:
        store.now_ms += 100_000
        for step in LEASE_LOSSES[name]:
            await client.txn(then=step)
        store.now_ms += 20_000
        store.install(load(store.machine.snapshot()))  # as on a node that has caught up from a snapshot

    (item,) = await after_the_first_page(read(), change)

    assert (item.key, round(item.ttl_ms / 1000), item.lease) == (b"k", 480, 0)


async def test_a_string_keeps_its_time_to_live_if_it_has_outlived_a_granted_lease(client: AsyncClient, read) -> None:
    lease = await client.grant(600)
    for key in ("released", "taken over", "updated"):
        await client.put(key, "old", lease=lease)

    async def change() -> None:
        await client.delete("released")
        await client.put("taken over", "newer")
        await client.put("updated", "newer", lease=lease)
        await client.revoke(lease)

    rest = await after_the_first_page(read(), change)

    assert [(item.key, round(item.ttl_ms / 60_000)) for item in rest] == [(b"taken over", 10)]


async def test_a_lease_that_lasts_and_the_deadline_of_a_stream_are_shown_as_they_are(store, client, read) -> None:
    lease = await client.grant(600)
    await client.put("leased", "old", lease=lease)
    fill(store, KeyPart(b"stream", "stream", [EVENT], 600_000))

    rest = await after_the_first_page(read(), lambda: client.put("leased", "newer"))

    assert [(item.lease, item.ttl_ms) for item in rest] == [(lease, 600_000), (0, 600_000)]


async def test_a_string_that_has_ended_with_its_own_lease_is_left_out(store, client: AsyncClient, read) -> None:
    for key, ttl in (("expired", 10), ("revoked", 600)):
        await client.put(key, "old", ttl=ttl)

    async def change() -> None:
        await client.revoke((await client.get("revoked")).lease)
        store.now_ms += 11_000
        store.apply(commands.expire_keys(10))

    assert await after_the_first_page(read(), change) == []


@pytest.mark.parametrize("successor", [{"ttl": 3_600}, {}])
async def test_a_string_that_has_expired_stays_out_if_its_key_is_used_again(store, client, read, successor) -> None:
    await client.put("k", "old", ttl=10)

    async def change() -> None:
        store.now_ms += 11_000
        store.apply(commands.expire_keys(10))
        await client.put("k", "newer", ttl=3_600)
        await client.put("k", "newest", **successor)

    assert await after_the_first_page(read(), change) == []


async def test_a_deleted_string_does_not_get_the_lease_of_a_later_one(client: AsyncClient, read) -> None:
    await client.put("k", "old", ttl=10)

    async def change() -> None:
        await client.delete("k")
        await client.put("k", "newer", ttl=3_600)

    (item,) = await after_the_first_page(read(), change)

    assert (item.key, round(item.ttl_ms / 1000), item.lease) == (b"k", 10, 0)


async def test_a_string_keeps_its_time_to_live_if_it_is_deleted_while_its_page_is_read(
    store: MemoryStore, client: AsyncClient, read, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.put("k", "old", ttl=600)
    ask_leader = store.remaining_ms

    def delete_first(*arguments, **options):
        store.apply(commands.delete(b"k"))
        return ask_leader(*arguments, **options)

    monkeypatch.setattr(store, "remaining_ms", delete_first)

    assert [item.ttl_ms async for item in read("k")] == [600_000]


async def test_a_string_has_no_time_left_if_its_granted_lease_ends_while_its_page_is_read(
    store: MemoryStore, client: AsyncClient, read, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.put("k", "old", lease=await client.grant(60))
    lease = (await client.get("k")).lease
    ask_leader = store.remaining_ms

    async def end_first(*arguments, **options):
        await client.revoke(lease)
        return await ask_leader(*arguments, **options)

    monkeypatch.setattr(store, "remaining_ms", end_first)

    assert [item.ttl_ms async for item in read("k")] == [1]


async def test_a_loop_that_changes_the_keys_which_it_has_read_needs_no_history(store, client, read) -> None:
    fill(store, *(KeyPart(b"b/" + name, "string", [b"x"]) for name in ELEMENTS))
    expected = list(store.records)

    keys = []
    async for item in read():
        keys.append(item.key)
        await (client.put(item.key, "rewritten") if len(keys) % 2 else client.delete(item.key))
        await client.put("0/progress", item.key)
        await client.compact(store.revision)

    assert keys == expected


async def test_a_reader_outlasts_the_history_as_long_as_each_page_is_in_time(
    store: MemoryStore, client: AsyncClient
) -> None:
    fill(store, KeyPart(b"large", "list", ELEMENTS * 2), KeyPart(b"string", "string", [b"old"]))

    parts = []
    async for part in client.dump():
        parts.append(part)
        await client.put("string", "new")
        await client.compact(store.revision - 1)

    assert parts[-1] == KeyPart(b"string", "string", [b"old"])


@pytest.mark.parametrize("step", [txn.Put("last", "2"), txn.Delete("last"), txn.Put("new", "1"), txn.Delete("b")])
async def test_a_reader_that_falls_behind_the_history_is_sent_to_a_backup(
    store: MemoryStore, client: AsyncClient, read, step: txn.Step
) -> None:
    async def change() -> None:
        await client.txn(then=step)
        await client.compact(store.revision)

    for key in ("b", "last"):
        await client.put(key, "1")

    with pytest.raises(Compacted, match="kv snapshot save.*kv snapshot get"):
        await after_the_first_page(read(), change)


async def test_one_large_key_needs_no_history(store: MemoryStore, client: AsyncClient) -> None:
    fill(store, KeyPart(b"large", "list", ELEMENTS))

    elements = []
    async for part in client.dump(key="large"):
        elements += part.elements
        await client.put("other", "")
        await client.compact(store.revision)

    assert elements == ELEMENTS


@pytest.mark.parametrize(
    ("feature_level", "options"),
    [(LEVEL, {"level": "one"}), (LEVEL, {"skip_protected": True}), (PINNED_KEY_PAGES - 1, {})],
)
async def test_pages_that_are_not_pinned_show_the_present(feature_level: int, options: dict) -> None:
    store = MemoryStore(feature_level)
    fill(store, *(KeyPart(b"%04d" % number, "string", [b"x"]) for number in range(limits.RANGE_LIMIT_DEFAULT + 1)))

    async with serving(store) as client:
        rest = await after_the_first_page(client.list_keys(**options), lambda: client.put("new", ""))

    assert rest[-1].key == b"new"


@pytest.mark.parametrize("revision", ["", "x", "-1", "1.1", "9" * 30])
async def test_a_cursor_with_an_invalid_revision_is_refused(
    store: MemoryStore, client: AsyncClient, revision: str
) -> None:
    fill(store, KeyPart(b"large", "list", ELEMENTS))
    position, _ = (await fetch_page(client, "/v1/dump"))["cursor"].split(".")

    with pytest.raises(BadRequest, match="cursor"):
        await fetch_page(client, "/v1/dump", cursor=f"{position}.{revision}")
