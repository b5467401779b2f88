"""Read-modify-write commands that conflict with the writes of other nodes.

These are counters, claims on a contended key, and scripts on large collections.
"""

import asyncio

import pytest

from kvstore import limits
from kvstore.model import commands, steps
from kvstore.redis import RedisServer
from kvstore.redis.commands.scripts import _ScriptCommands
from kvstore.state.datatypes.collection_types import Collection
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.redis_server import TextRedisConnection, TextRedisFixture
from tests.support.steady import eventually


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(limits, "LUA_SCRIPT_S_MAX", 120.0)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 120.0)
    async with TextRedisFixture() as server:
        yield server


@pytest.fixture
async def remote_client(server, redis, monkeypatch):
    """A client of a second node, whose writes are delayed to cause conflicts.

    Before each write, `redis` sends INCR n, which gets up to 50 ms to complete.
    """
    other = RedisServer(server.store, Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
    await other.start()
    batches = other._services.executor.atomic_batches
    near = []
    write = batches.write

    async def delayed_write(*arguments, **options):
        if not near or near[-1].done():
            near.append(asyncio.create_task(redis("INCR n")))
        await asyncio.wait(near, timeout=0.05)
        return await write(*arguments, **options)

    monkeypatch.setattr(batches, "write", delayed_write)
    connection = TextRedisConnection(*await asyncio.open_connection(*other.address))
    connection.near = near
    yield connection

    await eventually(lambda: not other._services.executor._claims._tasks)
    await asyncio.gather(*near)
    connection.close()
    await other.close()


async def test_counter_increment_is_one_write_despite_other_nodes(remote_client):
    await remote_client("INCRBY n 100")
    assert len(remote_client.near) == 1


async def test_counters_keep_the_time_to_live_and_report_errors(redis):
    await redis.transaction("SET n 5 EX 100", "SET text x", "RPUSH list x", "SET most 9223372036854775807")
    assert await redis.transaction("INCR n", "DECRBY n 2", "GET n", "TTL n", "DECR new") == [6, 4, "4", 100, -1]
    errors = [(await redis("INCR", key)).split()[1] for key in ("text", "list", "most")]
    assert errors == ["value", "Operation", "increment"]


async def test_repeatedly_conflicting_command_claims_its_key_and_others_resume_afterwards(server, redis, remote_client):
    subscriber = await server.connect()
    await subscriber("PSUBSCRIBE *claims*")

    assert int(await remote_client("INCRBYFLOAT n 1000")) > 1_000
    await eventually(lambda: not server.server._services.executor._claims)
    await asyncio.gather(*remote_client.near)
    assert await redis("GET n") == str(1_000 + len(remote_client.near))
    assert await subscriber("PING") == ["pong", ""]


async def test_dead_nodes_claim_on_a_key_expires(server, redis, monkeypatch):
    monkeypatch.setattr("kvstore.redis.transactions.claims.REDIS_CLAIM_S", 0.05)
    claims = server.server._services.executor._claims
    await claims._publish(1, [b"n"])
    assert (await redis("INCR n"), len(claims)) == (1, 0)


async def test_scripts_and_transactions_do_not_copy_large_collections(redis, monkeypatch):
    pytest.importorskip("lupa")
    await redis("RPUSH", "list", *range(200))
    await redis("ZADD", "ranking", *range(400))
    monkeypatch.setattr(Collection, "copy", None)

    replies = await redis.transaction("ZADD ranking -1 first", "ZCARD ranking", "ZRANGE ranking 0 1")
    assert replies == [1, 201, ["first", "1"]]

    script = (
        "return {redis.call('lpop', 'list'), redis.call('rpush', 'list', 'x'), redis.call('lrange', 'list', -2, -1)}"
    )
    assert await redis("EVAL", script, 0) == ["0", 200, ["199", "x"]]


@pytest.mark.parametrize("early_guards", [0, 1])
async def test_script_reruns_if_a_large_collection_changes_concurrently(server, redis, monkeypatch, early_guards):
    pytest.importorskip("lupa")
    monkeypatch.setattr("kvstore.redis.transactions.view._EARLY_GUARDS_MAX", early_guards)
    await redis("RPUSH", "list", *range(200))
    execute = _ScriptCommands.execute

    async def interfere(self, words):
        monkeypatch.setattr(_ScriptCommands, "execute", execute)
        reply = await execute(self, words)
        server.store.apply(commands.atomic_batch((), [steps.ListTrim((b"list",), start=50, stop=-1)]))
        return reply

    monkeypatch.setattr(_ScriptCommands, "execute", interfere)
    script = "local last for i = 1, 100 do last = redis.pcall('lpop', 'list') end return last"
    assert [await redis("EVAL", script, 0), await redis("LLEN list")] == ["149", 50]


async def test_writes_in_a_script_loop_are_merged_and_keep_their_order(redis, monkeypatch):
    pytest.importorskip("lupa")
    monkeypatch.setattr("kvstore.model.step_properties.ATOMIC_BATCH_STEPS_MAX", 12)
    script = """for i = 1, 90 do
        redis.call(i == 80 and 'lpush' or 'rpush', 'list', i)
        redis.call('hset', 'hash', i % 2, i)
        redis.call('zadd', 'ranking', -i, i % 3)
        if i == 70 then redis.call('del', 'list') end
    end"""

    assert await redis("EVAL", script, 0) is None
    assert await redis("LRANGE list 0 -1") == [str(i) for i in (80, *range(71, 80), *range(81, 91))]
    assert [await redis("HGETALL hash"), await redis("ZRANGE ranking 0 -1")] == [["1", "89", "0", "90"], [*"021"]]
