"""Reads without a position to continue from return everything that was asked for, or TOOLARGE."""

import asyncio

import pytest

from kvstore import limits
from kvstore.model import commands, stream_actions
from kvstore.model.features import LEVEL
from kvstore.model.streams import event_id, pack_fields
from kvstore.redis import lua
from kvstore.state.datatypes.stream_types import Stream
from tests.support.servers.redis_server import TextRedisFixture

needs_lua = pytest.mark.skipif(not lua.is_installed(), reason="needs lupa")
COUNT = 600
IDS = [f"{number}-0" for number in range(1, COUNT + 1)]
VALUE = "v" * 200


@pytest.fixture
async def server(monkeypatch):
    """Has a stream that is above the bounds of a short read, in events and in bytes."""
    monkeypatch.setattr(limits, "EVENTS_AT_ONCE_MAX", 200)
    monkeypatch.setattr(limits, "REDIS_REPLY_BYTES_MAX", 100_000)
    async with TextRedisFixture(LEVEL) as server:
        add_events(server, b"s", [b"f", VALUE.encode()])
        yield server


def add_events(server, name, fields):
    for number in range(1, COUNT + 1):
        add = stream_actions.Add(event_id(number, 0), pack_fields(fields), trim=None, must_exist=0)
        server.store.apply(commands.stream(name, add))


def events(ids):
    return [[each, ["f", VALUE]] for each in ids]


async def send(redis, how, command):
    if how == "transaction":
        reply, after = await redis.transaction(command, "PING")
        assert after == "PONG"
        return reply
    if how == "script":
        return await redis("EVAL", "return redis.pcall(unpack(ARGV))", 0, *command.split())
    return await redis(command)


everywhere = pytest.mark.parametrize("how", ["alone", "transaction", pytest.param("script", marks=needs_lua)])


@everywhere
async def test_a_range_is_returned_whole(redis, how, monkeypatch):
    if how == "script":  # its own reply has that bound
        monkeypatch.setattr(limits, "REDIS_REPLY_BYTES_MAX", 1 << 20)
    assert await send(redis, how, "XRANGE s - +") == events(IDS)
    assert await send(redis, how, "XREVRANGE s + - COUNT 1000000") == events(IDS[::-1])
    assert await send(redis, how, "XRANGE s (10 + COUNT 500") == events(IDS[10:510])
    assert await send(redis, how, "XREVRANGE s 590 2 COUNT 500") == events(IDS[589:89:-1])
    assert await send(redis, how, "XRANGE s 20 10") == []


@everywhere
@pytest.mark.parametrize("budget_bytes", [20_000, 200_000])
async def test_a_range_above_the_memory_budget_is_refused(server, redis, how, budget_bytes):
    server.store.budget.bytes_max = budget_bytes
    assert (await send(redis, how, "XRANGE s - +")).startswith("-TOOLARGE")
    assert await send(redis, how, "XRANGE s - + COUNT 10") == events(IDS[:10])
    assert server.store.budget.used == 0


async def test_refused_ranges_count_as_work_of_their_transaction(server, redis, monkeypatch):
    monkeypatch.setattr(limits, "ATOMIC_BATCH_WORK_UNITS_MAX", 10_000)
    server.store.budget.bytes_max = 200_000
    assert (await redis.transaction(*["XRANGE s - +"] * 20))[:9] == "-TOOLARGE"


@pytest.mark.parametrize("command", ["XRANGE s - +", "XINFO STREAM s FULL COUNT 0"])
async def test_refused_ranges_of_many_clients_are_copied_in_different_turns(server, command, monkeypatch):
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", COUNT)
    server.store.budget.bytes_max = 200_000
    copy_records = Stream.copy_records
    copies_by_turn = [0]
    loop = asyncio.get_running_loop()

    def counted(*arguments, **options):
        if not copies_by_turn[-1]:
            loop.call_soon(copies_by_turn.append, 0)
        copies_by_turn[-1] += 1
        return copy_records(*arguments, **options)

    monkeypatch.setattr(Stream, "copy_records", counted)
    clients = [await server.connect() for _ in range(8)]
    replies = await asyncio.gather(*(client(command) for client in clients))
    assert {reply.split()[0] for reply in replies} == {"-TOOLARGE"}
    assert max(copies_by_turn) <= 2


async def test_a_range_that_takes_most_of_the_budget_does_not_wait_for_small_clients(server, redis):
    budget = server.store.budget
    budget.bytes_max = 320_000
    with budget.account("requests") as other:
        other.add(50_000)
        assert await redis("XRANGE s - +") == events(IDS)


async def test_ranges_of_one_transaction_share_the_budget(server, redis):
    server.store.budget.bytes_max = 400_000
    first, second, length = await redis.transaction("XRANGE s - +", "XRANGE s - +", "XLEN s")
    assert (first, second.split()[0], length) == (events(IDS), "-TOOLARGE", COUNT)


async def test_a_range_that_outgrows_the_budget_while_it_is_encoded_is_refused(server, redis):
    add_events(server, b"short fields", [b""] * 200)
    server.store.budget.bytes_max = 2 * (server.store.machine.streams.get(b"short fields").bytes + 1_000)
    assert (await redis("XRANGE", "short fields", "-", "+")).startswith("-TOOLARGE")
    assert await redis("PING") == "PONG"


@needs_lua
async def test_a_range_above_the_memory_of_a_script_is_refused(redis, monkeypatch):
    assert await redis("EVAL", "return #redis.call('xrange', 's', '-', '+')", 0) == COUNT
    monkeypatch.setattr(limits, "LUA_MEMORY_BYTES_MAX", 400_000)
    assert (await send(redis, "script", "XRANGE s - +")).startswith("-TOOLARGE")


async def test_pending_events_and_the_full_description_are_listed_whole(redis):
    await redis("XGROUP CREATE s g 0")
    for first in range(0, COUNT, 200):  # a read that continues from a position may be short
        assert await redis("XREADGROUP GROUP g c STREAMS s >") == [["s", events(IDS[first : first + 200])]]

    assert [row[0] for row in await redis("XPENDING s g - + 1000000")] == IDS
    assert [row[0] for row in await redis("XPENDING s g - + 550 c")] == IDS[:550]

    described = as_map(await redis("XINFO STREAM s FULL COUNT 0"))
    group = as_map(described["groups"][0])
    assert described["entries"] == events(IDS)
    assert [row[0] for row in group["pending"]] == [row[0] for row in as_map(group["consumers"][0])["pending"]] == IDS


def as_map(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))
