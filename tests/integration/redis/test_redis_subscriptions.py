"""Subscriptions to keyspace channels, over a real socket with a store in memory."""

from hiredis import ReplyError

from kvstore import limits
from kvstore.model import commands
from tests.integration.redis_fixture import RedisFixture, error_text, fixture

__all__ = ["fixture"]


async def test_key_changes_are_published(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    assert await wire.ask("SUBSCRIBE", "__keyspace@0__:k", "__keyevent@0__:del") == [
        b"subscribe",
        b"__keyspace@0__:k",
        1,
    ]
    assert await wire.reply() == [b"subscribe", b"__keyevent@0__:del", 2]
    await other.ask("SET", "k", 1)
    await other.ask("SET", "l", 1)
    assert await wire.reply() == [b"message", b"__keyspace@0__:k", b"set"]
    assert await wire.ask("PING") == [b"pong", b""]
    assert "only (P)SUBSCRIBE" in error_text(await wire.ask("GET", "k"))
    await other.ask("DEL", "k")
    assert sorted([await wire.reply(), await wire.reply()]) == [
        [b"message", b"__keyevent@0__:del", b"k"],
        [b"message", b"__keyspace@0__:k", b"del"],
    ]
    assert await wire.ask("UNSUBSCRIBE", "__keyspace@0__:k") == [b"unsubscribe", b"__keyspace@0__:k", 1]
    assert await wire.ask("UNSUBSCRIBE") == [b"unsubscribe", b"__keyevent@0__:del", 0]
    assert await wire.ask("UNSUBSCRIBE") == [b"unsubscribe", None, 0]
    assert await wire.ask("GET", "l") == b"1"


async def test_pattern_subscriptions_and_push_messages_work(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    await wire.ask("HELLO", 3)
    assert await wire.ask("PSUBSCRIBE", "__keyspace@0__:user:*", "__key*__:*") == [
        b"psubscribe",
        b"__keyspace@0__:user:*",
        1,
    ]
    assert (await wire.reply())[2] == 2
    await other.ask("MSET", "user:1", 1, "x", 2)
    space, every = b"__keyspace@0__:user:*", b"__key*__:*"
    found = [await wire.reply() for _ in range(5)]
    assert sorted(found) == sorted(
        [
            [b"pmessage", space, b"__keyspace@0__:user:1", b"set"],
            [b"pmessage", every, b"__keyspace@0__:user:1", b"set"],
            [b"pmessage", every, b"__keyevent@0__:set", b"user:1"],
            [b"pmessage", every, b"__keyspace@0__:x", b"set"],
            [b"pmessage", every, b"__keyevent@0__:set", b"x"],
        ]
    )
    assert await wire.ask("GET", "x") == b"2"
    assert (await wire.ask("PUNSUBSCRIBE"))[0] == b"punsubscribe"


async def test_unsupported_channels_and_too_many_subscriptions_are_refused(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    assert "is not a keyspace channel" in error_text(
        await wire.ask("SUBSCRIBE", "__keyspace@0__:k", "__keyevent@0__:expired")
    )
    assert "is not a keyspace channel" in error_text(await wire.ask("PSUBSCRIBE", "__keyspace@1__:*"))
    names = [f"__keyspace@0__:{number}" for number in range(limits.REDIS_SUBSCRIPTIONS_MAX + 1)]
    assert error_text(await wire.ask("SUBSCRIBE", *names)).startswith("TOOLARGE ")
    assert await wire.ask("GET", "k") is None


async def test_subscriber_that_falls_behind_the_history_gets_lagged(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    await wire.ask("SUBSCRIBE", "__keyspace@0__:k")
    (session,) = [each for each in fixture.server.sessions() if each.subscriptions]
    (connection,) = [each for each in fixture.server._connections if each.session is session]
    connection.pause_writing()
    for number in range(limits.WATCH_QUEUE_CHANGES_MAX + 200):
        other.send("SET", "k", number)
        await other.reply()
    fixture.store._apply(commands.compact(fixture.store.revision))
    connection.resume_writing()
    while not isinstance(found := await wire.reply(), ReplyError):
        assert found == [b"message", b"__keyspace@0__:k", b"set"]
    assert error_text(found).startswith("LAGGED ")
    assert await wire.closed()


async def test_subscriptions_end_with_their_connection(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SUBSCRIBE", "__keyspace@0__:k")
    assert fixture.store.watches is not None
    assert len(fixture.store.watches) == 1
    wire.writer.close()
    other = await fixture.wire()
    while len(fixture.store.watches):
        await other.ask("PING")
