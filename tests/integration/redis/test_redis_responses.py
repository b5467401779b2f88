"""Levels, errors, and the replies that clients rely on, over a real socket with a store in memory."""

import asyncio

import pytest
from redis.lock import Lock
from structlog.testing import capture_logs

from kvstore.errors import DeadlineExceeded, MembersUnreachable, NoQuorum, Overloaded
from kvstore.model.primitives import Level
from tests.integration.redis_fixture import RedisFixture, error_text, fixture
from tests.support.request_limits import memory_grows_by_at_most, refuse_all

__all__ = ["fixture"]


# -- forms that clients rely on


async def test_browser_post_is_not_executed(fixture: RedisFixture) -> None:
    for head in (b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\n", b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n"):
        for body in (b"SET k stolen\r\n", b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$6\r\nstolen\r\n"):
            wire = await fixture.wire()
            wire.writer.write(head)
            wire.writer.write(body)
            rest = await asyncio.wait_for(wire.reader.read(), 10)
            assert rest.endswith(b"-ERR this port speaks the Redis protocol, not HTTP\r\n")
    assert fixture.value(b"k") is None


async def test_repeated_options_are_accepted_and_conflicting_ones_refused(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("SET", "k", "v", "EX", 10, "EX", 20) == b"OK"
    assert await wire.ask("TTL", "k") == 20
    assert await wire.ask("SET", "k", "v", "KEEPTTL", "KEEPTTL") == b"OK"
    assert await wire.ask("TTL", "k") == 20
    for more in (("EX", 10, "PX", 20), ("KEEPTTL", "EX", 10), ("PX", 10, "KEEPTTL")):
        assert error_text(await wire.ask("SET", "k", "v", *more)) == "ERR syntax error"


async def test_expired_and_out_of_range_ttls_are_handled(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "k", "v")
    lowest = -(1 << 63) + 1
    assert error_text(await wire.ask("EXPIRE", "k", lowest)) == "ERR invalid expire time in 'expire' command"
    assert await wire.ask("EXISTS", "k") == 1
    assert await wire.ask("PEXPIRE", "k", lowest) == 1
    assert await wire.ask("EXISTS", "k") == 0


async def test_excess_arguments_in_a_transaction_give_an_error(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("MULTI")
    assert await wire.ask("PING", "a", "b") == b"QUEUED"
    (refused,) = await wire.ask("EXEC")
    assert error_text(refused) == "ERR wrong number of arguments for 'ping' command"
    await wire.ask("MULTI")
    await wire.ask("SET", "k", 1)
    assert "because of: wrong number of arguments for 'exec' command" in error_text(await wire.ask("EXEC", "x"))
    assert error_text(await wire.ask("EXEC")) == "ERR EXEC without MULTI"
    assert fixture.value(b"k") is None


async def test_command_introspection_describes_the_commands(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("COMMAND", "LIST", "FILTERBY", "PATTERN", "GETD*") == [b"getdel"]
    assert await wire.ask("COMMAND", "LIST", "FILTERBY", "MODULE", "json") == []
    reading = await wire.ask("COMMAND", "LIST", "filterby", "aclcat", "read")
    assert b"get" in reading
    assert b"set" not in reading
    for invalid in (("x",), ("FILTERBY", "PATTERN"), ("FILTERBY", "NAME", "x")):
        assert error_text(await wire.ask("COMMAND", "LIST", *invalid)) == "ERR syntax error"
    assert await wire.ask("COMMAND", "GETKEYS", "MSET", "a", 1, "b", 2) == [b"a", b"b"]
    assert await wire.ask("COMMAND", "GETKEYS", "EVAL", Lock.LUA_RELEASE_SCRIPT, 1, "l", "x") == [b"l"]
    assert "no key" in error_text(await wire.ask("COMMAND", "GETKEYS", "PING", "a"))


async def test_hello_and_info_agree_on_version_and_text_is_verbatim(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    hello = await wire.ask("HELLO")
    version = hello[hello.index(b"version") + 1]
    assert b"redis_version:" + version + b"\r\n" in await wire.ask("INFO", "server")
    assert error_text(await wire.ask("HELLO", "x")) == "ERR Protocol version is not an integer or out of range"
    assert error_text(await wire.ask("HELLO", 3, "SETNAME")) == "ERR Syntax error in HELLO option 'SETNAME'"
    await wire.ask("HELLO", 3)
    for words in (("INFO",), ("CLIENT", "LIST"), ("CLIENT", "INFO")):
        wire.send(*words)
        head = await wire.reader.readline()
        assert head[:1] == b"="
        assert (await wire.reader.readexactly(int(head[1:]) + 2))[:4] == b"txt:"


# -- levels


async def test_commands_work_at_level_one(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    await wire.ask("SET", "k", "old")
    assert await wire.ask("KV.LEVEL") == [b"quorum", b"quorum"]
    assert await wire.ask("KV.LEVEL", "one") == b"OK"
    assert await wire.ask("SET", "k", "new") == b"OK"
    assert await wire.ask("GET", "k") == b"new"
    assert await other.ask("GET", "k") == b"old"
    receipt = await wire.ask("KV.RECEIPT")
    assert (await wire.ask("KV.RECEIPT", receipt))[3] == b"pending"
    assert await wire.ask("WAIT", 1, 20) == 0
    fixture.store.hand_over()
    assert (await wire.ask("KV.RECEIPT", receipt))[3] == b"committed"
    assert await wire.ask("WAIT", 1, 0) == 1
    assert await other.ask("GET", "k") == b"new"
    assert await wire.ask("DEL", "k", "absent") == 2
    assert await wire.ask("EXISTS", "k") == 0
    for words in (
        ("INCR", "n"),
        ("SET", "k", 1, "NX"),
        ("SET", "k", 1, "EX", 5),
        ("MSET", "k", 1),
        ("APPEND", "k", 1),
        ("EXPIRE", "k", 1),
    ):
        assert error_text(await wire.ask(*words)).startswith("LEVELONE "), words
    await wire.ask("MULTI")
    assert error_text(await wire.ask("SET", "k", 1)).startswith("LEVELONE ")
    assert error_text(await wire.ask("EXEC")).startswith("EXECABORT ")
    assert error_text(await wire.ask("KV.LEVEL", "two")).startswith("ERR ")


async def test_readonly_reads_at_level_one_and_writes_as_before(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("READONLY") == b"OK"
    assert await wire.ask("KV.LEVEL") == [b"quorum", b"one"]
    await wire.ask("SET", "k", 1)
    fixture.store.calls.clear()
    assert await wire.ask("GET", "k") == b"1"
    assert fixture.store.calls == [("freshen", Level.ONE)]
    await wire.ask("READWRITE")
    fixture.store.calls.clear()
    assert await wire.ask("GET", "k") == b"1"
    assert fixture.store.calls == [("freshen", Level.QUORUM)]


async def test_level_all_asks_every_voter(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("KV.LEVEL", "all")
    await wire.ask("SET", "k", 1)
    assert fixture.store.calls[-1][:3] == ("put", b"k", Level.ALL)
    assert await wire.ask("MGET", "k", "l") == [b"1", None]
    assert [call[:3] for call in fixture.store.calls[-2:]] == [("get", b"k", Level.ALL), ("get", b"l", Level.ALL)]
    assert await wire.ask("INCR", "k") == 2
    assert "level one or quorum" in error_text(await wire.ask("KEYS", "*"))


# -- errors


@pytest.mark.parametrize(
    ("failed", "write", "read"),
    [
        (NoQuorum("n"), "NOQUORUM", "NOQUORUM"),
        (DeadlineExceeded("late"), "UNKNOWNOUTCOME", None),
        (DeadlineExceeded("late", outcome="committed", missing=("n3",)), "LEVELNOTMET", None),
        (DeadlineExceeded("late", read=True), None, "TIMEOUT"),
        (Overloaded("full"), "OVERLOADED", "OVERLOADED"),
        (MembersUnreachable("one\r\naway"), "MEMBERSUNREACHABLE", "MEMBERSUNREACHABLE"),
        (RuntimeError("a fault"), "UNKNOWNOUTCOME", "INTERNAL"),
    ],
)
async def test_store_errors_have_a_stable_prefix(
    fixture: RedisFixture, failed: Exception, write: str | None, read: str | None
) -> None:
    wire = await fixture.wire()
    fixture.store.fail = failed
    with capture_logs():
        if write is not None:
            for words in (("SET", "k", 1), ("MSET", "k", 1), ("DEL", "k")):
                assert error_text(await wire.ask(*words)).split()[0] == write
        if read is not None:
            for words in (("GET", "k"), ("MGET", "k"), ("WATCH", "k")):
                assert error_text(await wire.ask(*words)).split()[0] == read
    fixture.store.fail = None
    assert await wire.ask("SET", "k", 1) == b"OK"


@pytest.mark.parametrize("command", ["SET", "MSET", "APPEND"])
async def test_refused_command_is_freed(fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(fixture.store, "submit", refuse_all)
    wire, value = await fixture.wire(), bytes(500_000)
    with memory_grows_by_at_most(4 * len(value)):
        for _ in range(20):
            assert error_text(await wire.ask(command, "k", value)).startswith("OVERLOADED")


async def test_unsupported_redis_commands_are_refused_by_name(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert error_text(await wire.ask("geopos", "a")) == "ERR GEOPOS is not supported: there are no geospatial indexes"
    assert error_text(await wire.ask("CONFIG", "SET", "a", "b")).startswith("ERR CONFIG SET is not supported")
    assert error_text(await wire.ask("CLIENT", "KILL", "a")) == "ERR CLIENT KILL is not supported"
    assert error_text(await wire.ask("SELECT", 16)) == "ERR DB index is out of range"
    assert error_text(await wire.ask("AUTH", "secret")).startswith("ERR AUTH <password> called without any password")
