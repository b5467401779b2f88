"""The Redis client against a server that disconnects, goes silent or sends garbage: nothing is sent twice."""

import asyncio
import re
import socket

import pytest

from kvstore.errors import CannotConnect, ConnectionLost, DeadlineExceeded, KvError, LocalError
from kvstore.redis.client import RedisClient, parsed
from tests.support.fakes.scripted_redis import ScriptedRedisServer

SET = (b"SET", b"k", b"v")
GET = (b"GET", b"k")


async def test_replies_come_in_command_order() -> None:
    server = ScriptedRedisServer(b"+OK\r\n", b"$1\r\nv\r\n", b"$-1\r\n", b":7\r\n", b"*2\r\n+OK\r\n$-1\r\n")
    async with server.open() as client:
        replies = await client.request(SET, GET, GET, (b"INCR", b"n"), (b"EXEC",), timeout_s=5)
    assert replies == [b"OK", b"v", None, 7, [b"OK", None]]
    assert (server.connections, server.commands[0]) == (1, b"SET k v")


async def test_error_reply_keeps_its_position_in_the_pipeline() -> None:
    server = ScriptedRedisServer(b"-NOQUORUM none\r\n", b"-UNKNOWNOUTCOME late\r\n", b"-NOQUORUM none\r\n", b"+OK\r\n")
    async with server.open() as client:
        *failed, ok = await client.request(SET, SET, GET, SET, timeout_s=5)
    assert [(error.code, error.outcome) for error in failed] == [
        ("no_quorum", "not_applied"),
        ("timeout", "unknown"),
        ("no_quorum", None),
    ]
    assert (ok, server.connections) == (b"OK", 1)


@pytest.mark.parametrize(
    ("response", "timeout_s", "error"),
    [(None, 5.0, ConnectionLost), (b"", 0.2, DeadlineExceeded), (b"nonsense\r\n", 5.0, ConnectionLost)],
    ids=["disconnects", "silent", "garbage"],
)
async def test_unanswered_command_has_unknown_outcome_and_is_not_resent(
    response: bytes | None, timeout_s: float, error: type[KvError | LocalError]
) -> None:
    server = ScriptedRedisServer(b"+OK\r\n", response, b"+OK\r\n", b"$1\r\nv\r\n")
    async with server.open() as client:
        done, *lost = await client.request(SET, (b"SET", b"k", b"2"), timeout_s=timeout_s)
        assert (done, [type(each) for each in lost]) == (b"OK", [error])
        assert getattr(lost[0], "outcome", "unknown") == "unknown"

        # The next command uses a new connection, so a late reply cannot be mistaken for its reply.
        assert await client.request((b"SET", b"k", b"3"), GET, timeout_s=5) == [b"OK", b"v"]
    assert server.commands == [b"SET k v", b"SET k 2", b"SET k 3", b"GET k"]
    assert server.connections == 2


async def test_timed_out_read_has_no_outcome() -> None:
    async with ScriptedRedisServer(b"").open() as client:
        with pytest.raises(DeadlineExceeded) as raised:
            await client.one(*GET, timeout_s=0.2)
    assert raised.value.outcome is None


async def test_nothing_is_sent_when_no_server_listens() -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        host, port = not_listening.getsockname()

        async with RedisClient(f"{host}:{port}") as client:
            assert [type(each) for each in await client.request(SET, SET, timeout_s=5)] == [CannotConnect] * 2


async def test_every_connection_starts_with_its_setup_commands() -> None:
    server = ScriptedRedisServer(b"+OK\r\n", None, b"+OK\r\n", b"+OK\r\n")
    async with server.open((b"KV.LEVEL", b"all")) as client:
        assert [type(each) for each in await client.request(SET, timeout_s=5)] == [ConnectionLost]
        assert await client.one(*SET, timeout_s=5) == b"OK"
    assert server.commands == [b"KV.LEVEL all", b"SET k v"] * 2


async def test_refused_setup_command_prevents_further_commands() -> None:
    server = ScriptedRedisServer(b"-ERR no\r\n")
    async with server.open((b"KV.LEVEL", b"most")) as client:
        with pytest.raises(CannotConnect, match="ERR no"):
            await client.one(*SET, timeout_s=5)
    assert server.commands == [b"KV.LEVEL most"]


async def test_cancelled_call_leaves_no_reply_for_the_next() -> None:
    server = ScriptedRedisServer(b"", b"$1\r\nv\r\n")
    async with server.open() as client:
        pending = asyncio.create_task(client.one(b"GET", b"first", timeout_s=60))
        while not server.commands:
            await asyncio.sleep(0)

        pending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await pending
        assert await client.one(*GET, timeout_s=5) == b"v"
    assert server.connections == 2


@pytest.mark.parametrize("address", ["127.0.0.1", ":6379", "host:0", "host:65536", "host:x", ""])
def test_an_address_is_host_and_port(address: str) -> None:
    with pytest.raises(ValueError, match=re.escape(repr(address))):
        parsed(address)
    assert (parsed("[::1]:6379"), parsed("h:1")) == (("::1", 6379), ("h", 1))
