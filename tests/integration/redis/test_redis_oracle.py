"""Random commands, alone and in transactions, get the same replies from this server as from redis-server."""

import asyncio
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.memory_store import MemoryStore

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")]

# Upper-case words stand for themselves, alternatives are separated by `|`, and `?` makes a part optional.
PLACEHOLDERS = {
    "k": "a b c d",
    "e": "x y z 1 -7 0.5 9223372036854775807",
    "i": "0 0 1 1 2 3 -1 -1 -2 -5 100 x",
    "n": "0 1 1 2 5 -1",
    "s": "0 1 1 2 -1.5 0.1 1e3 inf -inf nan x",
    "d": "1 0.5 -2.25 1e2 x",
    "b": "-inf +inf -inf +inf 0 1 (1 (0 2 (inf x",
    "l": "- + - + [x (x [z (y x",
    "t": "1000 2000 3000 0 -1",
    "side": "LEFT RIGHT LEFT RIGHT UP",
}
STRING_COMMANDS = """
SET k e ?NX|XX ?GET ?KEEPTTL; SET k e EX t; GET k; MGET k k; MSET k e k e; MSETNX k e k e; APPEND k e; INCR k; GETDEL k
STRLEN k; GETSET k e; SETNX k e; GETEX k ?PERSIST; GETEX k EX t; INCRBYFLOAT f d
"""
KEY_COMMANDS = """
DEL k ?k; DEL k; EXISTS k k; TYPE k; RENAME k k; RENAMENX k k; EXPIRE k t ?NX|XX; PERSIST k; TTL k; PUBLISH k e
"""
LIST_COMMANDS = """
LPUSH k e ?e ?e; RPUSH k e e ?e; LPUSHX k e; RPUSHX k e; LPOP k ?n; RPOP k ?n; LLEN k; LINDEX k i; LRANGE k i i
LRANGE k 0 -1; LREM k i e; LSET k n e; LINSERT k BEFORE|AFTER e e; LTRIM k i i; LMOVE k k side side; RPOPLPUSH k k
LPOS k e; LPOS k e RANK i COUNT n; LPOS k e COUNT 0 MAXLEN n RANK i; LMPOP 2 k k side; LMPOP n k side COUNT n
BLPOP k k 0.001; BRPOP k 0.001; BLMOVE k k side side 0.001; BRPOPLPUSH k k 0.001; BLMPOP 0.001 1 k side COUNT 2
"""
HASH_COMMANDS = """
HSET k e e e e; HSET k e e; HMSET k e e; HSETNX k e e; HDEL k e ?e; HINCRBY k e i; HINCRBY k e e
HINCRBYFLOAT k F d; HGET k e; HMGET k e e; HGETALL k; HKEYS k; HVALS k; HLEN k; HEXISTS k e; HSTRLEN k e; HSCAN k 0
"""
SET_COMMANDS = """
SADD k e ?e ?e; SREM k e ?e; SMOVE k k e; SMEMBERS k; SCARD k; SISMEMBER k e; SMISMEMBER k e e; SINTER k k; SUNION k k
SDIFF k k; SINTERCARD 2 k k LIMIT n; SINTERSTORE k k k; SUNIONSTORE k k k; SDIFFSTORE k k k; SPOP k 100; SRANDMEMBER k 9
"""
SORTED_SET_COMMANDS = """
ZADD k s e s e; ZADD k s e; ZADD k ?NX|XX ?GT|LT ?CH ?INCR s e; ZINCRBY k s e; ZREM k e ?e; ZCARD k; ZSCORE k e
ZMSCORE k e e; ZRANK k e; ZREVRANK k e; ZCOUNT k b b; ZRANGE k i i ?REV ?WITHSCORES; ZREVRANGE k i i ?WITHSCORES
ZRANGE k b b BYSCORE ?REV LIMIT n n; ZRANGEBYSCORE k b b ?WITHSCORES; ZREVRANGEBYSCORE k b b LIMIT n n ?WITHSCORES
ZREMRANGEBYRANK k i i; ZREMRANGEBYSCORE k b b; ZPOPMIN k ?n; ZPOPMAX k ?n; BZPOPMIN k k 0.001; BZPOPMAX k 0.001
ZMPOP 2 k k MIN|MAX COUNT n; BZMPOP 0.001 1 k MIN; ZADD LEX 0 e 0 e; ZRANGEBYLEX LEX l l; ZREVRANGEBYLEX LEX l l
ZLEXCOUNT LEX l l; ZREMRANGEBYLEX LEX l l
"""
UNORDERED_REPLIES = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "SPOP", "SRANDMEMBER", "KEYS"}


def random_command(rng, forms):
    words = []
    for part in rng.choice(forms):
        if not part.startswith("?") or rng.random() < 0.5:
            word = rng.choice(part.removeprefix("?").split("|"))
            words.append(rng.choice(PLACEHOLDERS.get(word, word).split()))
    return words


class TypedConnection:
    """A connection whose replies keep the RESP type of every element."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def send(self, *words):
        self.writer.write(
            "".join([f"*{len(words)}\r\n", *(f"${len(word.encode())}\r\n{word}\r\n" for word in words)]).encode()
        )
        return await asyncio.wait_for(self.reply(), 30)

    async def reply(self):
        line = (await self.reader.readline()).decode().rstrip()
        mark, rest = line[0], line[1:]
        if mark in "*~%" and rest != "-1":
            return [mark, *[await self.reply() for _ in range(int(rest) * (2 if mark == "%" else 1))]]
        if mark == "$" and rest != "-1":
            return "$" + (await self.reader.readexactly(int(rest) + 2)).decode()[:-2]
        return line


def normalize(words, reply):
    """The reply with its elements sorted, if Redis does not define their order."""
    if words[0] == "TTL" and reply[0] == ":":
        return round(int(reply[1:]) / 1_000) or reply
    return [reply[0], *sorted(reply[1:])] if words[0] in UNORDERED_REPLIES and isinstance(reply, list) else reply


@pytest.fixture
async def servers(tmp_path_factory):
    path = tmp_path_factory.mktemp("redis") / "socket"
    command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", "", "--hz", "500"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    server = RedisServer(MemoryStore(), Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
    await server.start()
    try:
        async with asyncio.timeout(30):
            while not path.exists():
                await asyncio.sleep(0.05)
        both = [TypedConnection(*await asyncio.open_unix_connection(path))]
        both.append(TypedConnection(*await asyncio.open_connection(*server.address)))
        yield both
        for connection in both:
            connection.writer.close()
    finally:
        process.kill()
        process.wait()
        await server.close()


@pytest.mark.parametrize(("protocol", "database"), [("2", "0"), ("3", "1")])
async def test_random_commands_get_the_replies_of_redis(servers, protocol, database):
    rng, differences = random.Random(protocol), []
    for connection in servers:
        await connection.send("HELLO", protocol)
        await connection.send("SELECT", database)
    for _ in range(150):
        groups = [
            KEY_COMMANDS,
            *rng.sample(
                [STRING_COMMANDS, LIST_COMMANDS, HASH_COMMANDS, SET_COMMANDS, SORTED_SET_COMMANDS],
                rng.choice((1, 1, 2)),
            ),
        ]
        forms = [form.split() for group in groups for form in group.replace("\n", ";").split(";") if form.strip()]
        rounds = [[random_command(rng, forms) for _ in range(rng.choice((1, 1, 1, 6)))] for _ in range(20)]
        for commands in [[["FLUSHDB"]], *rounds, [["KEYS", "*"]], [["DBSIZE"]]]:
            expected, actual = [await replies_of(connection, commands) for connection in servers]
            if expected != actual:
                differences.append(
                    next(each for each in zip(commands, expected, actual, strict=True) if each[1] != each[2])
                )
                break
    assert not differences, "\n".join(map(str, differences[:30]))


async def replies_of(connection, commands):
    if len(commands) == 1:
        replies = [await connection.send(*commands[0])]
    else:
        for words in (["MULTI"], *commands):
            await connection.send(*words)
        replies = (await connection.send("EXEC"))[1:]
    return [normalize(words, reply) for words, reply in zip(commands, replies, strict=True)]


SCRIPTS = (Path(__file__).parents[2] / "golden" / "redis_scripts.lua").read_text().splitlines()


@pytest.mark.parametrize("protocol", ["2", "3"])
async def test_scripts_get_the_replies_of_redis(servers, protocol):
    pytest.importorskip("lupa")
    differences = []
    for connection in servers:
        await connection.send("HELLO", protocol)
        await connection.send("SELECT", "1")
    for script in (line.replace("<newline>", "\n") for line in SCRIPTS if line and not line.startswith("--")):
        expected, actual = [await connection.send("EVAL", script, "1", "key", "argument") for connection in servers]
        if expected != actual:
            differences.append(f"{script}\n    Redis: {expected}\n    here:  {actual}")
    assert not differences, "\n".join(differences)
