"""Lua scripts over a real socket, with a store in memory and the real child process."""

import asyncio
import sys
from pathlib import Path
from unittest import mock

import pytest

from kvstore import limits
from kvstore.model import commands, steps
from kvstore.model.features import LEVEL
from kvstore.redis.commands.scripts import _ScriptCommands
from kvstore.redis.lua import interpreter
from tests.support.long_cases import long_after
from tests.support.servers.redis_server import TextRedisFixture

pytest.importorskip("lupa")


@pytest.fixture(autouse=True)
def long_command_timeout(monkeypatch):
    """Raises the wall-clock timeouts, so that only the limit on CPU time is tested, however slow the machine is."""
    monkeypatch.setattr(limits, "LUA_SCRIPT_S_MAX", 120.0)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 120.0)


@pytest.fixture
async def server():
    async with TextRedisFixture(LEVEL) as server:
        yield server


# Each test runs its scripts in this order, on one server: starting the Lua process costs more than all of them.
CONVERSIONS = {
    "return {1, 2.9, 'a', true, false, {3}, nil, 4}": [1, 2, "a", 1, None, [3]],
    "return {KEYS[1], ARGV[1], #ARGV}": ["key", "argument", 1],
    "return redis.call('set', KEYS[1], 3)": "OK",
    "return redis.call('incrby', KEYS[1], 1e3) + 1": 1004,
    "return redis.call('get', 'absent') == false": 1,
    "return {redis.call('hgetall', 'h'), redis.call('zrange', 'z', 0, -1, 'withscores')}": [["f", "v"], ["m", "1.5"]],
    "return {redis.call('pttl', 'text'), redis.call('type', 'h').ok}": [100_000, "hash"],
    "redis.call('rpush', 'tq', 'a') return redis.call('keys', 't*')": ["text", "tq"],
    "return {type(cjson.null), cjson.encode({1, nil, 3}), {map = {a = 1}}}": ["userdata", "[1,null,3]", ["a", 1]],
}
ERRORS = {
    "return redis.pcall('llen', 'h').err:sub(1, 9)": "WRONGTYPE",
    "return select(2, pcall(redis.call, 'nonsense'))": "ERR Unknown Redis command called from script: 'nonsense'",
    "return redis.pcall('eval', 'return 1', 0)": "-ERR This Redis command is not allowed from script: 'EVAL'",
    "return redis.error_reply('MINE a\\r\\nb')": "-MINE a  b",
    "return (pcall(cmsgpack.unpack, '\\147\\1'))": None,
    "local t = {} t[1] = t return t": "-ERR the script's reply is nested too deeply",
}
LIBRARIES = {
    "#!lua\nreturn {bit.bxor(5, 3), struct.unpack('>H', '\\1\\2')}": [6, 258, 3],
    'return cjson.encode(cjson.decode(\'{"a":[1,null,"é/",{}]}\'))': '{"a":[1,null,"é\\/",{}]}',
    "return {cmsgpack.pack({1, 'a'}, {k = true}):byte(1, -1)}": [0x92, 1, 0xA1, 97, 0x81, 0xA1, 107, 0xC3],
    "local a, b = cmsgpack.unpack('\\147\\1\\192\\161x\\7') return {a[1], a[2] == nil, a[3], b}": [1, 1, "x", 7],
    "return redis.sha1hex('')": "da39a3ee5e6b4b0d3255bfef95601890afd80709",
}
STACK_MAX = 8_000  # the arguments and results of one of Lua's own functions, together


@pytest.mark.parametrize("replies", [CONVERSIONS, ERRORS, LIBRARIES], ids=["conversions", "errors", "libraries"])
async def test_scripts_reply_as_in_redis(redis, replies):
    await redis.transaction("HSET h f v", "ZADD z 1.5 m", "SET text x EX 100")
    for script, expected in replies.items():
        assert await redis("EVAL", script, 1, "key", "argument") == expected, script


async def test_script_with_a_syntax_error_is_not_loaded(redis):
    assert (await redis("SCRIPT", "LOAD", "return (")).startswith("-ERR Error compiling script")


async def test_unpack_rejects_a_range_that_overflows(redis):
    most = STACK_MAX - 3  # beside the table and two bounds
    for bounds in ("0, 2^31 - 1", "-2, 2^31 - 1", "-2^31, -2", "-2^31", "2^31, 2^31 - 1", "0/0", f"1, {most + 1}"):
        reply = await redis("EVAL", f"return {{unpack({{1, 2, 3}}, {bounds})}}", 0)
        assert reply.startswith("-ERR user_script:1: too many results to unpack"), bounds

    for bounds, count in {"'2'": 2, "nil, 1": 1, "1, -1": 0, "-2^31, -2^31 + 2": 3, f"1, {most}": most}.items():
        assert await redis("EVAL", f"return select('#', unpack({{1, 2, 3}}, {bounds}))", 0) == count, bounds


async def test_unpack_may_fill_the_stack(redis):
    fill = "local t = {} for i = 1, tonumber(ARGV[1]) do t[i] = i end "
    assert await redis("EVAL", fill + "return #{unpack(t)}", 0, STACK_MAX - 1) == STACK_MAX - 1

    push = fill + "return redis.call('rpush', 'many', unpack(t))"
    assert await redis("EVAL", push, 0, STACK_MAX - 3) == STACK_MAX - 3


async def test_failed_call_ends_the_script_even_if_its_reply_is_unread(redis):
    script = "redis.call('set', 'a', 'x')\nredis.call('incr', 'a')\nredis.call('set', 'b', 1) return redis.call('ping')"
    reply = await redis("EVAL", script, 0)
    assert reply.startswith("-ERR value is not an integer")
    assert reply.endswith(", on @user_script:2.")
    assert await redis("MGET a b") == ["x", None]


async def test_a_loop_of_lookups_and_writes_needs_few_round_trips(redis, monkeypatch):
    await redis("HSET", "jobs", *(part for number in range(0, 2_000, 2) for part in (number, "job")))
    send = mock.Mock(wraps=interpreter._send)
    monkeypatch.setattr(interpreter, "_send", send)

    script = "for i = 1, 2000 do if redis.call('hexists', 'jobs', i) > 0 then redis.call('rpush', 'queue', i) end end"
    await redis("EVAL", script, 0)
    assert await redis("LRANGE queue 0 -1") == [str(number) for number in range(2, 2_000, 2)]
    assert send.call_count < 50


async def test_script_stops_if_its_process_exits_between_calls(server, redis, monkeypatch):
    execute = _ScriptCommands.execute
    lua = server.server._services.lua

    async def execute_after_exit(commands, words):
        lua._process.kill()
        await lua._process.wait()
        return await execute(commands, words)

    monkeypatch.setattr(_ScriptCommands, "execute", execute_after_exit)
    assert "runs Lua was killed" in await redis("EVAL", "return redis.call('set', 'k', 1)", 0)
    assert [await redis("GET k"), await redis("EVAL", "return 1", 0)] == [None, 1]


async def test_script_finishes_although_its_process_gets_the_signal_that_stops_the_node(server, redis, monkeypatch):
    execute = _ScriptCommands.execute
    lua = server.server._services.lua

    async def execute_after_signal(commands, words):
        lua._process.terminate()
        return await execute(commands, words)

    monkeypatch.setattr(_ScriptCommands, "execute", execute_after_signal)
    assert await redis("EVAL", "return redis.call('incr', 'k') + redis.call('incr', 'k')", 0) == 3


async def test_rq_script_that_empties_a_queue_runs_in_slices(redis, monkeypatch):
    script = """local prefix = "rq:job:" local q = KEYS[1] local count = 0
        while true do local job_id = redis.call("lpop", q) if job_id == false then break end -- a comment
        redis.call("del", prefix..job_id) redis.call("del", prefix..job_id..":dependents") count = count + 1 end
        return count"""
    await redis("SELECT 1")
    await redis.transaction(*(f"HSET rq:job:{job} f v" for job in range(21)), "SADD rq:job:3:dependents 4")
    await redis("RPUSH", "queue", *range(20))

    monkeypatch.setattr(limits, "REDIS_FLUSHED_KEYS_MAX", 4)
    monkeypatch.setattr(limits, "REDIS_COMMAND_BYTES_MAX", 2_000)
    assert [await redis("EVAL", script, 1, "queue"), await redis("KEYS *")] == [20, ["rq:job:20"]]


TAKE_JOB = (
    "local job = redis.call('lpop', KEYS[1]) if job then redis.call('sadd', KEYS[1] .. ':done', job) end return job"
)


async def test_a_script_is_atomic_in_transactions_and_databases(server, redis):
    digest = await redis("SCRIPT", "LOAD", TAKE_JOB)
    workers = [await server.connect() for _ in range(4)]
    for connection in (redis, *workers):
        await connection("SELECT 2")

    assert await redis.transaction("RPUSH q a b c d", f"EVALSHA {digest} 1 q", "SCARD q:done") == [4, "a", 1]
    taken = await asyncio.gather(*(worker(f"EVALSHA {digest} 1 q") for worker in workers))
    assert sorted(taken, key=str) == [None, "b", "c", "d"]
    assert list(server.store.machine.contents.names(b"", None)) == [b"__db2__:q:done"]


async def test_a_script_that_another_write_overtakes_runs_again(server, redis):
    digest = await redis("SCRIPT", "LOAD", TAKE_JOB)
    await redis("SELECT 2")

    def interfere(op):
        del server.store.apply_submitted  # only the first attempt is overtaken
        server.store.apply(
            commands.atomic_batch((), [steps.Push((b"__db2__:q",), left=1, elements=(b"urgent",), only_if_present=0)])
        )
        return server.store.apply(op)

    await redis("RPUSH q e")
    server.store.apply_submitted = interfere
    assert [await redis(f"EVALSHA {digest} 1 q"), await redis("LRANGE q 0 -1")] == ["urgent", ["e"]]


async def test_a_script_gets_the_real_ids_of_its_events(redis):
    add = "redis.call('xadd', 's', 'maxlen', 3, '*', 'f', 'v')"
    script = f"return {{{add}, {add}, redis.call('xtrim', 's', 'maxlen', 2), redis.call('xlen', 's')}}"
    for trimmed in (0, 1):
        *ids, count, length = await redis("EVAL", script, 0)
        assert ([event for event, _ in await redis("XRANGE s - +")], count, length) == (ids, trimmed, 2)

    # The clock is behind the stream's last id.
    await redis("XADD s 99999999999999-5 f v")
    assert await redis("EVAL", f"return {add}", 0) == "99999999999999-6"


async def test_a_script_is_refused_what_it_cannot_predict_about_a_stream(redis):
    await redis("XADD s 99999999999999-5 f v")
    digest = await redis("SCRIPT", "LOAD", "return redis.call('xadd', 's', 'maxlen', 3, '*', 'f', 'v')")

    _, refusal = await redis.transaction("XADD s * f v", f"EVALSHA {digest} 0")
    assert "after XADD with the id *" in refusal
    assert "not allowed" in await redis("EVAL", "return redis.call('xclaim', 's', 'g', 'c', 0, '1-1')", 0)


async def test_script_is_sandboxed_and_leaves_no_state(server, redis):
    for name in ("os", "io", "python", "require", "package", "debug", "loadstring", "dofile", "getfenv", "newproxy"):
        assert "nonexistent global variable" in await redis("EVAL", f"return {name}", 0)
    for script in ("return ('').dump", "return getmetatable('')", "return getmetatable(_G)"):
        assert await redis("EVAL", script, 0) is None
    assert await redis("EVAL", "return type(select(2, pcall(cjson.decode, {})))", 0) == "string"
    assert "bytecode" in await redis("EVAL", "\x1bLua", 0)

    assert "readonly" in await redis("EVAL", "leak = 1", 0)
    await redis("EVAL", "rawset(_G, 'leak', 1) string.rep = nil redis.call = nil", 0)
    script = "return {rawget(_G, 'leak') == nil, redis.call('echo', string.rep('a', 2))}"
    assert await redis("EVAL", script, 0) == [1, "aa"]

    if sys.platform == "linux":
        bounds = Path(f"/proc/{server.server._services.lua._process.pid}/limits").read_text()
        *_, soft, hard, _unit = next(line for line in bounds.splitlines() if "open files" in line).split()
        assert (soft, hard) == ("0", "0")


async def test_runaway_script_is_stopped_without_effect_and_the_next_runs(redis, monkeypatch):
    monkeypatch.setattr(limits, "LUA_CPU_S_MAX", 0.2)
    await redis("MULTI")
    await redis("EVAL", "redis.call('set', 'partial', 1) while true do end", 0)
    await redis("SET after 1")
    stopped, after = await redis("EXEC")
    assert "the script was stopped" in stopped
    assert [after, await redis("KEYS *")] == ["OK", ["after"]]

    monkeypatch.setattr(limits, "LUA_CPU_S_MAX", 60.0)
    assert "memory" in await redis("EVAL", "local s = 'x' while true do s = s .. s end", 0)
    assert await redis("EVAL", "return 1", 0) == 1


async def test_a_script_receives_only_the_elements_that_are_really_popped(redis, monkeypatch):
    monkeypatch.setattr("kvstore.state.effects.steps.RESULTS_BYTES_MAX", 250)
    await redis("RPUSH", "q", *(letter * 100 for letter in "abc"))
    script = "local jobs = {} for i = 1, 3 do jobs[i] = redis.pcall('lpop', 'q') end return jobs"
    first, second, third = await redis("EVAL", script, 0)
    assert [first, second, await redis("LRANGE q 0 -1")] == ["a" * 100, "b" * 100, ["c" * 100]]
    assert third.startswith("-TOOLARGE")

    await redis("RPUSH", "other", "d" * 200)
    await redis("MULTI")
    await redis("LPOP other")
    await redis("EVAL", "return redis.call('lpop', 'q')", 0)
    popped, refused = await redis("EXEC")
    assert [popped, refused[:9], await redis("LLEN q")] == ["d" * 200, "-TOOLARGE", 1]


@pytest.mark.parametrize(
    "call",
    long_after(
        1,
        [
            "'set', 'k' .. i, big",
            "'rpush', 'k', big",
            "'sunionstore', 'k' .. i, 'source'",
            "'xadd', 'k', '*', 'f', big",
        ],
    ),
)
async def test_the_changes_of_a_script_are_bounded_while_it_runs(server, redis, monkeypatch, call):
    await redis("SADD", "source", "x" * 10_000)
    monkeypatch.setattr(limits, "REDIS_COMMAND_BYTES_MAX", 20_000)
    monkeypatch.setattr(limits, "REDIS_PENDING_BYTES_MAX", 40_000)

    executor = server.server._services.executor
    views = []
    new_view = executor.new_view

    def recording_new_view(*arguments):
        views.append(new_view(*arguments))
        return views[-1]

    monkeypatch.setattr(executor, "new_view", recording_new_view)

    script = "local big = ('x'):rep(10000) for i = 1, 20 do redis.pcall(%s) end"
    assert (await redis("EVAL", script % call, 0)).startswith("-TOOLARGE")
    assert max(len(view.all_steps()) for view in views) <= 10
    assert await redis("KEYS *") == ["source"]
    assert await redis("EVAL", script % "'set', 'k', big", 0) is None  # only the last value is kept


async def test_large_replies_to_and_from_a_script_are_converted_in_slices(redis, monkeypatch):
    names = [f"m{number}" for number in range(600)]
    await redis("RPUSH", "list", *names)
    for name, value in (("SLICE_ITEMS_MAX", 16), ("TURN_ITEMS_MAX", 64), ("SLICE_SMALL_ITEMS_MAX", 8)):
        monkeypatch.setattr(limits, name, value)

    to_lua = mock.Mock(side_effect=interpreter._to_lua)
    from_lua = mock.Mock(side_effect=interpreter._from_lua)
    monkeypatch.setattr(interpreter, "_to_lua", to_lua)
    monkeypatch.setattr(interpreter, "_from_lua", from_lua)

    running = asyncio.create_task(redis("EVAL", "return {1, redis.call('LRANGE', KEYS[1], 0, -1)}", 1, "list"))
    most_in_a_turn = 0
    while not running.done():
        before = to_lua.call_count + from_lua.call_count
        await asyncio.sleep(0)
        most_in_a_turn = max(most_in_a_turn, to_lua.call_count + from_lua.call_count - before)

    assert running.result() == [1, names]
    assert 0 < most_in_a_turn <= 2 * limits.TURN_ITEMS_MAX


async def test_nodes_draw_different_random_numbers(redis):
    script = "return {math.random(1e9), math.random(1e9)}"
    async with TextRedisFixture(LEVEL) as other_node:
        other = await other_node.connect()
        assert await redis("EVAL", script, 0) != await other("EVAL", script, 0)
