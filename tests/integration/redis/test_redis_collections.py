"""Collections, databases, channels and common scripts over a real socket, with an in-memory store.

test_redis_oracle.py compares the replies with those of Redis.
"""

import asyncio

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, NoQuorum, Overloaded
from kvstore.model import commands, steps
from kvstore.model.features import LEVEL
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.steady import eventually


@pytest.fixture
async def server(request):
    async with TextRedisFixture(getattr(request, "param", LEVEL)) as server:
        yield server


@pytest.mark.parametrize(
    ("command", "source", "destination"),
    [
        ("RPOPLPUSH from to", "a", "bxy"),
        ("BRPOPLPUSH from to 0", "a", "bxy"),
        ("LMOVE from to RIGHT LEFT", "a", "bxy"),
        ("LMOVE from to RIGHT RIGHT", "a", "xyb"),
        ("LMOVE from to LEFT LEFT", "b", "axy"),
        ("BLMOVE from to LEFT RIGHT 0", "b", "xya"),
    ],
)
async def test_moves_use_the_right_end_of_each_list(redis, command, source, destination):
    for each in ("RPUSH from a b", "RPUSH to x y", command):
        await redis(each)
    assert [await redis("LRANGE from 0 -1"), await redis("LRANGE to 0 -1")] == [list(source), list(destination)]


# Blocking pops.


async def test_blocked_clients_are_served_in_order_and_cost_no_log_entry(server, redis):
    index_before = server.store.machine.applied_index
    first = await server.blocked("BLPOP other q 0")
    second = await server.blocked("BLMOVE q done LEFT LEFT 0")
    assert await redis("BRPOP q 0.001") is None
    assert server.store.machine.applied_index == index_before

    await redis("RPUSH q a")
    assert await first.read() == ["q", "a"]

    await redis("RPUSH q b c")
    assert await second.read() == "b"
    assert [await redis("LRANGE q 0 -1"), await redis("LRANGE done 0 -1")] == [["c"], ["b"]]


async def test_a_client_that_disconnects_while_blocked_takes_nothing(server, redis):
    worker = await server.blocked("BZPOPMIN q 0")

    worker.writer.write_eof()
    with pytest.raises(EOFError):
        await worker.read()
    await eventually(lambda: not server.server._services.waiters.blocked)

    await redis("ZADD q 1 a")
    assert await redis("ZCARD q") == 1


@pytest.mark.parametrize("failure", [NoQuorum("cut off"), DeadlineExceeded("slow"), Overloaded("busy")], ids=repr)
async def test_a_received_pop_becomes_final_after_a_short_outage(server, redis, monkeypatch, failure):
    writer = server.server._services.executor.atomic_batches
    write = writer.write
    failures = [failure]

    async def refuse_first_release(guards, batch, **options):
        if failures and isinstance(batch[0], steps.Release):
            raise failures.pop()
        return await write(guards, batch, **options)

    monkeypatch.setattr(writer, "write", refuse_first_release)
    assert await redis.pipeline("RPUSH q a; LPOP q") == [1, "a"]

    await eventually(lambda: not failures and not server.handouts)
    assert await redis("EXISTS q") == 0


# Transactions.


@pytest.mark.parametrize("change", ["HSET h f w", "EXPIRE h 100", "DEL h", "RENAME h other", "XADD s * f v", "DEL s"])
async def test_watch_detects_changes_to_every_type(server, redis, change):
    await redis("HSET h f v")
    await redis("XADD s * f v")
    await redis("WATCH h s")

    await (await server.connect())(change)
    assert await redis.transaction("RPUSH q a") is None

    await redis("WATCH h s")
    assert await redis.transaction("RPUSH q a") == [1]


async def test_transaction_is_recomputed_if_its_reads_change(server, redis):
    await redis("RPUSH q a")

    def interfere(op):
        del server.store.apply_submitted
        server.store.apply(
            commands.atomic_batch((), [steps.Push((b"q",), left=0, elements=(b"b",), only_if_present=0)])
        )
        return server.store.apply(op)

    server.store.apply_submitted = interfere
    assert await redis.transaction("RPUSH q c", "LRANGE q 0 -1") == [3, ["a", "b", "c"]]


async def test_stream_commands_work_in_a_transaction(redis):
    await redis("XGROUP CREATE s g $ MKSTREAM")
    assert await redis.transaction("XADD s 1-1 f v", "XADD s 1-1 f v", "EXPIRE s 100", "TYPE s") == [
        "1-1",
        "-ERR The ID specified in XADD is equal or smaller than the target stream top item",
        1,
        "stream",
    ]

    await redis("XREADGROUP GROUP g first STREAMS s >")
    claimed, missing = await redis.transaction("XAUTOCLAIM s g second 0 0-0", "XAUTOCLAIM s other second 0 0-0")
    assert (claimed, missing.split()[0]) == (["0-0", [["1-1", ["f", "v"]]], []], "-NOGROUP")
    assert await redis.transaction("XLEN s", "XACK s g 1-1", "XDEL s 1-1") == [1, 1, 1]


async def test_a_command_takes_as_many_keys_as_it_has_arguments(server, redis):
    keys = [f"k{number}" for number in range(1_500)]
    revision = server.store.revision
    assert await redis.transaction(*(f"SET {key} v EX 60" for key in keys[:300])) == ["OK"] * 300
    assert await redis(f"MSET {' v '.join(keys)} v") == "OK"
    assert await redis(f"DEL {' '.join(keys)}") == len(keys)
    assert (server.store.revision, len(server.store.machine.leases)) == (revision + 3, 0)


# Names.


async def test_streams_are_keys_like_any_other(server, redis):
    await redis("XADD s 1-1 f v")
    assert [await redis(each) for each in ("EXISTS s", "TYPE s", "KEYS *", "DBSIZE")] == [1, "stream", ["s"], 1]
    assert (await redis("GET s")).startswith("-WRONGTYPE")
    assert [await redis(each) for each in ("EXPIRE s 100", "RENAME s t", "TTL t", "XLEN t")] == [1, "OK", 100, 1]

    server.store.now_ms += 100_001
    machine = server.store.machine
    as_leader = commands.expire(machine.applied_term, list(machine.leases))  # below deadlines, the key has a lease
    server.store.apply(as_leader if machine.leases else commands.expire_keys(1))
    assert await redis("EXISTS t") == 0

    assert [await redis(each) for each in ("XADD s 1-1 f v", "DEL s", "XLEN s")] == ["1-1", 1, 0]
    assert [await redis(each) for each in ("XADD s 1-1 f v", "SET s v")] == ["1-1", "OK"]
    assert (await redis("XADD s * f v")).startswith("-WRONGTYPE")


async def test_renamed_key_keeps_its_ttl_when_the_old_name_is_reused(server, redis):
    for command in ("SET a v EX 100", "RENAME a b", "SET a w EX 5", "PING", "GET a", "GET a"):
        await redis(command)
    assert await redis("TTL b") == 100


async def test_set_command_replaces_a_collection_that_this_node_had_not_seen(server, redis):
    def interfere(op):
        del server.store.apply_submitted
        server.store.apply(
            commands.atomic_batch((), [steps.Push((b"k",), left=0, elements=(b"a",), only_if_present=0)])
        )
        return server.store.apply(op)

    server.store.apply_submitted = interfere
    assert [await redis("SET k v"), await redis("GET k")] == ["OK", "v"]


async def test_long_ttls_are_kept_and_the_limit_is_named(redis):
    assert [await redis("SET k v EX 315360000"), await redis("TTL k")] == ["OK", 315_360_000]
    assert "36,600 days at most" in await redis("SET k v EX 31536000000")
    assert [await redis(each) for each in ("EXPIREAT k 1", "SET k v EXAT 1", "EXISTS k")] == [1, "OK", 0]


async def test_xgroup_setid_moves_a_group_to_the_start_of_its_stream(redis):
    for command in ("XADD s 1-1 f v", "XGROUP CREATE s g $", "XGROUP SETID s g -"):
        await redis(command)
    assert await redis("XREADGROUP GROUP g c STREAMS s >") == [["s", [["1-1", ["f", "v"]]]]]


async def test_scan_returns_names_of_all_types_in_order(redis):
    for command in ("SET a v", "RPUSH b v", "SADD c v", "XADD d * f v", "SET e v", "SET f v", "HSET g f v"):
        await redis(command)

    cursor, names = await redis("SCAN 0 COUNT 2")
    while cursor != "0":
        cursor, page = await redis(f"SCAN {cursor} COUNT 2")
        names += page
    assert names == list("abcdefg")
    assert await redis("SCAN 0 TYPE set") == ["0", ["c"]]


async def test_a_large_set_is_scanned_in_several_calls(redis):
    members = [str(number) for number in range(2_000)]
    await redis(f"SADD s {' '.join(members)}")

    cursor, seen = await redis("SSCAN s 0")
    assert cursor != "0"
    while cursor != "0":
        cursor, page = await redis(f"SSCAN s {cursor}")
        seen += page
    assert sorted(seen) == sorted(members)


async def test_databases_are_separate_and_flushed_in_steps(server, redis, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_FLUSHED_KEYS_MAX", 2)
    other = await server.connect()
    await other("SELECT 1")
    for connection in (redis, other):
        for command in ("SET a v", "RPUSH b v", "XADD c * f v", "SET z v", "HSET y f v"):
            await connection(command)

    assert [await other("BLPOP b 0"), await other("KEYS *"), await redis("DBSIZE")] == [["b", "v"], list("acyz"), 5]
    assert [await redis("FLUSHDB"), await redis("KEYS *"), await other("DBSIZE")] == ["OK", [], 4]
    assert [await redis("FLUSHALL"), await other("DBSIZE")] == ["OK", 0]


# Channels.


async def test_published_message_reaches_subscribers_after_its_transaction_commits(server, redis):
    subscriber = await server.connect()
    assert [await subscriber("SUBSCRIBE news"), await subscriber("PSUBSCRIBE n*")] == [
        ["subscribe", "news", 1],
        ["psubscribe", "n*", 2],
    ]

    assert await redis.transaction("SETEX k 60 v", "PUBLISH news hello") == ["OK", 2]
    assert await subscriber.read() == ["message", "news", "hello"]
    assert await subscriber.read() == ["pmessage", "n*", "news", "hello"]

    await subscriber("UNSUBSCRIBE")
    assert await redis("PUBSUB NUMSUB news") == ["news", 0]


async def test_subscribers_are_disconnected_when_a_snapshot_skips_messages(server, redis):
    await redis("SUBSCRIBE news")
    server.store.install(server.store.machine)
    with pytest.raises(EOFError):
        await redis.read()


# Failures.


async def test_push_with_unknown_outcome_is_retried_and_applied_once(server, redis):
    await redis("RPUSH q a")

    def lose_result(op):
        del server.store.apply_submitted
        server.store.apply(op)
        raise DeadlineExceeded("the leader is gone")

    server.store.apply_submitted = lose_result
    assert [await redis("RPUSH q b"), await redis("LLEN q")] == [2, 2]


# Scripts that need no interpreter.

UNLOCK_SCRIPTS = [
    'if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) else return 0 end',
    "\n\tif redis.call('GET', KEYS[1]) == ARGV[1] then -- ours\n\treturn redis.call('DEL', KEYS[1]);\nend return 0",
    'if (ARGV[1] == redis.pcall("get", KEYS[1])) then redis.call("unlink", KEYS[1]) return 1 else return 0 end',
    'local v = redis.call("GET", KEYS[1]) if not v or v ~= ARGV[1] then return 0 end return redis.call("DEL", KEYS[1])',
]


@pytest.mark.parametrize("script", UNLOCK_SCRIPTS, ids=["usual", "with a comment", "pcall and unlink", "early return"])
async def test_equivalent_unlock_scripts_release_a_lock(redis, script):
    await redis("SET lock mine")
    assert await redis("EVAL", script, 1, "lock", "other") == 0
    assert await redis("EVALSHA", await redis("SCRIPT", "LOAD", script), 1, "lock", "mine") == 1
    assert await redis("EXISTS lock") == 0


async def test_equivalent_extend_scripts_extend_a_lock(redis):
    script = """local value = redis.call("GET", KEYS[1])
        if value == ARGV[1] then return redis.call("PEXPIRE", KEYS[1], tonumber(ARGV[2]))
        elseif value == false then return -1 else return 0 end"""
    assert await redis("EVAL", script, 1, "lock", "mine", 9_000) == -1

    await redis("SET lock mine")
    assert [await redis("EVAL", script, 1, "lock", token, 9_000) for token in ("other", "mine")] == [0, 1]
    assert await redis("TTL lock") == 9


async def test_django_redis_counter_scripts_lose_no_increment(server, redis):
    increment = "return redis.call('INCRBY', KEYS[1], ARGV[1])"
    existing = (
        f"local exists = redis.call('EXISTS', KEYS[1])\nif (exists == 1) then\n{increment}\nelse return false end"
    )
    assert [await redis("EVAL", script, 1, "hits", 1) for script in (existing, increment)] == [None, 1]

    clients = [await server.connect() for _ in range(4)]
    await asyncio.gather(*(client("EVAL", existing, 1, "hits", 2) for client in clients))
    assert await redis("GET hits") == "9"


async def test_lpos_indices_count_against_the_reply_limit(redis, monkeypatch):
    monkeypatch.setattr("kvstore.limits.REDIS_REPLY_BYTES_MAX", 40)
    await redis("RPUSH q a a a")
    first, second = await redis.transaction("LPOS q a COUNT 0", "LPOS q a COUNT 0")
    assert first == [0, 1, 2]
    assert second.startswith("-TOOLARGE")


async def test_other_databases_do_not_count_against_the_limits_of_a_transaction(redis, monkeypatch):
    monkeypatch.setattr("kvstore.limits.REDIS_KEYS_MAX", 2)
    monkeypatch.setattr("kvstore.redis.commands.databases._QUEUED_FLUSH_KEYS_MAX", 2)
    for database in (1, 10, 0):
        await redis(f"SELECT {database}")
        await redis("MSET A 1 z 1")  # in database 0, these sort before and after the other databases

    for command in ("MULTI", "KEYS *", "KEYS __db1__:A*", "FLUSHDB", "DBSIZE", "SELECT 10", "DBSIZE"):
        await redis(command)
    assert await redis("EXEC") == [["A", "z"], [], "OK", 0, "OK", 2]


@pytest.mark.parametrize("command", ["FLUSHDB", "FLUSHALL"])
@pytest.mark.parametrize("server", [7], indirect=True)
async def test_flush_spares_held_locks_and_protected_prefixes(server, redis, command):
    store = server.store

    def put_with_lease(key, ttl_ms):
        store.apply(commands.put(key, b"", lease=store.apply(commands.grant(ttl_ms)).revision))

    put_with_lease(b"cached by 0.10.0", ttl_ms=3_600_000)
    put_with_lease(b"old lock", ttl_ms=10_000)
    store.raise_level(LEVEL)

    for line in (
        "SET page v EX 300",
        "SET __protected__/config/ 1",
        "HSET config/flags f v",
        "SET fleet/x v",
        "SET x v",
    ):
        await redis(line)
    put_with_lease(b"long lock", ttl_ms=3_600_000)
    store.apply(commands.put(b"session", b"", ttl_ms=10_000))

    assert await redis(command) == "OK"
    assert await redis("KEYS *") == ["__protected__/config/", "config/flags", "fleet/x", "long lock", "old lock"]


async def test_pop_does_not_take_the_name_of_its_command_for_a_key(redis):
    for command in ("RPUSH LPOP wrong", "RPUSH q a b", "ZADD ZPOPMIN 1 wrong", "ZADD z 1 a"):
        await redis(command)
    assert [await redis(each) for each in ("LPOP q", "LPOP q 1", "ZPOPMIN z")] == ["a", ["b"], ["a", "1"]]


async def test_negative_timeout_is_refused_in_a_transaction_too(redis):
    await redis.transaction("RPUSH q a", "ZADD z 1 a")
    on_lists = ("BLPOP q -1", "BLMOVE q r LEFT LEFT -1", "BRPOPLPUSH q r -1", "BLMPOP -1 1 q LEFT")
    for command in (*on_lists, "BZPOPMIN z -1", "BZMPOP -1 1 z MIN"):
        assert await redis.transaction(command) == ["-ERR timeout is negative"], command
    assert await redis("EXISTS q z") == 2


async def test_zadd_counts_updated_members_only_with_ch(redis):
    replies = [await redis(f"ZADD z {each}") for each in ("1 a 1 b", "2 a 1 b 1 c", "CH 3 a 1 b 1 d")]
    assert replies == [2, 1, 2]


async def test_reads_of_every_type_count_against_the_bound_on_a_reply(redis, monkeypatch):
    await redis.transaction(*(f"{each} {'x' * 2_000}" for each in ("HSET h f", "RPUSH q", "SADD s", "ZADD z 1")))
    monkeypatch.setattr(limits, "REDIS_REPLY_BYTES_MAX", 1_000)
    for commands_of_a_type in (
        ("HMGET h f", "HGETALL h", "HVALS h", "HSCAN h 0", "HRANDFIELD h 1 WITHVALUES"),
        ("LINDEX q 0", "LRANGE q 0 -1"),
        ("SMEMBERS s", "SSCAN s 0", "SUNION s s", "SRANDMEMBER s 1"),
        ("ZRANGE z 0 -1", "ZSCAN z 0"),
    ):
        for command in commands_of_a_type:
            assert str(await redis(command)).startswith("-TOOLARGE"), command
