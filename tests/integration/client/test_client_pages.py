"""Reads of many keys: their forms on the wire, and the page that is fetched in advance."""

import asyncio
import random
from collections.abc import AsyncIterator

import msgpack
import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Put
from kvstore.client._calls.base import query
from kvstore.client.results import parse_range, parse_rows
from kvstore.client.transport import Request
from kvstore.errors import InternalError, NoQuorum
from kvstore.model.results import ROWS
from tests.support.store.keyspace import new_store, serving


@pytest.fixture
async def client() -> AsyncIterator[AsyncClient]:
    async with serving(new_store()) as client:
        yield client


async def body_of_range(client: AsyncClient, media_type: str) -> bytes:
    return (await client._send(Request("GET", "/v1/kv", query([]), {"Accept": media_type}, None, False), None)).body


@pytest.mark.parametrize("count", [0, 15, 16, 257, 600])  # around the sizes of a list's head, and of a slice
async def test_range_is_the_same_in_every_media_type(client: AsyncClient, count: int) -> None:
    rng = random.Random(count)
    await client.batch([Put(b"\xff%d" % number, rng.randbytes(10 * number)) for number in range(count)])

    page = await client.range()

    assert len(page.records) == count
    assert repr(parse_range(await body_of_range(client, "application/json"))) == repr(page)
    assert len(msgpack.unpackb(await body_of_range(client, "application/msgpack"))["records"]) == count


async def test_rows_have_their_documented_form(client: AsyncClient) -> None:
    lease = await client.grant(60)
    await client.put("k", "old")
    await client.put("k", "new", lease=lease)
    record = await client.get("k")

    assert msgpack.unpackb(await body_of_range(client, ROWS)) == {
        "revision": 2,
        "count": 1,
        "cursor": None,
        "records": [[b"k", [b"new", 1, 2, 2, record.lease, [record.stamp.ms, record.stamp.counter, "n1", 0]]]],
    }
    assert (await client.range(keys_only=True)).records == [(b"k", record._replace(value=b""))]


async def test_range_is_read_from_a_node_that_has_no_rows(client: AsyncClient, monkeypatch) -> None:
    await client.put("k", "v")
    record = await client.get("k")
    monkeypatch.setattr("kvstore.http.kv._RANGE_OFFERS", ("application/json", "application/msgpack"))

    assert (await client.range()).records == [(b"k", record)]
    assert (await client.range(keys_only=True)).records == [(b"k", record._replace(value=b""))]


@pytest.mark.parametrize("body", [b"", b"<html>", msgpack.packb({"records": [1]})])
def test_rows_of_another_shape_are_not_from_a_node(body: bytes) -> None:
    with pytest.raises(InternalError, match="not a range"):
        parse_rows(body)


class Requests:
    """Counts the requests of a client. Those whose numbers are in `failing` fail, and those in `stalling` never end."""

    def __init__(self, client: AsyncClient) -> None:
        self.count = 0
        self.failing: set[int] = set()
        self.stalling: set[int] = set()
        self.now = 0.0
        self.preferred: list[str] = []
        self._send = client._send
        client._send = self.send
        client._pacing = client._pacing._replace(now=lambda: self.now)

    async def send(self, request, timeout_s, **options):
        self.count += 1
        self.preferred.append(request.prefer)
        if self.count in self.failing:
            raise NoQuorum("no majority", read=True)
        if self.count in self.stalling:
            await asyncio.Event().wait()
        return await self._send(request, timeout_s, **options)


@pytest.fixture
async def requests(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> Requests:
    """With four pages of one key each."""
    await client.batch([Put(key, "") for key in "abcd"])
    monkeypatch.setattr(limits, "RANGE_LIMIT_DEFAULT", 1)
    return Requests(client)


@pytest.mark.parametrize(("limit", "counts"), [(None, [1, 3, 4, 4]), (3, [1, 3, 3]), (2, [1, 2]), (1, [1])])
async def test_next_page_is_requested_in_advance_from_the_second_on(client, requests, limit, counts) -> None:
    assert [requests.count async for _ in client.pages(limit=limit)] == counts


async def test_each_page_prefers_the_node_of_the_last_one(client, requests) -> None:
    assert len([page async for page in client.pages()]) == 4
    assert requests.preferred == ["", "n1", "n1", "n1"]


async def test_error_of_the_next_page_is_raised_after_this_one(client, requests) -> None:
    requests.failing = {3}
    keys = client.scan()

    assert [(await anext(keys))[0] for _ in range(2)] == [b"a", b"b"]
    with pytest.raises(NoQuorum):
        await anext(keys)


async def test_slow_caller_does_not_get_an_outdated_error(client, requests) -> None:
    requests.failing = {3}

    keys = []
    async for key, _ in client.scan():
        keys.append(key)
        requests.now += 60

    assert keys == [b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize("closed", ["client", "pages"])
async def test_closing_ends_the_request_for_the_next_page(client, requests, closed) -> None:
    requests.stalling = {3}
    pages = client.pages()
    for _ in range(2):
        await anext(pages)
    (ahead,) = client._read_aheads

    await (client.close() if closed == "client" else pages.aclose())

    await asyncio.wait([ahead])
    assert ahead.cancelled()
