"""Each queue between a Redis client and the log has a bound in time, or slows its producer."""

import asyncio

import pytest

from kvstore import limits
from kvstore.model.features import LEVEL
from kvstore.redis import RedisServer, publisher_throttle
from kvstore.redis.connections.connection import Connection
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.redis_server import TextRedisConnection, TextRedisFixture
from tests.support.steady import PATIENCE_S, eventually

ECHOED = "e" * 2_000
ECHO = f"*2\r\n$4\r\nECHO\r\n${len(ECHOED)}\r\n{ECHOED}\r\n".encode()
INCREMENT = "return redis.call('INCRBY', 'runs', 1)"


@pytest.fixture
async def server():
    async with TextRedisFixture(LEVEL) as server:
        yield server


async def send_before_reading(server, count):
    """Send a pipeline as redis-py does. Returns the connection and the replies."""
    client = await server.connect_with_small_buffers()
    client.writer.write(ECHO * count)
    client.write("SET last 1")
    await asyncio.wait_for(client.writer.drain(), PATIENCE_S)
    return client, [await client.read() for _ in range(count + 1)]


async def test_long_pipeline_is_read_although_its_client_reads_no_reply(server):
    _, replies = await send_before_reading(server, count=3_000)
    assert replies == [*[ECHOED] * 3_000, "OK"]
    await eventually(lambda: server.store.budget.used == 0)


async def test_each_command_of_a_pipeline_beyond_the_budget_gets_an_error(server, monkeypatch):
    monkeypatch.setattr(limits, "BUFFER_STALLED_S", 0.3)
    monkeypatch.setattr("kvstore.redis.connections.input.REDIS_CLOSE_CHECK_S", 0.1)
    server.store.budget.bytes_max = 8 << 20

    client, replies = await send_before_reading(server, count=5_000)
    executed = replies.count(ECHOED)
    assert executed > 0
    assert all(reply.startswith("-TOOLARGE not executed") for reply in replies[executed:])
    assert await client.closed()
    assert server.value(b"last") is None


async def test_pipeline_is_read_while_its_first_command_waits(server):
    client = await server.connect_with_small_buffers()
    server.store.gate = asyncio.Event()
    client.writer.write(b"INCR runs\r\n" + ECHO * 3_000)
    await asyncio.wait_for(client.writer.drain(), PATIENCE_S)

    server.store.gate.set()
    assert [await client.read() for _ in range(3_001)] == [1, *[ECHOED] * 3_000]


@pytest.mark.long
async def test_client_that_reads_can_send_more_than_the_budget_and_evicts_no_other(server):
    budget = server.store.budget
    client = await server.connect()
    budget.bytes_max = 8 << 20
    server.store.gate = asyncio.Event()
    stalled = budget.account("responses", lambda _reason: None)
    stalled.add(100_000)
    stalled.progress_at -= 3_600

    client.writer.write(b"GET k\r\n" + f"EXISTS {ECHOED}\r\n".encode() * 5_000)
    await eventually(lambda: budget.used > 3 << 20)

    server.store.gate.set()
    assert [await client.read() for _ in range(5_001)] == [None, *[0] * 5_000]
    assert not stalled.closed


async def test_time_spent_waiting_for_the_node_is_not_a_stall_of_the_client(server):
    budget = server.store.budget
    client = await server.connect_with_small_buffers()
    budget.bytes_max = 8 << 20
    server.store.gate = asyncio.Event()
    budget.clock = lambda: 0.0

    client.writer.write(b"GET k\r\n" + ECHO * 2_000)
    await eventually(lambda: budget.used > 3 << 20)

    budget.clock = lambda: 3_600.0
    server.store.gate.set()
    assert [await client.read() for _ in range(2_001)].count(ECHOED) == 2_000


async def test_burst_reaches_a_subscriber_in_one_write_and_in_order(server, monkeypatch):
    publisher = await server.connect()
    subscriber = await server.connect()
    writes = []
    for command in ("SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE [bc]"):
        await subscriber(command)
    deliver = Connection.deliver
    monkeypatch.setattr(Connection, "deliver", lambda *arguments: writes.append(deliver(*arguments)))

    await publisher.transaction(*(f"PUBLISH {channel} {number}" for number, channel in enumerate("cbadca")))
    received = [" ".join(await subscriber.read()) for _ in range(6)]
    assert received == [
        "pmessage [bc] c 0",
        "message b 1",
        "pmessage [bc] b 1",
        "message a 2",
        "pmessage [bc] c 4",
        "message a 5",
    ]
    assert len(writes) == 1


async def test_lagging_process_slows_busy_publishers_at_another(server, monkeypatch):
    monkeypatch.setattr(publisher_throttle, "_LAG_S_MAX", -1.0)
    monkeypatch.setattr(publisher_throttle, "_NOTICE_VALID_S", 3_600.0)
    monkeypatch.setattr(limits, "BUFFER_WAIT_S_MAX", 3_600.0)
    lagging = RedisServer(server.store, Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
    await lagging.start()
    subscriber = TextRedisConnection(*await asyncio.open_connection(*lagging.address))
    busy = await server.connect()
    quiet = await server.connect()
    throttle = server.server._services.channels.throttle

    await subscriber("PSUBSCRIBE c*")
    await quiet("PUBLISH c first")
    await eventually(lambda: throttle._throttled_until > 0)

    monkeypatch.setattr(publisher_throttle, "_LAG_S_MAX", 3_600.0)
    burst = asyncio.create_task(busy.transaction(*["PUBLISH c burst"] * 20))
    assert [(await subscriber.read())[-1] for _ in range(21)] == ["first", *["burst"] * 20]
    assert await quiet("PUBLISH c last") == 1
    assert not burst.done()

    throttle._throttled_until = 0
    assert await burst == [1] * 20
    subscriber.close()
    await lagging.close()


async def test_publish_counts_a_subscriber_that_leaves_before_the_reply(server):
    publisher = await server.connect()
    subscriber = await server.connect()
    await subscriber("SUBSCRIBE result")
    (session,) = (each for each in server.server.sessions() if each.subscriptions)
    server.store.on_collections_changed(lambda _, published: published and session.end_subscriptions())
    assert await publisher("PUBLISH result done") == 1


@pytest.fixture
def interpreter(server):
    pytest.importorskip("lupa")
    return server.server._services.lua


async def queue_command(server, *words):
    """Send a command on a new connection, and return that once the server has turned to the command."""
    client = await server.connect()
    session_id = await client("CLIENT ID")
    (session,) = (each for each in server.server.sessions() if each.id == session_id)
    client.write(*words)
    await eventually(lambda: session.last_command == words[0].lower())
    return client


@pytest.mark.parametrize("keys", [(), ("a",), ("a", "b")], ids=["no key", "one key", "two keys"])
async def test_queued_scripts_end_with_their_clients(server, interpreter, monkeypatch, keys):
    monkeypatch.setattr("kvstore.limits.CLOSED_CLIENT_WAIT_S_MAX", 0.0)
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", PATIENCE_S)

    async with interpreter._lock:
        *departed, patient = [await queue_command(server, "EVAL", INCREMENT, len(keys), *keys) for _ in range(4)]
        for client in departed:
            client.close()
        await eventually(lambda: sum(each._eof for each in server.server._connections) == len(departed))

    assert await patient.read() == 1
    assert server.value(b"runs") == b"1"


async def test_script_of_a_client_that_closes_right_after_sending_runs(server, interpreter, monkeypatch):
    monkeypatch.setattr("kvstore.limits.CLOSED_CLIENT_WAIT_S_MAX", PATIENCE_S)
    client = await server.connect()
    client.write("EVAL", INCREMENT, 0)
    client.writer.write_eof()
    assert await client.read() == 1


async def test_deadline_of_a_script_counts_from_its_arrival(server, interpreter, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.05)
    async with interpreter._lock:
        commands = [("EVAL", INCREMENT, 0), *[("EVAL", INCREMENT, 1, "a")] * 3, ("SCRIPT", "LOAD", INCREMENT)]
        for client in [await queue_command(server, *words) for words in commands]:
            assert (await client.read()).startswith("-LOADING OVERLOADED")
        assert (await client.transaction("SET runs 1", "EVAL return(1) 0")).startswith("-LOADING OVERLOADED")
    assert server.value(b"runs") is None


async def test_flood_of_one_script_does_not_delay_another(server, interpreter, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", PATIENCE_S)
    subscriber = await server.connect()
    await subscriber("SUBSCRIBE ran")

    async with interpreter._lock:
        for name in ("flood", "flood", "flood", "other"):
            await queue_command(server, "EVAL", f"return redis.call('PUBLISH', 'ran', '{name}')", 0)
    assert [(await subscriber.read())[-1] for _ in range(4)] == ["flood", "other", "flood", "flood"]
