"""Requests of connections to the node, without a task: each batch of reads or of writes is one waiting object.

Order. Writes that are handed over in one call, a batch, are applied in its order: they stay together. Between batches
there is no order, so a connection submits the next one when the previous one is complete. The node combines the
requests of one turn of the loop: writes share a log entry and its fsync, reads a ReadIndex round.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import structlog

from kvstore import limits
from kvstore.errors import InternalError, KvError
from kvstore.model.commands import Op, checked
from kvstore.model.footprints import Footprint
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, OpResult
from kvstore.node.store import Acks, Pending, SubmitResult
from kvstore.node.writes.refusals import refusal
from kvstore.redis.wire.error_replies import too_large
from kvstore.service import Service
from kvstore.telemetry.meters import RedisMeter
from kvstore.util.request_context import CLIENT_HAS_LEFT

_log = structlog.get_logger("kvstore.redis")

Fresh = Callable[[KvError | None], None]
Done = Callable[[Sequence[SubmitResult]], None]


class _Waiting(Pending):
    """A pending request, with its start time and its callback."""

    __slots__ = ("batcher", "began_s", "callback", "client_has_left", "keys", "kind", "submitting")

    keys: Footprint
    client_has_left: Callable[[], bool]

    def __init__(self, batcher: Batcher, kind: str, callback: Callable[[Any], None]) -> None:
        self.batcher = batcher
        self.kind = kind
        self.callback = callback
        self.began_s = batcher.loop.time()
        self.submitting = True

    def on_result(self, results: Sequence[SubmitResult], first: int, acks: Acks) -> None:
        outcome = results[first : first + self.count]
        for result in outcome:
            if type(result) is OpResult and result.status != APPLIED:
                outcome = self._with_refusals(outcome, acks)
                break
        self.complete(outcome)

    def _with_refusals(self, results: Sequence[SubmitResult], acks: Acks) -> list[SubmitResult]:
        """`results`, with an error in place of each one that the state machine has refused."""
        outcomes: list[SubmitResult] = []
        for op, result in zip(self.ops, results, strict=True):
            error = refusal(result, self.level, acks.leader, of=op) if isinstance(result, OpResult) else None
            outcomes.append(error or result)
        return outcomes

    def is_abandoned(self) -> bool:
        return self.client_has_left()

    def footprint(self) -> Footprint:
        return self.keys

    def on_fresh(self) -> None:
        self.complete(None)

    def on_error(self, error: KvError) -> None:
        self.complete(error)

    def complete(self, outcome: Any) -> None:
        """Call back, but not before the submitting call has returned."""
        if self.submitting:
            self.batcher.loop.call_soon(self.complete, outcome)
            return

        level = self.level._value_  # `value` is a call
        took_s = self.batcher.loop.time() - self.began_s
        self.batcher.meter.waited(self.kind, level, took_s)
        if took_s > self.batcher.service.slow.threshold_s:
            self.batcher.service.log_slow(took_s, method=self.kind, at_level=level)

        try:
            self.callback(outcome)
        except Exception as error:  # one connection's fault must not keep the others waiting
            _log.error("redis_answer_failed", exc_info=error)


class Batcher:
    """Submits the reads and writes of all connections to the node. Each connection has at most one batch pending."""

    def __init__(self, service: Service, loop: asyncio.AbstractEventLoop, meter: RedisMeter) -> None:
        self.service = service
        self._store = service.node
        self._authenticator = service.authenticator
        self.loop = loop
        self.meter = meter

    def with_auth_revision(self, level: Level, op: Op) -> Op:
        """`op` tagged with the current auth revision, for an operation that was authorized in this loop iteration or is
        the node's own. At level ONE, only the accepting node's check applies.
        """
        tagged = self._authenticator.enabled and level is not Level.ONE
        return checked(op, self._store.auth.revision) if tagged else op

    def when_fresh(self, level: Level, done: Fresh, keys: Footprint = ()) -> None:
        """Calls `done(None)` once `keys` are as fresh as `level`, ONE or QUORUM, requires, else with the error."""
        waiting = _Waiting(self, "read", done)
        waiting.level = level
        waiting.keys = keys
        try:
            self._store.ensure_fresh(waiting, level, waiting.began_s + limits.REDIS_COMMAND_S_MAX)
        except Exception as error:
            _log.error("redis_read_failed", exc_info=error)
            waiting.on_error(InternalError("the server failed; see its log", read=True))
        waiting.submitting = False

    def submit(
        self, level: Level, ops: Sequence[Op], done: Done, client_has_left: Callable[[], bool] = lambda: False
    ) -> None:
        """Submit `ops` and call `done` with the outcome of each. They must fit into one part (`limits.BATCH_PART_*`),
        unless there is only one.
        """
        waiting = _Waiting(self, "write", done)
        waiting.level = level
        waiting.ops = ops
        waiting.count = len(ops)
        waiting.client_has_left = client_has_left
        try:
            self._store.submit(waiting, ops, level, waiting.began_s + limits.REDIS_COMMAND_S_MAX)
        except Exception as error:
            _log.error("redis_write_failed", exc_info=error)
            waiting.complete([InternalError("the server failed; see its log")] * len(ops))
        waiting.submitting = False

    async def wait_until_fresh(self, level: Level, keys: Footprint = ()) -> None:
        """The awaitable form of `when_fresh`. Raises KvError."""
        future: asyncio.Future[KvError | None] = self.loop.create_future()
        self.when_fresh(level, future.set_result, keys)
        if (failure := await future) is not None:
            raise failure

    async def write(self, level: Level, ops: Sequence[Op]) -> Sequence[SubmitResult]:
        """The awaitable form of `submit`. A failed operation is returned, not raised."""
        future: asyncio.Future[Sequence[SubmitResult]] = self.loop.create_future()
        self.submit(level, ops, future.set_result, CLIENT_HAS_LEFT.get())
        return await future


def check_size(op: Op) -> Op:
    """Return `op` if it is within the bound on a transaction. Raises CommandError."""
    # `op_bytes` overestimates short elements, so just above the bound the encoding decides.
    size = op_bytes(op)
    bound = limits.REDIS_COMMAND_BYTES_MAX
    if size > bound and (size > bound + bound // 4 or len(msgspec.msgpack.encode(op)) > bound):
        raise too_large(f"a transaction may have at most {limits.REDIS_COMMAND_BYTES_MAX:,} bytes")
    return op
