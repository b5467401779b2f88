"""Subscriptions to keyspace channels, over a real socket with a store in memory."""

import pytest
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.model import commands
from tests.support.servers.memory_store import TERM
from tests.support.servers.redis_server import RedisFixture, error_text


async def test_key_changes_are_published(node: RedisFixture) -> None:
    conn = await node.connect()
    other = await node.connect()
    confirmation = await conn.call("SUBSCRIBE", "__keyspace@0__:k", "__keyevent@0__:del")
    assert confirmation == [b"subscribe", b"__keyspace@0__:k", 1]
    assert await conn.read() == [b"subscribe", b"__keyevent@0__:del", 2]

    await other.call("SET", "k", 1)
    await other.call("SET", "l", 1)
    assert await conn.read() == [b"message", b"__keyspace@0__:k", b"set"]
    assert await conn.call("PING") == [b"pong", b""]
    assert "only (P)SUBSCRIBE" in error_text(await conn.call("GET", "k"))

    await other.call("DEL", "k")
    assert sorted([await conn.read(), await conn.read()]) == [
        [b"message", b"__keyevent@0__:del", b"k"],
        [b"message", b"__keyspace@0__:k", b"del"],
    ]

    assert await conn.call("UNSUBSCRIBE", "__keyspace@0__:k") == [b"unsubscribe", b"__keyspace@0__:k", 1]
    assert await conn.call("UNSUBSCRIBE") == [b"unsubscribe", b"__keyevent@0__:del", 0]
    assert await conn.call("UNSUBSCRIBE") == [b"unsubscribe", None, 0]
    assert await conn.call("GET", "l") == b"1"


async def test_pattern_subscriptions_and_push_messages_work(node: RedisFixture) -> None:
    conn = await node.connect()
    other = await node.connect()
    await conn.call("HELLO", 3)
    confirmation = await conn.call("PSUBSCRIBE", "__keyspace@0__:user:*", "__key*__:*")
    assert confirmation == [b"psubscribe", b"__keyspace@0__:user:*", 1]
    assert (await conn.read())[2] == 2

    await other.call("MSET", "user:1", 1, "x", 2)
    keyspace_pattern = b"__keyspace@0__:user:*"
    any_event_pattern = b"__key*__:*"
    messages = [await conn.read() for _ in range(5)]
    assert sorted(messages) == sorted(
        [
            [b"pmessage", keyspace_pattern, b"__keyspace@0__:user:1", b"set"],
            [b"pmessage", any_event_pattern, b"__keyspace@0__:user:1", b"set"],
            [b"pmessage", any_event_pattern, b"__keyevent@0__:set", b"user:1"],
            [b"pmessage", any_event_pattern, b"__keyspace@0__:x", b"set"],
            [b"pmessage", any_event_pattern, b"__keyevent@0__:set", b"x"],
        ]
    )

    assert await conn.call("GET", "x") == b"2"
    assert (await conn.call("PUNSUBSCRIBE"))[0] == b"punsubscribe"


async def test_unsupported_channels_and_too_many_subscriptions_are_refused(node: RedisFixture) -> None:
    conn = await node.connect()
    assert "is not a keyspace channel" in error_text(
        await conn.call("SUBSCRIBE", "__keyspace@0__:k", "__keyevent@0__:evicted")
    )
    for pattern in ("__keyspace@16__:*", "__keyevent@*__:evicted", "__keyevent@0__:h*", "__keyspace@?__"):
        assert "is not a keyspace channel" in error_text(await conn.call("PSUBSCRIBE", pattern))

    names = [f"__keyspace@0__:{number}" for number in range(limits.REDIS_SUBSCRIPTIONS_MAX + 1)]
    assert error_text(await conn.call("SUBSCRIBE", *names)).startswith("TOOLARGE ")
    assert await conn.call("GET", "k") is None


async def test_subscriber_that_falls_behind_the_history_is_disconnected(node: RedisFixture) -> None:
    conn = await node.connect()
    other = await node.connect()
    await conn.call("SUBSCRIBE", "__keyspace@0__:k")
    (session,) = [each for each in node.server.sessions() if each.subscriptions]
    (connection,) = [each for each in node.server._connections if each.session is session]

    connection.pause_writing()
    for number in range(limits.WATCH_QUEUE_CHANGES_MAX + 200):
        other.write("SET", "k", number)
        await other.read()
    node.store.apply(commands.compact(node.store.revision))

    with capture_logs() as logs:
        connection.resume_writing()
        assert all(reply == [b"message", b"__keyspace@0__:k", b"set"] for reply in await conn.read_until_closed())
    assert [(entry["event"], entry["reason"].split()[0]) for entry in logs] == [("redis_client_disconnected", "LAGGED")]


async def test_subscriptions_end_with_their_connection(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SUBSCRIBE", "__keyspace@0__:k")
    assert len(node.store.watches) == 1

    conn.writer.close()
    other = await node.connect()
    while len(node.store.watches):
        await other.call("PING")


@pytest.mark.parametrize(
    ("command", "name", "channel", "message"),
    [
        ("SUBSCRIBE", "__keyspace@12__:k", b"__keyspace@12__:k", b"set"),
        ("SUBSCRIBE", "__keyevent@12__:set", b"__keyevent@12__:set", b"k"),
        ("PSUBSCRIBE", "__keyspace@1?__:*", b"__keyspace@12__:k", b"set"),
        ("PSUBSCRIBE", "__keyevent@*", b"__keyevent@1__:set", b"first"),
        ("SUBSCRIBE", "__keyevent@0__:set", b"__keyevent@0__:set", b"last"),
    ],
)
async def test_each_database_has_its_own_channels(node, command, name, channel, message):
    subscriber = await node.connect()
    writer = await node.connect()
    await subscriber.call(command, name)

    for database, key in ((1, "first"), (12, "k"), (0, "last")):
        await writer.call("SELECT", database)
        await writer.call("SET", key, 1)
    assert (await subscriber.read())[-2:] == [channel, message]


@pytest.mark.parametrize(
    ("command", "key"),
    [("SUBSCRIBE", "__db12__:k"), *(("PSUBSCRIBE", key) for key in ("__db12__:*", "__db*", "__db1*", "__db[12]__:k"))],
)
async def test_key_of_another_database_has_no_channel_in_database_0(node, command, key):
    conn = await node.connect()
    assert "is not a keyspace channel" in str(await conn.call(command, f"__keyspace@0__:{key}"))


@pytest.mark.parametrize("pattern", ["__*", "__dbx*", "__db99__:*"])
async def test_key_of_database_0_may_resemble_those_of_others(node, pattern):
    conn = await node.connect()
    assert (await conn.call("PSUBSCRIBE", f"__keyspace@0__:{pattern}"))[0] == b"psubscribe"


async def test_expiry_is_reported_although_its_entry_writes_the_key_again(node: RedisFixture) -> None:
    store = node.store
    conn = await node.connect()
    lease = store.apply(commands.grant(60_000)).revision
    store.apply(commands.put(b"k", b"old", lease=lease))
    await conn.call("SUBSCRIBE", "__keyspace@0__:k")

    ops = [commands.expire(TERM, [lease]), commands.put(b"k", b"new")]
    store._apply_entry(commands.decode(commands.encode(ops, store._tick(), commands.ClockReading(0))))
    store.apply(commands.delete(b"k"))

    assert [(await conn.read())[2] for _ in range(3)] == [b"expired", b"set", b"del"]


async def test_expiries_are_remembered_within_a_bound_and_only_for_subscribers(node, monkeypatch) -> None:
    def expire_a_key():
        lease = node.store.apply(commands.grant(60_000)).revision
        node.store.apply(commands.put(b"k", b"v", lease=lease))
        node.store.apply(commands.expire(TERM, [lease]))
        return node.store.revision

    monkeypatch.setattr("kvstore.redis.expiries._REVISIONS_MAX", 2)
    expiries = node.server._services.expiries
    with expiries.recording():
        revisions = [expire_a_key() for _ in range(3)]
    revisions.append(expire_a_key())

    assert [revision in expiries for revision in revisions] == [False, True, True, False]
