"""A client that registers every write in a ledger before sending it, and records its outcome afterwards."""

import functools
import inspect
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, cast

from kvjepsen.run.ledger.writes import Attempt, Ledger
from kvstore.client import AsyncClient, BatchOp, BatchResult, Duration, Get, Put, WriteResult
from kvstore.client.data import as_bytes
from kvstore.errors import CannotConnect, KvError, LocalError


def _with_ledger[**P](
    write: Callable[P, Coroutine[Any, Any, WriteResult]],
) -> Callable[P, Coroutine[Any, Any, WriteResult]]:
    """Wrap a write method of AsyncClient so that it updates the ledger. A delete has no value."""
    signature = inspect.signature(write)

    @functools.wraps(write)
    async def recorded(*arguments: P.args, **keywords: P.kwargs) -> WriteResult:
        call = signature.bind(*arguments, **keywords)
        call.apply_defaults()
        client = cast(RecordingClient, call.arguments["self"])
        key = as_bytes("key", call.arguments["key"])
        value = call.arguments.get("value")
        if value is not None:
            value = as_bytes("value", value)
        attempt = client.ledger.attempt(key, value)

        begun_s = time.monotonic()
        try:
            result = await write(*arguments, **keywords)
        except (KvError, LocalError) as error:
            client.record_outcome(attempt, error, begun_s)
            raise
        client.record_outcome(attempt, result, begun_s)
        return result

    return recorded


class RecordingClient(AsyncClient):
    """An AsyncClient that records its writes in `ledger`.

    After each acknowledged write, `on_acknowledged` is called with the write's start time on the monotonic clock.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        ledger: Ledger,
        *,
        timeout_s: float = 5.0,
        on_acknowledged: Callable[[float], None] = lambda begun_s: None,
    ) -> None:
        super().__init__(endpoints, timeout_s=timeout_s)
        self.ledger = ledger
        self.on_acknowledged = on_acknowledged

    put = _with_ledger(AsyncClient.put)
    delete = _with_ledger(AsyncClient.delete)

    async def batch(self, ops: Sequence[BatchOp], *, timeout_s: Duration | None = None) -> list[BatchResult]:
        """See AsyncClient.batch."""
        attempts = [self._register_in_ledger(op) for op in ops]

        begun_s = time.monotonic()
        results = await super().batch(ops, timeout_s=timeout_s)
        for attempt, result in zip(attempts, results, strict=True):
            if attempt is not None:
                self.record_outcome(attempt, cast(WriteResult | KvError | LocalError, result), begun_s)
        return results

    def _register_in_ledger(self, op: BatchOp) -> Attempt | None:
        if isinstance(op, Get):
            return None
        key = as_bytes("key", op.key)
        value = as_bytes("value", op.value) if isinstance(op, Put) else None
        return self.ledger.attempt(key, value)

    def record_outcome(self, attempt: Attempt, result: WriteResult | KvError | LocalError, begun_s: float) -> None:
        """Record the outcome of a write in the ledger. One that may still take effect stays unresolved."""
        if isinstance(result, WriteResult):
            assert result.revision is not None, "a write at QUORUM or ALL has a revision"
            self.ledger.acknowledge(attempt, result.revision, result.level.value)
            self.on_acknowledged(begun_s)
        elif isinstance(result, CannotConnect) or (isinstance(result, KvError) and result.outcome == "not_applied"):
            self.ledger.refuse(attempt)
