"""Scripts of several clients on one key share a commit, but none fails because of another."""

import asyncio
import gc
import weakref
from unittest import mock

import pytest

from kvstore import limits
from kvstore.errors import MembersUnreachable, StorageFull, StreamFull, UpgradeIncomplete
from kvstore.model import commands, steps
from kvstore.model.settings import database_bytes_max
from kvstore.redis.deadline import Deadline
from kvstore.redis.lua.child import Sandbox
from kvstore.redis.transactions.executor import Executor
from kvstore.state.effects import work
from tests.support.servers.redis_server import TextRedisFixture, send_as_group, send_commands_as_group
from tests.support.steady import eventually

pytest.importorskip("lupa")

LARGE_BYTES = 900_000
COUNT = "return redis.call('INCR', 'count')"
POP_AND_RECORD = "return redis.call('HSET', 'taken', redis.call('LPOP', 'k'), 1)"
PUSH_LARGE = f"redis.call('RPUSH', 'k', string.rep('x', {LARGE_BYTES}))"
OVERSIZED = f"for _ = 1, 5 do {PUSH_LARGE} end"
READ_TOO_MUCH = "for _ = 1, 20 do local value = redis.call('GET', 'k') end"
HANG_AFTER_READS = "while type(redis.pcall('GET', 'k')) == 'string' do end while true do end"
FILL_50_MB = """local held, padding = {}, string.rep('x', 100000)
    for i = 1, 500 do held[i] = ARGV[1] .. i .. padding end
    return #held"""


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(limits, "LUA_SCRIPT_S_MAX", 120.0)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 120.0)
    async with TextRedisFixture() as server:
        yield server


async def start_group(server, scripts):
    """Send each script from a client of its own, and return the clients."""
    clients = [await server.connect() for _ in scripts]
    await send_as_group(server.server, "k", list(zip(clients, scripts, strict=True)))
    return clients


async def run_group(server, scripts):
    return [await client.read() for client in await start_group(server, scripts)]


def write_count(server):
    return sum(call[0] == "write" for call in server.store.calls)


def refuse_pushes(store, error):
    """Make the store fail each batch that pushes to a list."""

    def apply(op):
        if any(type(step) is steps.Push for step in getattr(commands.plain(op), "steps", ())):
            raise error
        return store.apply(op)

    store.apply_submitted = apply


@pytest.mark.parametrize("count", [5, 24], ids=["above one write", "above the pending bytes"])
async def test_scripts_do_not_share_the_bound_on_writes(server, redis, count):
    replies = await run_group(server, [f"return {PUSH_LARGE}"] * count)

    assert replies == list(range(1, count + 1))
    assert await redis("LLEN k") == count


@pytest.mark.parametrize(
    "pop",
    [
        "job = redis.call('LPOP', 'k')",
        "job = redis.pcall('LPOP', 'k')",
        "job = redis.call('RPOPLPUSH', 'k', 'taken')",
        "job = redis.pcall('LPOP', 'k') while job.err do end",
    ],
    ids=["call", "pcall", "move", "hangs after an error"],
)
async def test_scripts_do_not_share_the_bound_on_pops(server, redis, pop):
    for _ in range(4):
        await redis("RPUSH", "k", "x" * LARGE_BYTES)

    replies = await run_group(server, [f"redis.call('INCR', 'count') local {pop} return #job"] * 4)

    assert replies == [LARGE_BYTES] * 4
    assert await redis.pipeline("GET count; LLEN k") == ["4", 0]


async def test_scripts_do_not_share_the_bound_on_reads(server, redis):
    await redis("SET", "k", "x" * LARGE_BYTES)

    assert await run_group(server, ["return #redis.pcall('GET', 'k')"] * 20) == [LARGE_BYTES] * 20


async def test_garbage_of_earlier_scripts_does_not_count_against_the_memory_limit(redis):
    assert [await redis("EVAL", FILL_50_MB, 0, run) for run in range(6)] == [500] * 6


@pytest.mark.parametrize(("garbage_mb", "is_collected"), [(4, False), (20, True)])
def test_garbage_is_collected_once_it_outweighs_what_is_in_use(garbage_mb, is_collected):
    sandbox = Sandbox(limits.LUA_MEMORY_BYTES_MAX)
    lua = sandbox._lua
    lua.execute(b"cached = string.rep('x', 8e6)")
    sandbox._collect_garbage()
    lua.execute(b"collectgarbage('stop') for i = 1, ... do local garbage = cached:sub(1, 1e6 + i) end", garbage_mb)
    bytes_before = lua.get_memory_used()

    sandbox._collect_garbage()

    assert (lua.get_memory_used() < bytes_before) == is_collected


async def test_arguments_of_earlier_scripts_do_not_count_against_the_memory_limit(redis):
    for number in range(80):  # 72 MB in all
        assert await redis("EVAL", f"return {number}", 0, str(number).rjust(LARGE_BYTES)) == number


@pytest.mark.parametrize(
    ("body", "count"),
    [(f"local padding = '{'x' * 100_000}'", 100), ("f = function() end " * 1_000, 100)],
    ids=["long text", "short text that compiles to far more"],
)
async def test_cached_scripts_leave_the_memory_to_the_running_one(redis, body, count):
    for number in range(count):
        assert await redis("EVAL", f"if false then local f {body} end return {number}", 0) == number
        if number % 50 == 49:
            assert await redis("EVAL", FILL_50_MB, 0, number) == 500


async def test_script_that_runs_out_of_memory_leaves_it_to_the_next(redis):
    assert "not enough memory" in await redis("EVAL", FILL_50_MB.replace("500", "700"), 0, "first")
    assert [await redis("EVAL", FILL_50_MB, 0, run) for run in range(3)] == [500] * 3


@pytest.mark.parametrize("hangs", [False, True], ids=["fails", "hangs after its error"])
async def test_scripts_around_one_that_meets_a_limit_still_share_commits(server, redis, hangs):
    await redis("SET", "k", "x" * LARGE_BYTES)
    server.store.calls.clear()
    reads_too_much = HANG_AFTER_READS if hangs else READ_TOO_MUCH

    replies = await run_group(server, [*[COUNT] * 4, reads_too_much, *[COUNT] * 4])
    refused = replies.pop(4)

    assert refused.startswith("-ERR" if hangs else "-TOOLARGE")
    assert replies == list(range(1, 9))
    assert write_count(server) == 2


async def test_repeated_splits_do_not_keep_the_discarded_changes(server, redis, monkeypatch):
    await redis("SET", "k", "x" * LARGE_BYTES)
    new_view = Executor.new_view
    views = weakref.WeakSet()
    live_view_counts = []

    def counted_view(*arguments):
        gc.collect()
        view = new_view(*arguments)
        views.add(view)
        live_view_counts.append(len(views))
        return view

    monkeypatch.setattr(Executor, "new_view", counted_view)
    replies = await run_group(server, [READ_TOO_MUCH] * 5)

    assert [reply.split()[0] for reply in replies] == ["-TOOLARGE"] * 5
    assert max(live_view_counts) <= 2  # a call that runs again still holds its first view


async def test_only_the_oversized_script_is_refused(server, redis):
    before, oversized, after = await run_group(server, [COUNT, OVERSIZED, COUNT])

    assert [before, after] == [1, 2]
    assert oversized.startswith("-TOOLARGE")
    assert await redis("EXISTS k") == 0


@pytest.mark.parametrize("error", [StorageFull, StreamFull, UpgradeIncomplete])
async def test_consumers_do_not_inherit_the_refusal_of_a_producer(server, redis, error):
    await redis("RPUSH k a b")
    refuse_pushes(server.store, error("refused", outcome="not_applied"))

    produced, *others = await run_group(
        server, [f"return redis.call({words})" for words in ("'RPUSH', 'k', 'c'", "'LPOP', 'k'", "'LLEN', 'k'")]
    )

    assert produced.startswith(f"-{error.__name__.upper()}")
    assert others == ["a", 1]


@pytest.mark.parametrize(
    ("last_command", "last_reply", "commits"),
    [
        pytest.param("INCR k", "-STORAGEFULL", 1, id="the same command"),
        pytest.param("GETEX k", "7", 3, id="another command"),
    ],
)
async def test_full_store_refuses_a_busy_counter_at_once(server, redis, last_command, last_reply, commits):
    await redis("SET k 7")
    server.store.apply_submitted = mock.Mock(side_effect=StorageFull("refused", outcome="not_applied"))
    server.store.calls.clear()
    clients = [await server.connect() for _ in range(3)]
    words = [command.split() for command in ("INCR k", "incr k", last_command)]

    await send_commands_as_group(server.server, "k", list(zip(clients, words, strict=True)))
    replies = [await client.read() for client in clients]

    assert [reply.split()[0] for reply in replies] == ["-STORAGEFULL", "-STORAGEFULL", last_reply]
    assert write_count(server) == commits


@pytest.mark.parametrize(("full", "commits"), [("store", 2), ("its database", 2), ("another database", 1)])
async def test_producer_does_not_share_the_reserve_of_a_consumer(server, redis, full, commits):
    for database in (1, 2):
        await redis("ZADD", f"__db{database}__:jobs", 1, "first", 2, "x" * LARGE_BYTES, 3, "y" * LARGE_BYTES)
    if full == "store":
        server.store.data_bytes_max = 1 << 20
    else:
        server.store.apply(commands.set_setting(database_bytes_max(1 if full == "its database" else 2), 1 << 20))
    server.store.calls.clear()

    await run_group(server, ["redis.call('ZPOPMIN', '__db1__:jobs')", "redis.call('ZADD', '__db1__:jobs', 4, 'new')"])

    assert write_count(server) == commits  # the leader's quota judges each commit as a whole


async def test_script_acknowledges_after_another_has_replaced_the_stream(server, redis):
    await redis("XADD k 1-1 f v")
    replace = "redis.call('DEL', 'k') return redis.call('XADD', 'k', '2-1', 'f', 'v')"

    assert await run_group(server, [replace, "return redis.call('XACK', 'k', 'group', '1-1')"]) == ["2-1", 0]


async def test_error_of_one_command_does_not_split_the_group(server):
    before, refused, after = await run_group(server, [COUNT, "redis.call('SETRANGE', 'k', 9000000, 'x')", COUNT])

    assert [before, after] == [1, 2]
    assert refused.startswith("-TOOLARGE")
    assert write_count(server) == 1


@pytest.mark.parametrize(
    "error",
    [StorageFull("failed", outcome="committed"), MembersUnreachable("failed", outcome="not_applied")],
    ids=["was applied", "concerns every script"],
)
async def test_group_is_not_repeated_after_other_errors(server, error):
    refuse_pushes(server.store, error)

    first, second = await run_group(server, ["redis.call('RPUSH', 'k', 1)", COUNT])

    assert first == second
    assert write_count(server) == 1


async def test_scripts_of_a_split_group_queue_for_a_bounded_time(server, redis, monkeypatch):
    late_s = 0.0
    loop = asyncio.get_running_loop()
    create = Deadline.__init__
    monkeypatch.setattr(
        Deadline, "__init__", lambda self, _, closed: create(self, lambda: loop.time() + late_s, closed)
    )
    server.store.gate = asyncio.Event()
    first, second, _ = await start_group(server, [COUNT, COUNT, OVERSIZED])
    await server.store.entered.wait()  # all have run once, and the first is being written alone

    late_s = limits.REDIS_COMMAND_S_MAX + 1
    server.store.gate.set()

    assert await first.read() == 1
    assert "OVERLOADED" in await second.read()
    assert await redis("GET count") == "1"


def test_repeated_splits_do_not_extend_a_deadline():
    now_s = 0.0
    deadline = Deadline(lambda: now_s, client_has_closed=lambda: False)

    now_s = 1.0
    deadline.renew()
    deadline.begin()
    now_s = 2.0
    deadline.renew()

    assert deadline.at == 1.0 + limits.REDIS_COMMAND_S_MAX


async def test_consumers_of_a_full_store_still_share_a_commit(server, redis):
    await redis("RPUSH k a b")
    server.store.data_bytes_max = 1
    server.store.calls.clear()

    assert await run_group(server, ["return redis.call('LPOP', 'k')"] * 2) == ["a", "b"]
    assert write_count(server) == 1


@pytest.mark.parametrize(
    ("last_script", "commits"),
    [
        pytest.param(POP_AND_RECORD, 1, id="consumer"),
        pytest.param("return redis.call('LLEN', 'k')", 1, id="reader"),
        pytest.param("return redis.call('PEXPIRE', 'k', 600000)", 1, id="heartbeat"),
        pytest.param("return redis.call('HSET', 'taken', 'new', 1)", 3, id="producer"),
    ],
)
async def test_only_a_producer_splits_consumers_that_record_their_jobs(server, redis, last_script, commits):
    await redis("RPUSH k a b c")
    server.store.data_bytes_max = 1
    server.store.calls.clear()

    replies = await run_group(server, [POP_AND_RECORD, POP_AND_RECORD, last_script])

    assert replies == [1, 1, 1]
    assert write_count(server) == commits


async def test_script_that_hangs_after_an_error_does_not_share_the_bound_on_work(server, redis, monkeypatch):
    await redis("RPUSH", "k", *range(1_000))
    monkeypatch.setattr(limits, "ATOMIC_BATCH_WORK_UNITS_MAX", 10 * work.CHANGE_COST)
    search = """redis.call('LPOS', 'k', 'absent')
        local length = redis.pcall('LLEN', 'k')
        while type(length) == 'table' do end
        return length"""

    assert await run_group(server, [search] * 2) == [1_000] * 2


async def test_script_is_refused_if_its_key_stays_locked(server, redis, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.01)

    async with server.server._services.executor.key_locks.hold([b"k"]):
        assert "CONTENDED" in await redis("EVAL", COUNT, 1, "k")


async def test_split_group_skips_the_script_of_a_client_that_has_left(server, monkeypatch):
    monkeypatch.setattr(limits, "CLOSED_CLIENT_WAIT_S_MAX", 0.0)
    server.store.gate = asyncio.Event()
    first, departed, last, _ = await start_group(server, [COUNT, COUNT, COUNT, OVERSIZED])
    await server.store.entered.wait()  # the first is being written alone

    departed.close()
    await eventually(lambda: any(connection._eof for connection in server.server._connections))
    server.store.gate.set()

    assert [await first.read(), await last.read()] == [1, 2]
