"""A write with an unknown outcome closes its connection only if a repetition leaves the same data."""

import asyncio

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, NoQuorum, Overloaded
from kvstore.model import commands
from kvstore.redis.command import Repetition
from kvstore.redis.commands import COMMANDS, find
from kvstore.redis.transactions.executor import Executor
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.steady import eventually

CONTENT = (
    "RPUSH q a a b; SADD s a b; SADD t b c; ZADD z 0 a 0 b 1 c; HSET h f 1; SET k 1;"
    "XADD x 1 f a; XADD x 2 f a; XGROUP CREATE x g 0"
)
# Calls of every command that writes, chosen so that a repetition shows what it can do.
WRITES = [
    "SET k 2",
    "SET new 1 NX",
    "SET k 2 GET",
    "SETNX new 1",
    "SETEX k 99 2",
    "PSETEX k 99000 2",
    "GETSET k 2",
    "GETDEL k",
    "GETEX k EX 99",
    "MSET k 2",
    "MSETNX new 1",
    "APPEND k 1",
    "SETRANGE k 1 2",
    "INCR k",
    "INCRBY k 2",
    "INCRBYFLOAT k 2",
    "DECR k",
    "DECRBY k 2",
    "SETBIT k 1 1",
    "BITOP NOT k k",
    "BITFIELD k INCRBY u8 0 1",
    "DEL h",
    "UNLINK h",
    "RENAME h new",
    "RENAMENX h new",
    "EXPIRE h 99 NX",
    "PEXPIRE h 0",
    "EXPIREAT h 1",
    "PEXPIREAT h 1",
    "PERSIST h",
    "FLUSHDB",
    "FLUSHALL",
    "LPUSH q c",
    "RPUSH q c",
    "LPUSHX q c",
    "RPUSHX q c",
    "LPOP q",
    "RPOP q 2",
    "LMPOP 1 q LEFT",
    "LMOVE q new LEFT LEFT",
    "RPOPLPUSH q new",
    "BLPOP q 0",
    "BRPOP q 0",
    "BLMPOP 0 1 q LEFT",
    "BLMOVE q new LEFT LEFT 0",
    "BRPOPLPUSH q q 0",
    "LREM q 1 a",
    "LSET q 0 c",
    "LINSERT q BEFORE b c",
    "LTRIM q 1 -1",
    "HSET h g 1",
    "HMSET h g 1",
    "HSETNX h g 1",
    "HDEL h f",
    "HINCRBY h f 1",
    "HINCRBYFLOAT h f 1",
    "SADD s c",
    "SREM s a",
    "SPOP s",
    "SMOVE s t a",
    "SINTERSTORE s s t",
    "SUNIONSTORE s s t",
    "SDIFFSTORE s t s",
    "ZADD z 1 d",
    "ZADD z ch incr 1 a",
    "ZINCRBY z 1 a",
    "ZREM z a",
    "ZREMRANGEBYRANK z 0 0",
    "ZREMRANGEBYSCORE z 0 0",
    "ZREMRANGEBYLEX z - [a",
    "ZINTERSTORE z 2 z t",
    "ZUNIONSTORE z 2 z t",
    "ZPOPMIN z",
    "ZPOPMAX z",
    "ZMPOP 1 z MIN",
    "BZPOPMIN z 0",
    "BZPOPMAX z 0",
    "BZMPOP 0 1 z MIN",
    "EVAL return(redis.call([[RPUSH]],[[q]],1)) 0",
    "PUBLISH news a",
    "XADD x * f a",
    "XDEL x 1",
    "XTRIM x MAXLEN 1",
    "XGROUP SETID x g 1",
    "XREADGROUP GROUP g c COUNT 1 STREAMS x >",
    "XACK x g 1",
    "XCLAIM x g c 0 1",
    "XAUTOCLAIM x g c 0 0",
]
READS = {
    "none": "EXISTS {}",
    "string": "STRLEN {0}; BITCOUNT {0}; GETRANGE {0} 0 -1",
    "list": "LRANGE {} 0 -1",
    "hash": "HGETALL {}",
    "set": "SMISMEMBER {} a b c d",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XRANGE {0} - +; XPENDING {0} g",
}


@pytest.fixture
async def server():
    async with TextRedisFixture() as server:
        yield server


def script(*commands):
    """An inline EVAL that calls `commands` and returns their replies."""
    calls = (",".join(f"[[{word}]]" for word in command.split()) for command in commands)
    return "EVAL return{" + ",".join(f"redis.call({call})" for call in calls) + "} 0"


async def remedy(redis, monkeypatch, pipelines):
    """What the client sees if it sends `pipelines`, separated by "|", while every atomic batch times out."""
    if "EVAL" in pipelines:
        pytest.importorskip("lupa")
    await redis.pipeline(CONTENT)
    waits = []

    async def time_out(_executor, _guards, _steps, _level, _auth_revision, keeps_waiting):
        waits.append(keeps_waiting())
        raise DeadlineExceeded("why")

    monkeypatch.setattr(Executor, "write_steps", time_out)
    *earlier, last = pipelines.split(" | ")
    for pipeline in earlier:
        await redis.pipeline(pipeline)

    lines = [*last.split("; "), "QUIT"]
    redis.writer.write("".join(f"{line}\r\n" for line in lines).encode())
    replies = await redis.read_until_closed()

    if len(replies) < len(lines):
        ending = "close"
    else:
        ending = "error" if replies[-2] == "-UNKNOWNOUTCOME why" else "reply"
    return f"wait, {ending}" if any(waits[-1:]) else ending


async def data_of(server, redis):
    keys = ("q", "s", "t", "z", "h", "k", "x", "new")
    reads = "; ".join([READS[await redis(f"TYPE {key}")].format(key) for key in keys])
    return await redis.pipeline(reads), list(server.store.machine.collections.published)


def test_every_write_has_a_sample():
    assert {line.split()[0] for line in WRITES} == {each.name for each in COMMANDS if each.writes} - {"EVALSHA"}


@pytest.mark.parametrize("form", ["{}", "MULTI; HMSET h other 1; {}; EXEC"], ids=["alone", "transaction"])
@pytest.mark.parametrize("write", WRITES)
async def test_connection_closes_only_if_a_repetition_leaves_the_same_data(server, redis, monkeypatch, write, form):
    pipeline = form.format(write)
    with monkeypatch.context() as outage:
        outcome = await remedy(redis, outage, pipeline)
    words = write.encode().split()
    repetition = find(words[0]).repetition_of(words)
    if not outcome.endswith("close"):
        return
    assert repetition is Repetition.SAME or (repetition is Repetition.OTHER_REPLY and outcome == "wait, close")

    # The write is applied, but its reply goes to a connection that has ended.
    redis = await server.connect()
    with monkeypatch.context() as lost_reply:
        lost_reply.setattr(
            "kvstore.redis.connections.handouts.Deliveries.on_reply_written", lambda self, **_: self.on_failure()
        )
        first_reply = await redis.pipeline(pipeline)
        await eventually(lambda: not server.handouts)
        once = await data_of(server, redis)

        second_reply = await redis.pipeline(pipeline)
        await eventually(lambda: not server.handouts)

    assert await data_of(server, redis) == once
    assert second_reply == first_reply or repetition is Repetition.OTHER_REPLY


@pytest.mark.parametrize(
    "pipelines",
    [
        "SPOP s",
        "LTRIM q 1 -1",
        "ZREMRANGEBYRANK z 0 0",
        "RPUSH log a; LTRIM q 1 -1",
        "HGETALL h; HDEL h f",
        "ZRANGE z 0 -1; PING; RPUSH log a; ZREMRANGEBYSCORE z 0 1",
        "MULTI; LPOP q; RPUSH log a; EXEC",
        "MULTI | BZPOPMIN z 0 | EXEC",
        "MULTI; LRANGE q 0 0; LTRIM q 1 -1; EXEC",
        "MULTI | SMEMBERS s | DEL s | EXEC",
        "MULTI; LRANGE q 0 -1; EXPIRE q 0; EXEC",
        "WATCH q | LRANGE q 0 -1 | MULTI; PEXPIRE q -1; SREM s a; EXEC",
        script("LRANGE q 0 -1", "EXPIRE q 0"),
        "MULTI; HGET h f; HSET h f 0; EXEC",
        "MULTI; GETDEL k; SREM s a; EXEC",
        "MULTI; SET k 0 get; SADD s b; EXEC",
        "MULTI; XREADGROUP GROUP g c NOACK STREAMS x >; SADD s b; EXEC",
        "WATCH z | ZRANGE z 0 0 | MULTI; ZREM z a; EXEC",
        "EVAL return(redis.call([[LPOP]],[[q]])) 0",
        "EVAL return{redis.call([[HVALS]],[[h]]),redis.call([[DEL]],[[h]])} 0",
        "LLEN q | INCR n",
        "LTRIM q 0 -2",
        "MULTI; LRANGE q 1 -1; RPUSH q b; LTRIM q 0 0; EXEC",
        "WATCH k | GET k | MULTI; DEL k; SREM s a; EXEC",
        "WATCH z | ZRANGE z 0 0 | MULTI; ZREM z a; ZADD z 0 b; EXEC",
        script("LPOP q", "RPUSH log popped"),
        script("LPOP q", "SREM s a"),
        script("LRANGE q 0 0", "LTRIM q 1 -1"),
        script("LRANGE q 0 0", "LTRIM q 1 -1", "RPUSH log taken"),
        script("SET k 0 GET", "SADD s b"),
        script("ZRANGEBYSCORE z 0 1", "ZREM z a"),
        script(*["HGET h absent"] * 100, "HGET h f", "DEL h"),
        f"{script('HGETALL h')}; HDEL h f",
    ],
)
async def test_write_that_takes_data_for_good_gets_the_error(redis, monkeypatch, pipelines):
    assert await remedy(redis, monkeypatch, pipelines) == "error"


@pytest.mark.parametrize(
    "pipelines",
    [
        "HINCRBY h f 100",
        "RPUSH q b",
        "SADD s new",
        "HSETNX h new 1",
        "LMOVE q working LEFT RIGHT",
        "HMSET h f 2; RPUSH q b",
        "PUBLISH news a; INCR n",
        "MULTI; RPUSH q b; EXPIRE q 60; EXEC",
        "MULTI; SADD s b; INCR n; EXEC",
        "MULTI; ZADD z INCR 1 a; EXEC",
        "WATCH h | UNWATCH | MULTI; RPUSH q b; EXEC",
        "WATCH h | RPUSH q b",
        script("INCR n"),
    ],
)
async def test_write_that_a_repetition_would_change_gets_the_error(redis, monkeypatch, pipelines):
    assert await remedy(redis, monkeypatch, pipelines) == "error"


@pytest.mark.parametrize(
    "pipelines",
    [
        "BRPOP q 0",
        "ZPOPMIN z",
        "HMSET h f 2; LSET q 0 b",
        "MULTI; LLEN q; HMSET h f 2; EXEC",
        "HGETALL h | HMSET h f 2",
        "SPOP s | RPUSH q b | LPOP q",
        "MULTI; LPOP q; RPUSH q b; DISCARD; LPOP q",
    ],
)
async def test_write_that_is_safe_to_repeat_closes_the_connection(redis, monkeypatch, pipelines):
    assert await remedy(redis, monkeypatch, pipelines) == "close"


@pytest.mark.parametrize(
    "pipelines",
    [
        "HSET h new 1",  # the heartbeat of an RQ worker
        "MULTI; SADD s new; EXPIRE s 60; EXEC",
        "MULTI; ZREM z a; HDEL h f; EXEC",  # Celery acknowledges a job
        "MULTI; LLEN q; DEL q; EXEC",
        "MULTI; LRANGE q 0 -1; EXPIRE q 60; EXEC",
        "WATCH s | SMEMBERS s | MULTI; ZREM z a; EXEC",
        "WATCH h | HGET h absent | MULTI; ZREM z a; HDEL h absent; EXEC",  # Celery finds a job gone
        "WATCH s | SMEMBERS s | MULTI; ZADD z 1 a; DEL s; EXEC",  # RQ releases dependent jobs
        "WATCH h | HGET h f | UNWATCH | WATCH z | MULTI; ZREM z a; EXEC",
        "WATCH job | EXISTS job | MULTI; PSETEX job 9000 a; ZADD z 1 job; EXEC",  # arq enqueues
    ],
)
async def test_write_of_a_worker_waits_before_it_closes_if_its_reply_would_change(redis, monkeypatch, pipelines):
    assert await remedy(redis, monkeypatch, pipelines) == "wait, close"


@pytest.mark.parametrize(
    "pipelines",
    [
        "BLMOVE q working LEFT RIGHT 0",
        "PUBLISH news a",
        "MULTI; SET k get; PUBLISH done k; EXEC",  # Celery stores a result
        "MULTI; LREM q 1 a; HSET h f started; EXEC",  # RQ starts a job
        "MULTI; LTRIM q 0 99; LTRIM q -100 -1; EXEC",
        "MULTI; ZADD z 1 b; ZREMRANGEBYRANK z 0 -101; EXEC",  # RQ's cron history
        "WATCH h | HGET h f | MULTI; ZREM z a; HDEL h f; LPUSH q b; EXEC",  # Celery requeues a job
        "WATCH s | MULTI; HINCRBY h f 1; EXEC",  # RQ finishes a job
        script("RPUSH q 1"),
        script("ZPOPMIN z", "HMGET h f", "RPUSH q a", "HSET h f queued"),  # RQ's rate limit
        script("RPOPLPUSH q working", "HGET h f", "HSET h f active"),
        script("GET claim", "SADD s b", "SET claim mine"),  # Celery's chord
        script("ZADD z 1 worker", "LPOP empty"),  # dramatiq polls
        script("LPOP q", "SADD working a"),
        script("ZRANGE z 0 -1", "HSET h g b"),
        script("LPOP q", "RPUSH working a", "HGET h f", "HDEL h f"),
        script("HGET h f", "HSET h f 0"),
        script("HGET h f", "HINCRBY h n 1", "EXPIRE h 60"),
        script("KEYS s", "DEL s", "SADD other a"),
        f"HGETALL h; {script('HDEL h f')}",
        script("GET k", "DEL k", "LREM q 1 a", "HGET h f", "DEL h", "XADD x 2 f a"),  # BullMQ completes a job
        script("GET k", "SET k a", "SREM s a"),  # or extends its lock
    ],
)
async def test_write_of_a_worker_waits_for_its_outcome(redis, monkeypatch, pipelines):
    assert await remedy(redis, monkeypatch, pipelines) == "wait, error"


# The wait.


class Outage:
    """The next atomic batch is applied, but times out. All later writes are refused until `refusal` is None."""

    def __init__(self, server, monkeypatch):
        self.refusal = NoQuorum("no majority")
        self.attempts = 0
        self._write = server.store.write
        monkeypatch.setattr(server.store, "write", self._attempt)
        # Every attempt is overdue, however fast the machine is.
        monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.01)
        monkeypatch.setattr(limits, "ATOMIC_BATCH_RETRY_S", 0.01)
        monkeypatch.setattr("kvstore.redis.deadline.Deadline.has_passed", False)

    async def _attempt(self, op, *, level, timeout_s):
        assert commands.is_repeatable(op)
        self.attempts += 1
        if self.attempts > 1 and self.refusal:
            raise self.refusal
        written = await self._write(op, level=level, timeout_s=60)
        if self.attempts == 1:
            raise DeadlineExceeded("why")
        return written


@pytest.fixture
async def outage(server, redis, monkeypatch):
    await redis(CONTENT.partition(";")[0])  # this opens the node's session
    return Outage(server, monkeypatch)


async def begin_waiting(redis, outage):
    await redis.pipeline("WATCH other; MULTI; RPUSH q c")
    redis.write("EXEC")
    await eventually(lambda: outage.attempts > 3)


@pytest.mark.parametrize("refusal", [NoQuorum("no majority"), Overloaded("busy")], ids=repr)
async def test_write_that_outlasts_an_outage_is_applied_once_and_gets_its_reply(redis, outage, refusal):
    outage.refusal = refusal
    await begin_waiting(redis, outage)

    outage.refusal = None

    assert [await redis.read(), await redis("LLEN q")] == [[4], 4]


async def test_wait_has_a_limit(redis, outage, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_OUTAGE_WAIT_S_MAX", 0.1)
    assert (await redis.pipeline("WATCH other; MULTI; RPUSH q c; EXEC"))[-1] == "-UNKNOWNOUTCOME why"


async def test_node_that_stops_does_not_wait_for_an_outcome(server, redis, outage):
    await begin_waiting(redis, outage)

    replies, _ = await asyncio.gather(redis.read_until_closed(), server.server.close())

    assert replies == ["-UNKNOWNOUTCOME why"]


async def test_write_that_was_never_sent_does_not_wait(redis, outage):
    outage.attempts = 1
    assert (await redis.pipeline("WATCH other; MULTI; RPUSH q c; EXEC"))[-1] == "-LOADING NOQUORUM no majority"


async def test_overloaded_node_refuses_a_first_attempt_at_once(redis, outage, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 3_600.0)
    outage.attempts = 1
    outage.refusal = Overloaded("busy")
    assert await redis("RPUSH q c") == "-LOADING OVERLOADED busy"


async def test_next_pipeline_has_a_wait_of_its_own(redis, outage, monkeypatch):
    with monkeypatch.context() as impatient:
        impatient.setattr(limits, "REDIS_OUTAGE_WAIT_S_MAX", 0.0)
        assert await redis("PUBLISH news a") == "-UNKNOWNOUTCOME why"

    outage.attempts = 0
    await begin_waiting(redis, outage)


async def test_write_whose_client_has_half_closed_still_learns_its_outcome(redis, outage):
    await begin_waiting(redis, outage)
    redis.writer.write_eof()
    attempts = outage.attempts
    await eventually(lambda: outage.attempts > attempts + 5)

    outage.refusal = None

    assert await redis.read() == [4]
