"""The work of a transaction or script is bounded. The bound is lowered here, so that small keys reach it."""

import asyncio

import pytest

from kvstore import limits
from kvstore.model import commands, steps
from kvstore.model.features import LEVEL
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, TOO_LARGE
from kvstore.state.datatypes.collection_types import List
from kvstore.state.effects import work
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.store.machines import new_machine

COLLECTION_LENGTH = 1_000
TOO_MUCH_WORK = "-TOOLARGE the transaction or script changes or searches too many elements; nothing was applied"


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(limits, "LUA_SCRIPT_S_MAX", 120.0)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 120.0)
    async with TextRedisFixture(LEVEL) as server:
        yield server


@pytest.fixture
async def redis(server, monkeypatch):
    redis = await server.connect()
    await redis("RPUSH", "list", *range(COLLECTION_LENGTH))
    await redis("RPUSH", "same", *["x"] * COLLECTION_LENGTH)
    await redis("SADD", "set", *range(COLLECTION_LENGTH))
    await redis("ZADD", "ranked", *sorted([*range(COLLECTION_LENGTH)] * 2))
    await redis("SET", "large", "x" * 100_000)
    await redis.transaction(*["XADD stream * f v"] * 200)
    monkeypatch.setattr(limits, "ATOMIC_BATCH_WORK_UNITS_MAX", 100 * work.CHANGE_COST)
    return redis


@pytest.mark.parametrize(
    "queued",
    [
        ["LREM list 1 absent"] * 10,
        ["LINSERT list BEFORE absent x"] * 10,
        ["RENAME list other", *["LREM other 0 absent"] * 10],
        ["LTRIM list 200 -1"] * 2,
        ["LREM same 0 x", "LPOP list 200"],
        ["ZREMRANGEBYSCORE ranked 0 200", "ZREMRANGEBYRANK ranked 0 200"],
        ["RENAME ranked other", "ZREMRANGEBYSCORE other 0 200", "XTRIM stream MAXLEN 0"],
        ["RENAME stream other", "RENAME other stream"],
        ["SADD new a b c d e f g h i j"] * 12,
        ["EXPIRE large 100"] * 3,
        [*["LREM list 1 absent"] * 10, "LLEN list"],
        ["LPOS list absent"] * 10,
        ["LRANGE list 500 500"] * 20,
        ["SINTERCARD 2 set set"] * 2,
        ["SRANDMEMBER set"] * 10,
        ["ZSCAN ranked 0 MATCH absent COUNT 1000"] * 3,
        ["XRANGE stream - +"] * 2,
    ],
    ids=lambda queued: f"{queued[0]}, {queued[-1]}",
)
async def test_request_over_the_work_limit_is_refused_as_a_whole(server, redis, queued):
    machine = server.store.machine
    before = machine.collections.digest, machine.streams.digest, machine.revision
    assert (await redis.transaction("SET first 1", *queued, "RPUSH last x")).startswith(TOO_MUCH_WORK)
    assert (machine.collections.digest, machine.streams.digest, machine.revision) == before
    assert isinstance(await redis.transaction("SET first 1", queued[0], "RPUSH last x"), list)


@pytest.mark.parametrize(
    "queued",
    [
        ["LPUSH list x", f"LTRIM list 0 {COLLECTION_LENGTH - 1}"] * 40,
        ["ZREMRANGEBYSCORE ranked 0 20"] * 100,
        ["XADD stream MAXLEN 180 * f v"] * 30,
        ["DEL list same set ranked stream large"] * 2,
        ["ZREMRANGEBYRANK ranked 1 -1", "LREM list 1 5", "LLEN list"],
    ],
    ids=lambda queued: queued[0],
)
async def test_cheap_commands_on_large_keys_are_not_refused(redis, queued):
    assert len(await redis.transaction(*queued)) == len(queued)


async def test_script_cannot_catch_the_refusal_and_other_clients_are_unaffected(server, redis):
    pytest.importorskip("lupa")
    script = "redis.call('lpush', KEYS[1], 'x') for i = 1, ARGV[1] do redis.pcall('lrem', KEYS[1], 1, 'absent') end"
    clients = [await server.connect() for _ in range(4)]

    calls = (client("EVAL", script, 1, "list", count) for client, count in zip(clients, (5, 20, 5, 5), strict=True))
    replies = await asyncio.gather(*calls)
    assert replies.pop(1).startswith(TOO_MUCH_WORK)
    assert (replies, await redis("LLEN list")) == ([None] * 3, COLLECTION_LENGTH + 3)


@pytest.mark.parametrize(("searches", "status"), [(64, APPLIED), (100, TOO_LARGE)])
def test_the_state_machine_enforces_the_documented_bound(searches, status):
    machine = new_machine()
    queue = List()
    queue.elements.extend([b"job"] * 100_000)
    machine.collections.store(b"q", queue)

    op = commands.atomic_batch((), [steps.ListRemove((b"q",), count=1, element=b"job")] * searches)
    entry = commands.encode([op], Stamp(ms=1, counter=0, node="n1", sequence=0))
    (result,) = machine.apply(machine.applied_index + 1, 1, commands.decode(entry))

    assert (result.status, len(queue)) == (status, 100_000 - searches * (status == APPLIED))
