"""What connections of the Redis door ask the node for, and how they are told."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.errors import KvError, NoQuorum, NotFound
from kvstore.model import commands
from kvstore.model.commands import OP_DELETE, Op
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, NOT_FOUND, OpResult
from kvstore.node.store import Entry, Pending
from kvstore.redis.batching import Batcher
from kvstore.telemetry.logging import SlowRequests
from kvstore.telemetry.meters import RedisMeter
from kvstore.telemetry.metrics import Metrics


class Node:
    """Notes what it is asked, and answers at once."""

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.fails: Exception | None = None

    def freshen(self, pending: Pending, level: Level, at: float) -> None:
        self.asked.append(level)
        if self.fails is not None:
            raise self.fails
        pending.on_fresh()

    def submit(self, pending: Pending, ops: Sequence[Op], level: Level, at: float) -> None:
        self.asked.append((level, list(ops)))
        if self.fails is not None:
            raise self.fails
        results = [
            NoQuorum("no") if op[1] == b"refused" else OpResult(NOT_FOUND if op[0] == OP_DELETE else APPLIED, place, 1)
            for place, op in enumerate(ops)
        ]
        pending.on_result([OpResult(APPLIED, 7, 7), *results], 1, Entry(1, 2, 2))


def fixture() -> tuple[Node, Batcher]:
    node = Node()
    layer = SimpleNamespace(node=node, authenticator=SimpleNamespace(enabled=False), slow=SlowRequests())
    return node, Batcher(layer, asyncio.get_running_loop(), RedisMeter(Metrics()))  # type: ignore[arg-type]


def puts(*keys: bytes) -> list[Op]:
    return [commands.put(key, b"v") for key in keys]


async def test_each_is_told_what_became_of_its_own() -> None:
    _, shared = fixture()
    ops = [*puts(b"a", b"refused", b"c"), commands.delete(b"absent")]
    first, refused, third, absent = await shared.written(Level.QUORUM, ops)
    assert [first, third] == [OpResult(APPLIED, 0, 1), OpResult(APPLIED, 2, 1)]
    assert isinstance(refused, NoQuorum)
    assert isinstance(absent, NotFound)


async def test_nobody_is_answered_before_it_has_asked() -> None:
    _, shared = fixture()
    told: list[object] = []
    shared.fresh(Level.ONE, told.append)
    shared.write(Level.ONE, puts(b"a"), told.append)
    assert told == []
    await asyncio.sleep(0)
    assert told == [None, [OpResult(APPLIED, 0, 1)]]


async def test_a_fault_is_an_unknown_outcome_of_writes_and_none_of_reads() -> None:
    node, shared = fixture()
    node.fails = RuntimeError("a fault")
    with capture_logs():
        (fate,) = await shared.written(Level.QUORUM, puts(b"a"))
        assert isinstance(fate, KvError)
        assert fate.outcome == "unknown"
        with pytest.raises(KvError) as failed:
            await shared.freshened(Level.QUORUM)
        assert failed.value.outcome is None


async def test_a_fault_of_one_connection_does_not_keep_the_others_waiting() -> None:
    _, shared = fixture()

    def fault(_: object) -> None:
        raise RuntimeError("a fault")

    with capture_logs() as logged:
        shared.fresh(Level.QUORUM, fault)
        shared.write(Level.QUORUM, puts(b"a"), fault)
        await asyncio.gather(shared.freshened(Level.QUORUM), shared.written(Level.QUORUM, puts(b"b")))
    assert [each["event"] for each in logged] == ["redis_answer_failed"] * 2
