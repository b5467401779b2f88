"""Typed collections on the store, and their caches, against the real HTTP server."""

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from kvstore.client import AsyncClient
from kvstore.client.tables import Entry, NotARow, Table
from kvstore.client.watch import AsyncWatch
from kvstore.errors import PreconditionFailed
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually


class Resource(msgspec.Struct):
    name: str
    status: str = "pending"
    metadata: dict[str, str] = {}


@pytest.fixture
async def client(node: HttpFixture) -> AsyncIterator[AsyncClient]:
    host, port = node.server.address
    async with AsyncClient([f"http://{host}:{port}"]) as client:
        yield client


@pytest.fixture
def table(client: AsyncClient) -> Table[Resource]:
    return Table(client, "resources/", Resource)


async def test_row_is_inserted_once_and_updated_conditionally_on_its_revision(table: Table[Resource]) -> None:
    revision = await table.insert("db-1", Resource("db"))
    with pytest.raises(PreconditionFailed):
        await table.insert("db-1", Resource("another"))
    found = await table.get("db-1")
    assert found is not None
    assert (found.key, found.row, found.revision) == ("db-1", Resource("db"), revision)

    changed = await table.put("db-1", Resource("db", "running"), revision=revision)
    with pytest.raises(PreconditionFailed):
        await table.put("db-1", Resource("db", "failed"), revision=revision)
    with pytest.raises(PreconditionFailed):
        await table.delete("db-1", revision=revision)

    assert await table.delete("db-1", revision=changed)
    assert not await table.delete("db-1")
    assert await table.get("db-1") is None


async def test_concurrent_updates_all_reach_the_row(table: Table[Resource]) -> None:
    await table.insert("db-1", Resource("db"))

    def with_mark(mark: str) -> object:
        return lambda row: msgspec.structs.replace(row, metadata=row.metadata | {mark: "yes"})

    await asyncio.gather(*(table.update("db-1", with_mark(str(mark))) for mark in range(5)))
    found = await table.get("db-1")
    assert found is not None
    assert sorted(found.row.metadata) == ["0", "1", "2", "3", "4"]
    assert await table.update("db-2", with_mark("x")) is None


async def test_invalid_row_is_reported_by_name(client: AsyncClient, table: Table[Resource]) -> None:
    await client.put("resources/odd", '{"status": 3}')
    with pytest.raises(NotARow, match="resources/odd is not a row of this table"):
        await table.get("odd")
    async with table.cache() as cache:
        assert (list(cache), cache.unreadable) == ([], {"odd"})


async def test_damaged_row_is_absent_from_the_cache(client: AsyncClient, table: Table[Resource]) -> None:
    await table.insert("a", Resource("a"))
    async with table.cache() as cache:
        await client.put("resources/a", "{")
        await cache.wait_until_current()

        assert (cache.get("a"), "a" in cache, cache.unreadable) == (None, False, {"a"})


async def test_update_keeps_members_that_the_struct_lacks(client: AsyncClient, table: Table[Resource]) -> None:
    await client.put("resources/a", '{"name": "a", "blocked": true}')

    await table.update("a", lambda row: msgspec.structs.replace(row, status="running"))

    assert await client.get_json("resources/a") == {"name": "a", "status": "running", "metadata": {}, "blocked": True}


async def test_update_that_would_lose_a_member_writes_nothing(client: AsyncClient) -> None:
    pools = Table(client, "pools/", msgspec.defstruct("Pool", [("resources", list[Resource])]))
    written = await client.put("pools/a", '{"resources": [{"name": "a", "blocked": true}]}')

    with pytest.raises(NotARow, match="pools/a was not written"):
        await pools.update("a", lambda row: msgspec.structs.replace(row, resources=[Resource("a", "running")]))

    assert (await pools.get("a")).revision == written.revision


async def test_cache_holds_existing_and_new_rows(client: AsyncClient, table: Table[Resource]) -> None:
    await table.insert("a", Resource("a"))
    await client.put("resourcesful", "not of this table")
    notifications: list[set[str]] = []

    async with table.cache() as cache:
        cache.on_change(notifications.append)
        assert [entry.row.name for entry in cache.values()] == ["a"]

        await table.insert("b", Resource("b"))
        await table.delete("a")
        await eventually(lambda: list(cache) == ["b"])
        assert notifications == [{"b"}, {"a"}]

        entry = cache["b"]
        assert isinstance(entry, Entry)
        assert await table.get("b") == entry
        assert 0 <= cache.age_s() < 60

    await table.insert("c", Resource("c"))
    assert list(cache) == ["b"]  # it stays as it was


async def test_cache_reloads_after_history_is_lost(
    client: AsyncClient, table: Table[Resource], monkeypatch: pytest.MonkeyPatch
) -> None:
    await table.insert("a", Resource("a"))
    await client.compact(await table.insert("b", Resource("b")))
    starts: list[int] = []
    watch = client.watch

    def late(*, prefix: str, start: int) -> AsyncWatch:
        """Starts the first watch before the retained history, as if it had been silent since then."""
        starts.append(start)
        return watch(prefix=prefix, start=start if len(starts) > 1 else 1)

    monkeypatch.setattr(client, "watch", late)
    async with table.cache() as cache:
        await eventually(lambda: len(starts) == 2)
        await table.delete("a")
        await eventually(lambda: list(cache) == ["b"])


class Show(msgspec.Struct):
    seats: int
    guests: list[str] = []


def sell(row):
    row.seats -= 1
    return row


def invite(row):
    row.guests.append("ada")
    return Show(row.seats, row.guests)


@pytest.mark.parametrize(
    ("change", "expected"),
    [pytest.param(sell, Show(3), id="same object"), pytest.param(invite, Show(5, ["ada", "ada"]), id="shared list")],
)
async def test_update_writes_a_row_that_was_modified_in_place(client, change, expected):
    shows = Table(client, "shows/", Show)
    await shows.put("a", Show(5))
    assert expected in await asyncio.gather(shows.update("a", change), shows.update("a", change))
    assert (await shows.get("a")).row == expected


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(Show(2.5), id="fraction"),
        pytest.param(Show(5.0), id="whole float"),
        pytest.param(Show(5, [1]), id="number as a guest"),
        pytest.param(None, id="None"),
        pytest.param(Resource("db"), id="another struct"),
    ],
)
async def test_row_that_could_not_be_read_back_is_not_written(client, row):
    shows = Table(client, "shows/", Show)
    revision = await shows.put("a", Show(5))

    for write in (shows.put("a", row), shows.insert("b", row), shows.update("a", lambda _: row)):
        with pytest.raises(NotARow, match="was not written"):
            await write
    with pytest.raises(NotARow, match="was not written"):
        shows.step("a", row)

    assert [entry.revision async for entry in shows.scan()] == [revision]


async def test_scan_and_cache_skip_locks_but_not_rows_with_similar_names(client, table):
    names = ["db", "job.done/1"]
    for name in names:
        await table.put(name, Resource(name))
    async with client.lock(table.key("db"), once="today"):
        pass

    async with client.lock(table.key("db")), client.lock("resources"), table.cache() as cache:
        assert [entry.key async for entry in table.scan()] == names
        assert (list(cache), cache.unreadable) == (names, set())


async def test_each_way_to_write_a_row_attaches_its_lease(client: AsyncClient, table: Table[Resource]) -> None:
    lease = await client.grant(ttl=600)
    await table.insert("a", Resource("a"), lease=lease)
    await table.put("b", Resource("b"), lease=lease)
    await client.txn(then=table.step("c", Resource("c"), lease=lease))
    await table.update("a", lambda _: Resource("changed"))
    assert [entry.lease async for entry in table.scan()] == [lease] * 3
