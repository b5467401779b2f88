"""Connections: order, invalid input, bounds and monitoring, over a real socket with a store in memory."""

import asyncio

import pytest
import redis.asyncio

from kvstore import limits
from tests.support.servers.redis_server import RedisFixture, error_text

# -- the order of a connection


async def test_replies_come_in_command_order(node: RedisFixture) -> None:
    conn = await node.connect()
    for number in range(300):
        conn.write("SET", "k", number)
        conn.write("GET", "k")
        conn.write("ECHO", number)
        conn.write("INCR", "n")

    for number in range(300):
        expected = [b"OK", b"%d" % number, b"%d" % number, number + 1]
        assert [await conn.read() for _ in expected] == expected


async def test_consecutive_sets_are_applied_in_order(node: RedisFixture) -> None:
    conn = await node.connect()
    for number in range(1_000):
        conn.write("SET", f"k{number % 7}", number)
    assert [await conn.read() for _ in range(1_000)] == [b"OK"] * 1_000
    assert {node.value(b"k%d" % index) for index in range(7)} == {b"%d" % number for number in range(993, 1_000)}


async def test_flooding_client_does_not_starve_others(node: RedisFixture) -> None:
    flood = await node.connect()
    other = await node.connect()
    flood_id = await flood.call("CLIENT", "ID")
    (connection,) = [each for each in node.server._connections if each.session.id == flood_id]

    count = 10 * limits.REDIS_RUN_COMMANDS_MAX
    connection.data_received(b"*1\r\n$4\r\nPING\r\n" * count)
    assert not connection.idle

    for number in range(3):
        assert await other.call("ECHO", number) == b"%d" % number
    assert [await flood.read() for _ in range(count)] == [b"PONG"] * count
    assert connection.idle


async def test_one_failed_command_does_not_stop_the_next(node: RedisFixture) -> None:
    conn = await node.connect()
    conn.write("SET", "", "x")
    conn.write("SET", "k" * (limits.KEY_BYTES_MAX + 1), "x")
    conn.write("NONSENSE", "a")
    conn.write("GET")
    conn.write("SET", "k", "v")

    assert "a key must have at least one byte" in error_text(await conn.read())
    assert error_text(await conn.read()).startswith("TOOLARGE ")
    assert error_text(await conn.read()) == "ERR unknown command 'NONSENSE', with args beginning with: 'a'"
    assert error_text(await conn.read()) == "ERR wrong number of arguments for 'get' command"
    assert await conn.read() == b"OK"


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
        b"*30000000\r\n",
        b'"unbalanced\r\n',
        b"x" * (limits.REDIS_INLINE_BYTES_MAX + 10),
        b"*" + b"1" * 40,
        b"*1\r\n$" + b"1" * 40,
        b"*1\r\n$99999999999\r\n",
    ],
    ids=[
        "integer argument",
        "nested array",
        "count is no number",
        "length is no number",
        "nil argument",
        "huge count after a command",
        "count overflows",
        "huge count",
        "unbalanced quote",
        "long inline command",
        "endless count",
        "endless length",
        "huge length",
    ],
)
async def test_protocol_error_closes_only_its_own_connection(node: RedisFixture, data: bytes) -> None:
    conn = await node.connect()
    other = await node.connect()

    conn.writer.write(data)
    reply = await conn.read()
    if reply == b"PONG":
        reply = await conn.read()

    assert error_text(reply)
    assert await conn.closed()
    assert await other.call("PING") == b"PONG"


async def test_oversized_value_is_refused_and_the_connection_stays_open(node: RedisFixture) -> None:
    conn = await node.connect()
    large = b"x" * (limits.VALUE_BYTES_MAX + 1)
    assert await conn.call("SET", "k", large[1:]) == b"OK"
    assert await conn.call("GET", "k") == large[1:]

    conn.write("SET", "k", large)
    conn.write("PING")
    assert error_text(await conn.read()).startswith("TOOLARGE ")
    assert await conn.read() == b"PONG"

    assert error_text(await conn.call("APPEND", "k", "y")).startswith("TOOLARGE ")
    five_large_pairs = [word for key in range(5) for word in (key, large[1:])]
    assert error_text(await conn.call("MSET", *five_large_pairs)).startswith("TOOLARGE ")
    assert await conn.call("DBSIZE") == 1


async def test_commands_may_arrive_byte_by_byte_and_inline(node: RedisFixture) -> None:
    conn = await node.connect()
    for byte in b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\n*1\r\nx\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n":
        conn.writer.write(bytes((byte,)))
        await conn.writer.drain()
        await asyncio.sleep(0)
    assert [await conn.read(), await conn.read()] == [b"OK", b"*1\r\nx"]

    conn.writer.write(
        b"\r\nset line 'two words'\r\n  get   line\nECHO \"\\x41\\n\"\r\n*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n"
    )
    assert [await conn.read() for _ in range(4)] == [b"OK", b"two words", b"A\n", b"PONG"]


async def test_value_that_looks_like_the_protocol_is_stored_intact(node: RedisFixture) -> None:
    conn = await node.connect()
    value = b"*1000000000\r\n>99999\r\n$5\r\n"
    conn.write("SET", "k", value)
    conn.write("GET", "k")
    assert [await conn.read(), await conn.read()] == [b"OK", value]


async def test_non_array_input_is_an_inline_command(node: RedisFixture) -> None:
    conn = await node.connect()
    conn.writer.write(b"*1\r\n$4\r\nPING\r\n>1000000000\r\n")
    assert await conn.read() == b"PONG"
    assert error_text(await conn.read()).startswith("ERR unknown command '>1000000000'")


async def test_client_that_sends_without_reading_gets_backpressure(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "k", b"x" * 100_000)

    command = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
    count = 20_000
    conn.writer.write(command * count)
    await asyncio.sleep(0.2)

    assert node.server._services is not None
    assert node.store.budget.used < 4 * limits.REDIS_PIPELINE_BYTES_MAX
    for _ in range(50):
        assert len(await conn.read()) == 100_000


@pytest.mark.parametrize("last", [(), ("QUIT",)], ids=["stays", "quits"])
async def test_client_that_does_not_read_is_disconnected(
    node: RedisFixture, monkeypatch: pytest.MonkeyPatch, last: tuple[str, ...]
) -> None:
    monkeypatch.setattr(limits, "REDIS_WRITE_S_MAX", 0.2)
    conn = await node.connect()
    other = await node.connect()
    await conn.call("SET", "k", b"x" * limits.VALUE_BYTES_MAX)

    conn.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(60):
        conn.write("GET", "k")
    if last:
        conn.write(*last)
    while len(node.server.sessions()) > 1:
        await other.call("PING")
        await asyncio.sleep(0.01)

    assert node.server._services is not None
    assert node.store.budget.used == 0


async def test_client_that_half_closes_still_gets_its_replies(node: RedisFixture) -> None:
    conn = await node.connect()
    conn.write("SET", "k", 1)
    conn.write("GET", "k")
    conn.writer.write_eof()
    assert [await conn.read(), await conn.read()] == [b"OK", b"1"]
    assert await conn.closed()


async def test_connection_over_the_limit_is_refused(node: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_CONNECTIONS_MAX", 2)
    conns = [await node.connect() for _ in range(3)]
    assert await conns[0].call("PING") == b"PONG"
    assert await conns[1].call("PING") == b"PONG"
    assert error_text(await conns[2].read()) == "ERR max number of clients reached"
    assert await conns[2].closed()


async def test_one_address_does_not_take_all_connections(node: RedisFixture) -> None:
    node.server.listener.per_address = 2
    conns = [await node.connect() for _ in range(3)]
    assert await conns[0].call("PING") == b"PONG"
    assert error_text(await conns[2].read()) == "ERR max number of clients reached"
    assert await conns[2].closed()

    conns[0].writer.close()
    conns[1].writer.close()
    async with asyncio.timeout(10):
        while node.server.listener.connections:
            await asyncio.sleep(0.01)
    assert await (await node.connect()).call("PING") == b"PONG"


# -- the connection


async def test_resp3_is_supported(node: RedisFixture) -> None:
    conn = await node.connect()
    hello = await conn.call("HELLO", 3, "SETNAME", "me")
    assert (hello[b"server"], hello[b"proto"], hello[b"role"]) == (b"kvstore", 3, b"master")
    assert await conn.call("CLIENT", "GETNAME") == b"me"
    assert await conn.call("CONFIG", "GET", "save", "append*") == {
        b"save": b"",
        b"appendfsync": b"always",
        b"appendonly": b"yes",
    }

    conn.write("GET", "absent")
    assert await conn.reader.readexactly(3) == b"_\r\n"
    assert error_text(await conn.call("HELLO", 4)).startswith("NOPROTO ")

    assert await conn.call("RESET") == b"RESET"
    conn.write("GET", "absent")
    assert await conn.reader.readexactly(5) == b"$-1\r\n"


async def test_client_metadata_is_stored_and_reported(node: RedisFixture) -> None:
    conn = await node.connect()
    assert await conn.call("CLIENT", "SETINFO", "LIB-NAME", "redis-py") == b"OK"
    assert await conn.call("CLIENT", "SETNAME", "a b") is not None
    assert await conn.call("CLIENT", "NO-EVICT", "on") == b"OK"

    client_id = await conn.call("CLIENT", "ID")
    line = (await conn.call("CLIENT", "LIST")).decode()
    assert f"id={client_id} " in line
    assert "lib-name=redis-py" in line
    assert (await conn.call("CLIENT", "INFO")).decode().startswith(f"id={client_id} ")

    assert await conn.call("QUIT") == b"OK"
    assert await conn.closed()


async def test_info_and_metrics_report_true_values(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "k", 1)
    await conn.call("GET", "k")
    await conn.call("NONSENSE")

    text = (await conn.call("INFO")).decode()
    assert "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n" in text
    assert "kv_leader:n1\r\n" in text
    assert "connected_clients:1\r\n" in text
    assert (await conn.call("INFO", "keyspace")).decode() == "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n"

    exposition = node.metrics.exposition("")[0].decode()
    assert 'kv_redis_commands_total{command="SET",outcome="ok"} 1.0' in exposition
    assert 'kv_redis_commands_total{command="other",outcome="ERR"} 1.0' in exposition
    assert 'kv_redis_wait_seconds_count{kind="write",level="quorum"} 1.0' in exposition
    assert "kv_redis_connections 1.0" in exposition


# -- with redis-py


async def test_monitoring_commands_report_true_values(node: RedisFixture) -> None:
    host, port = node.server.address
    async with redis.asyncio.Redis(host=host, port=port, db=2, client_name="web") as client:
        await client.set("k", "v" * 1_000)
        errors_before = (await client.info())["errorstat_ERR"]["count"]  # redis-py asks for what Redis 7 lacks too
        with pytest.raises(redis.ResponseError):
            await client.incr("k")
        info = await client.info()
        own = await client.client_info()
        assert await client.config_get("maxmemory") == {"maxmemory": str(node.store.data_bytes_max)}

    assert (info["used_memory"], info["maxmemory"]) == (
        node.store.machine.contents.data_bytes(),
        node.store.data_bytes_max,
    )
    assert (info["errorstat_ERR"], info["db2"]["keys"], info["loading"]) == ({"count": errors_before + 1}, 1, 0)
    assert [own[name] for name in ("name", "db", "laddr", "flags", "omem")] == ["web", 2, f"{host}:{port}", "N", 0]
    assert own["tot-mem"] == own["qbuf"] > 0


async def test_ordinary_client_library_works(node: RedisFixture) -> None:
    host, port = node.server.address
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
