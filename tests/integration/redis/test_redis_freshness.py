"""Transactions and scripts at a node that has not applied an acknowledged write yet."""

import asyncio
from unittest import mock

import pytest

from kvstore.model import commands, steps, stream_actions
from kvstore.model.features import LEVEL
from kvstore.model.primitives import Level
from kvstore.model.streams import pack_fields
from kvstore.redis import lua
from tests.support.servers.redis_server import TextRedisFixture

needs_lua = pytest.mark.skipif(not lua.is_installed(), reason="needs lupa")
LISTINGS = {"keys": "redis.call('keys', 'user:*')", "scan": "redis.call('scan', 0, 'match', 'user:*')[2]"}


@pytest.fixture
async def server():
    async with TextRedisFixture(LEVEL) as server:
        yield server


def lag_behind(store, key, *earlier):
    """The store applies the steps `earlier` and a put of `key` only before its next quorum read or write."""
    hold_back(store, commands.atomic_batch((), [*earlier, steps.Put((key,), b"v", ttl_ms=0)]))


def hold_back(store, op):
    ensure_fresh = store.ensure_fresh
    view = store.view
    missing = [op]

    def catch_up():
        while missing:
            store.apply(missing.pop())

    def read(pending, level, at):
        if level is not Level.ONE:
            catch_up()
        ensure_fresh(pending, level, at)

    async def query(*arguments, **options):
        catch_up()
        return await view(*arguments, **options)

    def write(op):
        catch_up()
        return store.apply(op)

    store.ensure_fresh = read
    store.view = query
    store.apply_submitted = write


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


@pytest.mark.parametrize(
    "command",
    ["XADD k * f v", "XLEN k", "XRANGE k - +", "XTRIM k MAXLEN 0", "XDEL k 1-1", "XGROUP CREATE k g $ MKSTREAM"],
)
async def test_a_stream_command_sees_that_a_string_has_replaced_the_stream(server, redis, command):
    await redis("XADD k 1-1 f v")
    lag_behind(server.store, b"k", steps.Delete((b"k",)))
    assert (await redis(command)).startswith("-WRONGTYPE")
    assert server.store.machine.streams.get(b"k") is None


@pytest.mark.parametrize("command", ["SET k v", "SET k v EX 100", "MSET k v j v"])
async def test_set_replaces_an_acknowledged_stream(server, redis, command):
    hold_back(
        server.store,
        commands.stream(b"k", stream_actions.Add(id=b"", event=pack_fields([b"f", b"v"]), trim=None, must_exist=0)),
    )
    assert await redis(command) == "OK"
    assert [await redis("DEL k"), await redis("TYPE k")] == [1, "none"]


async def test_pipelined_sets_keep_their_order_if_one_replaces_an_acknowledged_list(server, redis):
    hold_back(
        server.store, commands.atomic_batch((), [steps.Push((b"a",), left=0, elements=(b"x",), only_if_present=0)])
    )
    redis.writer.write(b"SET a 1\r\nSET b 1\r\n")
    assert [await redis.read(), await redis.read()] == ["OK", "OK"]
    assert server.store.records[b"a"].mod_revision < server.store.records[b"b"].mod_revision


@pytest.mark.parametrize("command", ["RPUSH k x", "XADD k * f v"])
async def test_set_with_keepttl_keeps_the_time_to_live_of_another_type(redis, command):
    await redis.transaction(command, "EXPIRE k 1000")
    assert [await redis("SET k v KEEPTTL"), await redis("GET k"), await redis("TTL k")] == ["OK", "v", 1000]


async def test_pipelined_reads_share_a_read_index_and_a_later_read_gets_its_own(server, redis):
    lag_behind(server.store, b"b")
    assert await redis.pipeline("EXISTS a; GET b; STRLEN b") == [0, "v", 1]
    assert quorum_reads(server.store) == 1

    lag_behind(server.store, b"c")
    assert await redis("EXISTS c") == 1


@pytest.mark.parametrize("between", ["HSET h f v", "SET s v", "SELECT 1", "STRLEN", "NO-SUCH-COMMAND"])
async def test_reads_share_no_read_index_across_another_command(server, redis, between):
    await redis.pipeline(f"EXISTS a; EXISTS b; {between}; EXISTS a; EXISTS b")
    assert quorum_reads(server.store) == 2


@needs_lua
async def test_a_script_that_only_reads_runs_once_if_its_keys_are_fresh(server, redis):
    server.store.now_ms = 60_000
    await redis("SET k 1 PX 5000")
    lag_behind(server.store, b"other")
    interpreter = server.server._services.lua

    with mock.patch.object(interpreter, "run", wraps=interpreter.run) as run:
        reply = await redis("EVAL", "return {redis.call('GET', 'k'), redis.call('PTTL', 'k')}", 0)

    assert reply == ["1", 5000]
    assert run.call_count == 1
    assert quorum_reads(server.store) == 1


@needs_lua
@pytest.mark.parametrize(
    ("read", "expected"),
    [("redis.call('GET', 'user:b')", "v"), (LISTINGS["keys"], ["user:b"]), (LISTINGS["scan"], ["user:b"])],
    ids=["get", "keys", "scan"],
)
async def test_a_script_that_only_reads_sees_an_acknowledged_write(server, redis, read, expected):
    lag_behind(server.store, b"user:b")

    assert await redis("EVAL", f"return {read}", 0) == expected


@needs_lua
async def test_a_read_after_a_script_in_a_transaction_sees_an_acknowledged_write(server, redis):
    lag_behind(server.store, b"k")

    assert await redis.transaction("EVAL return(1) 0", "GET k") == [1, "v"]


async def reply_after_catching_up(store, redis, script, catch_up):
    """The reply of `script`, if `catch_up` is called while the node waits for a fresh state."""
    store.gate = asyncio.Event()
    store.entered.clear()
    redis.write("EVAL", script, 0)
    await store.entered.wait()

    catch_up()
    store.gate.set()
    return await redis.read()


@needs_lua
async def test_a_script_sees_a_stream_that_was_rebuilt_with_the_same_ids(server, redis):
    await redis("XADD k 1-1 f old")
    event = server.store.machine.streams.get(b"k").last_id
    script = "return redis.call('XRANGE', 'k', '-', '+')"

    def rebuild():
        server.store.apply(commands.stream(b"k", stream_actions.Remove()))
        server.store.apply(
            commands.stream(b"k", stream_actions.Add(event, pack_fields([b"f", b"new"]), trim=None, must_exist=0))
        )

    assert await reply_after_catching_up(server.store, redis, script, rebuild) == [["1-1", ["f", "new"]]]


@needs_lua
async def test_a_script_sees_the_time_to_live_after_the_expiry_clock_has_caught_up(server, redis):
    await redis("SET k v PX 60000")

    def advance_clock():
        server.store.now_ms += 50_000

    assert await reply_after_catching_up(server.store, redis, "return redis.call('PTTL', 'k')", advance_clock) == 10_000


async def test_a_script_that_only_reads_is_refused_at_level_one(redis):
    await redis("KV.LEVEL one")

    assert (await redis("EVAL return(1) 0")).startswith("-LEVELONE")
    assert await redis("MULTI") == "OK"
    assert (await redis("EVAL return(1) 0")).startswith("-LEVELONE")
