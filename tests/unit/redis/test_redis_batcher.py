"""The Redis batcher: how connections' reads and writes reach the node, and how results return."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.errors import KvError, NoQuorum, NotFound
from kvstore.model import commands
from kvstore.model.commands import Delete, Op
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, NOT_FOUND, OpResult
from kvstore.node.store import Acks, Pending
from kvstore.redis.transactions.batching import Batcher
from kvstore.telemetry.meters import RedisMeter
from kvstore.telemetry.metrics import Metrics
from kvstore.telemetry.slow_requests import SlowRequests


class FakeNode:
    """A fake node that records requests and responds at once."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.fails: Exception | None = None

    def ensure_fresh(self, pending: Pending, level: Level, deadline: float) -> None:
        self.requests.append(level)
        if self.fails is not None:
            raise self.fails
        pending.on_fresh()

    def submit(self, pending: Pending, ops: Sequence[Op], level: Level, deadline: float) -> None:
        self.requests.append((level, list(ops)))
        if self.fails is not None:
            raise self.fails
        results = [
            NoQuorum("no")
            if op.key == b"refused"
            else OpResult(NOT_FOUND if isinstance(op, Delete) else APPLIED, index, version=1)
            for index, op in enumerate(ops)
        ]
        pending.on_result(
            [OpResult(APPLIED, revision=7, version=7), *results], 1, Acks(at_index=1, required=2, acked=2)
        )


def new_batcher() -> tuple[FakeNode, Batcher]:
    node = FakeNode()
    layer = SimpleNamespace(node=node, authenticator=SimpleNamespace(enabled=False), slow=SlowRequests())
    return node, Batcher(layer, asyncio.get_running_loop(), RedisMeter(Metrics()))  # type: ignore[arg-type]


def puts(*keys: bytes) -> list[Op]:
    return [commands.put(key, b"v") for key in keys]


async def test_each_write_gets_its_own_result() -> None:
    _, batcher = new_batcher()
    ops = [*puts(b"a", b"refused", b"c"), commands.delete(b"absent")]
    first, refused, third, absent = await batcher.write(Level.QUORUM, ops)
    assert [first, third] == [OpResult(APPLIED, revision=0, version=1), OpResult(APPLIED, revision=2, version=1)]
    assert isinstance(refused, NoQuorum)
    assert isinstance(absent, NotFound)


async def test_callbacks_never_run_synchronously() -> None:
    _, batcher = new_batcher()
    results: list[object] = []
    batcher.when_fresh(Level.ONE, results.append)
    batcher.submit(Level.ONE, puts(b"a"), results.append)
    assert results == []

    await asyncio.sleep(0)
    assert results == [None, [OpResult(APPLIED, revision=0, version=1)]]


async def test_internal_error_gives_unknown_outcome_only_for_writes() -> None:
    node, batcher = new_batcher()
    node.fails = RuntimeError("a fault")
    with capture_logs():
        (result,) = await batcher.write(Level.QUORUM, puts(b"a"))
        assert isinstance(result, KvError)
        assert result.outcome == "unknown"

        with pytest.raises(KvError) as raised:
            await batcher.wait_until_fresh(Level.QUORUM)
        assert raised.value.outcome is None


async def test_failing_callback_does_not_block_other_connections() -> None:
    _, batcher = new_batcher()

    def failing_callback(_: object) -> None:
        raise RuntimeError("a fault")

    with capture_logs() as logged:
        batcher.when_fresh(Level.QUORUM, failing_callback)
        batcher.submit(Level.QUORUM, puts(b"a"), failing_callback)
        await asyncio.gather(batcher.wait_until_fresh(Level.QUORUM), batcher.write(Level.QUORUM, puts(b"b")))
    assert [each["event"] for each in logged] == ["redis_answer_failed"] * 2
