"""Random commands, alone and in transactions, get the same replies from this server as from redis-server.

So do those of the model against which the simulator checks replies.
"""

import asyncio
import random
import re
import shutil
from hashlib import sha1
from pathlib import Path

import pytest
from hiredis import Reader, pack_command

from kvjepsen.checking.redis import model, scripts
from kvjepsen.checking.redis.commands import BY_TYPE, CommandSource, parse_forms, random_command
from kvjepsen.checking.redis.history import Exchange, check
from kvjepsen.checking.verdict import Verdict
from kvstore.redis import RedisServer
from kvstore.redis.commands import COMMANDS
from kvstore.telemetry.metrics import Metrics
from tests.support.long_cases import long_except
from tests.support.programs.redis_server import real_redis
from tests.support.servers.memory_store import MemoryStore
from tests.support.servers.redis_server import TextRedisConnection

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")

# `kvjepsen.checking.redis.commands` explains the notation.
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
    "ms": "1000000 3000000 0 -1",
    "side": "LEFT RIGHT LEFT RIGHT UP",
    "bit": "0 0 1 1 1 2",
    "at": "0 0 1 3 7 8 13 30 64 100 #0 #1 #3 -1",
    "to": "0 0 1 2 7 9 20 100 -1 -1 -2 -9 -100 -200 x",
    "type": "u1 i1 u4 i5 u8 u8 i8 u16 i32 u63 i64 u64",
    "by": "0 1 -1 7 127 -128 255 255 -70000 4611686018427387904 -4611686018427387904 9223372036854775807 x",
}
STRING_COMMANDS = """
SET k e ?NX|XX ?GET ?KEEPTTL; SET k e EX t; GET k; MGET k k; MSET k e k e; MSETNX k e k e; APPEND k e; INCR k; GETDEL k
STRLEN k; GETSET k e; SETNX k e; GETEX k ?PERSIST; GETEX k EX t; INCRBYFLOAT f d
SETEX k t e; PSETEX k ms e; SET k e PX ms; GETEX k PX ms; DECR k; INCRBY k i; DECRBY k i
"""
BIT_COMMANDS = """
SETBIT k at bit; GETBIT k at; BITCOUNT k ?to; BITCOUNT k to to ?BIT|BYTE|e; BITPOS k bit ?to ?to; GET k; SET k e
BITPOS k bit to to BIT|BYTE|e; BITOP AND|OR|XOR|NOT|e k k ?k ?k; BITOP NOT k k; GETRANGE|SUBSTR k to to; SETRANGE k i e|
BITFIELD k SET|INCRBY type at by GET type at; BITFIELD k OVERFLOW WRAP|SAT|FAIL|e SET|INCRBY type at by
BITFIELD k OVERFLOW SAT|FAIL SET type at by INCRBY type at by; BITFIELD|BITFIELD_RO k GET|SET type at ?by; BITFIELD k
"""
KEY_COMMANDS = """
DEL k ?k; DEL k; EXISTS k k; TYPE k; RENAME k k; RENAMENX k k; EXPIRE k t ?NX|XX; PERSIST k; TTL k; PUBLISH k e
PEXPIRE k ms ?NX|XX; UNLINK k k; EXPIREAT|PEXPIREAT k 1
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
ZLEXCOUNT LEX l l; ZREMRANGEBYLEX LEX l l; ZINTERSTORE k 2 k k; ZUNIONSTORE k 2 k k
"""
UNORDERED_REPLIES = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "SPOP", "SRANDMEMBER", "KEYS"}


class TypedConnection:
    """A connection whose replies keep the RESP type of every element."""

    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def send(self, *words):
        self.writer.write(pack_command(words))
        return await asyncio.wait_for(self.reply(), 30)

    async def pipeline(self, commands):
        """The normalized replies."""
        self.writer.write(b"".join(pack_command(tuple(words)) for words in commands))
        async with asyncio.timeout(30):
            return [normalize(words, await self.reply()) for words in commands]

    async def reply(self):
        line = (await self.reader.readline()).decode().rstrip()
        mark = line[0]
        rest = line[1:]
        if mark in "*~%" and rest != "-1":
            return [mark, *[await self.reply() for _ in range(int(rest) * (2 if mark == "%" else 1))]]
        if mark in "$=" and rest != "-1":
            return mark + (await self.reader.readexactly(int(rest) + 2)).decode("latin-1")[:-2]
        return line


def normalize(words, reply):
    """The reply with its elements sorted, if Redis does not define their order."""
    if words[0] == "TTL" and reply[0] == ":":
        # The two servers have different clocks, so only thousands of seconds are compared.
        return round(int(reply[1:]) / 1_000) or reply
    return [reply[0], *sorted(reply[1:])] if words[0] in UNORDERED_REPLIES and isinstance(reply, list) else reply


@pytest.fixture
async def connect_to_redis():
    """Opens a connection of the given class to a new redis-server."""
    connections = []
    with real_redis("--hz", "500") as path:

        async def connect(connection_class):
            connections.append(connection_class(*await asyncio.open_unix_connection(path)))
            return connections[-1]

        yield connect
        for connection in connections:
            connection.writer.close()


@pytest.fixture
async def servers(connect_to_redis):
    server = RedisServer(MemoryStore(), Metrics(), listen=("127.0.0.1", 0), drain_s=0.0, flush_all=True)
    await server.start()
    try:
        ours = TypedConnection(*await asyncio.open_connection(*server.address))
        yield [await connect_to_redis(TypedConnection), ours]
        ours.writer.close()
    finally:
        await server.close()


@pytest.mark.long
@pytest.mark.parametrize(("protocol", "database"), [("2", "0"), ("3", "1")])
async def test_random_commands_get_the_replies_of_redis(servers, protocol, database):
    rng = random.Random(protocol)
    differences = []
    values = {name: words.split() for name, words in PLACEHOLDERS.items()}
    for connection in servers:
        await connection.send("HELLO", protocol)
        await connection.send("SELECT", database)

    for _ in range(150):
        groups = [
            KEY_COMMANDS,
            *rng.sample(
                [STRING_COMMANDS, BIT_COMMANDS, LIST_COMMANDS, HASH_COMMANDS, SET_COMMANDS, SORTED_SET_COMMANDS],
                rng.choice((1, 1, 2)),
            ),
        ]
        forms = parse_forms("".join(groups))
        rounds = [[random_command(rng, forms, values) for _ in range(rng.choice((1, 1, 1, 6)))] for _ in range(20)]

        for commands in [[["FLUSHDB"]], *rounds, [["KEYS", "*"]], [["DBSIZE"]]]:
            expected, actual = [await replies_of(connection, commands) for connection in servers]
            if expected != actual:
                differences.append(
                    next(each for each in zip(commands, expected, actual, strict=True) if each[1] != each[2])
                )
                break

    assert not differences, "\n".join(map(str, differences[:30]))


# For each type: its commands, those that fill the keys, and the one that reads a whole key.
# The further forms depend on those contents: random members are drawn from a key that has only one.
TYPES = {
    "string": (
        STRING_COMMANDS + "MSETNX c e LEX e; SETRANGE k n e; GETRANGE k i i",
        "MSET a 1 b xy f 1.5; RPUSH d x",
        "GET {}",
    ),
    "key": (
        KEY_COMMANDS + "PEXPIRE k ms GT|LT; EXPIRE k t NX GT|XX",
        "RPUSH a x y; RPUSH b z; SET d x",
        "LRANGE {} 0 -1",
    ),
    "list": (LIST_COMMANDS, "RPUSH a x y 1 x z x; RPUSH b z -7 y; SET d x", "LRANGE {} 0 -1"),
    "hash": (
        HASH_COMMANDS + "HRANDFIELD b|c|d ?i; HRANDFIELD b|c i WITHVALUES|e",
        "HSET a x 1 y z F 2; HSET b z -7; SET d x",
        "HGETALL {}",
    ),
    "set": (SET_COMMANDS, "SADD a x y z 1; SADD b y z -7; SET d x", "SMEMBERS {}"),
    "sorted set": (
        SORTED_SET_COMMANDS + "ZRANDMEMBER f|c|d ?i; ZRANDMEMBER f|c i WITHSCORES|e; ZSCAN f|c|d 0",
        "ZADD a 0 x 1 y 1 z 2 1; ZADD f 1 x; ZADD b 2 x -1 y; ZADD LEX 0 x 0 y 0 z; SET d x",
        "ZRANGE {} 0 -1 WITHSCORES",
    ),
}


@pytest.mark.parametrize("draws", [8, pytest.param(300, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", TYPES)
async def test_every_command_leaves_the_contents_that_redis_has(servers, kind, draws):
    """A reply does not show what was written. Keys a and b are filled, c is absent, and d has another type."""
    forms, fill, read = TYPES[kind]
    values = {name: words.split() for name, words in (PLACEHOLDERS | {"k": "a a a b b b c d"}).items()}
    keys = ("a", "b", "c", "d", "f", "LEX")
    setup = [("DEL", *keys), *parse_forms(fill), ("EXPIRE", "a", "2000")]

    for form in parse_forms(forms):
        rng = random.Random(" ".join(form))
        for command in sorted({random_command(rng, [form], values) for _ in range(draws)}):
            reads = [each.format(key).split() for key in keys if key in command for each in (read, "TTL {}")]
            expected, actual = [await connection.pipeline([*setup, command, *reads]) for connection in servers]
            assert actual == expected, command


@pytest.mark.parametrize("count", [600, pytest.param(20_000, marks=pytest.mark.long)])
async def test_bit_commands_get_the_replies_of_redis(servers, count):
    rng = random.Random(count)
    forms = parse_forms(BIT_COMMANDS + "DEL k; SET k |e; LPUSH d e")
    values = {name: words.split() for name, words in PLACEHOLDERS.items()}

    for _ in range(count):
        words = random_command(rng, forms, values)
        expected, actual = [await connection.send(*words) for connection in servers]
        assert actual == expected, words


@pytest.mark.parametrize("store", ["ZINTERSTORE", "ZUNIONSTORE"])
async def test_intersections_and_unions_get_the_replies_of_redis(servers, store):
    rng = random.Random(0)
    values = {name: words.split() for name, words in PLACEHOLDERS.items()}
    forms = parse_forms(
        f"ZADD k s x s y; ZADD k s x; SADD k x z; DEL k; SET d e; {store} k i k k; {store} k 1 k WEIGHTS ?s;"
        f"{store} k 2 k k WEIGHTS s s; {store} k 2 k k WEIGHTS s s AGGREGATE SUM|MIN|MAX|e;" + "ZADD k 1 x 2 y;" * 4
    )

    for _ in range(500):
        words = random_command(rng, forms, values)
        for command in (words, ("ZRANGE", words[1], "0", "-1", "WITHSCORES")):
            expected, actual = [await connection.send(*command) for connection in servers]
            assert actual == expected, words


# Each line is a transaction. Together with the forms above, they have every command that can be queued.
TRANSACTIONS = """
XADD s 1 f v; XADD s 2 f v; XGROUP CREATE s g 0; XGROUP CREATE s g 0; XGROUP CREATE t g $ MKSTREAM; XINFO GROUPS t
XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s t > >; XPENDING s g; XREADGROUP GROUP g c STREAMS s t 0 0
XPENDING s g; XINFO GROUPS s; XREAD BLOCK 0 STREAMS s t 1 0; XREAD BLOCK 0 STREAMS s $; XLEN s; XREVRANGE s + -
XCLAIM s g d 0 1; XPENDING s g; XAUTOCLAIM s g e 0 0; XPENDING s g IDLE 900000 - + 9; XACK s g 1; XPENDING s g
XREADGROUP GROUP g c STREAMS s none > >; XREADGROUP GROUP g c STREAMS s >; XREADGROUP GROUP g c STREAMS s >
RENAME s u; XPENDING u g; RENAME u s; XGROUP CREATECONSUMER s g f; XGROUP DELCONSUMER s g c; XGROUP SETID s g 0
XGROUP DESTROY s g; XGROUP SETID none g 0; XDEL s 1; XRANGE s - +; XTRIM s MAXLEN 0; XINFO STREAM none
XPENDING s g; XCLAIM s g c 0 1; XAUTOCLAIM s g c 0 0; XINFO CONSUMERS s g; XGROUP SETID s g 0
XREADGROUP GROUP g c STREAMS s >; PING; RPUSH l a
XREADGROUP GROUP g c STREAMS l >; XCLAIM l g c 0 1; XAUTOCLAIM l g c 0 0; XACK l g 1; DEL l; XCLAIM l g c 0 1
DBSIZE; SET a 1; DEL t; DBSIZE; SCAN 0 MATCH a; FLUSHDB; DBSIZE; FLUSHDB; SET b 1; KEYS *; XPENDING b g
SELECT 2; SET b 2; KEYS *; SELECT 99; EVAL return(redis.call('GET','b')) 0; DBSIZE; SELECT 1; GET b; SELECT 2
GET b; FLUSHALL; SELECT 1; DBSIZE
SCRIPT LOAD return(7); EVALSHA {digest} 0; SCRIPT EXISTS {digest} 0; SCRIPT FLUSH
CLIENT SETNAME me; CLIENT GETNAME; CONFIG GET databases; COMMAND GETKEYS GET a; PUBSUB NUMSUB c; ECHO e; UNWATCH
SETEX a 1000 1; PSETEX a 1000000 1; INCRBY a 2; DECR a; DECRBY a 2; TOUCH a; UNLINK a; PTTL a; PEXPIRE a 1
EXPIREAT a 1; PEXPIREAT a 1; HSET h f v; HRANDFIELD h; SADD m x; SSCAN m 0; ZADD z 1 x; ZSCAN z 0; ZRANDMEMBER z
""".format(digest=sha1(b"return(7)").hexdigest())
# Their replies describe the server, or a single redis-server lacks them.
INCOMPARABLE = "TIME; INFO; ROLE; WAIT 9 0; READONLY; READWRITE; KV.RECEIPT; SENTINEL MYID"


@pytest.mark.parametrize("protocol", long_except(["2", "3"], ["3"]))
async def test_every_command_gets_the_reply_of_redis_in_a_transaction(servers, protocol):
    pytest.importorskip("lupa")
    rng = random.Random(protocol)
    values = {name: words.split() for name, words in PLACEHOLDERS.items()}
    transactions = [[each.split() for each in line.split(";")] for line in TRANSACTIONS.strip().splitlines()]
    for text in (
        STRING_COMMANDS,
        KEY_COMMANDS,
        BIT_COMMANDS,
        LIST_COMMANDS,
        HASH_COMMANDS,
        SET_COMMANDS,
        SORTED_SET_COMMANDS,
    ):
        forms = [[name, *form[1:]] for form in parse_forms(text) for name in form[0].split("|")]
        transactions.append([["FLUSHDB"], *(random_command(rng, [form], values) for form in forms)])

    for connection in servers:
        await connection.send("HELLO", protocol)
        await connection.send("SELECT", "1")
    for commands in transactions:
        expected, actual = [await replies_of(connection, commands) for connection in servers]
        for words, of_redis, ours in zip(commands, expected, actual, strict=True):
            assert ours == of_redis, words

    others = parse_forms(INCOMPARABLE)
    assert [reply for reply in await replies_of(servers[1], others) if reply[0] == "-"] == []
    tried = {words[0] for commands in (*transactions, others) for words in commands}
    assert {each.name for each in COMMANDS if each.in_transactions} - tried == {"EXEC", "DISCARD", "QUIT", "RESET"}


async def test_missing_groups_get_the_errors_of_redis_in_another_database(servers):
    for words in parse_forms(
        "SELECT 1; XADD s 1 f v; XPENDING s g; XCLAIM s g c 0 1; XAUTOCLAIM s g c 0 0; XINFO CONSUMERS s g;"
        "XGROUP SETID s g 0; XGROUP DELCONSUMER s g c; XREADGROUP GROUP g c STREAMS s >"
    ):
        expected, actual = [await connection.send(*words) for connection in servers]
        assert actual == expected


async def replies_of(connection, commands):
    if len(commands) == 1:
        replies = [await connection.send(*commands[0])]
    else:
        for words in (["MULTI"], *commands):
            await connection.send(*words)
        replies = (await connection.send("EXEC"))[1:]
    return [normalize(words, reply) for words, reply in zip(commands, replies, strict=True)]


SCRIPTS = (Path(__file__).parents[2] / "golden" / "redis_scripts.lua").read_text().splitlines()


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["2", "3"])
async def test_scripts_get_the_replies_of_redis(servers, protocol):
    pytest.importorskip("lupa")
    differences = []
    for connection in servers:
        await connection.send("HELLO", protocol)
        await connection.send("SELECT", "1")

    for script in (line.replace("<newline>", "\n") for line in SCRIPTS if line and not line.startswith("--")):
        expected, actual = [await connection.send("EVAL", script, "1", "key", "argument") for connection in servers]
        if isinstance(actual, str):  # unlike Redis, this server names the command that it refuses
            actual = re.sub(r"(from script): '\w*'", r"\1", actual)
        if expected != actual:
            differences.append(f"{script}\n    Redis: {expected}\n    here:  {actual}")

    assert not differences, "\n".join(differences)


@pytest.mark.long
async def test_acknowledgements_in_scripts_get_the_replies_of_redis(servers):
    pytest.importorskip("lupa")
    rng = random.Random(0)
    values = {"id": ["1", "2", "3-0", "4"]}
    setup = "FLUSHDB; XADD s 1 f v; XADD s 2 f v; XADD s 3 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >"
    forms = parse_forms(
        "XACK s g id ?id;" * 5
        + "XACK s|t g|h id; XDEL s 1|2; XTRIM s MAXLEN 1; XADD t 4 f v; XLEN s; DEL s; SET s|t v; EXPIRE s 0|1000"
    )

    def script():
        calls = (",".join(map(repr, random_command(rng, forms, values))) for _ in range(rng.randint(1, 4)))
        return "EVAL", "return{" + ",".join(f"redis.pcall({call})" for call in calls) + "}", "0"

    for _ in range(200):
        queued = [random_command(rng, forms, values) for _ in range(rng.choice((0, 0, 2)))]
        rounds = [[*queued, script()], [script()], [("XPENDING", "s", "g")]]
        for commands in [*([words] for words in parse_forms(setup)), *rounds]:
            expected, actual = [await replies_of(connection, commands) for connection in servers]
            assert actual == expected, str(rounds)


class ModelConnection(TextRedisConnection):
    """A connection that takes and returns the values of the model."""

    def __init__(self, reader, writer):
        super().__init__(reader, writer)
        self._parser = Reader(encoding="utf-8", replyError=lambda text: model.Error(text.split()[0]))

    async def pipeline(self, commands):
        for command in commands:
            self.write(*scripts.with_lua(command))
        return [await self.read() for _ in commands]


def source_of(rng):
    return CommandSource(rng, "a:", rng.sample(list(BY_TYPE), rng.choice((1, 1, 2))), list(scripts.SCRIPTS))


async def test_the_model_gives_the_replies_of_redis(connect_to_redis):
    redis = await connect_to_redis(ModelConnection)
    rng = random.Random(1)
    succeeded = set()
    invalidations = parse_forms(f"EVAL {'|'.join(scripts.INVALIDATIONS)} 0 p")

    for _ in range(150):
        await redis("FLUSHDB")
        db = model.Database()
        source = source_of(rng)
        commands = [source.draw(invalidations if rng.random() < 0.02 else ()) for _ in range(50)]
        commands += [(name, key) for key in source.keys for name in ("TYPE", "TTL")]

        for at, (command, reply) in enumerate(zip(commands, await redis.pipeline(commands), strict=True)):
            assert scripts.execute(db, command) == model.normalize(command, reply), commands[: at + 1]
            if reply and not isinstance(reply, model.Error):
                succeeded.add(command[1] if command[0] == "EVAL" else command[0])

    assert succeeded == model.COMMAND_NAMES | scripts.SCRIPTS.keys()


async def test_the_checker_accepts_the_transactions_of_redis(connect_to_redis):
    first, second = [await connect_to_redis(ModelConnection) for _ in range(2)]
    rng = random.Random(2)
    aborted = []

    for _ in range(40):
        await first("FLUSHDB")
        source = source_of(rng)
        history = []
        for _ in range(8):
            transaction = [("MULTI",), *(source.draw() for _ in range(rng.randint(0, 3))), ("EXEC",)]
            watch = [("WATCH", *rng.sample(source.keys, 2))]
            for redis, commands in ((first, watch), (second, [source.draw()]), (first, transaction)):
                for command, reply in zip(commands, await redis.pipeline(commands), strict=True):
                    history.append(Exchange(id(redis), command, reply, 2 * len(history), 2 * len(history) + 1))
            aborted.append(history[-1].reply is None)

        result = check(history)
        assert result.verdict is Verdict.VALID, result.findings
    assert 40 < sum(aborted) < 280
