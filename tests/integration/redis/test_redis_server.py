"""Connections: order, invalid input, bounds and shutdown, over a real socket with a store in memory."""

import asyncio

import pytest
import redis.asyncio

from kvstore import limits
from tests.integration.redis_fixture import RedisFixture, error_text, fixture

__all__ = ["fixture"]


# -- the order of a connection


async def test_replies_come_in_command_order(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    for number in range(300):
        wire.send("SET", "k", number)
        wire.send("GET", "k")
        wire.send("ECHO", number)
        wire.send("INCR", "n")
    for number in range(300):
        expected = [b"OK", b"%d" % number, b"%d" % number, number + 1]
        assert [await wire.reply() for _ in expected] == expected


async def test_consecutive_sets_are_applied_in_order(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    for number in range(1_000):
        wire.send("SET", f"k{number % 7}", number)
    assert [await wire.reply() for _ in range(1_000)] == [b"OK"] * 1_000
    assert {fixture.value(b"k%d" % place) for place in range(7)} == {b"%d" % number for number in range(993, 1_000)}


async def test_flooding_client_does_not_starve_others(fixture: RedisFixture) -> None:
    flood, other = await fixture.wire(), await fixture.wire()
    number = await flood.ask("CLIENT", "ID")
    (connection,) = [each for each in fixture.server._connections if each.session.id == number]
    count = 10 * limits.REDIS_RUN_COMMANDS_MAX
    connection.data_received(b"*1\r\n$4\r\nPING\r\n" * count)
    assert not connection.idle
    for number in range(3):
        assert await other.ask("ECHO", number) == b"%d" % number
    assert [await flood.reply() for _ in range(count)] == [b"PONG"] * count
    assert connection.idle


async def test_one_failed_command_does_not_stop_the_next(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    wire.send("SET", "", "x")
    wire.send("SET", "k" * (limits.KEY_BYTES_MAX + 1), "x")
    wire.send("NONSENSE", "a")
    wire.send("GET")
    wire.send("SET", "k", "v")
    assert "a key has one byte at least" in error_text(await wire.reply())
    assert error_text(await wire.reply()).startswith("TOOLARGE ")
    assert error_text(await wire.reply()) == "ERR unknown command 'NONSENSE', with args beginning with: 'a'"
    assert error_text(await wire.reply()) == "ERR wrong number of arguments for 'get' command"
    assert await wire.reply() == b"OK"


# -- invalid input


@pytest.mark.parametrize(
    "data",
    [
        b"*1\r\n:1\r\n",
        b"*1\r\n*1\r\n$4\r\nPING\r\n",
        b"*x\r\n",
        b"*1\r\n$x\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$4\r\nPING\r\n*1000000000\r\n",
        b"*99999999999999999999\r\n",
        b"*30000\r\n",
        b'"unbalanced\r\n',
        b"x" * (limits.REDIS_INLINE_BYTES_MAX + 10),
        b"*" + b"1" * 40,
        b"*1\r\n$" + b"1" * 40,
        b"*1\r\n$99999999999\r\n",
    ],
)
async def test_bad_bytes_end_the_connection_and_nothing_else(fixture: RedisFixture, data: bytes) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    wire.writer.write(data)
    found = await wire.reply()
    if found == b"PONG":
        found = await wire.reply()
    assert error_text(found)
    assert await wire.closed()
    assert await other.ask("PING") == b"PONG"


async def test_oversized_value_is_refused_and_the_connection_stays_open(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    large = b"x" * (limits.VALUE_BYTES_MAX + 1)
    assert await wire.ask("SET", "k", large[1:]) == b"OK"
    assert await wire.ask("GET", "k") == large[1:]
    wire.send("SET", "k", large)
    wire.send("PING")
    assert error_text(await wire.reply()).startswith("TOOLARGE ")
    assert await wire.reply() == b"PONG"
    assert error_text(await wire.ask("APPEND", "k", "y")).startswith("TOOLARGE ")
    assert error_text(await wire.ask("MSET", *(word for n in range(5) for word in (n, large[1:])))).startswith(
        "TOOLARGE "
    )
    assert await wire.ask("DBSIZE") == 1


async def test_commands_may_arrive_byte_by_byte_and_inline(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    for byte in b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\n*1\r\nx\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n":
        wire.writer.write(bytes((byte,)))
        await wire.writer.drain()
        await asyncio.sleep(0)
    assert [await wire.reply(), await wire.reply()] == [b"OK", b"*1\r\nx"]
    wire.writer.write(
        b"\r\nset line 'two words'\r\n  get   line\nECHO \"\\x41\\n\"\r\n*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n"
    )
    assert [await wire.reply() for _ in range(4)] == [b"OK", b"two words", b"A\n", b"PONG"]


async def test_value_that_looks_like_the_protocol_is_stored_intact(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    strange = b"*1000000000\r\n>99999\r\n$5\r\n"
    wire.send("SET", "k", strange)
    wire.send("GET", "k")
    assert [await wire.reply(), await wire.reply()] == [b"OK", strange]


async def test_non_array_input_is_an_inline_command(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    wire.writer.write(b"*1\r\n$4\r\nPING\r\n>1000000000\r\n")
    assert await wire.reply() == b"PONG"
    assert error_text(await wire.reply()).startswith("ERR unknown command '>1000000000'")


async def test_client_that_sends_without_reading_gets_backpressure(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "k", b"x" * 100_000)
    command = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
    count = 20_000
    wire.writer.write(command * count)
    await asyncio.sleep(0.2)
    assert fixture.server._services is not None
    assert fixture.store.budget.used < 4 * limits.REDIS_PIPELINE_BYTES_MAX
    for _ in range(50):
        assert len(await wire.reply()) == 100_000


@pytest.mark.parametrize("last", [(), ("QUIT",)])
async def test_client_that_does_not_read_is_disconnected(
    fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch, last: tuple[str, ...]
) -> None:
    monkeypatch.setattr(limits, "REDIS_WRITE_S_MAX", 0.2)
    wire, other = await fixture.wire(), await fixture.wire()
    await wire.ask("SET", "k", b"x" * limits.VALUE_BYTES_MAX)
    wire.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(60):
        wire.send("GET", "k")
    if last:
        wire.send(*last)
    while len(fixture.server.sessions()) > 1:
        await other.ask("PING")
        await asyncio.sleep(0.01)
    assert fixture.server._services is not None
    assert fixture.store.budget.used == 0


async def test_a_client_that_hangs_up_is_answered_first(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    wire.send("SET", "k", 1)
    wire.send("GET", "k")
    wire.writer.write_eof()
    assert [await wire.reply(), await wire.reply()] == [b"OK", b"1"]
    assert await wire.closed()


async def test_connection_over_the_limit_is_refused(fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_CONNECTIONS_MAX", 2)
    wires = [await fixture.wire() for _ in range(3)]
    assert await wires[0].ask("PING") == b"PONG"
    assert await wires[1].ask("PING") == b"PONG"
    assert error_text(await wires[2].reply()).startswith("OVERLOADED ")
    assert await wires[2].closed()


async def test_one_address_does_not_take_all_connections(fixture: RedisFixture) -> None:
    fixture.server.listener.per_address = 2
    wires = [await fixture.wire() for _ in range(3)]
    assert await wires[0].ask("PING") == b"PONG"
    assert error_text(await wires[2].reply()).startswith("OVERLOADED 2 connections of this address")
    assert await wires[2].closed()
    wires[0].writer.close()
    wires[1].writer.close()
    async with asyncio.timeout(10):
        while fixture.server.listener.connections:
            await asyncio.sleep(0.01)
    assert await (await fixture.wire()).ask("PING") == b"PONG"


# -- the connection


async def test_resp3_is_supported(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    hello = await wire.ask("HELLO", 3, "SETNAME", "me")
    assert (hello[b"server"], hello[b"proto"], hello[b"role"]) == (b"kvstore", 3, b"master")
    assert await wire.ask("CLIENT", "GETNAME") == b"me"
    assert await wire.ask("CONFIG", "GET", "save", "append*") == {
        b"save": b"",
        b"appendfsync": b"always",
        b"appendonly": b"yes",
    }
    wire.send("GET", "absent")
    assert await wire.reader.readexactly(3) == b"_\r\n"
    assert error_text(await wire.ask("HELLO", 4)).startswith("NOPROTO ")
    assert await wire.ask("RESET") == b"RESET"
    wire.send("GET", "absent")
    assert await wire.reader.readexactly(5) == b"$-1\r\n"


async def test_client_metadata_is_stored_and_reported(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert await wire.ask("CLIENT", "SETINFO", "LIB-NAME", "redis-py") == b"OK"
    assert await wire.ask("CLIENT", "SETNAME", "a b") is not None
    assert await wire.ask("CLIENT", "NO-EVICT", "on") == b"OK"
    number = await wire.ask("CLIENT", "ID")
    line = (await wire.ask("CLIENT", "LIST")).decode()
    assert f"id={number} " in line
    assert "lib-name=redis-py" in line
    assert (await wire.ask("CLIENT", "INFO")).decode().startswith(f"id={number} ")
    assert await wire.ask("QUIT") == b"OK"
    assert await wire.closed()


async def test_info_and_metrics_report_true_values(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "k", 1)
    await wire.ask("GET", "k")
    await wire.ask("NONSENSE")
    text = (await wire.ask("INFO")).decode()
    assert "# Keyspace\r\ndb0:keys=1,expires=0\r\n" in text
    assert "kv_leader:n1\r\n" in text
    assert "connected_clients:1\r\n" in text
    assert (await wire.ask("INFO", "keyspace")).decode() == "# Keyspace\r\ndb0:keys=1,expires=0\r\n"
    exposition = fixture.metrics.exposition("")[0].decode()
    assert 'kv_redis_commands_total{command="SET",outcome="ok"} 1.0' in exposition
    assert 'kv_redis_commands_total{command="other",outcome="ERR"} 1.0' in exposition
    assert 'kv_redis_wait_seconds_count{kind="write",level="quorum"} 1.0' in exposition
    assert "kv_redis_connections 1.0" in exposition


# -- shutdown


async def test_monitoring_commands_report_true_values(fixture: RedisFixture) -> None:
    host, port = fixture.server.address
    async with redis.asyncio.Redis(host=host, port=port, db=2, client_name="web") as client:
        await client.set("k", "v" * 1_000)
        with pytest.raises(redis.ResponseError):
            await client.incr("k")
        info, own = await client.info(), await client.client_info()
        assert await client.config_get("maxmemory") == {"maxmemory": str(fixture.store.data_bytes_max)}
    assert (info["used_memory"], info["maxmemory"]) == (fixture.store.machine.data_bytes, fixture.store.data_bytes_max)
    assert (info["errorstat_ERR"], info["db2"]["keys"], info["loading"]) == ({"count": 1}, 1, 0)
    assert [own[name] for name in ("name", "db", "laddr", "flags", "omem")] == ["web", 2, f"{host}:{port}", "N", 0]
    assert own["tot-mem"] == own["qbuf"] > 0


async def test_ordinary_client_library_works(fixture: RedisFixture) -> None:
    host, port = fixture.server.address
    for protocol in (2, 3):
        async with redis.asyncio.Redis(host=host, port=port, protocol=protocol) as client:
            assert await client.set("k", "v", ex=100, nx=True) is True
            assert await client.set("k", "v", nx=True) is None
            assert await client.ttl("k") == 100
            async with client.pipeline() as pipe:
                assert await pipe.incr("n").incr("n").mget("k", "x").execute() == [1, 2, [b"v", None]]
            assert [key async for key in client.scan_iter(match="*", count=1)] == [b"k", b"n"]
            assert (await client.info())["redis_version"] == "7.0.0"
            assert (await client.config_get("save")) == {"save": ""}
            assert await client.delete("k", "n") == 2
