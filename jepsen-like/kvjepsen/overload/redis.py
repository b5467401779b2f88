"""Heavy operations of the Redis protocol. They use a database of their own, which is flushed afterwards."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Any, Final

import hiredis

from kvjepsen.overload.http import large_values
from kvjepsen.overload.operation import (
    PREFIX,
    TIMEOUT_S,
    Operation,
    Run,
    Target,
    WrongReply,
    client_with_keys,
    expect_equal,
    run_concurrently,
    run_in_batches,
)
from kvstore import limits
from kvstore.errors import KvError, LocalError, TooLarge
from kvstore.redis.client import Command, RedisClient, parsed

_DATABASE: Final = b"9"
_READER_COUNT: Final = 4
_FILL_BATCH_ELEMENTS: Final = 2_000
_TRANSACTION_COMMANDS: Final = 100
_ARGUMENTS_MAX: Final = 10_000
"""The most elements in one command. This is about half the limit on arguments, since some elements take two."""
_POP_ELEMENTS_MAX: Final = 100_000
"""A pop of more elements would exceed the bound on its reply."""
_ELEMENTS_MAX: Final = 1_000_000
_EXPIRY_LEAD: Final = 4
"""Setting the deadlines takes at most this many times as long as writing the keys."""
_BACKLOG_ELEMENTS_PER_CLIENT: Final = 1_000


def connect(target: Target) -> closing[RedisClient]:
    """A client of the database that is reserved for these operations."""
    assert target.redis is not None
    return closing(target.access.redis(target.redis, (b"SELECT", _DATABASE)))


async def connect_many(target: Target, count: int, stack: ExitStack) -> list[RedisClient]:
    """Connect clients in batches, because a listener bounds its concurrent TLS handshakes. `stack` closes them."""
    clients = [stack.enter_context(connect(target)) for _ in range(count)]
    await run_in_batches(count, lambda number: pipeline(clients[number], [(b"PING",)]))
    return clients


@asynccontextmanager
async def empty_database(target: Target) -> AsyncIterator[RedisClient]:
    """Yield a client of the Redis database that is reserved for these operations."""
    with connect(target) as client:
        await client.one(b"FLUSHDB", timeout_s=TIMEOUT_S)
        try:
            yield client
        finally:
            await client.one(b"FLUSHDB", timeout_s=TIMEOUT_S)


async def pipeline(client: RedisClient, commands: Sequence[Command]) -> list[Any]:
    """The replies to `commands`. Raises the first error among them."""
    replies = await client.request(*commands, timeout_s=TIMEOUT_S)
    for reply in replies:
        if isinstance(reply, (KvError, LocalError)):
            raise reply
    return replies


# Operations that fill the database and send a list of commands. The commands are templates:
#
#     {all}, {half}   the size of the operation, and half of it
#     {part}          a tenth of the size, but at least 1 and at most _POP_ELEMENTS_MAX
#     {bound}         the member whose number is {part}
#     a word with #   is repeated with a number for each element, up to _ARGUMENTS_MAX; `,` in it separates arguments
#
# With the size 2, "HSET h m#,v" becomes "HSET h m0000000 v m0000001 v".


def _expand_template(template: str, size: int, numbers: range | None = None) -> Command:
    if numbers is None:
        numbers = range(min(size, _ARGUMENTS_MAX))
    part = max(1, min(size // 10, _POP_ELEMENTS_MAX))

    arguments: list[str] = []
    for word in template.format(all=size, half=size // 2, part=part, bound=f"m{part:07}").split():
        if "#" not in word:
            arguments.append(word)
            continue
        for number in numbers:
            arguments += word.replace("#", f"{number:07}").split(",")
    return tuple(argument.encode() for argument in arguments)


def _fill_pipelines(template: str, size: int) -> Iterator[list[Command]]:
    """Yield pipelines of commands that together write `size` elements.

    If `template` starts with "each", there is one command per element. Otherwise each command writes many.
    """
    for first in range(0, size, _FILL_BATCH_ELEMENTS):
        numbers = range(first, min(first + _FILL_BATCH_ELEMENTS, size))
        if template.startswith("each "):
            per_element = template.removeprefix("each ")
            yield [_expand_template(per_element, size, range(number, number + 1)) for number in numbers]
        else:
            yield [_expand_template(template, size, numbers)]


async def _fill_in_transactions(client: RedisClient, template: str, size: int) -> None:
    """Write `size` elements. The commands are grouped in transactions, so that they share commits."""
    for commands in _fill_pipelines(template, size):
        for first in range(0, len(commands), _TRANSACTION_COMMANDS):
            batch = commands[first : first + _TRANSACTION_COMMANDS]
            await pipeline(client, [(b"MULTI",), *batch, (b"EXEC",)])


def _collection_operation(
    name: str, *, typical_size: int, size_max: int, fill: Sequence[str], reads: Sequence[str], writes: Sequence[str]
) -> Operation:
    """Build a heavy operation from three lists of command templates.

    `fill` writes the data. Several clients then send each of `reads` at once, and one client sends `writes`. Above the
    typical size, the server may refuse a command as too large.
    """

    async def send(client: RedisClient, template: str, size: int) -> None:
        try:
            await client.one(*_expand_template(template, size), timeout_s=TIMEOUT_S)
        except KvError as error:
            is_allowed_refusal = size > typical_size and isinstance(error, TooLarge)
            if not is_allowed_refusal:
                raise WrongReply(f"{template}: {error}") from error

    @asynccontextmanager
    async def load(target: Target, size: int) -> AsyncIterator[Run]:
        async with empty_database(target) as writer:
            for template in fill:
                await _fill_in_transactions(writer, template, size)

            async def run() -> None:
                with ExitStack() as stack:
                    readers = [stack.enter_context(connect(target)) for _ in range(_READER_COUNT)]
                    for template in reads:
                        await run_concurrently(send(reader, template, size) for reader in readers)
                for template in writes:
                    await send(writer, template, size)

            yield run

    command_names = [template.removeprefix("each ").split()[0] for template in (*fill, *reads, *writes)]
    distinct_names = tuple(dict.fromkeys(command_names))
    return Operation(name, "redis", distinct_names, typical_size, size_max, load)


def _split_commands(text: str) -> list[str]:
    return [command.strip() for command in text.split(";")]


_HASH_OPERATION: Final = _collection_operation(
    "redis-hash",
    typical_size=200_000,
    size_max=_ELEMENTS_MAX,
    fill=["HSET h m#,v"],
    reads=_split_commands(
        "HGETALL h; HKEYS h; HVALS h; HMGET h m#; HRANDFIELD h {part} WITHVALUES; HSCAN h 0 MATCH *7 COUNT 10000"
    ),
    writes=_split_commands("RENAME h renamed; RENAMENX renamed h; HDEL h m#; HMSET h m#,w; DEL h"),
)
_LIST_OPERATION: Final = _collection_operation(
    "redis-list",
    typical_size=100_000,
    size_max=900_000,
    fill=["RPUSH l m#"],
    reads=_split_commands("LRANGE l 0 -1; LPOS l absent COUNT 0; LINDEX l {part}"),
    writes=_split_commands(
        """LPUSH l m#; LPUSHX l m#; RPUSHX l m#; LSET l {part} x; LINSERT l BEFORE absent x; LREM l 0 x; LPOP l {part};
        RPOP l {part}; LMPOP 1 l LEFT COUNT {part}; BLMPOP 1 1 l LEFT COUNT {part}; LTRIM l {part} -1; UNLINK l"""
    ),
)
_SET_OPERATION: Final = _collection_operation(
    "redis-set",
    typical_size=100_000,
    size_max=_ELEMENTS_MAX,
    fill=["SADD s m#", "SADD t m#"],
    reads=_split_commands(
        """SMEMBERS s; SMISMEMBER s m#; SRANDMEMBER s {part}; SSCAN s 0 MATCH *7 COUNT 10000; SINTER s t; SUNION s t;
        SDIFF s t; SINTERCARD 2 s t"""
    ),
    writes=_split_commands("SREM s m#; SPOP s {part}"),
)
_SET_STORE_OPERATION: Final = _collection_operation(
    "redis-set-store",
    typical_size=10_000,
    size_max=_POP_ELEMENTS_MAX,
    fill=["SADD s m#", "SADD t m#"],
    reads=[],
    writes=_split_commands(
        "SINTERSTORE u s t; SUNIONSTORE u s t; SDIFFSTORE u s absent; ZINTERSTORE u 2 s t; ZUNIONSTORE u 2 s t"
    ),
)
_SORTED_SET_OPERATION: Final = _collection_operation(
    "redis-sorted-set",
    typical_size=100_000,
    size_max=_ELEMENTS_MAX,
    fill=["ZADD z 0,m#"],
    reads=_split_commands(
        """ZRANGE z 0 -1 WITHSCORES; ZREVRANGE z 0 -1; ZRANGEBYSCORE z -inf +inf; ZREVRANGEBYSCORE z +inf -inf;
        ZRANGEBYLEX z - +; ZREVRANGEBYLEX z + -; ZCOUNT z -inf +inf; ZLEXCOUNT z - +; ZMSCORE z m#;
        ZRANDMEMBER z {part} WITHSCORES; ZSCAN z 0 MATCH *7 COUNT 10000"""
    ),
    writes=_split_commands(
        """ZREMRANGEBYLEX z - ({bound}; ZADD z 1,m#; ZREM z m#; ZADD z 1,m#; ZREMRANGEBYSCORE z 1 1; ZPOPMIN z {part};
        ZPOPMAX z {part}; ZMPOP 1 z MIN COUNT {part}; BZMPOP 1 1 z MIN COUNT {part}; ZREMRANGEBYRANK z 1 {part}"""
    ),
)
# The most expensive single command: to remove more than half, the rest is copied instead.
_LARGE_REMOVAL: Final = _collection_operation(
    "redis-large-removal",
    typical_size=100_000,
    size_max=_ELEMENTS_MAX,
    fill=["ZADD z 0,m#"],
    reads=[],
    writes=["ZREMRANGEBYRANK z 1 {half}"],
)._replace(wait_s_max=10.0)
_STRING_OPERATION: Final = _collection_operation(
    "redis-strings",
    typical_size=10_000,
    size_max=limits.REDIS_KEYS_MAX,
    fill=["MSET k#,v"],
    reads=_split_commands("MGET k#; EXISTS k#; TOUCH k#; KEYS *7*; SCAN 0 MATCH *7* COUNT 10000; DBSIZE"),
    writes=_split_commands("WATCH k#; UNWATCH; DEL k#; MSETNX k#,v; MSET k#,w; FLUSHDB"),
)
_BITMAP_OPERATION: Final = _collection_operation(
    "redis-bitmap",
    typical_size=1_000_000,
    size_max=8 * limits.VALUE_BYTES_MAX - 1,
    fill=[],
    reads=[],
    writes=[
        *_split_commands("SETBIT b {all} 1; BITCOUNT b; BITPOS b 1; BITOP NOT c b; GETRANGE b 0 -1; SUBSTR b 0 -1"),
        "BITOP XOR d" + " b c" * 8,
        "BITFIELD b" + " INCRBY u16 {half} 1" * (_ARGUMENTS_MAX // 2),
        "BITFIELD_RO b" + " GET u16 {half}" * (_ARGUMENTS_MAX // 2),
    ],
)
_STREAM_OPERATION: Final = _collection_operation(
    "redis-stream",
    typical_size=10_000,
    size_max=100_000,
    fill=["each XADD x 1-1# text v"],
    reads=_split_commands("XRANGE x - +; XREVRANGE x + -; XREAD COUNT 10000 STREAMS x 0; XINFO STREAM x FULL COUNT 0"),
    writes=_split_commands(
        """XGROUP CREATE x g 0; XREADGROUP GROUP g c COUNT 10000 STREAMS x >; XPENDING x g - + 10000;
        XAUTOCLAIM x g d 0 0 COUNT 10000; XCLAIM x g c 0 1-1#; XACK x g 1-1#; XGROUP DESTROY x g; XDEL x 1-1#;
        XTRIM x MAXLEN 0"""
    ),
)


@asynccontextmanager
async def _scan_pages(target: Target, fields: int) -> AsyncIterator[Run]:
    """Thirty clients ask for a small page of a large hash."""
    async with empty_database(target) as writer:
        for commands in _fill_pipelines("HSET h m#,v", fields):
            await pipeline(writer, commands)

        async def scan() -> None:
            with connect(target) as client:
                await pipeline(client, [(b"HSCAN", b"h", b"0", b"COUNT", b"10")])

        async def run() -> None:
            await run_concurrently(scan() for _ in range(30))

        yield run


@asynccontextmanager
async def _prepare_transaction(target: Target, count: int) -> AsyncIterator[Run]:
    """Send a transaction with many commands, and a script that runs a quarter as many."""
    async with empty_database(target) as client:

        async def run() -> None:
            writes = [(b"SET", b"k%d" % number, b"v") for number in range(count)]
            *_, exec_replies = await pipeline(client, [(b"MULTI",), *writes, (b"EXEC",)])
            expect_equal("replies to EXEC", len(exec_replies), count)

            script = b"for n = 1, tonumber(ARGV[1]) do redis.call('HSET', KEYS[1], n, n) end return 1"
            (digest,) = await pipeline(client, [(b"SCRIPT", b"LOAD", script)])
            for call in ((b"EVAL", script), (b"EVALSHA", digest)):
                await pipeline(client, [(*call, b"1", b"h", b"%d" % (count // 4))])

        yield run


@asynccontextmanager
async def _script_replies(target: Target, count: int) -> AsyncIterator[Run]:
    """A script reads a long list, and returns it."""
    async with empty_database(target) as client:
        for commands in _fill_pipelines("RPUSH l m#", count):
            await pipeline(client, commands)

        async def run() -> None:
            (reply,) = await pipeline(client, [(b"EVAL", b"return redis.call('LRANGE', KEYS[1], 0, -1)", b"1", b"l")])
            expect_equal("elements", len(reply), count)

        yield run


@asynccontextmanager
async def _blocked_workers(target: Target, workers: int) -> AsyncIterator[Run]:
    """Many clients wait in a blocking pop, and one command pushes a job for each of them."""
    async with empty_database(target) as producer:
        with ExitStack() as stack:
            clients = await connect_many(target, workers, stack)

            async def push() -> None:
                all_blocked = b"blocked_clients:%d\r" % workers
                while all_blocked not in await producer.one(b"INFO", timeout_s=TIMEOUT_S):
                    await asyncio.sleep(0.1)
                await pipeline(producer, [_expand_template("RPUSH jobs m#", workers)])

            async def run() -> None:
                pops = [pipeline(client, [(b"BLPOP", b"jobs", b"0")]) for client in clients]
                pipelines, _ = await asyncio.gather(run_concurrently(pops), push())
                replies = [reply for (reply,) in pipelines]
                expect_equal("distinct jobs", len({job for _queue, job in replies}), workers)

            yield run


@asynccontextmanager
async def _concurrent_writes(target: Target, clients: int) -> AsyncIterator[Run]:
    """Many clients each write 2,000 fields of a hash at the same time."""
    async with empty_database(target):

        async def write(number: int) -> None:
            with connect(target) as client:
                await pipeline(client, [_expand_template(f"HSET h{number} m#,v", _FILL_BATCH_ELEMENTS)])

        async def run() -> None:
            await run_concurrently(map(write, range(clients)))

        yield run


@asynccontextmanager
async def _write_backlog(target: Target, clients: int) -> AsyncIterator[Run]:
    """Many clients each send one short command that searches a long list. Some may be refused, but not all."""
    async with empty_database(target) as writer:
        for commands in _fill_pipelines("RPUSH l m#", _BACKLOG_ELEMENTS_PER_CLIENT * clients):
            await pipeline(writer, commands)
        with ExitStack() as stack:
            searchers = await connect_many(target, clients, stack)

            async def is_applied(client: RedisClient) -> bool:
                try:
                    await pipeline(client, [(b"LREM", b"l", b"1", b"mxxxxxxx")])  # no element matches
                except KvError as error:
                    if "OVERLOADED" not in error.detail:
                        raise
                    return False
                return True

            async def run() -> None:
                applied = await run_concurrently(map(is_applied, searchers))
                expect_equal("any LREM was applied", any(applied), True)

            yield run


@asynccontextmanager
async def _large_values(target: Target, clients: int) -> AsyncIterator[Run]:
    """Many clients each read a value of 1 MB four times, in a pipeline."""
    async with empty_database(target) as writer:
        await pipeline(writer, [(b"SET", b"large", bytes(1_000_000))])

        async def read(client: RedisClient) -> None:
            values = await pipeline(client, [(b"GET", b"large")] * 4)
            expect_equal("bytes", sum(map(len, values)), 4_000_000)

        async def run() -> None:
            with ExitStack() as stack:
                readers = await connect_many(target, clients, stack)
                await run_concurrently(map(read, readers))

        yield run


@asynccontextmanager
async def _prepare_expiry(target: Target, count: int) -> AsyncIterator[Run]:
    """Many keys get the same deadline, and expire together."""
    async with empty_database(target) as client:
        began_s = time.time()
        for commands in _fill_pipelines("each SET k# v", count):
            await pipeline(client, commands)
        filling_s = time.time() - began_s

        async def run() -> None:
            deadline_ms = int(1_000 * (time.time() + _EXPIRY_LEAD * filling_s))
            for commands in _fill_pipelines(f"each PEXPIREAT k# {deadline_ms}", count):
                await pipeline(client, [(b"MULTI",), *commands, (b"EXEC",)])
            while await client.one(b"DBSIZE", timeout_s=TIMEOUT_S):
                await asyncio.sleep(0.1)

        yield run


class Subscriber:
    """A connection that receives Pub/Sub messages, which RedisClient does not support."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._parser = hiredis.Reader()

    @classmethod
    async def open(cls, target: Target, stack: ExitStack) -> Subscriber:
        """Connect and authenticate. `stack` closes the connection."""
        assert target.redis is not None
        access = target.access
        context = None if access.tls is None else access.tls.context()
        reader, writer = await asyncio.open_connection(*parsed(target.redis), ssl=context)
        stack.callback(writer.close)

        subscriber = cls(reader, writer)
        if access.token is not None:
            await subscriber.send((b"AUTH", access.token.encode()), replies=1)
        return subscriber

    async def send(self, command: Command, replies: int) -> None:
        """Send a command, and read the given number of replies."""
        self._writer.write(hiredis.pack_command(command))  # type: ignore[arg-type]
        await self.read(replies)

    async def skip(self, size: int) -> None:
        """Read `size` bytes without parsing them."""
        while size:
            data = await self._reader.read(size)
            expect_equal("the subscriber is connected", bool(data), True)
            size -= len(data)

    async def read(self, replies: int) -> None:
        """Read the given number of replies or messages. Raises WrongReply for an error."""
        while replies:
            reply = self._parser.gets()
            if reply is False:  # the parser needs more data
                data = await self._reader.read(1 << 20)
                expect_equal("the subscriber is connected", bool(data), True)
                self._parser.feed(data)
            elif isinstance(reply, hiredis.ReplyError):
                raise WrongReply(f"a subscriber got {reply}")
            else:
                replies -= 1


@asynccontextmanager
async def _prepare_publish(target: Target, count: int) -> AsyncIterator[Run]:
    """Publish one message of 100 kB to many subscribers."""
    with connect(target) as publisher, ExitStack() as stack:
        subscribers = await run_in_batches(count, lambda _: Subscriber.open(target, stack))
        await run_in_batches(count, lambda number: subscribers[number].send((b"SUBSCRIBE", b"overload"), replies=1))

        async def run() -> None:
            await pipeline(publisher, [(b"PUBLISH", b"overload", bytes(100_000))])
            await run_concurrently(subscriber.read(1) for subscriber in subscribers)

        yield run


@asynccontextmanager
async def _prepare_subscriptions(target: Target, count: int) -> AsyncIterator[Run]:
    """One client subscribes to many channels, and gets a keyspace notification for each key of one large write."""
    async with client_with_keys(target):

        async def run() -> None:
            assert target.redis is not None
            with ExitStack() as stack:
                writer = stack.enter_context(closing(target.access.redis(target.redis)))
                subscriber = await Subscriber.open(target, stack)
                await subscriber.send(_expand_template("SUBSCRIBE c#", count), replies=count)
                await pipeline(writer, [(b"PUBSUB", b"CHANNELS", b"*7*")])
                await subscriber.send((b"UNSUBSCRIBE",), replies=count)

                await subscriber.send((b"PSUBSCRIBE", f"__keyspace@0__:{PREFIX}*".encode()), replies=1)
                await pipeline(writer, [_expand_template(f"MSET {PREFIX}#,v", count)])
                await subscriber.read(count)
                await subscriber.send((b"PUNSUBSCRIBE",), replies=1)

        yield run


_SUBSCRIPTION_COMMANDS: Final = ("SUBSCRIBE", "UNSUBSCRIBE", "PSUBSCRIBE", "PUNSUBSCRIBE", "PUBSUB")


@asynccontextmanager
async def _removal_behind_values(target: Target, size: int) -> AsyncIterator[Run]:
    """A large removal, while values of 1 MB keep the leader's buffers for its peers full."""
    async with _LARGE_REMOVAL.load(target, size) as remove, large_values(target, count=60) as write:

        async def remove_later() -> None:
            await asyncio.sleep(1.0)
            await remove()

        async def run() -> None:
            await asyncio.gather(write(), remove_later())

        yield run


# The two numbers of each operation are its typical and its largest size.
# No operation has more than 3,000 clients, because one address may have 3,072 connections.
OPERATIONS: Final = (
    _HASH_OPERATION,
    Operation("redis-scan-pages", "redis", ("HSCAN",), 200_000, _ELEMENTS_MAX, _scan_pages),
    _LIST_OPERATION,
    _SET_OPERATION,
    _SET_STORE_OPERATION,
    _SORTED_SET_OPERATION,
    _LARGE_REMOVAL,
    _LARGE_REMOVAL._replace(name="redis-removal-slow-link", size=400_000, load=_removal_behind_values, link_mbit=100),
    _STRING_OPERATION,
    _BITMAP_OPERATION,
    _STREAM_OPERATION,
    Operation("redis-transaction", "redis", ("MULTI", "EXEC", "EVAL", "EVALSHA"), 1_000, 10_000, _prepare_transaction),
    Operation("redis-script-replies", "redis", ("EVAL",), 10_000, 100_000, _script_replies),
    Operation("redis-blocked-workers", "redis", ("BLPOP",), 1_500, 3_000, _blocked_workers),
    Operation("redis-concurrent-writes", "redis", ("HSET",), 10, 100, _concurrent_writes),
    Operation("redis-write-backlog", "redis", ("LREM",), 500, 1_000, _write_backlog),
    Operation("redis-large-values", "redis", ("GET",), 30, 300, _large_values),
    Operation("redis-expiry", "redis", ("PEXPIREAT",), 20_000, 200_000, _prepare_expiry),
    Operation("redis-publish", "redis", ("PUBLISH",), 300, 3_000, _prepare_publish),
    Operation("redis-subscriptions", "redis", _SUBSCRIPTION_COMMANDS, 1_500, 10_000, _prepare_subscriptions),
)
