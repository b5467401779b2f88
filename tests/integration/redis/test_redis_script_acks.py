"""XACK in scripts: its reply is exact, although it is needed before the write is applied."""

import pytest

from kvstore.model import commands, stream_actions
from kvstore.model.streams import event_id, pack_fields
from tests.support.servers.redis_server import TextRedisFixture

pytest.importorskip("lupa")


@pytest.fixture
async def server():
    async with TextRedisFixture() as server:
        yield server


@pytest.fixture(autouse=True)
async def two_pending_events(redis):
    for command in ("XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"):
        await redis(command)


def script_of(text):
    calls = (",".join(map(repr, command.split())) for command in text.split(","))
    return "return{" + ",".join(f"redis.call({call})" for call in calls) + "}"


@pytest.mark.parametrize(
    ("calls", "replies", "left"),
    [
        ("XACK s g 1 1 9, XDEL s 1, XLEN s", [1, 1, 1], 1),
        ("XDEL s 1, XACK s g 1, XACK s g 1 2", [1, 1, 1], 0),
        ("XACK s other 1, XACK absent g 1", [0, 0], 2),
    ],
    ids=["repeated and unknown ids", "deleted event", "no such group"],
)
async def test_script_gets_the_number_of_acknowledged_events(redis, calls, replies, left):
    assert await redis("EVAL", script_of(calls), 0) == replies
    assert (await redis("XPENDING s g"))[0] == left


async def test_earlier_commands_of_the_transaction_count(redis):
    assert await redis.transaction("XACK s g 1", f"EVAL {script_of('XACK s g 1')} 0") == [1, [0]]
    assert "WRONGTYPE" in await redis("EVAL", script_of("SET k v, XACK k g 1"), 0)
    assert "cannot call XACK" in await redis("EVAL", script_of("RENAME s t, XACK t g 2"), 0)
    assert await redis("EVAL", script_of("DEL t, XACK t g 2"), 0) == [1, 0]


@pytest.mark.parametrize(
    ("action", "done"),
    [
        (stream_actions.Ack(b"g", (event_id(1, 0),)), None),
        (stream_actions.Ack(b"g", (event_id(2, 0),)), "1"),
        (stream_actions.Add(id=b"", event=pack_fields((b"f", b"v")), trim=None, must_exist=0), "1"),
    ],
    ids=["its event", "another event", "new event"],
)
async def test_script_conflicts_only_with_an_acknowledgement_of_its_event(server, redis, monkeypatch, action, done):
    batches = server.server._services.executor.atomic_batches
    write = batches.write

    async def write_after_another_node(*arguments, **options):
        server.store.apply(commands.stream(b"s", action))
        return await write(*arguments, **options)

    monkeypatch.setattr(batches, "write", write_after_another_node)
    assert await redis("EVAL", "if redis.call('XACK','s','g',1) == 1 then redis.call('INCR','done') end", 0) is None
    assert await redis("GET done") == done
