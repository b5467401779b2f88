"""Redis stream commands, compared with redis-server.

Its replies to a fixed script are kept in tests/golden/redis_streams.json. If the program is installed, random command
sequences are compared too.

To record the replies again: KV_GOLDEN=write pytest tests/integration/redis/test_redis_streams.py
"""

import asyncio
import json
import os
import random
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from hiredis import ReplyError

from kvstore.model.features import LEVEL
from kvstore.redis import RedisServer
from kvstore.redis.commands.streams import COMMANDS
from kvstore.telemetry.metrics import Metrics
from tests.support.programs.redis_server import real_redis
from tests.support.servers.memory_store import MemoryStore
from tests.support.servers.redis_server import RedisConnection, TextRedisFixture
from tests.support.store.machines import with_settings

GOLDEN = Path(__file__).resolve().parents[2] / "golden/redis_streams.json"

SCRIPT = """
XADD s 0-0 f v | XADD s 0-* f v | XADD s 1-1 f v | XADD s 1-1 f v | XADD s 1-* a 1 b 2 | XADD s 5 f v | XADD s 6-3 f v
XADD s 5-* f v | XADD s x f v | XADD s 7 f | XADD s 7 | XADD t NOMKSTREAM 1 f v | XLEN s | XLEN t | XLEN
XRANGE s - + | XRANGE s - + COUNT 2 | XRANGE s 1 1 | XRANGE s (1-1 + | XRANGE s - (6-3 | XRANGE s 5 + COUNT 0
XRANGE s + - | XRANGE t - + | XRANGE s - x | XRANGE s - + COUNT | XREVRANGE s + - | XREVRANGE s + - COUNT 1
XREVRANGE s (5 - | XRANGE s (18446744073709551615-18446744073709551615 + | XREAD STREAMS s 0
XREAD COUNT 1 STREAMS s t 1-1 0 | XREAD STREAMS s $ | XREAD STREAMS t 0 | XREAD STREAMS s | XREAD STREAMS s >
XREAD COUNT 1 s 0 | XREAD BLOCK 1 STREAMS t $ | XREAD BLOCK x STREAMS t 0 | XREAD BLOCK -1 STREAMS t 0
XGROUP CREATE s g 0 | XGROUP CREATE s g 0 | XGROUP CREATE t g 0 | XGROUP CREATE u g $ MKSTREAM | XGROUP SETID t g 0
XGROUP SETID s h 0 | XGROUP NONSENSE s g | XGROUP CREATE s | XINFO GROUPS s | XINFO GROUPS t | XINFO GROUPS u
XREADGROUP GROUP g c COUNT 2 STREAMS s > | XREADGROUP GROUP g c COUNT 1 STREAMS s 0 | XREADGROUP GROUP g c STREAMS s 9
XREADGROUP GROUP h c STREAMS s > | XREADGROUP GROUP g c STREAMS t > | XREADGROUP GROUP g c STREAMS s $
XREADGROUP GROUP g d COUNT 1 NOACK STREAMS s > | XREADGROUP GROUP g d STREAMS s u > > | XREADGROUP STREAMS s > x y z
XREADGROUP GROUP g d STREAMS s > | XREADGROUP GROUP g d COUNT 1 BLOCK 1 STREAMS s > | XPENDING s g
XPENDING s g - + 10 | XPENDING s g - + 10 c | XPENDING s g IDLE 100000 - + 10 | XPENDING s h | XPENDING s g x
XPENDING s g (0-1 + 1 | XPENDING u g | XINFO GROUPS s | XINFO CONSUMERS s g | XINFO CONSUMERS s h | XINFO STREAM s
XACK s g 0-1 0-1 7 | XACK s h 1 | XACK t g 1 | XACK s g | XACK s g x | XCLAIM s g d 0 1-1 | XCLAIM s g d 100000 1-1
XCLAIM s g e 0 1-1 9-9 JUSTID | XCLAIM s g e 0 0-1 FORCE | XPENDING s g - + 10
XCLAIM s g e 0 1-1 RETRYCOUNT 7 IDLE 5000 | XCLAIM s g e 0 1-1 NONSENSE | XCLAIM s h e 0 1-1 | XCLAIM s g e x 1-1
XCLAIM s g f 100000 1-1 | XINFO CONSUMERS s g | XPENDING s g - + 10 | XDEL s 1-1 9 | XDEL t 1
XREADGROUP GROUP g e STREAMS s 0 | XPENDING s g - + 10 | XCLAIM s g d 0 1-1 | XPENDING s g - + 10 | XINFO GROUPS s
XINFO STREAM s | XDEL s 5 | XAUTOCLAIM s g a 0 0 COUNT 1 | XAUTOCLAIM s g a 0 0 | XAUTOCLAIM s g a 0 0 JUSTID
XAUTOCLAIM s g a 100000 0 | XAUTOCLAIM s h a 0 0 | XAUTOCLAIM s g a 0 0 COUNT 0 | XPENDING s g - + 10
XTRIM s MAXLEN 2 | XTRIM s MAXLEN = 2 | XTRIM s MINID 6 | XTRIM s MAXLEN -1 | XTRIM s MAXLEN 1 LIMIT 1
XTRIM t MAXLEN 0 | XTRIM s NONSENSE 1 | XTRIM s MAXLEN 1 MINID 1 | XADD s MAXLEN 1 9 f v | XADD s MINID = 9 10 f v
XRANGE s - + | XADD s LIMIT 1 11 f v | XINFO STREAM s | XINFO STREAM s FULL | XINFO STREAM t | XINFO NONSENSE s
XGROUP CREATECONSUMER s g new | XGROUP CREATECONSUMER s g new | XGROUP CREATECONSUMER s h new
XGROUP DELCONSUMER s g d | XGROUP DELCONSUMER s g d | XGROUP SETID s g 0 | XINFO GROUPS s
XREADGROUP GROUP g z STREAMS s > | XGROUP SETID s g $ ENTRIESREAD 3 | XINFO GROUPS s | XGROUP DESTROY s g
XGROUP DESTROY s g | XGROUP DESTROY t g | XGROUP CREATE s k $ ENTRIESREAD 2 | XADD s 20 f v | XINFO GROUPS s
XTRIM s MAXLEN 0 | XLEN s | XRANGE s - + | XINFO STREAM s | XINFO GROUPS s | XADD s 20 f v
XADD s 18446744073709551615-18446744073709551615 f v | XADD s * f v | XADD s 18446744073709551615-* f v
"""


class JsonConnection(RedisConnection):
    """A connection whose replies are converted to JSON types."""

    @classmethod
    async def open(cls, port: int) -> JsonConnection:
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    async def read(self) -> Any:
        return to_json(await super().read())


def to_json(reply: Any) -> Any:
    """Converts a reply to JSON types."""
    if isinstance(reply, ReplyError):
        return f"error: {reply}"
    if isinstance(reply, bytes):
        return reply.decode()
    return [to_json(each) for each in reply] if isinstance(reply, list) else reply


def normalize(words: list[str], reply: Any) -> Any:
    """The reply without times and without details of how Redis stores streams."""
    if not isinstance(reply, list):
        return reply
    if words[0] == "XPENDING" and len(words) > 3:
        return [[event, consumer, times] for event, consumer, _, times in reply]
    if words[0] == "XINFO":
        return without_volatile_fields(reply)
    return reply


VOLATILE_FIELDS = ("idle", "inactive", "seen-time", "active-time", "radix-tree-keys", "radix-tree-nodes")


def without_volatile_fields(reply: Any) -> Any:
    if not isinstance(reply, list):
        return reply
    kept = []
    items = iter(reply)
    for each in items:
        if isinstance(each, str) and each in VOLATILE_FIELDS:
            next(items)
        elif each in ("pel", "pending") and isinstance(reply, list):
            rows = next(items)
            kept += [each, [[row[0], row[-1]] for row in rows] if isinstance(rows, list) else rows]
        else:
            kept.append(without_volatile_fields(each))
    return kept


@pytest.fixture
async def redis(store: MemoryStore) -> AsyncIterator[JsonConnection]:
    store.advance_log_time(time.time_ns() // 1_000_000)
    server = RedisServer(store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=1.0, drain_s=0.01)
    await server.start()
    conn = await JsonConnection.open(server.address[1])
    yield conn
    conn.writer.close()
    await server.close()


async def test_events_are_appended_atomically_with_other_transaction_writes(redis: JsonConnection) -> None:
    assert await redis.call("MULTI") == "OK"
    assert await redis.call("SET", "order/7", "paid") == "QUEUED"
    assert await redis.call("XADD", "s", "*", "order", "7") == "QUEUED"
    assert await redis.call("INCR", "paid") == "QUEUED"
    assert await redis.call("XADD", "s", "MAXLEN", "2", "*", "order", "8") == "QUEUED"
    assert await redis.call("XADD", "t", "*", "order", "9") == "QUEUED"
    _, first, paid, second, other = await redis.call("EXEC")

    assert paid == 1
    assert await redis.call("XRANGE", "s", "-", "+") == [[first, ["order", "7"]], [second, ["order", "8"]]]
    assert await redis.call("XRANGE", "t", "-", "+") == [[other, ["order", "9"]]]


async def test_events_are_acknowledged_atomically_with_other_transaction_writes(redis: JsonConnection) -> None:
    ids = [await redis.call("XADD", "s", "*", "n", str(number)) for number in range(3)]
    await redis.call("XGROUP", "CREATE", "s", "g", "0")
    await redis.call("XREADGROUP", "GROUP", "g", "c", "COUNT", "2", "STREAMS", "s", ">")

    await redis.call("MULTI")
    await redis.call("SET", "invoice", "1")
    await redis.call("XACK", "s", "g", ids[0], ids[2], ids[0])
    await redis.call("XACK", "s", "g", ids[0], ids[1])
    await redis.call("XACK", "s", "h", ids[0])
    await redis.call("XADD", "s", "*", "n", "3")
    *done, added = await redis.call("EXEC")

    assert done == ["OK", 1, 1, 0]
    assert added > ids[2]
    assert (await redis.call("XPENDING", "s", "g"))[0] == 0

    await redis.call("MULTI")
    await redis.call("XACK", "s", "g", ids[0])
    assert await redis.call("EXEC") == [0]


@pytest.mark.parametrize("words", ["XADD second * f v", "XGROUP CREATE second g $ MKSTREAM"])
async def test_refused_creation_of_a_stream_names_the_bound(words: str) -> None:
    async with TextRedisFixture(LEVEL) as server:
        server.store.install(with_settings(server.store.machine, streams_max=1))
        redis = await server.connect()
        await redis("XADD first * f v")
        assert "too many streams; delete unused ones" in await redis(words)


async def test_event_for_an_absent_stream_with_nomkstream_needs_no_room() -> None:
    async with TextRedisFixture(LEVEL) as server:
        server.store.install(with_settings(server.store.machine, streams_max=1))
        redis = await server.connect()
        await redis("XADD first * f v")
        assert await redis("XADD second NOMKSTREAM * f v") is None

        await redis("MULTI")
        await redis("XADD second NOMKSTREAM * f v")
        assert await redis("EXEC") == [None]


async def test_event_without_room_fails_the_whole_transaction(store: MemoryStore, redis: JsonConnection) -> None:
    store.install(with_settings(store.machine, streams_bytes_max=1_000))
    await redis.call("MULTI")
    await redis.call("SET", "k", "v")
    await redis.call("XADD", "s", "*", "f", "v" * 1_000)
    assert (await redis.call("EXEC")).startswith("error: STREAMFULL ")
    assert await redis.call("GET", "k") is None


@asynccontextmanager
async def redis_server() -> AsyncIterator[JsonConnection]:
    with real_redis() as path:
        conn = JsonConnection(*await asyncio.open_unix_connection(path))
        yield conn
        conn.writer.close()


def script_commands() -> list[list[str]]:
    return [command.split() for line in SCRIPT.strip().splitlines() for command in line.split("|")]


async def script_replies(conn: JsonConnection) -> list[Any]:
    return [[" ".join(words), normalize(words, await conn.call(*words))] for words in script_commands()]


async def test_each_command_gets_the_reply_of_redis(redis: JsonConnection) -> None:
    if os.environ.get("KV_GOLDEN") == "write":
        async with redis_server() as real:
            lines = [json.dumps(each) for each in await script_replies(real)]
        GOLDEN.write_text("[\n" + ",\n".join(lines) + "\n]\n", encoding="utf-8")

    expected = json.loads(GOLDEN.read_text(encoding="utf-8"))
    for (command, reply), actual in zip(expected, await script_replies(redis), strict=True):
        assert actual == [command, reply]


def random_command(rng: random.Random) -> list[str]:
    """A random stream command. It draws from a few ids, so that commands affect each other."""
    name = rng.choice(["s", "s", "t"])
    group = rng.choice(["g", "g", "h"])
    consumer = rng.choice(["x", "y"])
    event, other = (f"{rng.randint(0, 30)}-{rng.randint(0, 2)}" for _ in range(2))
    count_option = rng.choice([[], ["COUNT", str(rng.randint(1, 4))]])
    return rng.choice(
        [
            ["XADD", name, event, "f", str(rng.randint(0, 9))],
            ["XADD", name, f"{rng.randint(0, 30)}-*", "f", "v", "g", ""],
            ["XADD", name, rng.choice(["MAXLEN", "MINID"]), str(rng.randint(0, 12)), event, "f", "v"],
            [
                "XRANGE",
                name,
                rng.choice(["-", event, f"({event}"]),
                rng.choice(["+", other, f"({other}"]),
                *count_option,
            ],
            ["XREVRANGE", name, rng.choice(["+", other]), rng.choice(["-", event]), *count_option],
            ["XDEL", name, event, other],
            ["XTRIM", name, rng.choice(["MAXLEN", "MINID"]), str(rng.randint(0, 12))],
            ["XLEN", name],
            ["XREAD", *count_option, "STREAMS", "s", "t", event, other],
            ["XGROUP", "CREATE", name, group, rng.choice(["$", "0", event]), *rng.choice([[], ["MKSTREAM"]])],
            ["XGROUP", "SETID", name, group, rng.choice(["$", "0", event])],
            ["XGROUP", rng.choice(["CREATECONSUMER", "DELCONSUMER"]), name, group, consumer],
            ["XGROUP", "DESTROY", name, rng.choice(["h", "h", "g"])],
            [
                "XREADGROUP",
                "GROUP",
                group,
                consumer,
                *count_option,
                *rng.choice([[], [], ["NOACK"]]),
                "STREAMS",
                name,
                ">",
            ],
            ["XREADGROUP", "GROUP", group, consumer, *count_option, "STREAMS", name, event],
            ["XREADGROUP", "GROUP", group, consumer, *count_option, "STREAMS", "s", "t", ">", ">"],
            ["XACK", name, group, event, other],
            ["XPENDING", name, group],
            ["XPENDING", name, group, "-", "+", "9", *rng.choice([[], [consumer]])],
            [
                "XCLAIM",
                name,
                group,
                consumer,
                rng.choice(["0", "90000"]),
                event,
                *rng.choice([[], ["FORCE"], ["JUSTID"]]),
            ],
            ["XCLAIM", name, group, consumer, "0", event, other, "RETRYCOUNT", "3", "LASTID", event],
            ["XAUTOCLAIM", name, group, consumer, "0", event, *count_option, *rng.choice([[], ["JUSTID"]])],
            ["XINFO", "STREAM", name, *rng.choice([[], ["FULL"]])],
            ["XINFO", "GROUPS", name],
            ["XINFO", "CONSUMERS", name, group],
        ]
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
async def test_any_command_sequence_gets_the_replies_of_redis(redis: JsonConnection, seed: int) -> None:
    rng = random.Random(seed)
    sent: list[str] = []
    async with redis_server() as real:
        for _ in range(2_000):
            words = random_command(rng)
            sent.append(" ".join(words))
            expected, actual = [normalize(words, await conn.call(*words)) for conn in (real, redis)]
            assert actual == expected, sent[-30:]


@pytest.mark.parametrize(
    ("line", "needs"),
    [
        ("XADD s * maxlen 5", "write"),  # a field of that name
        ("XADD s NOMKSTREAM 7 minid 5", "write"),
        ("XADD s MAXLEN 5 * f v", "write delete"),
        ("XADD s nomkstream minid 5 * f v", "write delete"),
    ],
)
def test_only_trimming_needs_delete_permission(line: str, needs: str) -> None:
    (command,) = (each for each in COMMANDS if each.name == "XADD")
    assert command.needs_for is not None
    assert command.needs_for(line.encode().split()) == needs


TRANSACTION = """
XADD s * n 0 | XADD s * n 1 | XGROUP CREATE s g 0 | XREADGROUP GROUP g c COUNT 1 STREAMS s > | MULTI | SET k v
XACK s g $0 $1 | XADD s MAXLEN 2 * n 2 | XACK s g $0 | XACK s h $0 | XACK t g $0 | XADD s * n 3 | GET k | EXEC
XRANGE s - + | XPENDING s g | MULTI | XACK s g x | EXEC | MULTI | XADD s * n | EXEC
"""


async def test_transaction_behaves_as_in_redis_server(redis: JsonConnection) -> None:
    async def transaction_replies(conn: JsonConnection) -> list[Any]:
        """The server's replies, with ids replaced by their ordinal numbers."""
        ids: list[str] = []

        def without_ids(reply: Any) -> Any:
            if isinstance(reply, list):
                return [without_ids(each) for each in reply]
            if isinstance(reply, str) and re.fullmatch(r"\d+-\d+", reply):
                if reply not in ids:
                    ids.append(reply)
                return f"${ids.index(reply)}"
            return reply

        replies = []
        for command in TRANSACTION.replace("\n", " | ").strip(" |").split(" | "):
            words = [ids[int(word[1:])] if word.startswith("$") else word for word in command.split()]
            replies.append([command, without_ids(await conn.call(*words))])
        return replies

    async with redis_server() as theirs:
        assert await transaction_replies(redis) == await transaction_replies(theirs)
