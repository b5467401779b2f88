"""Strings, their times to live, and listing keys, over a real socket with a store in memory."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest
from hiredis import pack_command

from kvstore import limits
from kvstore.errors import DeadlineExceeded, WrongType
from kvstore.model import commands
from tests.support.servers.redis_server import RedisFixture, error_text
from tests.support.steady import eventually

# -- strings


async def test_a_value_is_set_read_and_overwritten(node: RedisFixture) -> None:
    conn = await node.connect()
    assert await conn.call("SET", "k", b"\x00\xff\r\n") == b"OK"
    assert await conn.call("GET", "k") == b"\x00\xff\r\n"
    assert await conn.call("get", "absent") is None
    assert await conn.call("Set", "k", "") == b"OK"
    assert await conn.call("gEt", "k") == b""
    assert await conn.call("STRLEN", "k") == 0
    assert node.value(b"k") == b""


async def test_set_at_level_one_is_refused_for_a_collection_that_only_the_node_has_applied(node: RedisFixture) -> None:
    node.store._hint = Mock(side_effect=WrongType("the name holds a list"))  # as seen from a worker that lags
    conn = await node.connect()
    await conn.call("KV.LEVEL", "one")

    assert error_text(await conn.call("SET", "k", "v")).startswith("WRONGTYPE ")
    assert node.store._hint.call_count == 1


async def test_set_honours_its_conditions(node: RedisFixture) -> None:
    conn = await node.connect()
    assert await conn.call("SET", "k", 1, "XX") is None
    assert await conn.call("SET", "k", 1, "NX") == b"OK"
    assert await conn.call("SET", "k", 2, "NX") is None
    assert await conn.call("SET", "k", 3, "xx", "get") == b"1"
    assert await conn.call("SET", "k", 4, "NX", "GET") == b"3"
    assert await conn.call("SET", "new", 5, "GET") is None
    assert (node.value(b"k"), node.value(b"new")) == (b"3", b"5")

    assert error_text(await conn.call("SET", "k", 1, "NX", "XX")) == "ERR syntax error"
    assert error_text(await conn.call("SET", "k", 1, "EX")) == "ERR syntax error"
    assert error_text(await conn.call("SET", "k", 1, "EX", 1, "KEEPTTL")) == "ERR syntax error"
    assert error_text(await conn.call("SET", "k", 1, "EX", "x")) == "ERR value is not an integer or out of range"
    assert error_text(await conn.call("SET", "k", 1, "EX", 0)) == "ERR invalid expire time in 'set' command"
    assert "IFEQ of SET is not supported" in error_text(await conn.call("SET", "k", 1, "IFEQ", 1))


async def test_legacy_set_commands_work(node: RedisFixture) -> None:
    conn = await node.connect()
    assert [await conn.call("SETNX", "k", 1), await conn.call("SETNX", "k", 2)] == [1, 0]
    assert await conn.call("GETSET", "k", 3) == b"1"
    assert await conn.call("GETDEL", "k") == b"3"
    assert await conn.call("GETDEL", "k") is None

    assert await conn.call("APPEND", "k", "ab") == 2
    assert await conn.call("APPEND", "k", "cd") == 4
    assert node.value(b"k") == b"abcd"


async def test_multiple_keys_are_written_at_one_revision(node: RedisFixture) -> None:
    conn = await node.connect()
    before = node.store.revision
    assert await conn.call("MSET", "a", 1, "b", 2, "a", 3) == b"OK"
    assert node.store.revision == before + 1
    assert await conn.call("MGET", "a", "b", "c") == [b"3", b"2", None]

    assert await conn.call("MSETNX", "b", 9, "c", 9) == 0
    assert await conn.call("MSETNX", "c", 4, "d", 5) == 1
    assert await conn.call("EXISTS", "a", "a", "x", "d") == 3

    assert await conn.call("DEL", "a", "b", "x", "a") == 2
    assert await conn.call("UNLINK", "c") == 1
    assert await conn.call("UNLINK", "c") == 0
    assert [await conn.call("TYPE", "d"), await conn.call("TYPE", "a")] == [b"string", b"none"]
    assert "wrong number of arguments" in error_text(await conn.call("MSET", "a", 1, "b"))


async def test_numbers_behave_as_in_redis(node: RedisFixture) -> None:
    conn = await node.connect()
    assert [await conn.call("INCR", "n"), await conn.call("INCRBY", "n", 41)] == [1, 42]
    assert [await conn.call("DECR", "n"), await conn.call("DECRBY", "n", -9)] == [41, 50]

    int64_max = (1 << 63) - 1
    await conn.call("SET", "n", int64_max)
    assert error_text(await conn.call("INCR", "n")) == "ERR increment or decrement would overflow"
    assert await conn.call("DECRBY", "n", int64_max) == 0

    for written in ("", " 1", "1 ", "+1", "01", "1.0", str(1 << 63), "a"):
        await conn.call("SET", "n", written)
        assert error_text(await conn.call("INCR", "n")) == "ERR value is not an integer or out of range", written
    assert error_text(await conn.call("DECRBY", "n", -(1 << 63))) == "ERR decrement would overflow"


async def test_concurrent_calls_on_one_key_are_written_together(node: RedisFixture) -> None:
    conns = [await node.connect() for _ in range(20)]
    node.store.gate = asyncio.Event()
    first = asyncio.create_task(conns[0].call("INCR", "n"))
    await node.store.entered.wait()

    rest = [asyncio.create_task(conn.call("INCR", "n")) for conn in conns[1:]]
    await eventually(lambda: sum(each.last_command == "incr" for each in node.server.sessions()) == len(conns))

    before = node.store.revision
    node.store.gate.set()

    assert sorted(await asyncio.gather(first, *rest)) == list(range(1, 21))
    assert node.value(b"n") == b"20"
    assert node.store.revision <= before + 3
    await eventually(lambda: not node.server._services.executor._tasks)


async def test_failed_comparison_is_retried_and_unknown_outcome_is_not(
    node: RedisFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    conn = await node.connect()
    await conn.call("SET", "n", 1)
    store = node.store
    apply = node.store.apply_submitted

    def interfere(op: commands.Op) -> Any:
        store.apply_submitted = apply  # type: ignore[method-assign]
        apply(commands.put(b"n", b"10"))
        return apply(op)

    store.apply_submitted = interfere  # type: ignore[method-assign]
    assert await conn.call("INCR", "n") == 11

    def lose_result(op: commands.Op) -> Any:
        apply(op)
        raise DeadlineExceeded("the outcome is unknown")

    monkeypatch.setattr("kvstore.limits.REDIS_COMMAND_S_MAX", 0.2)
    store.apply_submitted = lose_result  # type: ignore[method-assign]
    assert error_text(await conn.call("INCR", "n")).startswith("UNKNOWNOUTCOME ")
    store.apply_submitted = apply  # type: ignore[method-assign]
    assert await conn.call("GET", "n") == b"12"


# -- times to live


async def test_time_to_live_is_a_deadline_in_milliseconds(node: RedisFixture) -> None:
    conn = await node.connect()
    assert await conn.call("SET", "k", "v", "EX", 100) == b"OK"
    assert await conn.call("TTL", "k") == 100
    assert await conn.call("PTTL", "k") == 100_000
    assert not len(node.store.machine.leases)

    node.store.now_ms += 1_234
    assert await conn.call("SET", "k", "w", "KEEPTTL") == b"OK"
    assert await conn.call("APPEND", "k", "x") == 2
    assert await conn.call("PTTL", "k") == 98_766

    assert await conn.call("EXPIRE", "k", 7) == 1
    assert await conn.call("TTL", "k") == 7

    assert await conn.call("PERSIST", "k") == 1
    assert await conn.call("PERSIST", "k") == 0
    assert [await conn.call("TTL", "k"), await conn.call("TTL", "absent")] == [-1, -2]

    assert await conn.call("SETEX", "k", 5, "v") == b"OK"
    assert await conn.call("PSETEX", "k", 20, "v") == b"OK"
    assert await conn.call("PTTL", "k") == 20

    assert await conn.call("EXPIRE", "k", 0) == 1
    assert await conn.call("EXISTS", "k") == 0
    assert await conn.call("EXPIRE", "k", 10) == 0


async def test_expire_honours_its_options(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "k", "v")
    assert await conn.call("EXPIRE", "k", 10, "XX") == 0
    assert await conn.call("EXPIRE", "k", 10, "NX") == 1
    assert await conn.call("PEXPIRE", "k", 20_000, "NX") == 0
    assert await conn.call("PEXPIRE", "k", 20_000, "XX") == 1
    assert await conn.call("TTL", "k") == 20

    assert [await conn.call("EXPIRE", "k", *rest) for rest in ((20, "GT"), (20, "LT"), (9, "gt"))] == [0, 0, 0]
    assert [await conn.call("EXPIRE", "k", *rest) for rest in ((30, "GT"), (10, "XX", "LT"))] == [1, 1]
    assert await conn.call("TTL", "k") == 10

    await conn.call("PERSIST", "k")
    assert [await conn.call("EXPIRE", "k", 10, each) for each in ("GT", "LT")] == [0, 1]

    assert "not compatible" in error_text(await conn.call("EXPIRE", "k", 10, "GT", "LT"))
    assert "not compatible" in error_text(await conn.call("EXPIRE", "k", 10, "NX", "GT"))
    assert error_text(await conn.call("EXPIRE", "k", 10, "soon")) == "ERR Unsupported option soon"
    assert error_text(await conn.call("EXPIRE", "k", 1 << 60)) == "ERR invalid expire time in 'expire' command"


async def test_transaction_sees_ttl_changes_made_by_its_earlier_commands(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "string", "v", "PX", 5_000)
    await conn.call("RPUSH", "list", "x")
    await conn.call("PEXPIRE", "list", 7_000)
    node.store.now_ms += 1_000

    await conn.call("MULTI")
    for command in (
        "RENAME string s",
        "RENAME list l",
        "PTTL s",
        "PTTL l",
        "PEXPIRE l 30",
        "PTTL l",
        "PERSIST s",
        "PTTL s",
    ):
        await conn.call(*command.split())
    assert await conn.call("EXEC") == [b"OK", b"OK", 4_000, 6_000, 1, 30, 1, -1]


async def test_foreign_lease_is_reported_and_left_alone(node: RedisFixture) -> None:
    lease = node.store.apply(commands.grant(60_000)).revision
    node.store.apply(commands.put(b"k", b"v", lease=lease))
    conn = await node.connect()
    assert await conn.call("TTL", "k") == 60

    assert await conn.call("EXPIRE", "k", 5) == 1
    await conn.call("SET", "k", "w")
    await conn.call("PING")
    assert lease in node.store.machine.leases


# -- scanning keys


async def test_scan_sees_every_key_once_from_any_connection(node: RedisFixture) -> None:
    conns = [await node.connect(), await node.connect()]
    names = {b"key:%d" % number for number in range(57)}
    for name in names | {b"other"}:
        await conns[0].call("SET", name, 1)

    found: list[bytes] = []
    cursor = b"0"
    turn = 0
    while True:
        cursor, page = await conns[turn % 2].call("SCAN", cursor, "MATCH", "key:*", "COUNT", 5)
        found += page
        turn += 1
        if cursor == b"0":
            break

    assert turn > 5
    assert sorted(found) == sorted(names)

    assert await conns[0].call("SCAN", 0, "TYPE", "list", "COUNT", 10_000) == [b"0", []]
    assert set(await conns[0].call("KEYS", "*")) == names | {b"other"}
    assert await conns[0].call("KEYS", "key:1?") == [b"key:1%d" % number for number in range(10)]
    assert await conns[0].call("DBSIZE") == 58

    assert "did not issue it" in error_text(await conns[0].call("SCAN", 12345))
    assert error_text(await conns[0].call("SCAN", 0, "COUNT", 0)) == "ERR syntax error"


@pytest.mark.parametrize(
    "command", [("KEYS", "*[ab]*"), ("SCAN", 0, "MATCH", "*[ab]*", "COUNT", 2_000)], ids=["KEYS", "SCAN"]
)
async def test_others_are_served_while_many_keys_are_matched(
    node: RedisFixture, monkeypatch: pytest.MonkeyPatch, command: tuple[Any, ...]
) -> None:
    for number in range(2_000):
        node.store.apply(commands.put(b"a%d" % number, b""))
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 1)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 4)
    conn = await node.connect()
    other = await node.connect()
    await eventually(lambda: len(node.server.sessions()) == 2)
    matching = node.server_side(conn)
    serving = node.server_side(other)

    # The commands bypass their sockets, whose delays would decide which client is done first.
    matching.data_received(pack_command(command))
    serving.data_received(b"SET k 1\r\nGET k\r\n")
    while not serving.idle:
        await asyncio.sleep(0)
    for _ in range(20):  # more turns than a listing needs that does not yield
        await asyncio.sleep(0)

    assert node.value(b"k") == b"1"
    assert not matching.idle
    assert [await other.read(), await other.read()] == [b"OK", b"1"]

    found = await conn.read()
    assert len(found[1] if command[0] == "SCAN" else found) == 2_000


async def test_keys_has_more_time_in_a_larger_store_and_reads_no_values(node, monkeypatch) -> None:
    for name in (*(b"a%d" % number for number in range(20)), b"bx1", b"bx2", b"b" * 300 + b"x"):
        node.store.apply(commands.put(name, b""))
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 1)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.0)
    monkeypatch.setattr("kvstore.redis.commands.databases.REDIS_KEYS_PAGE_KEYS_MAX", 10)
    monkeypatch.setattr("kvstore.redis.commands.databases.REDIS_KEYS_EXTRA_PER_KEY_S", 10.0)
    monkeypatch.setattr("kvstore.state.machine.record_of", None)

    assert await (await node.connect()).call("KEYS", "*x*") == [b"b" * 300 + b"x", b"bx1", b"bx2"]


async def test_pattern_matching_is_bounded(node: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(100):
        node.store.apply(commands.put(b"a%d" % number, b""))
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 1)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.0)
    conn = await node.connect()

    assert error_text(await conn.call("KEYS", "*[ab]*")).startswith("TIMEOUT ")
    assert error_text(await conn.call("CONFIG", "GET", *["[a-z]" * 100] * 20)).startswith("TOOLARGE ")
