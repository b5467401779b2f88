"""MULTI, EXEC and WATCH, over a real socket with a store in memory."""

from typing import Any

import pytest

from kvstore import limits
from kvstore.model import commands, step_properties
from tests.support.servers.redis_server import RedisFixture, error_text


async def test_queued_commands_are_applied_at_one_revision(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "n", 5)
    revision_before = node.store.revision

    assert await conn.call("MULTI") == b"OK"
    for words in (
        ("SET", "a", 1),
        ("INCR", "n"),
        ("GET", "n"),
        ("APPEND", "a", 0),
        ("INCR", "a"),
        ("DEL", "n"),
        ("EXISTS", "n"),
        ("MGET", "a", "n"),
        ("INCR", "text"),
        ("SET", "text", "x", "EX", 10),
        ("INCR", "text"),
        ("PING",),
    ):
        assert await conn.call(*words) == b"QUEUED"

    *replies, failed, _ = await conn.call("EXEC")
    assert replies == [b"OK", 6, b"6", 2, 11, 1, 0, [b"11", None], 1, b"OK"]
    assert error_text(failed) == "ERR value is not an integer or out of range"
    assert node.store.revision == revision_before + 1
    assert (node.value(b"a"), node.value(b"n"), node.value(b"text")) == (b"11", None, b"x")
    assert await conn.call("TTL", "text") == 10


async def test_exec_aborts_if_a_watched_key_changed(node: RedisFixture) -> None:
    conn = await node.connect()
    other = await node.connect()
    assert await conn.call("WATCH", "k", "l") == b"OK"
    await other.call("SET", "l", 1)
    await conn.call("MULTI")
    await conn.call("SET", "k", 2)
    assert await conn.call("EXEC") is None
    assert node.value(b"k") is None

    await conn.call("WATCH", "k")
    await other.call("SET", "k", 1)
    assert await conn.call("UNWATCH") == b"OK"
    await conn.call("MULTI")
    await conn.call("SET", "k", 3)
    assert await conn.call("EXEC") == [b"OK"]

    await conn.call("WATCH", "k")
    await conn.call("MULTI")
    await conn.call("GET", "k")
    await other.call("DEL", "k")
    assert await conn.call("EXEC") is None


async def test_watched_key_created_and_deleted_counts_as_changed(node: RedisFixture) -> None:
    conn = await node.connect()
    other = await node.connect()
    await conn.call("WATCH", "k")
    await other.call("SET", "k", 1)
    await other.call("DEL", "k")
    await conn.call("MULTI")
    await conn.call("SET", "l", 1)
    assert await conn.call("EXEC") is None
    assert node.value(b"l") is None

    await conn.call("WATCH", "k")
    await other.call("SET", "other", 1)
    await conn.call("MULTI")
    await conn.call("SET", "l", 1)
    assert await conn.call("EXEC") == [b"OK"]


async def test_watch_detects_a_key_created_and_deleted_while_this_node_lags(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("WATCH", "k")
    await conn.call("MULTI")
    await conn.call("SET", "l", 1)
    store = node.store
    apply = node.store.apply_submitted

    def interfere(op: commands.Op) -> Any:
        store.apply_submitted = apply  # type: ignore[method-assign]
        apply(commands.put(b"k", b"1"))
        apply(commands.delete(b"k"))
        return apply(op)

    store.apply_submitted = interfere  # type: ignore[method-assign]
    assert await conn.call("EXEC") is None
    assert node.value(b"l") is None


async def test_invalid_transactions_are_refused(node: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_QUEUED_COMMANDS_MAX", 8)
    monkeypatch.setattr(step_properties, "ATOMIC_BATCH_STEPS_MAX", 7)
    monkeypatch.setattr(limits, "TXN_OPS_MAX", 7)
    conn = await node.connect()
    assert error_text(await conn.call("EXEC")) == "ERR EXEC without MULTI"
    assert error_text(await conn.call("DISCARD")) == "ERR DISCARD without MULTI"

    await conn.call("MULTI")
    assert error_text(await conn.call("MULTI")) == "ERR MULTI calls can not be nested"
    assert error_text(await conn.call("WATCH", "k")) == "ERR WATCH inside MULTI is not allowed"
    await conn.call("SET", "k", 1)
    assert await conn.call("DISCARD") == b"OK"
    assert node.value(b"k") is None

    for words in (("GET",), ("NONSENSE",), ("SUBSCRIBE", "c"), ("GEOPOS", "a"), ("HELLO", 3), ("KV.LEVEL", "all")):
        await conn.call("MULTI")
        await conn.call("SET", "k", 1)
        error_text(await conn.call(*words))
        assert error_text(await conn.call("EXEC")).startswith("EXECABORT ")

    await conn.call("MULTI")
    for number in range(limits.REDIS_QUEUED_COMMANDS_MAX):
        assert await conn.call("SET", number, 1) == b"QUEUED"
    assert error_text(await conn.call("SET", "more", 1)).startswith("TOOLARGE ")
    assert error_text(await conn.call("EXEC")).startswith("EXECABORT ")

    await conn.call("MULTI")
    for number in range(limits.REDIS_QUEUED_COMMANDS_MAX):
        await conn.call("INCR", number)
    assert error_text(await conn.call("EXEC")).startswith("TOOLARGE ")
    assert node.value(b"1") is None

    assert await conn.call("MULTI") == b"OK"
    assert await conn.call("EXEC") == []
