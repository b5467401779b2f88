"""Events that are published in the same transaction as the change that they describe.

If the store refuses the events, because a stream is full or the caller has no permission, the change is written
without them.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import structlog

from kvstore.client import AsyncClient, txn
from kvstore.client.txn import TxnResult
from kvstore.errors import BadRequest, Forbidden, StreamFull, StreamNotFound, TooLarge

DEPLOYMENTS_STREAM: Final = "deployments"
SCHEDULES_STREAM: Final = "schedules"
SERVICES_STREAM: Final = "services"

_EVENTS_KEPT: Final = 10_000
_RETRY_S: Final = 60.0
_EVENT_REFUSED_ERRORS: Final = (Forbidden, StreamFull, BadRequest, TooLarge)

log = structlog.get_logger("kvfleet")


async def ensure_bounded_stream(client: AsyncClient, stream: str) -> None:
    """Create `stream` if it does not exist, with a limit on the number of events that it keeps. An unbounded stream
    would eventually fill the store's memory.
    """
    try:
        await client.stream(stream)
    except StreamNotFound:
        await client.bound_stream(stream, events=_EVENTS_KEPT, discard=True)


class EventWriter:
    """Commits transactions that also append events to one stream. If the store refuses the events, transactions are
    committed without events for the next minute.
    """

    def __init__(self, client: AsyncClient, stream: str, *, quiet: bool = False) -> None:
        """`quiet`: do not log it when the store refuses events. This is for callers that have no log."""
        self.stream = stream
        self.dropped = 0
        """How many events were left out of transactions that succeeded."""

        self._client = client
        self._quiet = quiet
        self._bounded_s = -_RETRY_S
        self._retry_at_s = 0.0
        self._refusal = ""

    async def write(
        self,
        compare: Sequence[txn.Comparison],
        steps: Sequence[txn.Step],
        events: Sequence[txn.Append],
        timeout_s: float | None = None,
    ) -> TxnResult:
        """Run the transaction, with the events if the store accepts them."""
        now_s = asyncio.get_running_loop().time()
        if events and now_s >= self._retry_at_s:
            try:
                if now_s - self._bounded_s >= _RETRY_S:  # the stream may have been deleted
                    await ensure_bounded_stream(self._client, self.stream)
                    self._bounded_s = now_s
                result = await self._client.txn(compare, [*steps, *events], timeout_s=timeout_s)
                self._refusal = ""
                return result
            except _EVENT_REFUSED_ERRORS as error:
                self._retry_at_s = now_s + _RETRY_S
                if not self._quiet and self._refusal != str(error):
                    log.warning("cannot publish events", stream=self.stream, problem=str(error))
                self._refusal = str(error)

        result = await self._client.txn(compare, steps, timeout_s=timeout_s)
        if result.succeeded:
            self.dropped += len(events)
        return result
