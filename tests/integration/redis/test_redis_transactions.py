"""MULTI, EXEC and WATCH, over a real socket with a store in memory."""

from typing import Any

import pytest

from kvstore import limits
from kvstore.errors import UpgradeIncomplete
from kvstore.model import commands, steps
from kvstore.model.operations import required_level
from tests.integration.redis_fixture import RedisFixture, error_text, fixture

__all__ = ["fixture"]


async def test_queued_commands_are_applied_at_one_revision(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    await wire.ask("SET", "n", 5)
    before = fixture.store.revision
    assert await wire.ask("MULTI") == b"OK"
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
        assert await wire.ask(*words) == b"QUEUED"
    *found, failed, _ = await wire.ask("EXEC")
    assert found == [b"OK", 6, b"6", 2, 11, 1, 0, [b"11", None], 1, b"OK"]
    assert error_text(failed) == "ERR value is not an integer or out of range"
    assert fixture.store.revision == before + 1
    assert (fixture.value(b"a"), fixture.value(b"n"), fixture.value(b"text")) == (b"11", None, b"x")
    assert await wire.ask("TTL", "text") == 10


async def test_exec_aborts_if_a_watched_key_changed(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    assert await wire.ask("WATCH", "k", "l") == b"OK"
    await other.ask("SET", "l", 1)
    await wire.ask("MULTI")
    await wire.ask("SET", "k", 2)
    assert await wire.ask("EXEC") is None
    assert fixture.value(b"k") is None
    await wire.ask("WATCH", "k")
    await other.ask("SET", "k", 1)
    assert await wire.ask("UNWATCH") == b"OK"
    await wire.ask("MULTI")
    await wire.ask("SET", "k", 3)
    assert await wire.ask("EXEC") == [b"OK"]
    await wire.ask("WATCH", "k")
    await wire.ask("MULTI")
    await wire.ask("GET", "k")
    await other.ask("DEL", "k")
    assert await wire.ask("EXEC") is None


async def test_watched_key_created_and_deleted_counts_as_changed(fixture: RedisFixture) -> None:
    wire, other = await fixture.wire(), await fixture.wire()
    await wire.ask("WATCH", "k")
    await other.ask("SET", "k", 1)
    await other.ask("DEL", "k")
    await wire.ask("MULTI")
    await wire.ask("SET", "l", 1)
    assert await wire.ask("EXEC") is None
    assert fixture.value(b"l") is None
    await wire.ask("WATCH", "k")
    await other.ask("SET", "other", 1)
    await wire.ask("MULTI")
    await wire.ask("SET", "l", 1)
    assert await wire.ask("EXEC") == [b"OK"]


@pytest.mark.parametrize("upgraded", [True, False])
async def test_watched_key_created_and_deleted_before_this_node_catches_up(
    fixture: RedisFixture, upgraded: bool
) -> None:
    wire = await fixture.wire()
    await wire.ask("WATCH", "k")
    await wire.ask("MULTI")
    await wire.ask("SET", "l", 1)
    store, judged = fixture.store, fixture.store._judged

    def interfere(op: commands.Op) -> Any:
        store._judged = judged  # type: ignore[method-assign]
        judged(commands.put(b"k", b"1"))
        judged(commands.delete(b"k"))
        if not upgraded and required_level(op) > 3:
            raise UpgradeIncomplete("n2 must be upgraded")
        return judged(op)

    store._judged = interfere  # type: ignore[method-assign]
    assert await wire.ask("EXEC") is None
    assert fixture.value(b"l") is None


async def test_watch_works_with_older_members(fixture: RedisFixture) -> None:
    wire = await fixture.wire()
    judged = fixture.store._judged

    def older(op: commands.Op) -> Any:
        if required_level(op) > 3:
            raise UpgradeIncomplete("n2 must be upgraded")
        return judged(op)

    fixture.store._judged = older  # type: ignore[method-assign]
    await wire.ask("WATCH", "k")
    await wire.ask("MULTI")
    await wire.ask("SET", "k", 1)
    assert await wire.ask("EXEC") == [b"OK"]


async def test_invalid_transactions_are_refused(fixture: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_QUEUED_COMMANDS_MAX", 8)
    monkeypatch.setattr(steps, "ATOMIC_BATCH_STEPS_MAX", 7)
    monkeypatch.setattr(limits, "TXN_OPS_MAX", 7)
    wire = await fixture.wire()
    assert error_text(await wire.ask("EXEC")) == "ERR EXEC without MULTI"
    assert error_text(await wire.ask("DISCARD")) == "ERR DISCARD without MULTI"
    await wire.ask("MULTI")
    assert error_text(await wire.ask("MULTI")) == "ERR MULTI calls can not be nested"
    assert error_text(await wire.ask("WATCH", "k")) == "ERR WATCH inside MULTI is not allowed"
    await wire.ask("SET", "k", 1)
    assert await wire.ask("DISCARD") == b"OK"
    assert fixture.value(b"k") is None
    for words in (("GET",), ("NONSENSE",), ("SCAN", 0), ("GEOPOS", "a"), ("WAIT", 1, 1)):
        await wire.ask("MULTI")
        await wire.ask("SET", "k", 1)
        error_text(await wire.ask(*words))
        assert error_text(await wire.ask("EXEC")).startswith("EXECABORT ")
    await wire.ask("MULTI")
    for number in range(limits.REDIS_QUEUED_COMMANDS_MAX):
        assert await wire.ask("SET", number, 1) == b"QUEUED"
    assert error_text(await wire.ask("SET", "more", 1)).startswith("TOOLARGE ")
    assert error_text(await wire.ask("EXEC")).startswith("EXECABORT ")
    await wire.ask("MULTI")
    for number in range(limits.REDIS_QUEUED_COMMANDS_MAX):
        await wire.ask("INCR", number)
    assert error_text(await wire.ask("EXEC")).startswith("TOOLARGE ")
    assert fixture.value(b"1") is None
    assert await wire.ask("MULTI") == b"OK"
    assert await wire.ask("EXEC") == []
