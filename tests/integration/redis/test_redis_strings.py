"""Strings, their times to live, and listing keys, over a real socket with a store in memory."""

import asyncio
from typing import Any

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.model import commands
from tests.integration.redis_fixture import RedisFixture, error_text, fixture

__all__ = ["fixture"]


# -- strings


async def test_a_value_is_set_read_and_overwritten(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("SET", "k", b"\x00\xff\r\n") == b"OK"
    assert await wire.ask("GET", "k") == b"\x00\xff\r\n"
    assert await wire.ask("get", "absent") is None
    assert await wire.ask("Set", "k", "") == b"OK"
    assert await wire.ask("gEt", "k") == b""
    assert await wire.ask("STRLEN", "k") == 0
    assert fixture.value(b"k") == b""


async def test_set_honours_its_conditions(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("SET", "k", 1, "XX") is None
    assert await wire.ask("SET", "k", 1, "NX") == b"OK"
    assert await wire.ask("SET", "k", 2, "NX") is None
    assert await wire.ask("SET", "k", 3, "xx", "get") == b"1"
    assert await wire.ask("SET", "k", 4, "NX", "GET") == b"3"
    assert await wire.ask("SET", "new", 5, "GET") is None
    assert (fixture.value(b"k"), fixture.value(b"new")) == (b"3", b"5")
    assert error_text(await wire.ask("SET", "k", 1, "NX", "XX")) == "ERR syntax error"
    assert error_text(await wire.ask("SET", "k", 1, "EX")) == "ERR syntax error"
    assert error_text(await wire.ask("SET", "k", 1, "EX", 1, "KEEPTTL")) == "ERR syntax error"
    assert error_text(await wire.ask("SET", "k", 1, "EX", "x")) == "ERR value is not an integer or out of range"
    assert error_text(await wire.ask("SET", "k", 1, "EX", 0)) == "ERR invalid expire time in 'set' command"
    assert "IFEQ of SET is not supported" in error_text(await wire.ask("SET", "k", 1, "IFEQ", 1))


async def test_legacy_set_commands_work(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert [await wire.ask("SETNX", "k", 1), await wire.ask("SETNX", "k", 2)] == [1, 0]
    assert await wire.ask("GETSET", "k", 3) == b"1"
    assert await wire.ask("GETDEL", "k") == b"3"
    assert await wire.ask("GETDEL", "k") is None
    assert await wire.ask("APPEND", "k", "ab") == 2
    assert await wire.ask("APPEND", "k", "cd") == 4
    assert fixture.value(b"k") == b"abcd"


async def test_multiple_keys_are_written_at_one_revision(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    before = fixture.store.revision
    assert await wire.ask("MSET", "a", 1, "b", 2, "a", 3) == b"OK"
    assert fixture.store.revision == before + 1
    assert await wire.ask("MGET", "a", "b", "c") == [b"3", b"2", None]
    assert await wire.ask("MSETNX", "b", 9, "c", 9) == 0
    assert await wire.ask("MSETNX", "c", 4, "d", 5) == 1
    assert await wire.ask("EXISTS", "a", "a", "x", "d") == 3
    assert await wire.ask("DEL", "a", "b", "x", "a") == 2
    assert await wire.ask("UNLINK", "c") == 1
    assert await wire.ask("UNLINK", "c") == 0
    assert [await wire.ask("TYPE", "d"), await wire.ask("TYPE", "a")] == [b"string", b"none"]
    assert "wrong number of arguments" in error_text(await wire.ask("MSET", "a", 1, "b"))


async def test_numbers_behave_as_in_redis(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert [await wire.ask("INCR", "n"), await wire.ask("INCRBY", "n", 41)] == [1, 42]
    assert [await wire.ask("DECR", "n"), await wire.ask("DECRBY", "n", -9)] == [41, 50]
    top = (1 << 63) - 1
    await wire.ask("SET", "n", top)
    assert error_text(await wire.ask("INCR", "n")) == "ERR increment or decrement would overflow"
    assert await wire.ask("DECRBY", "n", top) == 0
    for written in ("", " 1", "1 ", "+1", "01", "1.0", str(1 << 63), "a"):
        await wire.ask("SET", "n", written)
        assert error_text(await wire.ask("INCR", "n")) == "ERR value is not an integer or out of range", written
    assert error_text(await wire.ask("DECRBY", "n", -(1 << 63))) == "ERR decrement would overflow"


async def test_concurrent_calls_on_one_key_are_written_together(fixture: RedisFixture) -> None:
    wires = [await fixture.wire() for _ in range(20)]
    fixture.store.gate = asyncio.Event()
    first = asyncio.create_task(wires[0].ask("INCR", "n"))
    await fixture.store.entered.wait()
    rest = [asyncio.create_task(wire.ask("INCR", "n")) for wire in wires[1:]]
    other = await fixture.wire()
    await other.ask("PING")  # the earlier commands have arrived
    before = fixture.store.revision
    fixture.store.gate.set()
    assert sorted(await asyncio.gather(first, *rest)) == list(range(1, 21))
    assert fixture.value(b"n") == b"20"
    assert fixture.store.revision <= before + 3


async def test_failed_comparison_is_retried_and_unknown_outcome_is_not(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "n", 1)
    store, judged = fixture.store, fixture.store._judged

    def interfere(op: commands.Op) -> Any:
        store._judged = judged  # type: ignore[method-assign]
        judged(commands.put(b"n", b"10"))
        return judged(op)

    store._judged = interfere  # type: ignore[method-assign]
    assert await wire.ask("INCR", "n") == 11

    def lose(op: commands.Op) -> Any:
        judged(op)
        raise DeadlineExceeded("nobody knows")

    store._judged = lose  # type: ignore[method-assign]
    assert error_text(await wire.ask("INCR", "n")).startswith("UNKNOWNOUTCOME ")
    store._judged = judged  # type: ignore[method-assign]
    assert await wire.ask("GET", "n") == b"12"


# -- times to live


async def test_time_to_live_is_a_deadline_in_milliseconds(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("SET", "k", "v", "EX", 100) == b"OK"
    assert await wire.ask("TTL", "k") == 100
    assert await wire.ask("PTTL", "k") == 100_000
    assert not len(fixture.store.machine.leases)
    fixture.store.now_ms += 1_234
    assert await wire.ask("SET", "k", "w", "KEEPTTL") == b"OK"
    assert await wire.ask("APPEND", "k", "x") == 2
    assert await wire.ask("PTTL", "k") == 98_766
    assert await wire.ask("EXPIRE", "k", 7) == 1
    assert await wire.ask("TTL", "k") == 7
    assert await wire.ask("PERSIST", "k") == 1
    assert await wire.ask("PERSIST", "k") == 0
    assert [await wire.ask("TTL", "k"), await wire.ask("TTL", "absent")] == [-1, -2]
    assert await wire.ask("SETEX", "k", 5, "v") == b"OK"
    assert await wire.ask("PSETEX", "k", 20, "v") == b"OK"
    assert await wire.ask("PTTL", "k") == 20
    assert await wire.ask("EXPIRE", "k", 0) == 1
    assert await wire.ask("EXISTS", "k") == 0
    assert await wire.ask("EXPIRE", "k", 10) == 0


async def test_expire_honours_its_options(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "k", "v")
    assert await wire.ask("EXPIRE", "k", 10, "XX") == 0
    assert await wire.ask("EXPIRE", "k", 10, "NX") == 1
    assert await wire.ask("PEXPIRE", "k", 20_000, "NX") == 0
    assert await wire.ask("PEXPIRE", "k", 20_000, "XX") == 1
    assert await wire.ask("TTL", "k") == 20
    assert [await wire.ask("EXPIRE", "k", *rest) for rest in ((20, "GT"), (20, "LT"), (9, "gt"))] == [0, 0, 0]
    assert [await wire.ask("EXPIRE", "k", *rest) for rest in ((30, "GT"), (10, "XX", "LT"))] == [1, 1]
    assert await wire.ask("TTL", "k") == 10
    await wire.ask("PERSIST", "k")
    assert [await wire.ask("EXPIRE", "k", 10, each) for each in ("GT", "LT")] == [0, 1]
    assert "not compatible" in error_text(await wire.ask("EXPIRE", "k", 10, "GT", "LT"))
    assert "not compatible" in error_text(await wire.ask("EXPIRE", "k", 10, "NX", "GT"))
    assert error_text(await wire.ask("EXPIRE", "k", 10, "soon")) == "ERR Unsupported option soon"
    assert error_text(await wire.ask("EXPIRE", "k", 1 << 60)) == "ERR invalid expire time in 'expire' command"


async def test_time_to_live_is_a_lease_while_a_member_is_older(fixture: RedisFixture) -> None:
    fixture.store.has_older_member = True
    leases, wire = fixture.store.machine.leases, await fixture.wire()
    for number in range(5):
        await wire.ask("SET", "k", number, "PX", 20)
    assert await wire.ask("PTTL", "k") == limits.LEASE_TTL_MS_MIN
    assert await wire.ask("SET", "k", "other", "NX", "EX", 100) is None
    for _ in range(100):  # the previous leases are revoked in the background
        if len(leases) == 1:
            break
        await wire.ask("PING")
    assert [leases.keys(lease) for lease in leases] == [[b"k"]]
    assert fixture.value(b"k") == b"4"
    await wire.ask("RPUSH", "list", "x")
    assert await wire.ask("PEXPIRE", "list", 20, "LT") == 1
    assert await wire.ask("PTTL", "list") == limits.LEASE_TTL_MS_MIN


async def test_transaction_reads_the_deadlines_that_its_steps_have_moved(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "string", "v", "PX", 5_000)
    await wire.ask("RPUSH", "list", "x")
    await wire.ask("PEXPIRE", "list", 7_000)
    fixture.store.now_ms += 1_000
    await wire.ask("MULTI")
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
        await wire.ask(*command.split())
    assert await wire.ask("EXEC") == [b"OK", b"OK", 4_000, 6_000, 1, 30, 1, -1]


async def test_foreign_lease_is_reported_and_left_alone(fixture: RedisFixture) -> None:
    lease = fixture.store._apply(commands.grant(60_000)).revision
    fixture.store._apply(commands.put(b"k", b"v", None, None, lease))
    wire = await fixture.wire()
    assert await wire.ask("TTL", "k") == 60
    assert await wire.ask("EXPIRE", "k", 5) == 1
    await wire.ask("SET", "k", "w")
    await wire.ask("PING")
    assert lease in fixture.store.machine.leases


# -- scanning keys


async def test_scan_sees_every_key_once_from_any_connection(fixture: RedisFixture) -> None:
    wires = [await fixture.wire(), await fixture.wire()]
    names = {b"key:%d" % number for number in range(57)}
    for name in names | {b"other"}:
        await wires[0].ask("SET", name, 1)
    found: list[bytes] = []
    cursor, turn = b"0", 0
    while True:
        cursor, some = await wires[turn % 2].ask("SCAN", cursor, "MATCH", "key:*", "COUNT", 5)
        found += some
        turn += 1
        if cursor == b"0":
            break
    assert turn > 5
    assert sorted(found) == sorted(names)
    assert await wires[0].ask("SCAN", 0, "TYPE", "list", "COUNT", 10_000) == [b"0", []]
    assert set(await wires[0].ask("KEYS", "*")) == names | {b"other"}
    assert await wires[0].ask("KEYS", "key:1?") == [b"key:1%d" % number for number in range(10)]
    assert await wires[0].ask("DBSIZE") == 58
    assert "did not give it" in error_text(await wires[0].ask("SCAN", 12345))
    assert error_text(await wires[0].ask("SCAN", 0, "COUNT", 0)) == "ERR syntax error"


@pytest.mark.parametrize("asked", [("KEYS", "*[ab]*"), ("SCAN", 0, "MATCH", "*[ab]*", "COUNT", 2_000)])
async def test_others_are_served_while_many_keys_are_matched(
    fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch, asked: tuple[Any, ...]
) -> None:
    for number in range(2_000):
        fixture.store._apply(commands.put(b"a%d" % number, b""))
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 1)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 4)
    wire, other = await fixture.wire(), await fixture.wire()
    matching = asyncio.create_task(wire.ask(*asked))
    await other.ask("SET", "k", 1)
    assert await other.ask("GET", "k") == b"1"
    assert not matching.done()
    found = await matching
    assert len(found[1] if asked[0] == "SCAN" else found) == 2_000


async def test_pattern_matching_is_bounded(fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(100):
        fixture.store._apply(commands.put(b"a%d" % number, b""))
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 1)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.0)
    wire = await fixture.wire()
    assert error_text(await wire.ask("KEYS", "*[ab]*")).startswith("TIMEOUT ")
    assert error_text(await wire.ask("CONFIG", "GET", *["[a-z]" * 100] * 20)).startswith("TOOLARGE ")
