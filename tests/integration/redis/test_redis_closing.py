"""Before a node closes a connection it answers what it has executed, because a client would send that again."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from kvstore import limits
from kvstore.redis.connections import refused_pipeline
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.steady import eventually

LARGE = "x" * 1_000_000


@pytest.fixture
async def server():
    async with TextRedisFixture() as server:
        yield server


async def read_to_end(client):
    replies = []
    with suppress(EOFError):
        while True:
            replies.append(await client.read())
    return replies


async def hold(server, client, data):
    """Send `data`, and return once its first command waits for `server.store.gate`."""
    server.store.gate = asyncio.Event()
    server.store.entered.clear()
    client.writer.write(data)
    await server.store.entered.wait()


@pytest.mark.parametrize(
    ("commands", "replies"),
    [(b"INCR n\r\n", [1]), (b"SET k v\r\n", ["OK"]), (b"INCR n\r\nINCR n\r\n", [1, 2]), (b"LPOP l\r\n", ["job"])],
    ids=["INCR", "SET", "pipeline", "LPOP"],
)
async def test_running_command_is_answered_when_a_subscription_ends(server, redis, commands, replies):
    await redis.pipeline("RPUSH l job; HELLO 3; SUBSCRIBE news")
    await hold(server, redis, commands + b"APPEND later x\r\n")

    server.store.install(server.store.machine)  # a snapshot, after which messages may be missing
    server.store.gate.set()

    assert await read_to_end(redis) == replies
    await eventually(lambda: not server.handouts)
    assert await (await server.connect()).pipeline("EXISTS later; LLEN l") == [0, replies != ["job"]]


async def test_large_reply_is_complete_although_the_client_has_closed_its_side(server):
    client = await server.connect_with_small_buffers()
    await client("RPUSH", "l", LARGE, LARGE, LARGE)
    client.write("LRANGE l 0 -1")

    connection = server.server_side(client)
    await eventually(lambda: connection.idle and connection.session.buffered_bytes()[1])
    client.writer.write_eof()
    assert await read_to_end(client) == [[LARGE] * 3]


@pytest.mark.parametrize("cause", ["QUIT", "*malformed", "retire"])
async def test_further_input_does_not_reset_the_connection_before_the_replies_arrive(server, redis, cause):
    await redis("SET", "k", LARGE[:300_000])
    connection = server.server_side(redis)
    redis.writer.transport.pause_reading()
    redis.writer.write(b"INCR n\r\nGET k\r\n")
    await eventually(lambda: server.value(b"n") and connection.idle)

    if cause == "retire":
        connection.retire()
    else:
        redis.writer.write(f"{cause}\r\n".encode())
    for _ in range(5):
        await asyncio.sleep(0.01)
        redis.write("INCR n")

    redis.writer.transport.resume_reading()
    assert (await read_to_end(redis))[:2] == [1, LARGE[:300_000]]
    assert server.value(b"n") == b"1"


async def test_client_that_never_stops_sending_is_disconnected(server, redis, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_WRITE_S_MAX", 0.1)
    monkeypatch.setattr(limits, "REDIS_RESET_WAIT_S", 3_600.0)
    assert await redis("QUIT") == "OK"
    await eventually(lambda: not server.server.sessions())


async def test_command_with_too_many_arguments_fails_alone(redis):
    redis.write("INCR n")
    redis.write("DEL", *["n"] * limits.REDIS_ARGUMENTS_MAX)
    redis.write("INCR n")
    assert [await redis.read() for _ in range(3)] == [1, "-TOOLARGE a command may have at most 20,480 arguments", 2]


def evict_all(budget):
    with mock.patch.object(budget, "bytes_max", 0):
        budget.enforce()
    assert budget.evictions["requests"] == 1


async def test_client_that_only_waits_for_its_large_command_keeps_its_connection(server, redis):
    await hold(server, redis, b"PUBLISH news %b\r\n" % (b"x" * 10_000))
    evict_all(server.store.budget)
    server.store.gate.set()
    assert [await redis.read(), await redis("PING")] == [0, "PONG"]


@pytest.mark.parametrize("end", ["pause", "deadline"])
async def test_evicted_pipeline_is_refused_up_to_its_end(server, redis, monkeypatch, end):
    monkeypatch.setattr(refused_pipeline, "_QUIET_CHECKS_MIN", 1_000_000)
    await hold(server, redis, b"APPEND k x\r\n" * 1_000)
    evict_all(server.store.budget)
    server.store.gate.set()
    replies = [await redis.read() for _ in range(999)]  # the node has caught up with a client that is still sending

    redis.writer.write(b"APPEND k x\r\n" * 1_000)
    replies += [await redis.read() for _ in range(1_000)]

    if end == "pause":
        monkeypatch.setattr(refused_pipeline, "_QUIET_CHECKS_MIN", 1)
    else:
        server.server_side(redis)._input._refused._deadline = 0
    replies += await read_to_end(redis)

    assert [str(reply).split()[0] for reply in replies] == ["1", *["-OVERLOADED"] * 1_999]
    assert server.value(b"k") == b"x"


@pytest.mark.long
async def test_stopping_node_answers_the_executed_part_of_a_long_pipeline():
    async with TextRedisFixture(shutdown_s=10.0) as server:
        client = await server.connect()
        write = server.store.write

        async def slow_write(op, **options):
            written = await write(op, **options)
            await asyncio.sleep(0.02)
            return written

        server.store.write = slow_write
        client.writer.write(b"RPUSH l x\r\nPING\r\n" * 1_000)
        replies = [await client.read()]

        await server.server.close()
        replies += await read_to_end(client)
        assert len(replies[::2]) == len(server.store.machine.collections.get(b"l")) < 1_000
