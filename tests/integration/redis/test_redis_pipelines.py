"""Pipelined writes that read nothing share a log entry, and behave as if each had been sent by itself."""

import asyncio

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded, StorageFull
from kvstore.model import commands
from kvstore.model.features import LEVEL
from kvstore.model.settings import STREAMS_BYTES_MAX
from kvstore.state.base.records import record_of
from kvstore.testing import InProcessStore
from tests.support.servers.redis_server import TextRedisConnection, TextRedisFixture

BLIND = """SET b 1 EX 100; SET a 1 PX 50000; INCR b; INCR b; DEL b; INCRBY b 7; HSET h f v; RPUSH h wrong; INCR h;
RPUSH l x y z; LTRIM l 1 -1; XADD s 5-1 f v; XADD s 4-1 f v; XADD a 1-1 f v; SET l string; EXPIRE l 60; MSET d 1 c 2;
RENAME absent other; RENAME d e; ZADD z 1 m; SADD t m; PUBLISH channel message; SET a 2 KEEPTTL; XDEL s 5-1"""
MIXED = """RPUSH l x y; LPOP l; SET a 1 EX 0; SET a 1 EX 9; SET a 2 NX; GET a; HSET h f; HSET h f v; SET h string EX 9;
NOSUCH a; INCR a; APPEND a 0; INCR a; SELECT 3; INCR a; INCR a; EXPIRE a 5 GT; MULTI; INCR a; INCR a; EXEC; DEL a l"""


pipeline = TextRedisConnection.pipeline


async def one_by_one(redis, script):
    return [await redis(line) for line in script.split(";")]


async def outcome(send, script):
    """The replies, the watch events and the number of log entries."""
    async with TextRedisFixture(LEVEL) as server:
        redis = await server.connect()
        machine = server.store.machine
        await redis("SADD opens the-session")
        index_before = machine.applied_index

        replies = await send(redis, script)
        events = [(at, key, new and record_of(new).value) for at, key, new, *_ in machine.changes(0, 1_000)]
        return replies, events, machine.applied_index - index_before


@pytest.mark.parametrize("script", [BLIND, MIXED], ids=["blind", "mixed"])
async def test_replies_and_watch_events_equal_those_of_single_commands(script):
    replies, events, _ = await outcome(one_by_one, script)
    assert (await outcome(pipeline, script))[:2] == (replies, events)


@pytest.mark.parametrize(("script", "entries"), [(BLIND, 1), (";".join(["INCR n"] * 300), 3)], ids=["blind", "long"])
async def test_writes_share_log_entries(script, entries):
    _, _, entries_written = await outcome(pipeline, script)
    assert entries_written == entries


async def test_event_without_room_fails_alone():
    async with TextRedisFixture(LEVEL) as server:
        server.store.apply(commands.set_setting(STREAMS_BYTES_MAX, 1_000))
        first, refused, second = await pipeline(await server.connect(), f"INCR n; XADD s * f {'v' * 2_000}; INCR n")
        assert (first, refused.split()[0], second) == (1, "-STREAMFULL", 2)


async def test_full_database_refuses_only_the_writes_before_a_delete():
    with InProcessStore() as store:
        await asyncio.to_thread(store.client().change_setting, "db2_bytes_max", 100_000)
        host, port = store.redis_url.split("/")[2].split(":")
        redis = TextRedisConnection(*await asyncio.open_connection(host, port))
        await redis("SELECT 2")
        await redis("SET", "large", "v" * 200_000)

        refused, *others = await pipeline(redis, "RPUSH l x; DEL large; RPUSH l y")
        redis.close()
    assert ("STORAGEFULL" in refused, others) == (True, [1, 1])


async def test_writes_of_unknown_outcome_are_not_repeated():
    async with TextRedisFixture(LEVEL) as server:
        redis = await server.connect()
        server.store.fail = DeadlineExceeded("no response")
        single = await redis("INCR n")

        calls = len(server.store.calls)
        assert await pipeline(redis, "INCR n; INCR n; SET a 1 EX 9") == [single] * 3
        assert len(server.store.calls) == 2 * calls


@pytest.mark.parametrize("send", [pipeline, one_by_one])
async def test_stream_without_further_ids_says_so(send):
    largest = (1 << 64) - 1
    replies, _, _ = await outcome(send, f"XADD s {largest}-{largest} f v; XADD s * f v")
    assert "exhausted the last possible ID" in replies[1]


async def in_one_turn(server, connections, lines):
    """The server receives one command from each connection in the same turn. Returns the replies."""
    for connection in connections:
        await connection("PING")
    accepted = sorted(server._connections, key=lambda each: each.session.id)
    for protocol, line in zip(accepted, lines, strict=True):
        protocol.data_received(f"{line}\r\n".encode())
    return [await connection.read() for connection in connections]


@pytest.mark.parametrize(("commands_max", "entries"), [(128, 1), (2, 3)])
async def test_single_writes_of_several_connections_share_a_batch(monkeypatch, commands_max, entries):
    monkeypatch.setattr("kvstore.limits.REDIS_RUN_COMMANDS_MAX", commands_max)
    async with TextRedisFixture(LEVEL) as server:
        connections = [await server.connect() for _ in range(6)]
        machine = server.store.machine
        await connections[0]("SADD opens the-session")
        await connections[-1]("SELECT 3")
        index_before = machine.applied_index

        lines = ["SET a 1 EX 9", "SETEX a 9 2", "SET b 3 EX 0", "MSET c 4 d 5", "PSETEX e 9000 6", "SET a 7 EX 9"]
        replies = await in_one_turn(server.server, connections, lines)

        assert "invalid expire time" in replies.pop(2)
        assert replies == [await connections[0]("SELECT 0")] * 5
        changes = [(revision, key) for revision, key, *_ in machine.changes(0, 100)]
        assert changes == [(1, b"a"), (2, b"a"), (3, b"c"), (3, b"d"), (4, b"e"), (5, b"__db3__:a")]
        assert machine.applied_index - index_before == entries


async def test_full_database_does_not_fail_the_write_of_another_connection():
    async with TextRedisFixture(LEVEL) as server:
        connections = [await server.connect() for _ in range(2)]
        write = server.store.write

        async def refuse_database_2(op, **options):
            if "__db2__" in repr(op):
                raise StorageFull("database 2 is full")
            return await write(op, **options)

        server.store.write = refuse_database_2
        ok = await connections[0]("SELECT 2")
        refused, other = await in_one_turn(server.server, connections, ["SET a 1 EX 9"] * 2)
        assert ("STORAGEFULL" in refused, other) == (True, ok)


async def test_shared_entry_is_bounded_in_bytes(monkeypatch):
    command = f"RPUSH l {'v' * 94}"  # 100 bytes of arguments
    monkeypatch.setattr(limits, "REDIS_RUN_BYTES_MAX", 200)
    replies, _, entries = await outcome(pipeline, ";".join([command] * 6))
    assert (replies, entries) == ([1, 2, 3, 4, 5, 6], 3)


async def test_writes_before_a_protocol_error_are_answered():
    async with TextRedisFixture() as server:
        *replies, error = await pipeline(await server.connect(), "RPUSH l a; RPUSH l b; *x")
        assert replies == [1, 2]
        assert error.startswith("-ERR Protocol error")


async def test_shared_entry_is_measured_as_one_wait():
    async with TextRedisFixture() as server:
        await pipeline(await server.connect(), "RPUSH l a; RPUSH l b")
        exposition = server.metrics.exposition("")[0].decode()
        assert 'kv_redis_wait_seconds_count{kind="write",level="quorum"} 1.0' in exposition
