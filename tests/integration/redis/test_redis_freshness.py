"""Transactions and scripts at a node that has not applied an acknowledged write yet."""

import pytest

from kvstore.model import commands
from kvstore.model.features import LEVEL
from kvstore.model.primitives import Level
from kvstore.redis import lua
from tests.support.servers.redis_server import TextRedisFixture

needs_lua = pytest.mark.skipif(not lua.is_installed(), reason="needs lupa")
LISTINGS = {"keys": "redis.call('keys', 'user:*')", "scan": "redis.call('scan', 0, 'match', 'user:*')[2]"}


@pytest.fixture
async def server():
    async with TextRedisFixture(LEVEL) as server:
        yield server


def lag_behind(store, key):
    """The store applies a put of `key` only before its next quorum read or write."""
    ensure_fresh, missing = store.ensure_fresh, [commands.put(key, b"v")]

    def catch_up():
        while missing:
            store.apply(missing.pop())

    def read(pending, level, at):
        if level is not Level.ONE:
            catch_up()
        ensure_fresh(pending, level, at)

    def write(op):
        catch_up()
        return store.apply(op)

    store.ensure_fresh, store.apply_submitted = read, write


def quorum_reads(store):
    return store.calls.count(("ensure_fresh", Level.QUORUM))


@pytest.mark.parametrize("level", ["quorum", "all"])
@pytest.mark.parametrize("other", ["SET listed 1", "PING"])
async def test_keys_in_a_transaction_lists_an_acknowledged_write(server, redis, level, other):
    await redis(f"KV.LEVEL {level}")
    lag_behind(server.store, b"user:b")
    assert (await redis.transaction("KEYS user:*", other))[0] == ["user:b"]


@needs_lua
@pytest.mark.parametrize("listing", LISTINGS)
async def test_a_script_deletes_an_acknowledged_key(server, redis, listing):
    await redis("SET user:a v")
    lag_behind(server.store, b"user:b")
    script = (
        f"local names = {LISTINGS[listing]} for _, name in ipairs(names) do redis.call('del', name) end return #names"
    )
    assert await redis("EVAL", script, 0) == 2
    assert await redis("KEYS *") == []


async def test_a_transaction_without_a_listing_needs_no_quorum_read(server, redis):
    assert await redis.transaction("GET a", "SET a 1") == [None, "OK"]
    assert quorum_reads(server.store) == 0


async def test_keys_in_a_transaction_at_level_one_shows_pending_writes(server, redis):
    for command in ("SET a v", "SET b v", "KV.LEVEL one", "SET c v", "DEL a"):
        await redis(command)
    assert await redis.transaction("KEYS *") == [["b", "c"]]
    assert quorum_reads(server.store) == 0


async def test_a_transaction_adds_no_event_to_an_acknowledged_string(server, redis):
    lag_behind(server.store, b"k")
    assert (await redis.transaction("XADD k * f v"))[0].startswith("-WRONGTYPE")


@pytest.mark.parametrize("command", ["XADD k * f v", "XLEN k", "XGROUP CREATE k g $ MKSTREAM"])
async def test_a_stream_command_sees_an_acknowledged_string(server, redis, command):
    lag_behind(server.store, b"k")
    assert (await redis(command)).startswith("-WRONGTYPE")
